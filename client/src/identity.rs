//! Parses the texts that identify a message: its ids and its recall handle.

use crate::error::{Error, Result};
use crate::types::{MessageId, Queue, RecallHandle, StoredMessageId};
use ringmq_schema::stored_id::StoredId;
use std::fmt;
use std::str::FromStr;
use uuid::Uuid;

impl FromStr for StoredMessageId {
    type Err = Error;

    fn from_str(text: &str) -> Result<StoredMessageId> {
        let operation = "read a stored id";
        let (broker, id) = text.rsplit_once('/').unwrap_or(("", text));
        let id: StoredId = id.parse().map_err(|error| Error::invalid(operation, error))?;
        if broker.is_empty() {
            let text = format!("the broker's name is missing: write BROKER/{id}");
            return Err(Error::invalid(operation, text));
        }
        Ok(StoredMessageId::new(broker, id.shard, id.position))
    }
}

impl FromStr for MessageId {
    type Err = Error;

    /// A UUID, with or without hyphens.
    fn from_str(text: &str) -> Result<MessageId> {
        let read = Uuid::try_parse(text);
        let id = read.map_err(|error| Error::invalid("read a message id", error).on(text))?;
        Ok(MessageId(id.into_bytes()))
    }
}

impl FromStr for RecallHandle {
    type Err = Error;

    fn from_str(text: &str) -> Result<RecallHandle> {
        let parts = || {
            // Only the broker's name may contain a slash.
            let mut parts = text.rsplitn(6, '/');
            let message_id = parts.next()?.parse().ok()?;
            let due_ms = parts.next()?.parse().ok()?;
            let position = u64::from_str_radix(parts.next()?, 16).ok()?;
            let queue = parts.next()?.parse().ok()?;
            let topic = parts.next()?;
            let broker = parts.next()?;
            let queue = Queue::new(topic, broker, queue);
            Some(RecallHandle { queue, position, due_ms, message_id })
        };
        parts().ok_or_else(|| {
            let text = "a handle has the form broker/topic/queue/position/time/id";
            Error::invalid("read a recall handle", text)
        })
    }
}

/// An id to look up a message by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MessageRef {
    /// The unique id that its producer gave it.
    Unique(MessageId),
    /// The stored id.
    Stored(StoredMessageId),
}

impl From<MessageId> for MessageRef {
    fn from(id: MessageId) -> MessageRef {
        MessageRef::Unique(id)
    }
}

impl From<StoredMessageId> for MessageRef {
    fn from(id: StoredMessageId) -> MessageRef {
        MessageRef::Stored(id)
    }
}

impl fmt::Display for MessageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MessageRef::Unique(id) => id.fmt(f),
            MessageRef::Stored(id) => id.fmt(f),
        }
    }
}

impl FromStr for MessageRef {
    type Err = Error;

    /// A stored id with its broker, or the id that the sender gave it, see [`MessageId::of`].
    fn from_str(text: &str) -> Result<MessageRef> {
        match text.parse() {
            Ok(stored) => Ok(MessageRef::Stored(stored)),
            // A stored id without its broker name is an error, as is an empty text.
            Err(error) if text.is_empty() || text.parse::<StoredId>().is_ok() => Err(error),
            Err(_) => Ok(MessageRef::Unique(MessageId::of(text))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_made_from_text_as_the_protocol_says() {
        // Python: uuid.uuid5(uuid.UUID("b09c76d7-982c-4f09-8a90-e20146bc7679"), "hello")
        assert_eq!(MessageId::of("hello").to_string(), "3a80e059-d440-5a80-8db7-0a9561d78574");
        let uuid = "01934f00-0000-7000-8000-000000000001";
        assert_eq!(MessageId::of(uuid).to_string(), uuid);
    }

    #[test]
    fn both_kinds_of_ids_are_read() {
        let stored = StoredMessageId::new("broker-a", 3, 0xa1b2c);
        assert_eq!(stored.to_string(), "broker-a/0003-00000000000a1b2c");
        assert_eq!(stored.to_string().parse::<MessageRef>().unwrap(), stored.into());
        let text = "01934f00-0000-7000-8000-000000000001";
        let unique: MessageRef = text.parse().unwrap();
        assert_eq!(unique.to_string(), text);
        assert_eq!(text.replace('-', "").parse::<MessageRef>().unwrap(), unique);
        let bare = "0003-00000000000a1b2c".parse::<MessageRef>().unwrap_err();
        assert!(bare.to_string().contains("BROKER/0003-00000000000a1b2c"), "{bare}");
        assert!("".parse::<MessageRef>().is_err());
        for text in ["/", "broker-a/", "broker-a/3-5", "hello"] {
            assert_eq!(text.parse::<MessageRef>().unwrap(), MessageId::of(text).into());
        }
    }

    #[test]
    fn handles_are_read_as_they_are_written() {
        let handle = RecallHandle {
            queue: Queue::new("%RETRY%g", "broker/a", 3),
            position: 0xa1b2c,
            due_ms: 1_700_000_000_000,
            message_id: MessageId([7; 16]),
        };
        assert_eq!(handle.to_string().parse::<RecallHandle>().unwrap(), handle);
        for text in ["", "/////", "a/b/c/d/e/f", "a/b/1/2/3"] {
            assert!(text.parse::<RecallHandle>().is_err(), "{text}");
        }
    }
}
