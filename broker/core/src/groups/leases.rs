//! The leases on the queue locks of one group: which holder is to own a queue, and until when.
//!
//! A lease only says who is to own a queue. Its holder has the lock when the queue's shard has made that
//! ownership durable (`members.rs`).

use crate::peer::{GroupMemberId, QueueId};
use crate::request::ReplyTo;
use std::collections::BTreeMap;

/// A `LockQueues` request that waits until its ownerships are durable.
#[derive(Debug)]
pub(super) struct PendingLockRequest {
    pub(super) reply_to: ReplyTo,
    pub(super) holder: GroupMemberId,
    /// The requested queues for which the holder has a lease.
    pub(super) queues: Vec<QueueId>,
    pub(super) due_us: u64,
}

#[derive(Debug)]
struct QueueLockLease {
    holder: GroupMemberId,
    until_us: u64,
    /// The holder's sequence number of the request that renewed it last.
    sequence: Option<i32>,
}

/// The holder and the expiry time of each locked queue of a group.
#[derive(Debug, Default)]
pub(super) struct QueueLockLeases(BTreeMap<QueueId, QueueLockLease>);

impl QueueLockLeases {
    pub(super) fn holder(&self, queue: QueueId) -> Option<GroupMemberId> {
        self.0.get(&queue).map(|lease| lease.holder)
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = QueueId> {
        self.0.keys().copied()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Gives a queue to this holder, whoever had it.
    pub(super) fn set(
        &mut self,
        queue: QueueId,
        holder: GroupMemberId,
        until_us: u64,
        sequence: Option<i32>,
    ) {
        self.0.insert(queue, QueueLockLease { holder, until_us, sequence });
    }

    /// Whether the lease was renewed by a later request than this one.
    pub(super) fn is_renewed_after(&self, queue: QueueId, sequence: Option<i32>) -> bool {
        let renewed = self.0.get(&queue).and_then(|lease| lease.sequence);
        renewed.zip(sequence).is_some_and(|(renewed, this)| renewed.wrapping_sub(this) > 0)
    }

    /// Ends the lease of this holder. Returns whether it had one.
    pub(super) fn release(&mut self, queue: QueueId, holder: GroupMemberId) -> bool {
        self.holder(queue) == Some(holder) && self.0.remove(&queue).is_some()
    }

    /// Removes the expired leases. Returns whether there were any.
    pub(super) fn expire(&mut self, now_us: u64) -> bool {
        let before = self.0.len();
        self.0.retain(|_, lease| now_us < lease.until_us);
        self.0.len() < before
    }

    pub(super) fn remove_topic(&mut self, topic: u32) {
        self.0.retain(|queue, _| queue.topic != topic);
    }
}
