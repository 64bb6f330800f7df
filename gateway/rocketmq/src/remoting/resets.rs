//! Commits that are under way, and resets of groups whose consumers are connected.
//!
//! These consumers still commit what they had before. So commits for a queue that was moved do not
//! count until a consumer asks for its messages, and learns from where the group continues. Brokers see
//! to that. For a broker of 0.2.0 it is done here: a move that was not made through this gateway is found
//! before the next commit, because the group is not where the last one left it.

use ringmq::Queue;
use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::Notify;

/// New offsets by group and queue.
type Moved = HashMap<(String, Queue), u64>;

/// The commits of a group in a queue since it was last moved.
#[derive(Debug, Default)]
pub(crate) struct Commits {
    /// Locked while one is on its way.
    pub(crate) last: tokio::sync::Mutex<Last>,
    /// The newest offset that came with a pull, while it waits for its turn.
    waiting: Mutex<Option<u64>>,
    /// The group was moved, so they count no more.
    is_void: AtomicBool,
}

/// What is known of the last commit.
#[derive(Debug, Default)]
pub(crate) struct Last {
    /// Where it left the group.
    pub(crate) left: Option<u64>,
    /// When the last request that may go back arrived.
    pub(crate) arrived: Option<Instant>,
}

impl Commits {
    /// Replaces the offset that waits. Returns the earlier one.
    pub(crate) fn replace_waiting(&self, offset: Option<u64>) -> Option<u64> {
        let mut waiting = self.waiting.lock().expect("nothing panics with it locked");
        std::mem::replace(&mut waiting, offset)
    }

    pub(crate) fn is_void(&self) -> bool {
        self.is_void.load(Relaxed)
    }
}

type ByQueue = HashMap<(String, Queue), Arc<Commits>>;

/// The commits of all groups, and their resets at brokers of 0.2.0.
#[derive(Debug, Default)]
pub(crate) struct Resets {
    commits: Mutex<ByQueue>,
    moved: Mutex<Moved>,
    changed: Notify,
}

impl Resets {
    fn lock(&self) -> MutexGuard<'_, Moved> {
        self.moved.lock().expect("nothing panics with it locked")
    }

    fn all_commits(&self) -> MutexGuard<'_, ByQueue> {
        self.commits.lock().expect("nothing panics with it locked")
    }

    /// What a commit belongs to that has just come. `None`: it does not count.
    pub(crate) fn commits(&self, group: &str, queue: &Queue) -> Option<Arc<Commits>> {
        let mut all = self.all_commits();
        let counts = !self.has(group, queue);
        counts.then(|| Arc::clone(all.entry((group.to_owned(), queue.clone())).or_default()))
    }

    /// The group continues at these offsets.
    pub(crate) fn put(&self, group: &str, offsets: &[(Queue, u64)]) {
        let mut all = self.all_commits();
        offsets.iter().for_each(|(queue, _)| void(&mut all, group, queue));
        let moved = offsets.iter().map(|(queue, to)| ((group.to_owned(), queue.clone()), *to));
        self.lock().extend(moved);
        self.changed.notify_waiters();
    }

    /// A broker has told a consumer of a reset: what it sent before does not count.
    pub(crate) fn void(&self, group: &str, queue: &Queue) {
        void(&mut self.all_commits(), group, queue);
    }

    /// Whether no consumer knows yet that a queue was moved.
    pub(crate) fn has(&self, group: &str, queue: &Queue) -> bool {
        let moved = self.lock();
        !moved.is_empty() && moved.contains_key(&(group.to_owned(), queue.clone()))
    }

    fn take(&self, group: &str, queue: &Queue) -> Option<u64> {
        let mut moved = self.lock();
        if moved.is_empty() { None } else { moved.remove(&(group.to_owned(), queue.clone())) }
    }

    /// Waits until a queue is moved, and returns where the group continues.
    pub(crate) async fn next(&self, group: &str, queue: &Queue) -> u64 {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // A move between the look and the wait must wake this, too.
            changed.as_mut().enable();
            if let Some(offset) = self.take(group, queue) {
                return offset;
            }
            changed.await;
        }
    }

    /// Keeps only what concerns these groups.
    pub(crate) fn retain(&self, stays: impl Fn(&str) -> bool) {
        self.lock().retain(|(group, _), _| stays(group));
        self.all_commits().retain(|(group, _), _| stays(group));
    }
}

fn void(all: &mut ByQueue, group: &str, queue: &Queue) {
    if let Some(earlier) = all.remove(&(group.to_owned(), queue.clone())) {
        earlier.is_void.store(true, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_waiting_consumer_learns_once_that_its_queue_was_moved() {
        let (resets, queue) = (Resets::default(), Queue::new("t", "b", 0));
        let moving = async {
            tokio::task::yield_now().await;
            resets.put("other", &[(queue.clone(), 1)]);
            resets.put("g", &[(queue.clone(), 7)]);
            assert!(resets.has("g", &queue));
        };
        let (offset, ()) = tokio::join!(resets.next("g", &queue), moving);
        assert_eq!(offset, 7);
        assert!(!resets.has("g", &queue) && resets.has("other", &queue));
        resets.retain(|group| group != "other");
        assert!(!resets.has("other", &queue));
    }
}
