//! Where and how safely a sent message is stored.

use super::{MessageId, Queue, RecallHandle, StoredMessageId};
use ringmq_schema::record::NO_OFFSET;
use std::sync::Arc;

/// How safely a message is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SendStatus {
    /// Stored with the requested durability.
    SendOk,
    /// Stored, but the broker could not confirm in time that the message is durable.
    FlushDiskTimeout,
    /// Stored, but no slave confirmed the message in time.
    FlushSlaveTimeout,
    /// Stored, but no slave is available to replicate the message.
    SlaveNotAvailable,
}

/// Where a message is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "the receipt says where and how safely the message is stored"]
#[non_exhaustive]
pub struct SendReceipt {
    /// Unique id of the message.
    pub message_id: MessageId,
    /// The queue that has the message.
    pub queue: Arc<Queue>,
    /// Offset of the message in the queue. A delayed message gets its offset when it is delivered,
    /// so this is `u64::MAX`; see [`SendReceipt::offset`].
    pub offset: u64,
    /// How safely the message is stored.
    pub status: SendStatus,
    /// Due time in ms and log position of a delayed message.
    pub(crate) due_ms_and_position: Option<(i64, u64)>,
    /// Shard and log position of the message, if they are known.
    pub(crate) shard_and_position: Option<(u16, u64)>,
}

impl SendReceipt {
    /// Name of the broker that stores it.
    pub fn broker(&self) -> &str {
        self.queue.host()
    }

    /// Offset of the message in the queue; `None` for a delayed message.
    pub fn offset(&self) -> Option<u64> {
        (self.offset != NO_OFFSET).then_some(self.offset)
    }

    /// Stored id of the message; `None` if the broker did not report its location.
    pub fn stored_id(&self) -> Option<StoredMessageId> {
        let (shard, position) = self.shard_and_position?;
        Some(StoredMessageId::new(Arc::clone(self.queue.host()), shard, position))
    }

    /// Handle that cancels a delayed message with [`Producer::recall`](crate::Producer::recall).
    /// `None` if the message had no delay, or was already due.
    pub fn recall_handle(&self) -> Option<RecallHandle> {
        let (due_ms, position) = self.due_ms_and_position?;
        Some(RecallHandle {
            queue: (*self.queue).clone(),
            position,
            due_ms,
            message_id: self.message_id,
        })
    }
}
