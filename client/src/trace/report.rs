//! Reports, and the messages that carry them (`schema/PROTOCOL.md`, "Message trace").

use crate::message::Message;
use crate::record::Record;
use crate::types::{MessageId, Queue};
use ringmq_schema::names::TRACE_TOPIC;
use ringmq_schema::trace;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// What a client did with a traced message, and when, by the clock of this client.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceReport {
    /// Name of the producer, or of the consumer group. A pull consumer may have no group.
    pub name: String,
    /// Name and process id of the client, as in `shop@4711`.
    pub client: String,
    /// Address of the client's host, as the client knows it.
    pub address: Option<String>,
    /// The queue that the message went to or came from, if it is known.
    pub queue: Option<Queue>,
    /// The message's offset in that queue.
    pub offset: Option<u64>,
    /// Number of the delivery; 1 for sends.
    pub attempt: u32,
    /// How the send or delivery ended.
    pub result: TraceResult,
    /// Why the send or delivery failed.
    pub error: Option<String>,
    /// When the message was taken from the application, or given to it.
    pub begun_at: SystemTime,
    /// How long it took until the result.
    pub took: Duration,
}

/// How a send or a delivery of a traced message ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TraceResult {
    /// A send: the broker acknowledged the message.
    Stored,
    /// A send without an acknowledgement.
    OneWay,
    /// A send that failed. The message may be stored all the same; the error says so.
    NotSent,
    /// The listener succeeded, or the message was acknowledged.
    Consumed,
    /// The message failed, or was released, and is delivered again.
    RetriedLater,
    /// The message failed for the last time, and became a dead letter.
    DeadLetter,
    /// The message failed for the last time with a broadcasting consumer, which skips it.
    LeftOut,
    /// The listener took too long, or the acknowledgement came after the invisible time.
    TimedOut,
    /// A pull consumer returned the message. What the application did with it is not known.
    HandedOut,
    /// The consumer neither acknowledged nor rejected the message, so it is delivered again.
    Dropped,
}

const RESULT_NAMES: [(TraceResult, &str); 10] = [
    (TraceResult::Stored, "stored"),
    (TraceResult::OneWay, "one-way"),
    (TraceResult::NotSent, "not-sent"),
    (TraceResult::Consumed, "consumed"),
    (TraceResult::RetriedLater, "retried-later"),
    (TraceResult::DeadLetter, "dead-letter"),
    (TraceResult::LeftOut, "left-out"),
    (TraceResult::TimedOut, "timed-out"),
    (TraceResult::HandedOut, "handed-out"),
    (TraceResult::Dropped, "dropped"),
];

impl TraceResult {
    /// Its name in reports, as in `retried-later`.
    pub fn name(self) -> &'static str {
        RESULT_NAMES.iter().find(|(result, _)| *result == self).map_or("", |(_, name)| name)
    }

    /// Whether it is about a send, and not about a delivery.
    pub fn is_send(self) -> bool {
        trace::SEND_TAGS.contains(&self.name())
    }
}

impl TraceReport {
    /// The message that carries this report about the message `id`.
    pub(crate) fn to_message(&self, id: MessageId) -> Message {
        let micros = |time: Duration| time.as_micros().to_string();
        let begun = self.begun_at.duration_since(UNIX_EPOCH).unwrap_or_default();
        let texts = [
            ("client", Some(self.client.clone())),
            ("address", self.address.clone()),
            (trace::QUEUE_PROPERTY, self.queue.as_ref().map(Queue::to_string)),
            ("offset", self.offset.map(|offset| offset.to_string())),
            ("attempt", Some(self.attempt.to_string())),
            ("begun_us", Some(micros(begun))),
            ("took_us", Some(micros(self.took))),
            (trace::NAME_PROPERTY, Some(self.name.clone())),
        ];
        let error = self.error.clone().unwrap_or_default();
        let message = Message::new(TRACE_TOPIC, error).key(id.to_string()).tag(self.result.name());
        let known = texts.into_iter().filter_map(|(key, value)| Some((key, value?)));
        known.fold(message, |message, (key, value)| message.property(key, value))
    }

    /// Reads a report. `None` if the message is none that this client understands: anybody may
    /// write to the topic.
    pub(crate) fn from_record(record: &Record) -> Option<TraceReport> {
        let number = |key| record.property(key)?.parse::<u64>().ok();
        let result = RESULT_NAMES.iter().find(|(_, name)| record.tag() == Some(name))?.0;
        let error = String::from_utf8_lossy(record.body());
        Some(TraceReport {
            name: record.property(trace::NAME_PROPERTY)?.to_owned(),
            client: record.property("client")?.to_owned(),
            address: record.property("address").map(str::to_owned),
            queue: record.property(trace::QUEUE_PROPERTY).and_then(read_queue),
            offset: number("offset"),
            attempt: u32::try_from(number("attempt")?).ok()?,
            result,
            error: (!error.is_empty()).then(|| error.into_owned()),
            begun_at: UNIX_EPOCH.checked_add(Duration::from_micros(number("begun_us")?))?,
            took: Duration::from_micros(number("took_us")?),
        })
    }
}

/// Reads `topic/broker/number`.
fn read_queue(text: &str) -> Option<Queue> {
    let (topic, rest) = text.split_once('/')?;
    let (broker, id) = rest.rsplit_once('/')?;
    Some(Queue::new(topic, broker, id.parse().ok()?))
}
