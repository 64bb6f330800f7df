//! The commits of consumers that wait at the gateway, or are in flight.
//!
//! Invariant: a commit that arrived before a consumer learned of a reset is not sent afterwards.
//! Until then, the broker ignores it.

use ringmq::Queue;
use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

/// The commits of a group in a queue since its last reset.
#[derive(Debug, Default)]
pub(crate) struct QueueCommitState {
    /// When the last explicit commit arrived. Only those may move the offset backwards. Locked
    /// while a commit is in flight.
    pub(crate) last_explicit_arrival: tokio::sync::Mutex<Option<Instant>>,
    /// The newest offset that came with a pull, until it is committed.
    offset_from_pull: Mutex<Option<u64>>,
    /// The offset was reset, so these commits are ignored.
    is_voided_by_reset: AtomicBool,
}

impl QueueCommitState {
    /// Replaces the pending offset. Returns the earlier one.
    pub(crate) fn replace_offset_from_pull(&self, offset: Option<u64>) -> Option<u64> {
        let mut pending = self.offset_from_pull.lock().expect("nothing panics with it locked");
        std::mem::replace(&mut pending, offset)
    }

    pub(crate) fn is_voided_by_reset(&self) -> bool {
        self.is_voided_by_reset.load(Relaxed)
    }
}

type CommitsByQueue = HashMap<(String, Queue), Arc<QueueCommitState>>;

/// The commits of all groups.
#[derive(Debug, Default)]
pub(crate) struct PendingCommits(Mutex<CommitsByQueue>);

impl PendingCommits {
    fn lock(&self) -> MutexGuard<'_, CommitsByQueue> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// The state for a commit that has just arrived.
    pub(crate) fn of_queue(&self, group: &str, queue: &Queue) -> Arc<QueueCommitState> {
        Arc::clone(self.lock().entry((group.to_owned(), queue.clone())).or_default())
    }

    /// Discards the commits that a consumer sent before a broker told it of a reset.
    pub(crate) fn void_commits(&self, group: &str, queue: &Queue) {
        if let Some(earlier) = self.lock().remove(&(group.to_owned(), queue.clone())) {
            earlier.is_voided_by_reset.store(true, Relaxed);
        }
    }

    /// Keeps only what concerns these groups.
    pub(crate) fn retain_groups(&self, stays: impl Fn(&str) -> bool) {
        self.lock().retain(|(group, _), _| stays(group));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_voids_only_the_earlier_commits_of_its_group() {
        let commits = PendingCommits::default();
        let queue = Queue::new("t", "b", 0);
        let [earlier, other] = ["g", "other"].map(|group| commits.of_queue(group, &queue));
        commits.void_commits("g", &queue);
        let later = commits.of_queue("g", &queue);
        assert_eq!([earlier, other, later].map(|it| it.is_voided_by_reset()), [true, false, false]);
    }
}
