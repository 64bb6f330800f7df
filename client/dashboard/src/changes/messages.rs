//! Sends test messages, and messages again.

use super::{Change, Field, wrong};
use crate::form::Form;
use crate::pages::{Context, Result, Shown, records};
use crate::text;
use ringmq::{Client, Message, MessageRef, MessageType, Record, SendReceipt};
use ringmq_inspect::resend::Resender;
use std::time::{Duration, SystemTime};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Link to a message that was just stored.
fn stored(context: &Context<'_>, receipt: &SendReceipt) -> String {
    let Some(offset) = receipt.offset() else { return format!("{}delayed", context.ask.root) };
    context.place(&receipt.queue, offset)
}

async fn type_of(client: &Client, topic: &str) -> ringmq::Result<MessageType> {
    let described = client.admin().describe_topic(topic).await?;
    Ok(described.first().map_or(MessageType::Unspecified, |on| on.message_type))
}

pub(super) async fn send(context: &Context<'_>, name: &str, form: Option<&Form>) -> Result<Shown> {
    let client = context.client()?;
    let kind = type_of(&client, name).await?;
    let groups = context.cluster.topic(name).map_or(0, |topic| topic.groups);
    let effect = match groups {
        0 => "No group reads it at the moment.".to_owned(),
        groups => format!("{} it.", text::counted_doing(groups, "group", "get")),
    };
    let crumb = (&*format!("topics/{}", text::encoded(name)), format!("Topics / {name}"));
    let command = format!("topic describe {}", text::quoted(name));
    let mut change =
        Change::new(context, "Send a test message", crumb, &command, "Send the message")
            .field(Field::area("body", "Body"))
            .field(Field::text("key", "Key", "").hint("It is found by its key"))
            .field(Field::text("tag", "Tag", ""))
            .effect(effect, "");
    if kind == MessageType::Fifo {
        change = change.field(Field::text("group", "Message group", "test"));
    }
    if [MessageType::Delay, MessageType::Unspecified].contains(&kind) {
        change =
            change.field(Field::text("delay", "Deliver after", "").hint("As in 10m. Empty: now"));
    }
    let made: Option<Result<String>> = match form {
        Some(form) => Some(
            async {
                // Browsers send lines of a text with a carriage return.
                let mut message = Message::new(name, form.exact("body").replace("\r\n", "\n"));
                if !form.get("key").is_empty() {
                    message = message.key(form.get("key"));
                }
                if !form.get("tag").is_empty() {
                    message = message.tag(form.get("tag"));
                }
                if !form.get("group").is_empty() {
                    message = message.group(form.get("group"));
                }
                match form.get("delay") {
                    "" if kind == MessageType::Delay => {
                        message = message.deliver_at(SystemTime::now())
                    }
                    "" => {}
                    delay => {
                        let delay = ringmq_units::duration(delay);
                        let delay =
                            delay.map_err(|error| wrong(format!("Deliver after: {error}")))?;
                        message = message.deliver_after(delay);
                    }
                }
                let producer = client.producer("ringmq-dashboard").timeout(TIMEOUT).build().await?;
                let sent = producer.send(message).await;
                producer.close(TIMEOUT).await?;
                Ok(stored(context, &sent?))
            }
            .await,
        ),
        None => None,
    };
    change.end(form, made)
}

pub(super) async fn resend(context: &Context<'_>, form: Option<&Form>) -> Result<Shown> {
    let client = context.client()?;
    let id: MessageRef = context.ask.get("id").parse()?;
    let record = client.admin().message(None, id).await?;
    let stored_id = record.stored_id().to_string();
    let origin = record.origin();
    let topic = origin.as_ref().map_or(record.topic(), |origin| &*origin.queue.topic).to_owned();
    let groups = context.cluster.topic(&topic).map_or(0, |topic| topic.groups);
    let detail = match groups {
        0 => "No group reads it at the moment.".to_owned(),
        groups => format!(
            "{} it, also those that have processed it. They process it twice unless they recognise duplicates.",
            text::counted_doing(groups, "group", "get")
        ),
    };
    let crumb = format!("message?id={}", text::encoded(&stored_id));
    let name = records::name(&record);
    let command = format!("message get {}", text::quoted(&stored_id));
    let change = Change::new(context, "Send it again", (&crumb, name), &command, "Send it again")
        .effect(format!("{topic} gets this message once more, under the same id."), detail)
        .danger();
    let made = match form {
        Some(_) => {
            let sent = again(&client, std::slice::from_ref(&record)).await?.pop();
            let receipt = sent.transpose()?;
            Some(Ok(receipt.map_or_else(|| context.ask.root.clone(), |at| stored(context, &at))))
        }
        None => None,
    };
    change.end(form, made)
}

/// Sends records again to their original topics, under the same ids. Returns a result for each.
pub(super) async fn again(
    client: &Client,
    records: &[Record],
) -> ringmq::Result<Vec<ringmq::Result<SendReceipt>>> {
    let mut resender = Resender::new(client, "ringmq-dashboard", TIMEOUT).await?;
    let mut sent = Vec::with_capacity(records.len());
    for record in records {
        sent.push(resender.send(record).await);
    }
    resender.close(TIMEOUT).await?;
    Ok(sent)
}
