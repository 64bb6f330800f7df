//! Reads a message from the line of JSON that `topic consume -o json` and `dlq export` write.
//!
//! Body, tag, keys, properties, message group, ID and born timestamp are kept. The fields that say
//! where and when the message was stored are not: it is stored again.
//!
//! Invariant: a line takes little more memory than its text. Unknown fields are skipped without being
//! built, and keys and properties are counted while they are read.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use data_encoding::HEXLOWER_PERMISSIVE;
use ringmq::Message;
use ringmq_schema::limits::{KEYS_MAX, LENIENT_COUNT_MAX, PROPERTIES_MAX};
use serde::de::{Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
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

/// `serde(flatten)` would build the values of unknown fields, at up to 45 times their length.
#[derive(Default)]
struct MessageJsonLine {
    schema: Option<u32>,
    body: Option<String>,
    body_hex: Option<String>,
    tag: Option<String>,
    keys: Option<CountedKeys>,
    properties: Option<UniqueProperties>,
    group: Option<String>,
    message_id: Option<String>,
    born_ms: Option<u64>,
    flag: Option<i32>,
    first_unknown_field: Option<String>,
    /// The first field that is one of [`PARAMETER_NAMES`].
    parameter_field: Option<&'static str>,
}

impl<'de> Deserialize<'de> for MessageJsonLine {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<MessageJsonLine, D::Error> {
        deserializer.deserialize_map(MessageJsonLine::default())
    }
}

/// The name of a field, which is copied only if it has escapes.
#[derive(Deserialize)]
struct FieldName<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Visitor<'de> for MessageJsonLine {
    type Value = MessageJsonLine;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<MessageJsonLine, A::Error> {
        while let Some(FieldName(name)) = map.next_key::<FieldName<'de>>()? {
            let map = &mut map;
            match &*name {
                "schema" => read_once(map, "schema", &mut self.schema)?,
                "body" => read_once(map, "body", &mut self.body)?,
                "body_hex" => read_once(map, "body_hex", &mut self.body_hex)?,
                "tag" => read_once(map, "tag", &mut self.tag)?,
                "keys" => read_once(map, "keys", &mut self.keys)?,
                "properties" => read_once(map, "properties", &mut self.properties)?,
                "group" => read_once(map, "group", &mut self.group)?,
                "message_id" => read_once(map, "message_id", &mut self.message_id)?,
                "born_ms" => read_once(map, "born_ms", &mut self.born_ms)?,
                "flag" => read_once(map, "flag", &mut self.flag)?,
                // It is allowed if the line has a schema, which may come later.
                other => {
                    map.next_value::<IgnoredAny>()?;
                    let parameter = PARAMETER_NAMES.into_iter().find(|it| *it == other);
                    self.parameter_field = self.parameter_field.or(parameter);
                    self.first_unknown_field.get_or_insert_with(|| other.to_owned());
                }
            }
        }
        Ok(self)
    }
}

/// Reads the value of a field, unless that would replace an earlier one.
fn read_once<'de, A: MapAccess<'de>, T: Deserialize<'de>>(
    map: &mut A,
    name: &'static str,
    field: &mut Option<T>,
) -> Result<(), A::Error> {
    if field.is_some() {
        return Err(A::Error::duplicate_field(name));
    }
    *field = map.next_value()?;
    Ok(())
}

/// At most [`LENIENT_COUNT_MAX`] keys.
#[derive(Default)]
struct CountedKeys(Vec<String>);

impl<'de> Deserialize<'de> for CountedKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<CountedKeys, D::Error> {
        deserializer.deserialize_seq(CountedKeys::default())
    }
}

impl<'de> Visitor<'de> for CountedKeys {
    type Value = CountedKeys;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut keys: A) -> Result<CountedKeys, A::Error> {
        while let Some(key) = keys.next_element::<String>()? {
            if self.0.len() == LENIENT_COUNT_MAX {
                return Err(A::Error::custom(format!("it has more than {LENIENT_COUNT_MAX} keys")));
            }
            self.0.push(key);
        }
        Ok(self)
    }
}

/// At most [`LENIENT_COUNT_MAX`] properties, of which no two have one name.
/// A plain map would keep only the last value.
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
            if self.0.len() == LENIENT_COUNT_MAX {
                let text = format!("it has more than {LENIENT_COUNT_MAX} properties");
                return Err(A::Error::custom(text));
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
    let keys = line.keys.unwrap_or_default().0;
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
    match (line.schema, &line.first_unknown_field) {
        (Some(SCHEMA_VERSION), _) | (None, None) => match line.parameter_field {
            Some(name) => invalid(&format!("a line cannot have the field {name:?}")),
            None => Ok(()),
        },
        (Some(schema), _) => Err(MessageJsonError::UnsupportedSchemaVersion(schema)),
        (None, Some(field)) => {
            let shown = &field[..field.floor_char_boundary(40)];
            Err(MessageJsonError::Invalid(format!("the field {shown:?} is unknown")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(line: &str) -> Option<String> {
        read_json("t".into(), line.as_bytes(), &[]).err().map(|error| error.to_string())
    }

    #[test]
    fn keys_and_properties_are_counted_before_the_rest_of_the_line_is_read() {
        let keys = vec![r#""k""#; LENIENT_COUNT_MAX].join(",");
        let properties = Vec::from_iter((0..LENIENT_COUNT_MAX).map(|at| format!(r#""p{at}":"""#)));
        let properties = properties.join(",");
        let most = format!(r#"{{"body":"x","keys":[{keys}],"properties":{{{properties}}}}}"#);
        assert_eq!(error_of(&most), None);
        for (unfinished, reason) in [
            (format!(r#"{{"keys":[{keys},"k","#), "more than 1024 keys"),
            (format!(r#"{{"properties":{{{properties},"q":"","#), "more than 1024 properties"),
        ] {
            let error = error_of(&unfinished).unwrap();
            assert!(error.contains(reason), "{error}");
        }
    }

    /// serde_json builds no value that is nested this deeply.
    #[test]
    fn the_value_of_an_unknown_field_is_not_built() {
        let nested = "[".repeat(1_000) + &"]".repeat(1_000);
        let error = error_of(&format!(r#"{{"body":"x","z":{nested}}}"#)).unwrap();
        assert!(error.contains(r#""z" is unknown"#), "{error}");
        assert_eq!(error_of(&format!(r#"{{"z":{nested},"body":"x","schema":1}}"#)), None);
    }

    #[test]
    fn a_field_cannot_be_given_twice() {
        let error = error_of(r#"{"body":"x","b\u006fdy":"y"}"#).unwrap();
        assert!(error.contains("duplicate field `body`"), "{error}");
    }
}
