//! The sections of an AMQP message.
//!
//! The message type of `fe2o3-amqp-types` would decode and copy the body. Here the body stays a
//! slice of the bytes that arrived.

use super::codec::{self, AmqpDecodeError, SafeValueSerializer};
use super::guard;
use super::value::{Value, described};
use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::messaging::{Header, Properties};
use serde_amqp::primitives::{BinaryRef, OrderedMap};

pub(super) type ValueMap = OrderedMap<Value, Value>;

/// An AMQP message, split into its sections.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct MessageSections {
    pub(super) header: Header,
    pub(super) annotations: ValueMap,
    pub(super) properties: Properties,
    pub(super) application_properties: ValueMap,
    pub(super) body: MessageBody,
    pub(super) footer: ValueMap,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) enum MessageBody {
    #[default]
    None,
    /// A single string value.
    Text(Bytes),
    /// A single data section.
    Data(Bytes),
    /// Any other body sections, still encoded.
    Other(Bytes),
}

const HEADER: u64 = 0x70;
const ANNOTATIONS: u64 = 0x72;
const PROPERTIES: u64 = 0x73;
const APPLICATION: u64 = 0x74;
const DATA: u64 = 0x75;
const SEQUENCE: u64 = 0x76;
const VALUE: u64 = 0x77;
const FOOTER: u64 = 0x78;
/// Names of all sections, in the order of their descriptor codes.
const SECTION_NAMES: [&str; 9] = [
    "amqp:header:list",
    "amqp:delivery-annotations:map",
    "amqp:message-annotations:map",
    "amqp:properties:list",
    "amqp:application-properties:map",
    "amqp:data:binary",
    "amqp:amqp-sequence:list",
    "amqp:amqp-value:*",
    "amqp:footer:map",
];

impl MessageSections {
    pub(super) fn decode(payload: Bytes) -> Result<MessageSections, AmqpDecodeError> {
        let mut sections = MessageSections::default();
        let mut rest = &payload[..];
        let mut body_start = None;
        let map = |bytes| codec::decode::<Option<ValueMap>>(bytes).map(Option::unwrap_or_default);
        while !rest.is_empty() {
            let section = rest;
            let code = read_section_code(&mut rest)?;
            let inside = rest;
            guard::skip(&mut rest)?;
            match code {
                HEADER => sections.header = codec::decode(section)?,
                ANNOTATIONS => sections.annotations = map(inside)?,
                PROPERTIES => sections.properties = codec::decode(section)?,
                APPLICATION => sections.application_properties = map(inside)?,
                FOOTER => sections.footer = map(inside)?,
                DATA | SEQUENCE | VALUE => {
                    let one = if body_start.is_none() {
                        try_text_or_binary_body(&payload, code, inside)?
                    } else {
                        None
                    };
                    // Body sections are contiguous.
                    let start = *body_start.get_or_insert(payload.len() - section.len());
                    let all =
                        || MessageBody::Other(payload.slice(start..payload.len() - rest.len()));
                    sections.body = one.unwrap_or_else(all);
                }
                _ => {}
            }
        }
        Ok(sections)
    }

    pub(super) fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        codec::encode(&mut out, &self.header);
        encode_map_section(&mut out, ANNOTATIONS, self.annotations);
        codec::encode(&mut out, &self.properties);
        encode_map_section(&mut out, APPLICATION, self.application_properties);
        match &self.body {
            MessageBody::None => codec::encode(&mut out, &described(VALUE, ())),
            MessageBody::Text(bytes) => match std::str::from_utf8(bytes) {
                Ok(text) => codec::encode(&mut out, &described(VALUE, text)),
                Err(_) => codec::encode(&mut out, &described(DATA, BinaryRef(bytes))),
            },
            MessageBody::Data(bytes) => codec::encode(&mut out, &described(DATA, BinaryRef(bytes))),
            MessageBody::Other(bytes) => out.extend_from_slice(bytes),
        }
        encode_map_section(&mut out, FOOTER, self.footer);
        out.freeze()
    }
}

