//! Reads a message from the line of JSON that `topic consume -o json` and `dlq export` write.
//!
//! Body, tag, keys, properties, message group, ID and born timestamp are kept. The fields that say
//! where and when the message was stored are not: it is stored again.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use data_encoding::HEXLOWER_PERMISSIVE;
use ringmq::Message;
use ringmq_schema::limits::{KEYS_MAX, PROPERTIES_MAX};
use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::record_json::SCHEMA_VERSION;

/// What a sender may take for fields, because flags and URL parameters have these names.
const PARAMETER_NAMES: [&str; 4] = ["delay", "key", "priority", "property"];

/// Why a line is not a message.
#[derive(Debug, thiserror::Error)]
pub enum MessageJsonError {
    /// The line has the schema version of another release.
    #[error("it has schema {0}, and this release reads schema {SCHEMA_VERSION}")]
    UnsupportedSchemaVersion(u32),
    /// The line is not JSON, or has wrong fields.
    #[error("it is not a message in JSON: {0}")]
    Invalid(String),
}

/// What a line says.
#[derive(Debug)]
pub struct ParsedMessageLine {
    /// Its message.
    pub message: Message,
    /// Its message group, or else its first key, whose last value a compacted topic keeps.
    pub ordering_key: Option<String>,
}

#[derive(Deserialize)]
struct MessageJsonLine {
    schema: Option<u32>,
    body: Option<String>,
    body_hex: Option<String>,
    tag: Option<String>,
    keys: Option<Vec<String>>,
    properties: Option<UniqueProperties>,
    group: Option<String>,
    message_id: Option<String>,
    born_ms: Option<u64>,
    flag: Option<i32>,
    #[serde(flatten)]
    others: BTreeMap<String, IgnoredAny>,
}

/// Properties of which no two have one name. A plain map would keep only the last value.
#[derive(Default)]
struct UniqueProperties(BTreeMap<String, String>);

impl<'de> Deserialize<'de> for UniqueProperties {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<UniqueProperties, D::Error> {
        deserializer.deserialize_map(UniqueProperties::default())
    }
}

impl<'de> Visitor<'de> for UniqueProperties {
    type Value = UniqueProperties;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<UniqueProperties, A::Error> {
        while let Some((name, value)) = map.next_entry::<String, String>()? {
            if self.0.contains_key(&name) {
                return Err(A::Error::custom(format!(
                    "the property \"{name:.40}\" is given twice"
                )));
            }
            self.0.insert(name, value);
        }
        Ok(self)
    }
}

/// Parses a line of JSON into a message. `overridden_properties` are properties that the caller sets.
pub fn read_json(
    topic: Arc<str>,
    text: &[u8],
    overridden_properties: &[(String, String)],
) -> Result<ParsedMessageLine, MessageJsonError> {
    let line: MessageJsonLine = serde_json::from_slice(text).map_err(|error| {
        // The caller adds the line number.
        MessageJsonError::Invalid(error.to_string().replace(" at line 1 column ", " at column "))
    })?;
    check_fields(&line)?;
    let body = match (line.body, line.body_hex) {
        (Some(text), None) => text.into_bytes(),
        (None, Some(hex)) => HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).map_err(|_| {
            MessageJsonError::Invalid("body_hex is not pairs of hexadecimal digits".to_owned())
        })?,
        _ => return Err(MessageJsonError::Invalid("it needs either body or body_hex".to_owned())),
    };
    let keys = line.keys.unwrap_or_default();
    let mut properties = line.properties.unwrap_or_default().0;
    let ordered_by = line.group.as_ref().or(keys.first()).cloned();
    let mut message = Message::new(topic, body).tag(line.tag.unwrap_or_default());
    if keys.len() > KEYS_MAX || properties.len() > PROPERTIES_MAX {
        // RocketMQ's clients may send that many, and what was stored can be stored again.
        message = ringmq::gateway::lenient(message);
    }
    // Set the ID before the properties, one of which has the text of an ID that is not a UUID.
    if let Some(id) = line.message_id {
        message = message.id(id);
    }
    if let Some(ms) = line.born_ms {
        let born = UNIX_EPOCH.checked_add(Duration::from_millis(ms));
        message = message.born(
            born.ok_or_else(|| MessageJsonError::Invalid(format!("born_ms {ms} is too large")))?,
        );
    }
    message = message.flag(line.flag.unwrap_or(0));
    if let Some(group) = line.group {
        message = message.group(group);
    }
    properties.retain(|name, _| overridden_properties.iter().all(|(other, _)| name != other));
    let message = properties
        .into_iter()
        .fold(message.keys(keys), |it, (name, value)| it.property(name, value));
    Ok(ParsedMessageLine { message, ordering_key: ordered_by })
}

/// A line with our schema may have further fields, also those of a later release. In any other, an
/// unknown field is a mistake that would lose its value.
fn check_fields(line: &MessageJsonLine) -> Result<(), MessageJsonError> {
    let invalid = |text: &str| Err(MessageJsonError::Invalid(text.to_owned()));
    if line.message_id.as_deref() == Some("") {
        return invalid("message_id is empty");
    }
    // An export can have an empty message group.
    if line.schema.is_none() && line.group.as_deref() == Some("") {
        return invalid("group is empty");
    }
    match (line.schema, line.others.keys().next()) {
        (Some(SCHEMA_VERSION), _) | (None, None) => {
            match PARAMETER_NAMES.iter().find(|name| line.others.contains_key(**name)) {
                Some(name) => invalid(&format!("a line cannot have the field {name:?}")),
                None => Ok(()),
            }
        }
        (Some(schema), _) => Err(MessageJsonError::UnsupportedSchemaVersion(schema)),
        (None, Some(field)) => {
            let shown = &field[..field.floor_char_boundary(40)];
            Err(MessageJsonError::Invalid(format!("the field {shown:?} is unknown")))
        }
    }
}
