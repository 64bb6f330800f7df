//! Builds messages, and sends a single one.
//!
//! Invariant: only a message that is as durable as its topic requires gets a receipt
//! (promise: ack-is-durable).

use crate::headers::HeaderProperties;
use crate::problem::{HttpProblem, Result};
use crate::query::QueryParams;
use crate::to_json;
use hyper::StatusCode;
use ringmq::gateway::with_default_properties;
use ringmq::{Message, Producer, SendReceipt, SendStatus};
use ringmq_inspect::message_json::{MessageJsonError, ParsedMessageLine, read_json};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The topic and message attributes from the URL of a send request.
pub(crate) struct SendOptions {
    pub(crate) topic: Arc<str>,
    tag: Option<String>,
    keys: Vec<String>,
    message_group: Option<String>,
    properties: BTreeMap<String, String>,
    message_id: Option<String>,
    delay: Option<Duration>,
    priority: Option<u32>,
}

#[derive(Serialize)]
pub(crate) struct SendReceiptJson {
    message_id: String,
    broker: String,
    queue: u32,
    /// A delayed message has none yet.
    offset: Option<u64>,
}

impl SendOptions {
    pub(crate) fn new(topic: String, query: &QueryParams) -> Result<SendOptions> {
        let mut properties = BTreeMap::new();
        for property in query.all("property") {
            let wrong = |reason: &str| {
                HttpProblem::bad_request(format!("the property '{property}' {reason}"))
            };
            let (name, value) =
                property.split_once('=').ok_or_else(|| wrong("is not NAME=VALUE"))?;
            if properties.insert(name.to_owned(), value.to_owned()).is_some() {
                return Err(wrong("has the name of another"));
            }
        }
        Ok(SendOptions {
            topic: topic.into(),
            tag: query.text("tag")?.map(str::to_owned),
            keys: query.all("key").map(str::to_owned).collect(),
            message_group: query.get("group", not_empty)?,
            properties,
            message_id: query.get("message_id", not_empty)?,
            delay: query.duration("delay")?.filter(|delay| !delay.is_zero()),
            priority: query.get("priority", str::parse::<u32>)?,
        })
    }

    pub(crate) fn build_message(&self, body: Vec<u8>, headers: &HeaderProperties) -> Message {
        let message = self.apply(Message::new(Arc::clone(&self.topic), body));
        let message = with_default_properties(message, &headers.content_type);
        with_default_properties(message, &headers.trace_context)
    }

    /// Reads a line of a batch.
    pub(crate) fn parse_line(
        &self,
        line: &[u8],
        headers: &HeaderProperties,
    ) -> std::result::Result<ParsedMessageLine, MessageJsonError> {
        let parsed = read_json(Arc::clone(&self.topic), line, &[])?;
        let message = with_default_properties(self.apply(parsed.message), &headers.trace_context);
        Ok(ParsedMessageLine { message, ..parsed })
    }

    fn apply(&self, mut message: Message) -> Message {
        for (name, value) in &self.properties {
            message = message.property(name, value);
        }
        if let Some(tag) = &self.tag {
            message = message.tag(tag);
        }
        if let Some(group) = &self.message_group {
            message = message.group(group);
        }
        if let Some(id) = &self.message_id {
            message = message.id(id);
        }
        if let Some(delay) = self.delay {
            message = message.deliver_after(delay);
        }
        if let Some(priority) = self.priority {
            message = message.priority(priority);
        }
        message.keys(&self.keys)
    }
}

/// Rejects an empty value: an unset shell variable would give all messages the same value.
fn not_empty(text: &str) -> std::result::Result<String, &'static str> {
    if text.is_empty() { Err("it is empty") } else { Ok(text.to_owned()) }
}

pub(crate) async fn send_one(producer: &Producer, message: Message) -> Result<String> {
    Ok(to_json(&durable_receipt(producer.send(message).await)?))
}

pub(crate) fn durable_receipt(sent: ringmq::Result<SendReceipt>) -> Result<SendReceiptJson> {
    let sent = sent.map_err(HttpProblem::from_send_error)?;
    if sent.status != SendStatus::SendOk {
        let missing =
            if sent.status == SendStatus::FlushDiskTimeout { "flushed" } else { "replicated" };
        let detail = format!(
            "the message is stored in {}, but not {missing}, so it can be lost",
            sent.queue
        );
        return Err(HttpProblem::new(StatusCode::GATEWAY_TIMEOUT, detail).maybe_stored_if(true));
    }
    Ok(SendReceiptJson {
        message_id: sent.message_id.to_string(),
        broker: sent.queue.broker.to_string(),
        queue: sent.queue.id,
        offset: sent.offset(),
    })
}
