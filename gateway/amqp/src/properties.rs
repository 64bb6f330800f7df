//! Converts typed AMQP properties to the strings that RingMQ stores, and back.

use super::codec;
use super::value::{AmqpValueExt, Value};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use data_encoding::HEXLOWER_PERMISSIVE;
use fe2o3_amqp_types::messaging::MessageId;
use std::borrow::Cow;
use uuid::Uuid;

/// A value as a string, and the letter of its type; `None` for strings.
pub(super) fn to_text_and_type_letter(value: &Value) -> (String, Option<char>) {
    match value {
        Value::Null => (String::new(), Some('n')),
        Value::Bool(value) => (value.to_string(), Some('z')),
        Value::Byte(value) => (value.to_string(), Some('b')),
        Value::Short(value) => (value.to_string(), Some('h')),
        Value::Int(value) => (value.to_string(), Some('i')),
        Value::Float(value) => (value.0.to_string(), Some('f')),
        Value::Double(value) => (value.0.to_string(), Some('d')),
        Value::Binary(bytes) => (URL_SAFE_NO_PAD.encode(bytes), Some('x')),
        Value::Long(value) => (value.to_string(), Some('l')),
        Value::String(text) => (text.clone(), None),
        // JMS has none of the following types.
        Value::Ubyte(value) => (value.to_string(), Some('B')),
        Value::Ushort(value) => (value.to_string(), Some('H')),
        Value::Uint(value) => (value.to_string(), Some('I')),
        Value::Ulong(value) => (value.to_string(), Some('L')),
        Value::Timestamp(at) => (at.milliseconds().to_string(), Some('t')),
        Value::Uuid(bytes) => (format_uuid(bytes.as_inner()), Some('u')),
        Value::Symbol(text) => (text.as_str().to_owned(), Some('s')),
        value => (URL_SAFE_NO_PAD.encode(value.encode()), Some('e')),
    }
}

/// Parses a stored value. A string that does not parse as its type stays a string.
pub(super) fn parse_value(text: &str, kind: Option<char>) -> Value {
    let value = match kind {
        Some('n') if text.is_empty() => Some(Value::Null),
        Some('z') => text.parse().ok().map(Value::Bool),
        Some('b') => text.parse().ok().map(Value::Byte),
        Some('h') => text.parse().ok().map(Value::Short),
        Some('i') => text.parse().ok().map(Value::Int),
        Some('l') => text.parse().ok().map(Value::Long),
        Some('f') => text.parse::<f32>().ok().map(Value::from),
        Some('d') => text.parse::<f64>().ok().map(Value::from),
        Some('x') => URL_SAFE_NO_PAD.decode(text).ok().map(|bytes| Value::Binary(bytes.into())),
        Some('B') => text.parse().ok().map(Value::Ubyte),
        Some('H') => text.parse().ok().map(Value::Ushort),
        Some('I') => text.parse().ok().map(Value::Uint),
        Some('L') => text.parse().ok().map(Value::Ulong),
        Some('t') => text.parse::<i64>().ok().map(|ms| Value::Timestamp(ms.into())),
        Some('u') => parse_uuid(text).map(|bytes| Value::Uuid(bytes.into())),
        Some('s') => Some(Value::symbol(text)),
        Some('e') => URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| codec::decode(&bytes).ok()),
        _ => None,
    };
    value.unwrap_or_else(|| Value::string(text))
}

/// Types of properties, as in `amount:d count:i`.
pub(super) fn format_types<'a>(types: impl Iterator<Item = (&'a str, char)>) -> String {
    types.map(|(name, kind)| format!("{}:{kind}", escape_name(name))).collect::<Vec<_>>().join(" ")
}

/// Looks up a property's type letter in a list from [`format_types`].
pub(super) fn find_type_letter(types: &str, name: &str) -> Option<char> {
    let name = escape_name(name);
    types.split(' ').find_map(|one| one.strip_prefix(&*name)?.strip_prefix(':')?.parse().ok())
}

/// Escapes spaces, which separate the entries of a type list.
fn escape_name(name: &str) -> Cow<'_, str> {
    if name.contains(' ') { name.replace(' ', "%20").into() } else { name.into() }
}

