//! Reads and writes AMQP 1.0 with `serde_amqp`, for the types of `fe2o3-amqp-types`.
//!
//! Invariants:
//! - the crate builds values only from bytes that `guard.rs` has checked;
//! - a list or map that a client has filled is written as [`Foreign`]. The crate reserves the size
//!   of the first value for each value, and panics at a timestamp as the key of a text.

use super::guard;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::de::{Deserialize, DeserializeOwned};
use serde::ser::{Serialize, SerializeMap, SerializeSeq, Serializer};
use serde_amqp::Value;
use serde_amqp::described::Described;
use std::borrow::Cow;

/// An array stays one if its first symbol has at most this many bytes.
const SYMBOL_BYTES_MAX: usize = 64;

/// Bytes that are no value, or not the expected one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Malformed(pub(crate) Cow<'static, str>);

impl Malformed {
    pub(super) const fn new(text: &'static str) -> Malformed {
        Malformed(Cow::Borrowed(text))
    }
}

impl From<serde_amqp::Error> for Malformed {
    fn from(error: serde_amqp::Error) -> Malformed {
        Malformed(format!("a value is not what the standard wants in its place: {error}").into())
    }
}

/// Reads the first value, and leaves what follows it.
pub(super) fn take<T: DeserializeOwned>(input: &mut Bytes) -> Result<T, Malformed> {
    let mut rest = &input[..];
    let checked = guard::checked(&mut rest)?;
    input.advance(input.len() - rest.len());
    Ok(serde_amqp::from_slice(&checked)?)
}

/// Reads the first value.
pub(super) fn read<T: DeserializeOwned>(mut input: &[u8]) -> Result<T, Malformed> {
    Ok(serde_amqp::from_slice(&guard::checked(&mut input)?)?)
}

/// Finds the contents of a text or of bytes, as `&str` or `&[u8]`. This needs no guard: the crate
/// neither recurses nor reserves for a slice.
pub(super) fn borrow<'a, T: ?Sized>(input: &'a [u8]) -> Result<&'a T, Malformed>
where
    &'a T: Deserialize<'a>,
{
    Ok(serde_amqp::from_slice(input)?)
}

/// Appends the bytes of a value.
pub(super) fn put(out: &mut BytesMut, value: &impl Serialize) {
    let written = value.serialize(&mut serde_amqp::ser::Serializer::new(out.writer()));
    // The crate refuses only values of 4 GiB and more, and no message is that long.
    debug_assert!(written.is_ok(), "{written:?}");
}

/// A value whose shape a client has chosen.
pub(super) struct Foreign<'a>(pub(super) &'a Value);

impl Serialize for Foreign<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_name =
            |value: &Value| matches!(value, Value::Symbol(name) if name.len() <= SYMBOL_BYTES_MAX);
        // The crate reserves nothing if it does not know the count.
        let values = match self.0 {
            Value::Described(inner) => {
                let (descriptor, value) = (inner.descriptor.clone(), Foreign(&inner.value));
                return Described { descriptor, value }.serialize(serializer);
            }
            Value::Map(pairs) => {
                let mut map = serializer.serialize_map(None)?;
                for (key, value) in pairs {
                    map.serialize_key(&Foreign(key))?;
                    map.serialize_value(&Foreign(value))?;
                }
                return map.end();
            }
            Value::List(values) => values,
            // Other arrays become lists: the crate writes empty ones and those of texts wrongly.
            Value::Array(values) if !values.first().is_some_and(is_name) => &values.0,
            simple => return simple.serialize(serializer),
        };
        let mut list = serializer.serialize_seq(None)?;
        values.iter().try_for_each(|value| list.serialize_element(&Foreign(value)))?;
        list.end()
    }
}

#[cfg(test)]
mod tests;
