//! Decides which records a fetch with `unflushed` may read above the watermark, and wakes it for them.
//!
//! Invariants:
//! - promise: unflushed. Such a record is an ASYNC message that a producer sent. It is staged, so it
//!   survives `kill -9`, and its epoch is durable, so a message that reuses its offset has a later one;
//! - it comes from the tail cache, because the disk may not have it;
//! - a fetch that waits causes no flush, unless it cannot read otherwise.

use crate::config::ReplicationMode;
use crate::context::ShardContext;
use crate::queue::ConsumerWaiter;
use std::collections::BTreeSet;

/// The waiting fetches that read above the watermark.
#[derive(Debug, Default)]
pub(crate) struct UnflushedReaders {
    fetch_ids: BTreeSet<u64>,
    /// The end of the last message that nobody may read before the flush.
    flush_first_end: u64,
    /// Fetches were woken for the units up to here.
    woken_end: u64,
}

impl UnflushedReaders {
    pub(crate) fn insert(&mut self, fetch_id: u64) {
        self.fetch_ids.insert(fetch_id);
    }

    pub(crate) fn remove(&mut self, fetch_id: u64) {
        self.fetch_ids.remove(&fetch_id);
    }

    pub(super) fn contains(&self, waiter: &ConsumerWaiter) -> bool {
        matches!(waiter, ConsumerWaiter::Fetch(id) if self.fetch_ids.contains(id))
    }

    /// Lets nothing be read above the watermark until it has reached `end`.
    pub(crate) fn require_flush_until(&mut self, end: u64) {
        self.flush_first_end = end;
    }
}

impl ShardContext {
    /// Whether the log has no replicas. Those could replace it without a power loss.
    pub(crate) fn is_unreplicated(&self) -> bool {
        !self.repairs.has_replicas && self.config.replication.mode != ReplicationMode::Sync
    }

    /// The position up to which records may be read. `None`: the watermark applies.
    pub(crate) fn unflushed_readable_end(&self) -> Option<u64> {
        let watermark = self.log.watermark();
        let is_readable = self.is_unreplicated()
            && self.epoch_is_durable
            && self.log.failure().is_none()
            && self.unflushed_readers.flush_first_end <= watermark
            && self.log.tail.start().is_some_and(|start| start <= watermark);
        is_readable.then(|| self.log.staged())
    }

    /// Adds the fetches to `woken` for which records were staged.
    pub(crate) fn wake_unflushed_readers(&mut self, woken: &mut Vec<ConsumerWaiter>) {
        if self.unflushed_readers.fetch_ids.is_empty() {
            return;
        }
        let Some(end) = self.unflushed_readable_end() else {
            self.log.request_sync(self.log.appended());
            return;
        };
        let readers = &mut self.unflushed_readers;
        let start = std::mem::replace(&mut readers.woken_end, end);
        for slot in self.log.queue_slots_of_unflushed_units(start..end) {
            let waiters = &mut self.state.queues.at_mut(slot).waiters;
            woken.extend(waiters.extract_if(.., |waiter| readers.contains(waiter)));
        }
    }
}
