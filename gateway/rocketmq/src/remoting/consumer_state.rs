//! Consumer state that earlier requests of a connection reveal, and later ones do not repeat.

use ringmq::Queue;
use ringmq::gateway::Holder;
use std::collections::HashMap;

/// What a consumer did last in a queue.
#[derive(Debug, Default)]
struct ConsumerQueueState {
    /// The ID of the topic to which the consumer's offset belongs.
    topic_id: Option<u32>,
    /// The correlation id of the request that locked the queue.
    lock_opaque: Option<i32>,
}

/// The lock holders and queue states of one connection's consumers.
#[derive(Debug)]
pub(crate) struct ConnectionConsumers {
    groups_max: usize,
    queues_max: usize,
    /// The client's lock holder id, by group. Pulls and commits do not name their client.
    lock_holders_by_group: HashMap<String, Holder>,
    /// By group and queue.
    queues: HashMap<(String, Queue), ConsumerQueueState>,
}

impl ConnectionConsumers {
    pub(crate) fn new(groups_max: usize, queues_max: usize) -> ConnectionConsumers {
        ConnectionConsumers {
            groups_max,
            queues_max,
            lock_holders_by_group: HashMap::new(),
            queues: HashMap::new(),
        }
    }

    /// The client's lock holder id in a group, or the default if it is not known yet.
    pub(crate) fn lock_holder(&self, group: &str) -> Holder {
        self.lock_holders_by_group.get(group).copied().unwrap_or_default()
    }

    pub(crate) fn set_lock_holder(&mut self, group: &str, holder: Holder) {
        if self.lock_holders_by_group.len() < self.groups_max
            || self.lock_holders_by_group.contains_key(group)
        {
            self.lock_holders_by_group.insert(group.to_owned(), holder);
        }
    }

    fn queue_state(&mut self, group: &str, queue: &Queue) -> Option<&mut ConsumerQueueState> {
        let key = (group.to_owned(), queue.clone());
        if self.queues.len() < self.queues_max {
            return Some(self.queues.entry(key).or_default());
        }
        self.queues.get_mut(&key)
    }

    /// Records the correlation id of the request that locked a queue.
    pub(crate) fn record_lock(&mut self, group: &str, queue: &Queue, opaque: i32) {
        if let Some(seen) = self.queue_state(group, queue) {
            seen.lock_opaque = Some(opaque);
        }
    }

    /// Whether the client made the request with this correlation id before its last lock of the
    /// queue. In the Java client a one-way request can be overtaken by the next one.
    pub(crate) fn was_sent_before_last_lock(
        &self,
        group: &str,
        queue: &Queue,
        opaque: i32,
    ) -> bool {
        let seen = self.queues.get(&(group.to_owned(), queue.clone()));
        seen.and_then(|seen| seen.lock_opaque).is_some_and(|lock| lock.wrapping_sub(opaque) > 0)
    }

    /// Whether the consumer's offset belongs to a deleted topic that had the same name as the one
    /// with this ID.
    pub(crate) fn is_offset_of_deleted_topic(
        &self,
        group: &str,
        queue: &Queue,
        topic_id: u32,
    ) -> bool {
        let seen = self.queues.get(&(group.to_owned(), queue.clone()));
        seen.and_then(|seen| seen.topic_id).is_some_and(|known| known != topic_id)
    }

    /// Records the ID of the topic that the consumer reads. Returns whether it has changed.
    pub(crate) fn update_topic_id(&mut self, group: &str, queue: &Queue, topic_id: u32) -> bool {
        let known = self.queue_state(group, queue).and_then(|seen| seen.topic_id.replace(topic_id));
        known.is_some_and(|known| known != topic_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_numbers_wrap_and_queues_are_limited() {
        let mut state = ConnectionConsumers::new(2, 1);
        let queue = Queue::new("t", "b", 0);
        for group in ["g", "other"] {
            state.record_lock(group, &queue, i32::MIN);
        }
        assert!(state.was_sent_before_last_lock("g", &queue, i32::MAX));
        assert!(!state.was_sent_before_last_lock("g", &queue, i32::MIN + 1));
        assert!(!state.was_sent_before_last_lock("other", &queue, i32::MAX));
    }

    #[test]
    fn groups_are_limited() {
        let mut state = ConnectionConsumers::new(1, 2);
        let holder = Holder::new(7);
        ["g", "other"].into_iter().for_each(|group| state.set_lock_holder(group, holder));
        assert_eq!(state.lock_holders_by_group.keys().collect::<Vec<_>>(), ["g"]);
    }
}