/// An id as a string, and its type unless that is string.
pub(super) fn format_id(id: MessageId) -> (String, Option<&'static str>) {
    match id {
        MessageId::Binary(bytes) => (URL_SAFE_NO_PAD.encode(bytes), Some("binary")),
        MessageId::Uuid(bytes) => (format_uuid(bytes.as_inner()), Some("uuid")),
        MessageId::Ulong(number) => (number.to_string(), Some("ulong")),
        MessageId::String(text) => (text, None),
    }
}

pub(super) fn parse_id(text: &str, kind: Option<&str>) -> MessageId {
    let id = match kind {
        Some("binary") => URL_SAFE_NO_PAD.decode(text).ok().map(|it| MessageId::Binary(it.into())),
        Some("uuid") => parse_uuid(text).map(|bytes| MessageId::Uuid(bytes.into())),
        Some("ulong") => text.parse().ok().map(MessageId::Ulong),
        _ => None,
    };
    id.unwrap_or_else(|| MessageId::String(text.to_owned()))
}

/// Parses the JMS notation of a typed ID, such as `ID:AMQP_ULONG:7`. `None` for other strings.
pub(super) fn parse_jms_id(text: &str) -> Option<MessageId> {
    let (kind, text) = text.strip_prefix("ID:AMQP_")?.split_once(':')?;
    Some(match kind {
        "UUID" => MessageId::Uuid(parse_uuid(text)?.into()),
        "ULONG" => MessageId::Ulong(text.parse().ok()?),
        "BINARY" => MessageId::Binary(HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?.into()),
        "STRING" | "NO_PREFIX" => MessageId::String(text.to_owned()),
        _ => return None,
    })
}

fn format_uuid(bytes: &[u8; 16]) -> String {
    Uuid::from_bytes(*bytes).to_string()
}

fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    Uuid::try_parse(text).ok().map(Uuid::into_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_keep_their_types() {
        let values = [
            Value::Null,
            Value::Bool(true),
            Value::Byte(-1),
            Value::Short(2),
            Value::Int(3),
            Value::Long(i64::MIN),
            Value::from(0.1_f32),
            Value::from(f64::INFINITY),
            Value::string("ü: 1"),
            Value::Binary(vec![0, 255].into()),
            Value::Ubyte(1),
            Value::Ushort(2),
            Value::Uint(3),
            Value::Ulong(u64::MAX),
            Value::Timestamp((-5_i64).into()),
            Value::Uuid([9; 16].into()),
            Value::symbol("s"),
            Value::Char('ü'),
            Value::Decimal32([1, 2, 3, 4].into()),
        ];
        for value in values {
            let (text, kind) = to_text_and_type_letter(&value);
            assert_eq!(parse_value(&text, kind), value);
        }
        let types = format_types([("a", 'i'), ("ab", 'd')].into_iter());
        assert_eq!(types, "a:i ab:d");
        let found = ["a", "ab", "b", ""].map(|name| find_type_letter(&types, name));
        assert_eq!(found, [Some('i'), Some('d'), None, None]);
        let types = format_types([("a b", 'i'), ("c:d", 'l')].into_iter());
        assert_eq!(
            ["a b", "b", "c"].map(|name| find_type_letter(&types, name)),
            [Some('i'), None, None]
        );
        assert_eq!(parse_value("many", Some('i')), Value::string("many"));
    }

    #[test]
    fn ids_keep_their_types() {
        let binary = MessageId::Binary(vec![1, 2].into());
        let uuid = MessageId::Uuid([9; 16].into());
        for id in [binary, uuid, MessageId::Ulong(7), MessageId::String("ID:1".to_owned())] {
            let (text, kind) = format_id(id.clone());
            assert_eq!(parse_id(&text, kind), id);
        }
        let jms = |text: &str| parse_jms_id(&format!("ID:AMQP_{text}"));
        assert_eq!(jms("BINARY:0aFF"), Some(MessageId::Binary(vec![10, 255].into())));
        assert_eq!([jms("BINARY:+1"), jms("BINARY:123"), jms("UUID:1")], [None, None, None]);
    }
}
