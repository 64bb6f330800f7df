//! Shorthands to construct a [`Value`] of `serde_amqp`, and to inspect one whose type a client
//! chooses.

use super::codec::{self, AmqpDecodeError, SafeValueSerializer};
use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
pub(super) use serde_amqp::Value;
use serde_amqp::described::Described;
use serde_amqp::descriptor::Descriptor;

/// Constructors and accessors for AMQP values.
pub(super) trait AmqpValueExt {
    fn symbol(text: &str) -> Value {
        Value::Symbol(text.into())
    }

    fn string(text: &str) -> Value {
        Value::String(text.to_owned())
    }

    /// A list with a descriptor of the standard.
    fn composite(code: u64, fields: Vec<Value>) -> Value {
        described(code, Value::List(fields)).into()
    }

    /// Text of a string or symbol.
    fn text(&self) -> Option<&str>;

    /// An integer of any width, or a timestamp in ms.
    fn integer(&self) -> Option<i64>;

    /// The AMQP encoding of the value.
    fn encode(&self) -> Bytes;

    /// Converts the value to a standard AMQP type, by encoding and decoding it.
    fn to_typed<T: DeserializeOwned>(&self) -> Result<T, AmqpDecodeError> {
        codec::decode(&self.encode())
    }
}

impl AmqpValueExt for Value {
    fn text(&self) -> Option<&str> {
        match self {
            Value::String(text) => Some(text),
            Value::Symbol(text) => Some(text.as_str()),
            _ => None,
        }
    }

    fn integer(&self) -> Option<i64> {
        match *self {
            Value::Byte(number) => Some(number.into()),
            Value::Short(number) => Some(number.into()),
            Value::Int(number) => Some(number.into()),
            Value::Long(number) => Some(number),
            Value::Timestamp(ref time) => Some(time.milliseconds()),
            Value::Ubyte(number) => Some(number.into()),
            Value::Ushort(number) => Some(number.into()),
            Value::Uint(number) => Some(number.into()),
            Value::Ulong(number) => i64::try_from(number).ok(),
            _ => None,
        }
    }

    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        codec::encode(&mut out, &SafeValueSerializer(self));
        out.freeze()
    }
}

/// A value with a descriptor of the standard.
pub(super) fn described<T>(code: u64, value: T) -> Described<T> {
    Described { descriptor: Descriptor::Code(code), value }
}
