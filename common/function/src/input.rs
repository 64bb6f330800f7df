//! Encodes a message for a function. Little endian:
//!
//! ```text
//! u32 bytes of this line, u32 flags, i64 born ms, i64 stored ms, u32 failed attempts, u32 body bytes
//! six lists: arguments, tag, keys, message group, properties (name, value, ...), body
//! a list: u32 count, (u32 length, bytes)*
//! ```
//!
//! Invariant: deployed modules keep working, so fields and lists are added only at the ends.

use crate::fault::{Fault, FaultKind};

const FIXED_BYTES: u32 = 32;
/// The body is longer than the limit, so its list is empty.
const FLAG_BODY_TOO_LONG: u32 = 1;
/// No valid message has more beside its body. A record can, by naming one string many times.
const TEXT_BYTES_MAX: usize = 128 << 10;

/// What a function sees of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Body<'a> {
    /// The function does not read bodies.
    Unread,
    /// All of it.
    Whole(&'a [u8]),
    /// Only its length.
    TooLong(u64),
}

impl<'a> Body<'a> {
    /// A decompressed body under this limit.
    pub fn within(body: &'a [u8], max: usize) -> Body<'a> {
        if body.len() > max { Body::TooLong(body.len() as u64) } else { Body::Whole(body) }
    }
}

/// A message, with iterators over its keys and properties.
#[derive(Debug, Clone)]
pub struct Message<'a, K, P> {
    /// Born timestamp, ms since the epoch.
    pub born_ms: i64,
    /// Store timestamp, ms since the epoch.
    pub store_ms: i64,
    /// Failed delivery attempts before this record was stored.
    pub attempts: u32,
    /// Its tag.
    pub tag: Option<&'a str>,
    /// Its keys.
    pub keys: K,
    /// Its message group.
    pub group: Option<&'a str>,
    /// Names and values.
    pub properties: P,
    /// Its body.
    pub body: Body<'a>,
}

/// The input of a call. Its buffer is reused.
#[derive(Debug, Clone, Default)]
pub struct Input(Vec<u8>);

impl Input {
    /// A message that has nothing, without arguments.
    pub(crate) fn empty() -> Input {
        let mut input = Input::default();
        let message = Message {
            born_ms: 0,
            store_ms: 0,
            attempts: 0,
            tag: None,
            keys: [],
            group: None,
            properties: [],
            body: Body::Whole(&[]),
        };
        input.write(&[], message).expect("it is within every limit");
        input
    }

    /// Replaces the content.
    pub fn write<'a>(
        &mut self,
        arguments: &[String],
        message: Message<
            'a,
            impl IntoIterator<Item = &'a str>,
            impl IntoIterator<Item = (&'a str, &'a str)>,
        >,
    ) -> Result<(), Fault> {
        let (flags, body_bytes, body) = match message.body {
            Body::Unread => (0, 0, None),
            Body::Whole(body) => (0, body.len() as u64, Some(body)),
            Body::TooLong(bytes) => (FLAG_BODY_TOO_LONG, bytes, None),
        };
        self.0.clear();
        self.number(FIXED_BYTES);
        self.number(flags);
        self.0.extend_from_slice(&message.born_ms.to_le_bytes());
        self.0.extend_from_slice(&message.store_ms.to_le_bytes());
        self.number(message.attempts);
        self.number(u32::try_from(body_bytes).unwrap_or(u32::MAX));
        self.list(arguments.iter().map(String::as_str))?;
        self.list(message.tag.filter(|tag| !tag.is_empty()))?;
        self.list(message.keys)?;
        self.list(message.group)?;
        self.list(message.properties.into_iter().flat_map(|(name, value)| [name, value]))?;
        self.number(u32::from(body.is_some()));
        body.into_iter().for_each(|body| self.item(body));
        Ok(())
    }

    /// The encoded message.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    #[inline]
    fn number(&mut self, number: u32) {
        self.0.extend_from_slice(&number.to_le_bytes());
    }

    #[inline]
    fn item(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u32);
        self.0.extend_from_slice(bytes);
    }

    fn list<'a>(&mut self, texts: impl IntoIterator<Item = &'a str>) -> Result<(), Fault> {
        let (at, mut count) = (self.0.len(), 0u32);
        self.number(0);
        for text in texts {
            if self.0.len() + text.len() > TEXT_BYTES_MAX {
                let reason = format!("keys and properties have more than {TEXT_BYTES_MAX} bytes");
                return Err(Fault::new(FaultKind::Message, reason));
            }
            self.item(text.as_bytes());
            count += 1;
        }
        self.0[at..at + 4].copy_from_slice(&count.to_le_bytes());
        Ok(())
    }
}
