//! Ids of messages: the unique id from the producer, and the stored id, which says where it is
//! stored.

use ringmq_schema::stored_id::StoredId;
use std::fmt;
use std::sync::Arc;
use uuid::Uuid;

/// The property that keeps the id of a message as its sender wrote it.
pub(crate) const ID_PROPERTY: &str = "RMQ_SYS_ID";
/// Namespace of the ids that are made from text.
const ID_NAMESPACE: Uuid = uuid::uuid!("b09c76d7-982c-4f09-8a90-e20146bc7679");

/// Unique id of a message, chosen by its producer. It is a UUID v7, so ids sort by time, unless the
/// sender chose another with [`Message::id`](crate::Message::id).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId(pub [u8; 16]);

impl MessageId {
    /// The id of a message that was sent with [`Message::id`](crate::Message::id): a UUID is the id
    /// itself, any other text has a UUID v5 made from it.
    pub fn of(id: &str) -> MessageId {
        let read = Uuid::try_parse(id);
        let id = read.unwrap_or_else(|_| Uuid::new_v5(&ID_NAMESPACE, id.as_bytes()));
        MessageId(id.into_bytes())
    }

    /// Whether `text` is the id's canonical form. Any other text is kept in [`ID_PROPERTY`].
    pub(crate) fn is_canonical_text(self, text: &str) -> bool {
        text.len() == uuid::fmt::Hyphenated::LENGTH && self.to_string() == text
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        uuid::Uuid::from_bytes(self.0).hyphenated().fmt(f)
    }
}

impl fmt::Debug for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Stored id of a message: broker, shard and position in the shard's log, as in
/// `broker-a/0003-00000000000a1b2c`. RocketMQ calls it `offsetMsgId`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct StoredMessageId {
    /// Name of the broker.
    pub broker: Arc<str>,
    /// Shard of the broker.
    pub shard: u16,
    /// Position in the shard's log.
    pub position: u64,
}

impl StoredMessageId {
    /// Creates an id from its parts.
    pub fn new(broker: impl Into<Arc<str>>, shard: u16, position: u64) -> StoredMessageId {
        StoredMessageId { broker: broker.into(), shard, position }
    }

    /// Shard and position as one number of at most 63 bits, on a broker with this many shards.
    /// RocketMQ's clients know messages by such numbers.
    pub fn number(&self, shards: u16) -> u64 {
        StoredId { shard: self.shard, position: self.position }.to_number(shards)
    }

    /// The id for which [`StoredMessageId::number`] stands.
    pub fn from_number(broker: impl Into<Arc<str>>, number: u64, shards: u16) -> StoredMessageId {
        let StoredId { shard, position } = StoredId::from_number(number, shards);
        StoredMessageId::new(broker, shard, position)
    }
}

impl fmt::Display for StoredMessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let StoredMessageId { broker, shard, position } = self;
        write!(f, "{broker}/{}", StoredId { shard: *shard, position: *position })
    }
}
