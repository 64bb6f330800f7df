//! Reads a message from the line of JSON that `topic consume -o json` and `dlq export` write.
//!
//! Body, tag, keys, properties, message group, ID and born timestamp are kept. The fields that say
//! where and when the message was stored are not: it is stored again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use ringmq::Message;
use ringmq_schema::limits::{KEYS_MAX, PROPERTIES_MAX};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::record_json::SCHEMA;

/// Why a line is not a message.
#[derive(Debug, thiserror::Error)]
pub enum LineError {
    /// Another release wrote it.
    #[error("it has schema {0}, and this release reads schema {SCHEMA}")]
    Schema(u32),
    /// It is not JSON, or has wrong fields.
    #[error("it is not a message in JSON: {0}")]
    Invalid(String),
}

/// What a line says.
#[derive(Debug)]
pub struct MessageLine {
    /// Its message.
    pub message: Message,
    /// Its message group, or else its first key, whose last value a compacted topic keeps.
    pub ordered_by: Option<String>,
}

#[derive(Deserialize)]
struct Line {
    schema: Option<u32>,
    body: Option<String>,
    body_hex: Option<String>,
    tag: Option<String>,
    keys: Option<Vec<String>>,
    properties: Option<BTreeMap<String, String>>,
    group: Option<String>,
    message_id: Option<String>,
    born_ms: Option<u64>,
    flag: Option<i32>,
    #[serde(flatten)]
    others: BTreeMap<String, IgnoredAny>,
}

/// Reads a line. `replaced` are properties that the caller sets.
pub fn read_json(
    topic: Arc<str>,
    text: &[u8],
    replaced: &[(String, String)],
) -> Result<MessageLine, LineError> {
    let read: Line = serde_json::from_slice(text).map_err(|error| {
        // The caller names the line.
        LineError::Invalid(error.to_string().replace(" at line 1 column ", " at column "))
    })?;
    check_fields(&read)?;
    let body = match (read.body, read.body_hex) {
        (Some(text), None) => text.into_bytes(),
        (None, Some(hex)) => bytes_of(&hex).ok_or_else(|| {
            LineError::Invalid("body_hex is not pairs of hexadecimal digits".to_owned())
        })?,
        _ => return Err(LineError::Invalid("it needs either body or body_hex".to_owned())),
    };
    let (keys, mut properties) =
        (read.keys.unwrap_or_default(), read.properties.unwrap_or_default());
    let ordered_by = read.group.as_ref().or(keys.first()).cloned();
    let mut message = Message::new(topic, body).tag(read.tag.unwrap_or_default());
    if keys.len() > KEYS_MAX || properties.len() > PROPERTIES_MAX {
        // RocketMQ's clients may send that many, and what was stored can be stored again.
        message = ringmq::gateway::lenient(message);
    }
    // Before the properties, one of which has the text of an ID that is not a UUID.
    if let Some(id) = read.message_id {
        message = message.id(id);
    }
    if let Some(ms) = read.born_ms {
        let born = UNIX_EPOCH.checked_add(Duration::from_millis(ms));
        message = message
            .born(born.ok_or_else(|| LineError::Invalid(format!("born_ms {ms} is too large")))?);
    }
    message = message.flag(read.flag.unwrap_or(0));
    if let Some(group) = read.group {
        message = message.group(group);
    }
    properties.retain(|name, _| replaced.iter().all(|(other, _)| name != other));
    let message = properties
        .into_iter()
        .fold(message.keys(keys), |it, (name, value)| it.property(name, value));
    Ok(MessageLine { message, ordered_by })
}

/// A line with our schema may have further fields, also those of a later release. In any other, an
/// unknown field is a mistake that would lose its value.
fn check_fields(read: &Line) -> Result<(), LineError> {
    match (read.schema, read.others.keys().next()) {
        (Some(SCHEMA), _) | (None, None) => Ok(()),
        (Some(schema), _) => Err(LineError::Schema(schema)),
        (None, Some(field)) => {
            let shown = &field[..field.floor_char_boundary(40)];
            Err(LineError::Invalid(format!("the field {shown:?} is unknown")))
        }
    }
}

fn bytes_of(hex: &str) -> Option<Vec<u8>> {
    let digit = |byte: Option<&u8>| char::from(*byte?).to_digit(16);
    let byte = |pair: &[u8]| u8::try_from(digit(pair.first())? * 16 + digit(pair.get(1))?).ok();
    hex.as_bytes().chunks(2).map(byte).collect()
}
