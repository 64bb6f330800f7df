//! Handles for recalling delayed messages.

use super::{MessageId, Queue, from_unix_ms};
use std::fmt;
use std::time::SystemTime;

/// Identifies a delayed message that waits for its time; see
/// [`SendReceipt::recall_handle`](crate::SendReceipt::recall_handle). You can store its text and
/// parse it later.
///
/// A message that waits longer than its topic keeps messages is stored again, and
/// [`Admin::pending_messages`](crate::Admin::pending_messages) then shows it with another handle.
/// The first one still works.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecallHandle {
    pub(crate) queue: Queue,
    pub(crate) position: u64,
    pub(crate) due_ms: i64,
    pub(crate) message_id: MessageId,
}

impl RecallHandle {
    /// The queue that the message is for.
    pub fn queue(&self) -> &Queue {
        &self.queue
    }

    /// When the message is due.
    pub fn deliver_at(&self) -> SystemTime {
        from_unix_ms(self.due_ms)
    }

    /// Unique id of the message.
    pub fn message_id(&self) -> MessageId {
        self.message_id
    }
}

impl fmt::Display for RecallHandle {
    /// Broker, topic, queue, position, due time and id with slashes between.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RecallHandle { queue, position, due_ms, message_id } = self;
        let Queue { broker, topic, id, .. } = queue;
        write!(f, "{broker}/{topic}/{id}/{position:x}/{due_ms}/{message_id}")
    }
}
