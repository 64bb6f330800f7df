//! The locks of one group: which holder is to own a queue, and until when.
//!
//! A lease only says who is to own a queue. Its holder has the lock when the queue's shard has made that
//! ownership durable (`members.rs`).

use crate::peer::{Member, QueueId};
use std::collections::BTreeMap;

/// Holders, and when their leases end.
#[derive(Debug, Default)]
pub(super) struct Leases(BTreeMap<QueueId, (Member, u64)>);

impl Leases {
    pub(super) fn holder(&self, queue: QueueId) -> Option<Member> {
        self.0.get(&queue).map(|(holder, _)| *holder)
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = QueueId> {
        self.0.keys().copied()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Gives a queue to this holder, whoever had it.
    pub(super) fn set(&mut self, queue: QueueId, holder: Member, until_us: u64) {
        self.0.insert(queue, (holder, until_us));
    }

    /// Ends the lease of this holder. Returns whether it had one.
    pub(super) fn release(&mut self, queue: QueueId, holder: Member) -> bool {
        self.holder(queue) == Some(holder) && self.0.remove(&queue).is_some()
    }

    /// Ends the leases whose time is over. Returns whether there were any.
    pub(super) fn expire(&mut self, now_us: u64) -> bool {
        let before = self.0.len();
        self.0.retain(|_, (_, until_us)| now_us < *until_us);
        self.0.len() < before
    }

    pub(super) fn forget_topic(&mut self, topic: u32) {
        self.0.retain(|queue, _| queue.topic != topic);
    }
}
