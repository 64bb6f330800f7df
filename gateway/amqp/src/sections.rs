//! The parts of a message as AMQP orders them.
//!
//! The crate's own type for messages would decode and copy the body. Here the body stays a slice of
//! the bytes that arrived.

use super::codec::{self, Foreign, Malformed};
use super::guard;
use super::value::{Value, described};
use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::messaging::{Header, Properties};
use serde_amqp::primitives::{BinaryRef, OrderedMap};

/// Names and values of a map.
pub(super) type Pairs = OrderedMap<Value, Value>;

/// A message in its parts.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Sections {
    pub(super) header: Header,
    pub(super) annotations: Pairs,
    pub(super) properties: Properties,
    pub(super) application: Pairs,
    pub(super) body: Body,
    pub(super) footer: Pairs,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) enum Body {
    #[default]
    None,
    /// One text.
    Text(Bytes),
    /// Plain bytes.
    Data(Bytes),
    /// Everything else, as it is written.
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
/// Names of all sections, in the order of their numbers.
const NAMES: [&str; 9] = [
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

impl Sections {
    pub(super) fn read(payload: Bytes) -> Result<Sections, Malformed> {
        let mut found = Sections::default();
        let (mut rest, mut body_start) = (&payload[..], None);
        let map = |bytes| codec::read::<Option<Pairs>>(bytes).map(Option::unwrap_or_default);
        while !rest.is_empty() {
            let section = rest;
            let code = take_code(&mut rest)?;
            let inside = rest;
            guard::skip(&mut rest)?;
            match code {
                HEADER => found.header = codec::read(section)?,
                ANNOTATIONS => found.annotations = map(inside)?,
                PROPERTIES => found.properties = codec::read(section)?,
                APPLICATION => found.application = map(inside)?,
                FOOTER => found.footer = map(inside)?,
                DATA | SEQUENCE | VALUE => {
                    let one =
                        if body_start.is_none() { plain(&payload, code, inside)? } else { None };
                    // What belongs to the body stands together.
                    let start = *body_start.get_or_insert(payload.len() - section.len());
                    let all = || Body::Other(payload.slice(start..payload.len() - rest.len()));
                    found.body = one.unwrap_or_else(all);
                }
                _ => {}
            }
        }
        Ok(found)
    }

    pub(super) fn bytes(self) -> Bytes {
        let mut out = BytesMut::new();
        codec::put(&mut out, &self.header);
        put_map(&mut out, ANNOTATIONS, self.annotations);
        codec::put(&mut out, &self.properties);
        put_map(&mut out, APPLICATION, self.application);
        match &self.body {
            Body::None => codec::put(&mut out, &described(VALUE, ())),
            Body::Text(bytes) => match std::str::from_utf8(bytes) {
                Ok(text) => codec::put(&mut out, &described(VALUE, text)),
                Err(_) => codec::put(&mut out, &described(DATA, BinaryRef(bytes))),
            },
            Body::Data(bytes) => codec::put(&mut out, &described(DATA, BinaryRef(bytes))),
            Body::Other(bytes) => out.extend_from_slice(bytes),
        }
        put_map(&mut out, FOOTER, self.footer);
        out.freeze()
    }
}

fn put_map(out: &mut BytesMut, code: u64, pairs: Pairs) {
    if !pairs.is_empty() {
        codec::put(out, &described(code, Foreign(&Value::Map(pairs))));
    }
}

/// Takes the descriptor of a section, which is a number or a name.
fn take_code(input: &mut &[u8]) -> Result<u64, Malformed> {
    let wrong = Malformed::new("a message has something between its sections");
    if input.split_off_first() != Some(&0) {
        return Err(wrong);
    }
    let descriptor = codec::read(input)?;
    guard::skip(input)?;
    match descriptor {
        Value::Ulong(code) => Ok(code),
        Value::Symbol(name) => {
            let at = NAMES.iter().position(|known| *known == name.as_str());
            at.map(|at| HEADER + at as u64).ok_or(wrong)
        }
        _ => Err(wrong),
    }
}

/// A body of one text or one piece of bytes is what other clients understand.
fn plain(payload: &Bytes, code: u64, inside: &[u8]) -> Result<Option<Body>, Malformed> {
    Ok(match (code, inside.first()) {
        (VALUE, Some(0x40)) => Some(Body::None),
        (VALUE, Some(0xa1 | 0xb1)) => {
            let text: &str = codec::borrow(inside)?;
            Some(Body::Text(payload.slice_ref(text.as_bytes())))
        }
        (DATA, Some(0xa0 | 0xb0)) => Some(Body::Data(payload.slice_ref(codec::borrow(inside)?))),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::ValueExt;

    #[test]
    fn messages_are_read_as_they_are_written() {
        let sequence = Value::composite(SEQUENCE, vec![Value::Int(1)]);
        let two = sequence.bytes().repeat(2);
        let bodies = [
            Body::Text("ü".into()),
            Body::Data(Bytes::from_static(b"\xff")),
            Body::Other(sequence.bytes()),
            Body::Other(two.into()),
        ];
        for body in bodies {
            let sections = Sections {
                header: Header { durable: true, ..Header::default() },
                annotations: [(Value::symbol("a"), Value::Byte(1))].into_iter().collect(),
                properties: Properties { subject: Some("s".to_owned()), ..Properties::default() },
                application: [(Value::string("k"), Value::Int(7))].into_iter().collect(),
                body,
                footer: [(Value::symbol("f"), Value::Uint(1))].into_iter().collect(),
            };
            assert_eq!(Sections::read(sections.clone().bytes()), Ok(sections));
        }
        assert!(Sections::read(Bytes::from_static(b"text")).is_err());
        assert_eq!(Sections::read(Bytes::new()), Ok(Sections::default()));
    }

    #[test]
    fn bodies_are_neither_copied_nor_decoded() {
        let long = "x".repeat(2 * guard::BYTES_MAX);
        let deep = (0..100).fold(Value::string(&long), |inside, _| Value::List(vec![inside]));
        let named = [&b"\0\xa3\x10amqp:data:binary"[..], b"\xa0\x01x"].concat().into();
        let section = |code, value: Value| Value::from(described(code, value)).bytes();
        let data = section(DATA, Value::Binary(long.clone().into_bytes().into()));
        for payload in [section(VALUE, long.into()), section(VALUE, deep), data, named] {
            let (Body::Text(body) | Body::Data(body) | Body::Other(body)) =
                Sections::read(payload.clone()).unwrap().body
            else {
                panic!("the message has no body");
            };
            assert_eq!(body.as_ptr_range().end, payload.as_ptr_range().end);
        }
    }
}
