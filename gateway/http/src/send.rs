//! Sends messages.
//!
//! Invariants:
//! - only a message that is as durable as its topic requires gets a receipt
//!   (promise: ack-is-durable);
//! - nothing of a batch is sent unless all its lines can be read;
//! - a line is sent only after the earlier ones of its message group have their receipts, so a retry of
//!   the failed lines keeps their order (promise: fifo).

use crate::problem::{HttpProblem, Result};
use crate::query::QueryParams;
use crate::{strip_byte_order_mark, to_json};
use hyper::StatusCode;
use ringmq::{Message, Producer, SendReceipt, SendStatus};
use ringmq_inspect::message_json::{ParsedMessageLine, read_json};
use serde::Serialize;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

const BATCH_MESSAGES_MAX: usize = 10_000;

/// The topic and message attributes from the URL of a send request.
pub(crate) struct SendOptions {
    topic: Arc<str>,
    tag: Option<String>,
    keys: Vec<String>,
    message_group: Option<String>,
    properties: BTreeMap<String, String>,
    message_id: Option<String>,
    delay: Option<Duration>,
    priority: Option<u32>,
}

#[derive(Serialize)]
struct SendReceiptJson {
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

    pub(crate) fn build_message(&self, body: Vec<u8>) -> Message {
        self.apply(Message::new(Arc::clone(&self.topic), body))
    }

    /// Reads JSON Lines.
    pub(crate) fn parse_batch(&self, body: &[u8]) -> Result<Vec<ParsedMessageLine>> {
        let mut messages = Vec::new();
        let lines = strip_byte_order_mark(body)?.split(|byte| *byte == b'\n').enumerate();
        for (index, line) in lines.filter(|(_, line)| !line.trim_ascii().is_empty()) {
            if messages.len() == BATCH_MESSAGES_MAX {
                let detail =
                    format!("the batch has more than {BATCH_MESSAGES_MAX} messages: split it");
                return Err(HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
            }
            let read = read_json(Arc::clone(&self.topic), line, &[]);
            let ParsedMessageLine { message, ordering_key: ordered_by } =
                read.map_err(|error| {
                    let is_joined =
                        line.len() == body.len() && line.windows(2).any(|pair| pair == b"}{");
                    let advice = if is_joined {
                        "; curl keeps line breaks only with --data-binary"
                    } else {
                        ""
                    };
                    HttpProblem::bad_request(format!("line {}: {error}{advice}", index + 1))
                })?;
            if message.body().len() > Message::BODY_BYTES_MAX {
                let detail = format!(
                    "line {}: the body has more than {} bytes",
                    index + 1,
                    Message::BODY_BYTES_MAX
                );
                return Err(HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
            }
            messages
                .push(ParsedMessageLine { message: self.apply(message), ordering_key: ordered_by });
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

/// Sends each message to its own queue: an export has many message groups, keys and priorities.
pub(crate) async fn send_batch(
    producer: &Producer,
    lines: Vec<ParsedMessageLine>,
    send_timeout: Duration,
) -> Result<String> {
    let count = lines.len();
    let mut lines = lines.into_iter().peekable();
    let mut results = Vec::with_capacity(count);
    while lines.peek().is_some() {
        let mut in_flight = HashSet::new();
        let mut round = Vec::new();
        while let Some(line) =
            lines.next_if(|line| line.ordering_key.clone().is_none_or(|it| in_flight.insert(it)))
        {
            round.push(line.message);
        }
        let sent = send_pipelined(producer, round, send_timeout).await;
        let has_failed = sent.iter().any(Result::is_err);
        results.extend(sent);
        if has_failed {
            break;
        }
    }
    results.resize_with(count, || {
        Err(HttpProblem::new(
            StatusCode::FAILED_DEPENDENCY,
            "not sent, because an earlier message failed",
        ))
    });
    let has_stored = results.iter().any(Result::is_ok);
    let receipts =
        HttpProblem::collect(results).map_err(|problem| problem.maybe_stored_if(has_stored))?;
    Ok(to_json(&BTreeMap::from([("receipts", receipts)])))
}

/// Returns a result for each message, up to the first that the producer does not accept.
async fn send_pipelined(
    producer: &Producer,
    messages: Vec<Message>,
    send_timeout: Duration,
) -> Vec<Result<SendReceiptJson>> {
    let mut deliveries = Vec::new();
    let mut rejection = None;
    for message in messages {
        // `enqueue` waits for buffer space without a timeout. Its other waits time out earlier,
        // with a better error.
        match tokio::time::timeout(2 * send_timeout, producer.enqueue(message)).await {
            Ok(Ok(delivery)) => deliveries.push(delivery),
            Ok(Err(error)) => rejection = Some(HttpProblem::from(error)),
            Err(_) => {
                rejection = Some(HttpProblem::new(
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
        results.push(durable_receipt(delivery.await));
    }
    results.extend(rejection.map(Err));
    results
}

fn durable_receipt(sent: ringmq::Result<SendReceipt>) -> Result<SendReceiptJson> {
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
