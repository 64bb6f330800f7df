//! `topic request`: sends one message and prints the reply.

use std::time::Instant;

use data_encoding::HEXLOWER;
use ringmq::{Message, Reply};
use ringmq_args::{GlobalOptions, TopicRequestArgs};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, OutputFormat};
use serde::Serialize;

use super::{CLOSE_TIMEOUT, close_client, connect};

#[derive(Serialize)]
struct JsonReply<'a> {
    topic: &'a str,
    elapsed_ms: u64,
    tag: Option<&'a str>,
    properties: std::collections::BTreeMap<&'a str, &'a str>,
    body_bytes: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_hex: Option<String>,
}

pub(super) async fn run(
    args: &TopicRequestArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let client = connect(global).await?;
    let producer = client.producer("ringmq-cli").timeout(global.timeout).build().await?;
    let started_at = Instant::now();
    let message = Message::new(args.topic.as_str(), args.body.clone());
    let message = message.tag(args.tag.as_deref().unwrap_or_default());
    let message = args
        .properties
        .iter()
        .fold(message, |message, (key, value)| message.property(key.as_str(), value.as_str()));
    let replied = producer.request(message, global.timeout).await;
    let elapsed_ms = output::milliseconds(started_at.elapsed());
    let reply = replied.map_err(|error| {
        // The request is stored, so the cluster works.
        let is_stored = error.receipt().is_some();
        let mut failure = CommandError::from(error);
        if is_stored {
            failure.advice = format!(
                "does a consumer reply? `ringmq topic consume {} --follow --reply TEXT` does; \
                 a longer --timeout gives it more time",
                args.topic
            );
        }
        failure
    });
    let printed = reply.and_then(|reply| print_reply(&reply, &args.topic, elapsed_ms, global));
    close_client(&client, CLOSE_TIMEOUT, printed).await
}

fn print_reply(
    reply: &Reply,
    topic: &str,
    elapsed_ms: u64,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let body = std::str::from_utf8(reply.body()).ok();
    if global.output == OutputFormat::Json {
        let reply = JsonReply {
            topic,
            elapsed_ms,
            tag: reply.tag(),
            properties: reply.properties().into_iter().collect(),
            body_bytes: reply.body().len(),
            body,
            body_hex: body.is_none().then(|| HEXLOWER.encode(reply.body())),
        };
        return output::json("reply", &reply);
    }
    output::print(&format!("{}\n", String::from_utf8_lossy(reply.body())))
}
