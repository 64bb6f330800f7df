//! Encodes a message for a function. Little endian:
//!
//! ```text
//! u32 bytes of this line, u32 flags, i64 born ms, i64 stored ms, u32 failed attempts, u32 body bytes
//! six lists: arguments, tag, keys, message group, properties (name, value, ...), body
//! a list: u32 count, (u32 length, bytes)*
//! ```
//!
//! Invariant: deployed modules keep working, so fields and lists are added only at the ends.

use crate::fault::{FunctionFault, FunctionFaultKind};

const FIXED_BYTES: u32 = 32;
/// The body is longer than the limit, so its list is empty.
const FLAG_BODY_TOO_LONG: u32 = 1;
/// Limit of the input without the body. No valid message exceeds it, but a crafted record can, by
/// referencing one string many times.
const TEXT_BYTES_MAX: usize = 128 << 10;

/// What a function sees of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputBody<'a> {
    /// The function does not read bodies.
    NotRequested,
    /// The complete body.
    Complete(&'a [u8]),
    /// The body exceeds the limit, so the function sees only its length.
    TooLong(u64),
}

impl<'a> InputBody<'a> {
    /// Wraps a decompressed body, or only its length if it exceeds `max`.
    pub fn with_limit(body: &'a [u8], max: usize) -> InputBody<'a> {
        if body.len() > max {
            InputBody::TooLong(body.len() as u64)
        } else {
            InputBody::Complete(body)
        }
    }
}

/// A message to encode for a filter function, with iterators over its keys and properties.
#[derive(Debug, Clone)]
pub struct InputMessage<'a, K, P> {
    /// Born timestamp, ms since the epoch.
    pub born_ms: i64,
    /// Store timestamp, ms since the epoch.
    pub store_ms: i64,
    /// Failed delivery attempts before this record was stored.
    pub attempts: u32,
    /// The message's tag.
    pub tag: Option<&'a str>,
    /// The message's keys.
    pub keys: K,
    /// The message group.
    pub message_group: Option<&'a str>,
    /// The properties, as names and values.
    pub properties: P,
    /// What the function sees of the body.
    pub body: InputBody<'a>,
}

/// The encoded message and arguments of a filter function call. Its buffer is reused.
#[derive(Debug, Clone, Default)]
pub struct FunctionInput(Vec<u8>);

impl FunctionInput {
    /// The input for an empty message, without arguments.
    pub(crate) fn empty() -> FunctionInput {
        let mut input = FunctionInput::default();
        let message = InputMessage {
            born_ms: 0,
            store_ms: 0,
            attempts: 0,
            tag: None,
            keys: [],
            message_group: None,
            properties: [],
            body: InputBody::Complete(&[]),
        };
        input.encode(&[], message).expect("it is within every limit");
        input
    }

    /// Encodes the arguments and a message, replacing the previous content.
    pub fn encode<'a>(
        &mut self,
        arguments: &[String],
        message: InputMessage<
            'a,
            impl IntoIterator<Item = &'a str>,
            impl IntoIterator<Item = (&'a str, &'a str)>,
        >,
    ) -> Result<(), FunctionFault> {
        let (flags, body_bytes, body) = match message.body {
            InputBody::NotRequested => (0, 0, None),
            InputBody::Complete(body) => (0, body.len() as u64, Some(body)),
            InputBody::TooLong(bytes) => (FLAG_BODY_TOO_LONG, bytes, None),
        };
        self.0.clear();
        self.put_u32(FIXED_BYTES);
        self.put_u32(flags);
        self.0.extend_from_slice(&message.born_ms.to_le_bytes());
        self.0.extend_from_slice(&message.store_ms.to_le_bytes());
        self.put_u32(message.attempts);
        self.put_u32(u32::try_from(body_bytes).unwrap_or(u32::MAX));
        self.put_list(arguments.iter().map(String::as_str))?;
        self.put_list(message.tag.filter(|tag| !tag.is_empty()))?;
        self.put_list(message.keys)?;
        self.put_list(message.message_group)?;
        self.put_list(message.properties.into_iter().flat_map(|(name, value)| [name, value]))?;
        self.put_u32(u32::from(body.is_some()));
        body.into_iter().for_each(|body| self.put_item(body));
        Ok(())
    }

    /// The encoded message.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    #[inline]
    fn put_u32(&mut self, number: u32) {
        self.0.extend_from_slice(&number.to_le_bytes());
    }

    #[inline]
    fn put_item(&mut self, bytes: &[u8]) {
        self.put_u32(bytes.len() as u32);
        self.0.extend_from_slice(bytes);
    }

    fn put_list<'a>(
        &mut self,
        texts: impl IntoIterator<Item = &'a str>,
    ) -> Result<(), FunctionFault> {
        let at = self.0.len();
        let mut count = 0u32;
        self.put_u32(0);
        for text in texts {
            if self.0.len() + text.len() > TEXT_BYTES_MAX {
                let reason = format!("keys and properties have more than {TEXT_BYTES_MAX} bytes");
                return Err(FunctionFault::new(FunctionFaultKind::UnusableMessage, reason));
            }
            self.put_item(text.as_bytes());
            count += 1;
        }
        self.0[at..at + 4].copy_from_slice(&count.to_le_bytes());
        Ok(())
    }
}