fn encode_map_section(out: &mut BytesMut, code: u64, pairs: ValueMap) {
    if !pairs.is_empty() {
        codec::encode(out, &described(code, SafeValueSerializer(&Value::Map(pairs))));
    }
}

/// Reads the descriptor of a section, which is a number or a name.
fn read_section_code(input: &mut &[u8]) -> Result<u64, AmqpDecodeError> {
    let wrong = AmqpDecodeError::new("a message has something between its sections");
    if input.split_off_first() != Some(&0) {
        return Err(wrong);
    }
    let descriptor = codec::decode(input)?;
    guard::skip(input)?;
    match descriptor {
        Value::Ulong(code) => Ok(code),
        Value::Symbol(name) => {
            let at = SECTION_NAMES.iter().position(|known| *known == name.as_str());
            at.map(|at| HEADER + at as u64).ok_or(wrong)
        }
        _ => Err(wrong),
    }
}

/// Extracts a body that is null, one string or one binary value, which clients of other protocols
/// can read.
fn try_text_or_binary_body(
    payload: &Bytes,
    code: u64,
    inside: &[u8],
) -> Result<Option<MessageBody>, AmqpDecodeError> {
    Ok(match (code, inside.first()) {
        (VALUE, Some(0x40)) => Some(MessageBody::None),
        (VALUE, Some(0xa1 | 0xb1)) => {
            let text: &str = codec::decode_borrowed(inside)?;
            Some(MessageBody::Text(payload.slice_ref(text.as_bytes())))
        }
        (DATA, Some(0xa0 | 0xb0)) => {
            Some(MessageBody::Data(payload.slice_ref(codec::decode_borrowed(inside)?)))
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::AmqpValueExt;

    #[test]
    fn messages_are_read_as_they_are_written() {
        let sequence = Value::composite(SEQUENCE, vec![Value::Int(1)]);
        let two = sequence.encode().repeat(2);
        let bodies = [
            MessageBody::Text("ü".into()),
            MessageBody::Data(Bytes::from_static(b"\xff")),
            MessageBody::Other(sequence.encode()),
            MessageBody::Other(two.into()),
        ];
        for body in bodies {
            let sections = MessageSections {
                header: Header { durable: true, ..Header::default() },
                annotations: [(Value::symbol("a"), Value::Byte(1))].into_iter().collect(),
                properties: Properties { subject: Some("s".to_owned()), ..Properties::default() },
                application_properties: [(Value::string("k"), Value::Int(7))].into_iter().collect(),
                body,
                footer: [(Value::symbol("f"), Value::Uint(1))].into_iter().collect(),
            };
            assert_eq!(MessageSections::decode(sections.clone().encode()), Ok(sections));
        }
        assert!(MessageSections::decode(Bytes::from_static(b"text")).is_err());
        assert_eq!(MessageSections::decode(Bytes::new()), Ok(MessageSections::default()));
    }

    #[test]
    fn bodies_are_neither_copied_nor_decoded() {
        let long = "x".repeat(2 * guard::COMPOUND_BYTES_MAX);
        let deep = (0..100).fold(Value::string(&long), |inside, _| Value::List(vec![inside]));
        let named = [&b"\0\xa3\x10amqp:data:binary"[..], b"\xa0\x01x"].concat().into();
        let section = |code, value: Value| Value::from(described(code, value)).encode();
        let data = section(DATA, Value::Binary(long.clone().into_bytes().into()));
        for payload in [section(VALUE, long.into()), section(VALUE, deep), data, named] {
            let (MessageBody::Text(body) | MessageBody::Data(body) | MessageBody::Other(body)) =
                MessageSections::decode(payload.clone()).unwrap().body
            else {
                panic!("the message has no body");
            };
            assert_eq!(body.as_ptr_range().end, payload.as_ptr_range().end);
        }
    }
}
