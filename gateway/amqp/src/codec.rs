//! Reads and writes AMQP 1.0 with `serde_amqp`, for the types of `fe2o3-amqp-types`.
//!
//! Invariants:
//! - the crate builds values only from bytes that `guard.rs` has checked;
//! - a list or map that a client has filled is written as [`SafeValueSerializer`]. The crate reserves the size
//!   of the first value for each value, and panics at a timestamp as the key of a string.

use super::guard;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::de::{Deserialize, DeserializeOwned};
use serde::ser::{Serialize, SerializeMap, SerializeSeq, Serializer};
use serde_amqp::Value;
use serde_amqp::described::Described;
use std::borrow::Cow;

/// An array of symbols is encoded as an array, not a list, if its first symbol has at most this
/// many bytes.
const SYMBOL_BYTES_MAX: usize = 64;

/// The bytes are not a valid AMQP value, or not of the expected type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct AmqpDecodeError(pub(crate) Cow<'static, str>);

impl AmqpDecodeError {
    pub(super) const fn new(text: &'static str) -> AmqpDecodeError {
        AmqpDecodeError(Cow::Borrowed(text))
    }
}

impl From<serde_amqp::Error> for AmqpDecodeError {
    fn from(error: serde_amqp::Error) -> AmqpDecodeError {
        AmqpDecodeError(
            format!("a value is not what the standard wants in its place: {error}").into(),
        )
    }
}

/// Decodes the first value, and advances `input` past it.
pub(super) fn decode_next<T: DeserializeOwned>(input: &mut Bytes) -> Result<T, AmqpDecodeError> {
    let mut rest = &input[..];
    let checked = guard::sanitize(&mut rest)?;
    input.advance(input.len() - rest.len());
    Ok(serde_amqp::from_slice(&checked)?)
}

/// Decodes the first value.
pub(super) fn decode<T: DeserializeOwned>(mut input: &[u8]) -> Result<T, AmqpDecodeError> {
    Ok(serde_amqp::from_slice(&guard::sanitize(&mut input)?)?)
}

/// Borrows the contents of a string or binary value, as `&str` or `&[u8]`. This needs no guard: the
/// crate neither recurses nor reserves for a slice.
pub(super) fn decode_borrowed<'a, T: ?Sized>(input: &'a [u8]) -> Result<&'a T, AmqpDecodeError>
where
    &'a T: Deserialize<'a>,
{
    Ok(serde_amqp::from_slice(input)?)
}

/// Appends the encoding of a value.
pub(super) fn encode(out: &mut BytesMut, value: &impl Serialize) {
    let written = value.serialize(&mut serde_amqp::ser::Serializer::new(out.writer()));
    // The crate rejects only values of 4 GiB and more, and no message is that long.
    debug_assert!(written.is_ok(), "{written:?}");
}

/// Serializes a client-supplied value in a way that avoids the over-allocation and panics of
/// `serde_amqp`.
pub(super) struct SafeValueSerializer<'a>(pub(super) &'a Value);

impl Serialize for SafeValueSerializer<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_short_symbol =
            |value: &Value| matches!(value, Value::Symbol(name) if name.len() <= SYMBOL_BYTES_MAX);
        // The crate reserves nothing if it does not know the count.
        let values = match self.0 {
            Value::Described(inner) => {
                let descriptor = inner.descriptor.clone();
                let value = SafeValueSerializer(&inner.value);
                return Described { descriptor, value }.serialize(serializer);
            }
            Value::Map(pairs) => {
                let mut map = serializer.serialize_map(None)?;
                for (key, value) in pairs {
                    map.serialize_key(&SafeValueSerializer(key))?;
                    map.serialize_value(&SafeValueSerializer(value))?;
                }
                return map.end();
            }
            Value::List(values) => values,
            // Other arrays become lists: the crate writes empty ones and those of strings wrongly.
            Value::Array(values) if !values.first().is_some_and(is_short_symbol) => &values.0,
            simple => return simple.serialize(serializer),
        };
        let mut list = serializer.serialize_seq(None)?;
        values.iter().try_for_each(|value| list.serialize_element(&SafeValueSerializer(value)))?;
        list.end()
    }
}

#[cfg(test)]
mod tests;
