//! Queues that orderly consumers have locked. A lock ends when its client does not renew it in
//! time.
//!
//! This is a cache of what brokers granted.

use ringmq::Queue;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The client that holds a lock, and when it last renewed it.
type QueueLock = (String, Instant);

/// The queue locks of this gateway's clients.
#[derive(Debug)]
pub(crate) struct QueueLockTable {
    ttl: Duration,
    /// Maximum number of locks.
    max_locks: usize,
    /// By group and queue.
    held: Mutex<BTreeMap<(String, Queue), QueueLock>>,
}

impl QueueLockTable {
    pub(crate) fn new(ttl: Duration, max: usize) -> QueueLockTable {
        QueueLockTable { ttl, max_locks: max, held: Mutex::default() }
    }

    /// Keeps those of the queues that `max_locks` allows. The client asks for the others again, and old locks are
    /// forgotten meanwhile.
    pub(crate) fn retain_within_lock_limit(&self, group: &str, queues: &mut Vec<Queue>) {
        let held = self.held.lock().expect("nothing panics with it locked");
        let mut capacity = self.max_locks.saturating_sub(held.len());
        queues.retain(|queue| {
            let is_new = !held.contains_key(&(group.to_owned(), queue.clone()));
            let fits = !is_new || capacity > 0;
            capacity -= usize::from(is_new && fits);
            fits
        });
    }

    /// Records a lock that a broker has granted.
    pub(crate) fn record_granted(&self, group: &str, client: &str, queue: &Queue) {
        let mut held = self.held.lock().expect("nothing panics with it locked");
        held.insert((group.to_owned(), queue.clone()), (client.to_owned(), Instant::now()));
    }

    /// Releases a lock, if this client holds it.
    pub(crate) fn unlock(&self, group: &str, client: &str, queue: &Queue) {
        let mut held = self.held.lock().expect("nothing panics with it locked");
        let key = (group.to_owned(), queue.clone());
        if held.get(&key).is_some_and(|(owner, _)| owner == client) {
            held.remove(&key);
        }
    }

    /// Queues that clients of a group have locked.
    pub(crate) fn locked_queues(&self, group: &str) -> Vec<Queue> {
        let held = self.held.lock().expect("nothing panics with it locked");
        let own = held
            .range((group.to_owned(), Queue::new("", "", 0))..)
            .take_while(|((owner_group, _), _)| owner_group == group);
        let locked = own.filter(|(_, (_, since))| since.elapsed() < self.ttl);
        locked.map(|((_, queue), _)| queue.clone()).collect()
    }

    /// Forgets locks that nobody renewed.
    pub(crate) fn expire(&self) {
        let mut held = self.held.lock().expect("nothing panics with it locked");
        held.retain(|_, (_, since)| since.elapsed() < self.ttl);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_remembered_until_it_is_released_or_expires() {
        let locks = QueueLockTable::new(Duration::from_secs(3600), 2);
        let queue = Queue::new("t", "b", 0);
        locks.record_granted("g", "a", &queue);
        locks.record_granted("other", "b", &queue);
        for (group, fitting) in [("g", 1), ("third", 0)] {
            let mut queues = vec![queue.clone()];
            locks.retain_within_lock_limit(group, &mut queues);
            assert_eq!(queues.len(), fitting, "two locks are allowed");
        }
        assert_eq!(
            (locks.locked_queues("g"), locks.locked_queues("third")),
            (vec![queue.clone()], vec![])
        );
        locks.unlock("g", "b", &queue);
        assert_eq!(locks.locked_queues("g").len(), 1, "only its owner gives it up");
        locks.unlock("g", "a", &queue);
        assert!(locks.locked_queues("g").is_empty());
        let short = QueueLockTable::new(Duration::ZERO, 1);
        short.record_granted("g", "a", &queue);
        assert!(short.locked_queues("g").is_empty());
        short.expire();
        assert!(short.held.lock().unwrap().is_empty());
    }
}
