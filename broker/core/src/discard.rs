//! Why messages and offsets are destroyed, and the permit that the tables demand for it.
//!
//! Invariant: a queue drops messages only against a `DiscardPermit`, which counts them under its reason.
//! `context/discard.rs` issues the permits of a master, writes the log line and fills the trash.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// Queues or committed offsets that one log line names.
const SHOWN_MAX: usize = 32;

/// Why data is destroyed. The trash stores the numbers, and frees lower ones first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiscardReason {
    /// A user's request to this broker.
    Command = 0,
    /// The retention of the topic.
    Retention = 1,
    /// The incomplete copy of a queue whose move was cancelled.
    Cancelled = 2,
    /// The queue has moved to another broker.
    Moved = 3,
    /// Another broker reported a deletion.
    Deleted = 4,
    /// Another broker's metadata removes messages that may exist nowhere else.
    Conflict = 5,
    /// Messages that a queue should have are missing. The trash has only this report of them.
    Lost = 6,
}

impl DiscardReason {
    /// All reasons, by number.
    pub const ALL: [DiscardReason; 7] = {
        use DiscardReason::{Cancelled, Command, Conflict, Deleted, Lost, Moved, Retention};
        [Command, Retention, Cancelled, Moved, Deleted, Conflict, Lost]
    };

    /// Its name in metrics, log lines and responses.
    pub fn label(self) -> &'static str {
        ["command", "retention", "cancelled", "moved", "deleted", "conflict", "lost"][self as usize]
    }

    /// Whether the data goes to the trash.
    pub fn goes_to_trash(self) -> bool {
        self >= DiscardReason::Moved
    }
}

/// Numbers of messages, by [`DiscardReason`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MessagesByDiscardReason(pub(crate) [u64; DiscardReason::ALL.len()]);

impl MessagesByDiscardReason {
    /// The number for one reason.
    pub fn count(&self, reason: DiscardReason) -> u64 {
        self.0[reason as usize]
    }

    pub(crate) fn permit(&mut self, reason: DiscardReason) -> DiscardPermit<'_> {
        DiscardPermit(Some(&mut self.0[reason as usize]))
    }
}

/// Allows the tables to drop messages or offsets, and counts the messages.
#[derive(Debug)]
pub(crate) struct DiscardPermit<'a>(Option<&'a mut u64>);

impl DiscardPermit<'_> {
    /// For recovery and replication, which repeat what a master has decided and counted.
    pub(crate) fn for_replay() -> DiscardPermit<'static> {
        DiscardPermit(None)
    }

    pub(crate) fn count_discarded(&mut self, messages: u64) {
        if let Some(counter) = &mut self.0 {
            **counter = counter.saturating_add(messages);
        }
    }
}

/// A topic or a group of this broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectId {
    /// A topic, by id.
    Topic(u32),
    /// A consumer group, by id.
    Group(u32),
}

impl ObjectId {
    /// Whether it is a group.
    pub fn is_group(self) -> bool {
        matches!(self, ObjectId::Group(_))
    }
}

/// What one shard discards of a topic or group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscardedMessages {
    /// The topic or group.
    pub object: ObjectId,
    /// The name of the topic or group.
    pub name: String,
    /// Why the data is discarded.
    pub reason: DiscardReason,
    /// The messages, without queues that have none. A queue has a further row after each jump.
    pub queues: Vec<DiscardedQueue>,
    /// The committed offsets at that time.
    pub offsets: Vec<DiscardedCommittedOffset>,
}

/// The discarded messages of one queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscardedQueue {
    /// The queue's number on this broker.
    pub queue: u32,
    /// Offsets of the messages.
    pub offsets: Range<u64>,
    /// Delayed and half messages, which have no offset yet.
    pub delayed_and_half_messages: u64,
}

/// How far a group had consumed a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscardedCommittedOffset {
    /// The group if a topic is discarded, and the topic if a group is.
    pub group_or_topic_name: String,
    /// Number of the queue on this broker.
    pub queue: u32,
    /// The first offset that was not consumed.
    pub offset: u64,
}

impl DiscardedMessages {
    /// Number of messages, with delayed and half ones.
    pub fn message_count(&self) -> u64 {
        let counts = self
            .queues
            .iter()
            .map(|it| [it.offsets.end - it.offsets.start, it.delayed_and_half_messages]);
        counts.flatten().fold(0, u64::saturating_add)
    }
}

impl fmt::Display for DiscardedMessages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.object.is_group() { "group" } else { "topic" }, self.name)?;
        for DiscardedQueue { queue, offsets, .. } in self.queues.iter().take(SHOWN_MAX) {
            write!(f, ", queue {queue} offsets {offsets:?}")?;
        }
        for DiscardedCommittedOffset { group_or_topic_name: name, queue, offset } in
            self.offsets.iter().take(SHOWN_MAX)
        {
            write!(f, ", committed {name}/{queue} at {offset}")?;
        }
        if self.queues.len().max(self.offsets.len()) > SHOWN_MAX {
            f.write_str(", and more")?;
        }
        Ok(())
    }
}

/// An event about discarded data, which the broker logs as one line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscardEvent {
    /// The affected messages and offsets.
    pub data: DiscardedMessages,
    /// What happened to the data.
    pub action: &'static str,
    /// The user who requested it, if authentication is on.
    pub user: Option<Arc<str>>,
}

/// Coordinates a deletion between the shards of a broker; `topics/deletions.rs` has the protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum InterShardDeletionMessage {
    /// To all shards: a user deletes this name, so its trash is emptied.
    UserDeleted { is_group: bool, name: String, object: Option<ObjectId>, user: Option<Arc<str>> },
    /// To all shards: a peer's deletion of this topic bypasses the trash. Only what may be newer
    /// stays there.
    ErasedByPeer { name: String, stamp: u64 },
    /// To all shards: stop sends to these objects, and look for data newer than the stamp.
    StopSendsAndFindNewer { number: u64, objects: Vec<ObjectId>, stamp: u64 },
    /// To all shards: the objects will be deleted. Put their data into the trash.
    TrashAll { number: u64, reason: DiscardReason },
    /// To all shards: the topic survives. Put its older messages into the trash.
    TrashOlder { number: u64 },
    /// To all shards: the objects stay, and sends resume.
    ResumeSends { number: u64 },
    /// To the home shard: `StopSendsAndFindNewer` is done, or the trash is durable.
    Done { number: u64, has_newer: bool },
}
