//! The JSON format of messages, shared by the dashboard and the command line.

use data_encoding::HEXLOWER;
use ringmq::Record;
use ringmq_units::epoch_ms;
use serde::Serialize;
use std::collections::BTreeMap;

/// Version of the format of all JSON documents.
pub const SCHEMA_VERSION: u32 = 1;

/// Prefix of the names of dead-letter topics.
pub const DEAD_LETTER_PREFIX: &str = "%DLQ%";

/// Number of times that a message was delivered, including this time. Reading a dead letter is not
/// a delivery to its group, so only the earlier ones count.
pub fn delivery_attempts(record: &Record) -> u32 {
    let is_dead_letter = record.topic().starts_with(DEAD_LETTER_PREFIX);
    record.delivery_attempt().saturating_sub(u32::from(is_dead_letter)).max(1)
}

/// A message in JSON. A body that is not text is in hexadecimal.
#[derive(Debug, Serialize)]
pub struct JsonRecord<'a> {
    topic: &'a str,
    broker: &'a str,
    queue: u32,
    offset: u64,
    message_id: String,
    stored_id: String,
    tag: Option<&'a str>,
    keys: Vec<&'a str>,
    properties: BTreeMap<&'a str, &'a str>,
    group: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    flag: Option<i32>,
    born_ms: u64,
    stored_ms: u64,
    delivery_attempt: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    origin: Option<JsonOrigin>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<&'a str>,
    body_bytes: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_hex: Option<String>,
}

/// Original topic, queue and offset of a message that was sent back.
#[derive(Debug, Serialize)]
struct JsonOrigin {
    topic: String,
    queue: u32,
    offset: u64,
}

impl<'a> JsonRecord<'a> {
    /// Describes a message.
    pub fn new(record: &'a Record) -> JsonRecord<'a> {
        let body = std::str::from_utf8(record.body()).ok();
        JsonRecord {
            topic: record.topic(),
            broker: &record.queue().broker,
            queue: record.queue().id,
            offset: record.offset(),
            message_id: record.message_id().to_string(),
            stored_id: record.stored_id().to_string(),
            tag: record.tag(),
            keys: record.keys(),
            properties: record.properties().into_iter().collect(),
            group: record.group(),
            flag: Some(record.flag()).filter(|flag| *flag != 0),
            born_ms: epoch_ms(record.born_at()),
            stored_ms: epoch_ms(record.stored_at()),
            delivery_attempt: delivery_attempts(record),
            origin: record.origin().map(|origin| JsonOrigin {
                topic: origin.queue.topic.to_string(),
                queue: origin.queue.id,
                offset: origin.offset,
            }),
            last_error: record.last_error(),
            body_bytes: record.body().len(),
            body_hex: body.is_none().then(|| HEXLOWER.encode(record.body())),
            body,
        }
    }
}

#[derive(Serialize)]
struct JsonLine<'a> {
    schema: u32,
    #[serde(flatten)]
    record: JsonRecord<'a>,
}

/// Appends a message as a line of JSON.
pub fn write_json(record: &Record, out: &mut Vec<u8>) {
    let line = JsonLine { schema: SCHEMA_VERSION, record: JsonRecord::new(record) };
    serde_json::to_writer(&mut *out, &line).expect("strings and numbers always serialise");
    out.push(b'\n');
}
