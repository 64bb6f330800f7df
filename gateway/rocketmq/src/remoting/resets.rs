//! Commits that are in flight, and offset resets of groups whose consumers are connected.
//!
//! These consumers still commit their old offsets. So after a reset, commits for the queue are
//! ignored until a consumer pulls and learns the new offset. Brokers do that themselves. For a
//! broker of 0.2.0 it is done here: a reset that was not made through this gateway is detected
//! before the next commit, because the group's offset differs from the last commit.

use ringmq::Queue;
use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::Notify;

/// New offsets by group and queue.
type ResetOffsets = HashMap<(String, Queue), u64>;

/// The commits of a group in a queue since its last reset.
#[derive(Debug, Default)]
pub(crate) struct QueueCommitState {
    /// Locked while a commit is in flight.
    pub(crate) last_commit: tokio::sync::Mutex<LastCommit>,
    /// The newest offset that came with a pull, until it is committed.
    offset_from_pull: Mutex<Option<u64>>,
    /// The offset was reset, so these commits are ignored.
    is_voided_by_reset: AtomicBool,
}

/// What is known of the last commit.
#[derive(Debug, Default)]
pub(crate) struct LastCommit {
    /// The group's offset after that commit.
    pub(crate) offset: Option<u64>,
    /// When the last explicit commit arrived. Only those may move the offset backwards.
    pub(crate) explicit_commit_arrived_at: Option<Instant>,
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

/// The commits of all groups, and their resets at brokers of 0.2.0.
#[derive(Debug, Default)]
pub(crate) struct OffsetCommitsAndResets {
    commits: Mutex<CommitsByQueue>,
    undelivered_resets: Mutex<ResetOffsets>,
    changed: Notify,
}

impl OffsetCommitsAndResets {
    fn lock(&self) -> MutexGuard<'_, ResetOffsets> {
        self.undelivered_resets.lock().expect("nothing panics with it locked")
    }

    fn all_commits(&self) -> MutexGuard<'_, CommitsByQueue> {
        self.commits.lock().expect("nothing panics with it locked")
    }

    /// The state for a commit that has just arrived. `None`: a reset is pending, so the commit is
    /// ignored.
    pub(crate) fn commit_state_unless_reset(
        &self,
        group: &str,
        queue: &Queue,
    ) -> Option<Arc<QueueCommitState>> {
        let mut all = self.all_commits();
        let applies = !self.has_undelivered_reset(group, queue);
        applies.then(|| Arc::clone(all.entry((group.to_owned(), queue.clone())).or_default()))
    }

    /// Records a reset to these offsets, and wakes the waiting pulls.
    pub(crate) fn record_reset(&self, group: &str, offsets: &[(Queue, u64)]) {
        let mut all = self.all_commits();
        offsets.iter().for_each(|(queue, _)| void_commits(&mut all, group, queue));
        let moved = offsets.iter().map(|(queue, to)| ((group.to_owned(), queue.clone()), *to));
        self.lock().extend(moved);
        self.changed.notify_waiters();
    }

    /// Discards the commits that a consumer sent before a broker told it of a reset.
    pub(crate) fn void_commits(&self, group: &str, queue: &Queue) {
        void_commits(&mut self.all_commits(), group, queue);
    }

    /// Whether a queue has a reset that no consumer knows of yet.
    pub(crate) fn has_undelivered_reset(&self, group: &str, queue: &Queue) -> bool {
        let moved = self.lock();
        !moved.is_empty() && moved.contains_key(&(group.to_owned(), queue.clone()))
    }

    fn take_undelivered_reset(&self, group: &str, queue: &Queue) -> Option<u64> {
        let mut moved = self.lock();
        if moved.is_empty() { None } else { moved.remove(&(group.to_owned(), queue.clone())) }
    }

    /// Waits for a reset of the queue, and returns the new offset.
    pub(crate) async fn wait_for_reset(&self, group: &str, queue: &Queue) -> u64 {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // A reset between the check and the wait must wake this, too.
            changed.as_mut().enable();
            if let Some(offset) = self.take_undelivered_reset(group, queue) {
                return offset;
            }
            changed.await;
        }
    }

    /// Keeps only what concerns these groups.
    pub(crate) fn retain_groups(&self, stays: impl Fn(&str) -> bool) {
        self.lock().retain(|(group, _), _| stays(group));
        self.all_commits().retain(|(group, _), _| stays(group));
    }
}

fn void_commits(all: &mut CommitsByQueue, group: &str, queue: &Queue) {
    if let Some(earlier) = all.remove(&(group.to_owned(), queue.clone())) {
        earlier.is_voided_by_reset.store(true, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_waiting_consumer_learns_of_a_reset_once() {
        let resets = OffsetCommitsAndResets::default();
        let queue = Queue::new("t", "b", 0);
        let moving = async {
            tokio::task::yield_now().await;
            resets.record_reset("other", &[(queue.clone(), 1)]);
            resets.record_reset("g", &[(queue.clone(), 7)]);
            assert!(resets.has_undelivered_reset("g", &queue));
        };
        let (offset, ()) = tokio::join!(resets.wait_for_reset("g", &queue), moving);
        assert_eq!(offset, 7);
        assert!(
            !resets.has_undelivered_reset("g", &queue)
                && resets.has_undelivered_reset("other", &queue)
        );
        resets.retain_groups(|group| group != "other");
        assert!(!resets.has_undelivered_reset("other", &queue));
    }
}
