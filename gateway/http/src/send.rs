//! Sends messages.
//!
//! Invariants:
//! - only a message that is as durable as its topic says gets a receipt (promise: ack-is-durable);
//! - nothing of a batch is sent unless all its lines can be read;
//! - a line is sent only after the earlier ones of its message group have their receipts, so a retry of
//!   the failed lines keeps their order (promise: fifo).

use crate::problem::{Problem, Result};
use crate::query::Query;
use crate::{json_text, to_json};
use hyper::StatusCode;
use ringmq::{Message, Producer, SendReceipt, SendStatus};
use ringmq_inspect::message_json::{MessageLine, read_json};
use serde::Serialize;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

const BATCH_MESSAGES_MAX: usize = 10_000;

/// What a URL says about its messages.
pub(crate) struct SendOptions {
    topic: Arc<str>,
    tag: Option<String>,
    keys: Vec<String>,
    group: Option<String>,
    properties: BTreeMap<String, String>,
    message_id: Option<String>,
    delay: Option<Duration>,
    priority: Option<u32>,
}

#[derive(Serialize)]
struct Receipt {
    message_id: String,
    broker: String,
    queue: u32,
    /// A delayed message has none yet.
    offset: Option<u64>,
}

impl SendOptions {
    pub(crate) fn new(topic: String, query: &Query) -> Result<SendOptions> {
        let mut properties = BTreeMap::new();
        for property in query.all("property") {
            let wrong =
                |why: &str| Problem::bad_request(format!("the property '{property}' {why}"));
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
            group: query.get("group", not_empty)?,
            properties,
            message_id: query.get("message_id", not_empty)?,
            delay: query.duration("delay")?.filter(|delay| !delay.is_zero()),
            priority: query.get("priority", str::parse::<u32>)?,
        })
    }

    pub(crate) fn message(&self, body: Vec<u8>) -> Message {
        self.apply(Message::new(Arc::clone(&self.topic), body))
    }

    /// Reads JSON Lines.
    pub(crate) fn batch(&self, body: &[u8]) -> Result<Vec<MessageLine>> {
        let mut messages = Vec::new();
        let lines = json_text(body)?.split(|byte| *byte == b'\n').enumerate();
        for (index, line) in lines.filter(|(_, line)| !line.trim_ascii().is_empty()) {
            if messages.len() == BATCH_MESSAGES_MAX {
                let detail =
                    format!("the batch has more than {BATCH_MESSAGES_MAX} messages: split it");
                return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
            }
            let read = read_json(Arc::clone(&self.topic), line, &[]);
            let MessageLine { message, ordered_by } = read.map_err(|error| {
                let is_joined =
                    line.len() == body.len() && line.windows(2).any(|pair| pair == b"}{");
                let advice =
                    if is_joined { "; curl keeps line breaks only with --data-binary" } else { "" };
                Problem::bad_request(format!("line {}: {error}{advice}", index + 1))
            })?;
            if message.body().len() > Message::BODY_BYTES_MAX {
                let detail = format!(
                    "line {}: the body has more than {} bytes",
                    index + 1,
                    Message::BODY_BYTES_MAX
                );
                return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
            }
            messages.push(MessageLine { message: self.apply(message), ordered_by });
        }
        Ok(messages)
    }

    fn apply(&self, mut message: Message) -> Message {
        for (name, value) in &self.properties {
            message = message.property(name, value);
        }
        if let Some(tag) = &self.tag {
            message = message.tag(tag);
        }
        if let Some(group) = &self.group {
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

/// An unset shell variable would give all messages the same value.
fn not_empty(text: &str) -> std::result::Result<String, &'static str> {
    if text.is_empty() { Err("it is empty") } else { Ok(text.to_owned()) }
}

pub(crate) async fn one(producer: &Producer, message: Message) -> Result<String> {
    Ok(to_json(&receipt(producer.send(message).await)?))
}

/// Sends each message to its own queue: an export has many message groups, keys and priorities.
pub(crate) async fn batch(
    producer: &Producer,
    lines: Vec<MessageLine>,
    send_timeout: Duration,
) -> Result<String> {
    let count = lines.len();
    let mut lines = lines.into_iter().peekable();
    let mut results = Vec::with_capacity(count);
    while lines.peek().is_some() {
        let mut in_flight = HashSet::new();
        let mut round = Vec::new();
        while let Some(line) =
            lines.next_if(|line| line.ordered_by.clone().is_none_or(|it| in_flight.insert(it)))
        {
            round.push(line.message);
        }
        let sent = send_together(producer, round, send_timeout).await;
        let has_failed = sent.iter().any(Result::is_err);
        results.extend(sent);
        if has_failed {
            break;
        }
    }
    results.resize_with(count, || {
        Err(Problem::new(
            StatusCode::FAILED_DEPENDENCY,
            "not sent, because an earlier message failed",
        ))
    });
    let has_stored = results.iter().any(Result::is_ok);
    let receipts = Problem::collect(results).map_err(|problem| problem.stored_if(has_stored))?;
    Ok(to_json(&BTreeMap::from([("receipts", receipts)])))
}

/// Returns a result for each message, up to the first that the producer does not take.
async fn send_together(
    producer: &Producer,
    messages: Vec<Message>,
    send_timeout: Duration,
) -> Vec<Result<Receipt>> {
    let mut deliveries = Vec::new();
    let mut rejection = None;
    for message in messages {
        // It waits for space without a limit. Its other waits end first, with a better error.
        match tokio::time::timeout(2 * send_timeout, producer.enqueue(message)).await {
            Ok(Ok(delivery)) => deliveries.push(delivery),
            Ok(Err(error)) => rejection = Some(Problem::from(error)),
            Err(_) => {
                rejection = Some(Problem::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "the gateway's send buffer is full",
                ))
            }
        }
        if rejection.is_some() {
            break;
        }
    }
    let mut results = Vec::new();
    for delivery in deliveries {
        results.push(receipt(delivery.await));
    }
    results.extend(rejection.map(Err));
    results
}

fn receipt(sent: ringmq::Result<SendReceipt>) -> Result<Receipt> {
    let sent = sent.map_err(Problem::of_send)?;
    if sent.status != SendStatus::SendOk {
        let missing =
            if sent.status == SendStatus::FlushDiskTimeout { "flushed" } else { "replicated" };
        let detail = format!(
            "the message is stored in {}, but not {missing}, so it can be lost",
            sent.queue
        );
        return Err(Problem::new(StatusCode::GATEWAY_TIMEOUT, detail).stored_if(true));
    }
    Ok(Receipt {
        message_id: sent.message_id.to_string(),
        broker: sent.queue.broker.to_string(),
        queue: sent.queue.id,
        offset: sent.offset(),
    })
}
