//! What the requests of one connection have shown about its consumers, and later ones do not repeat.

use ringmq::Queue;
use ringmq::gateway::Holder;
use std::collections::HashMap;

/// What a consumer did last in a queue.
#[derive(Debug, Default)]
struct Seen {
    /// The ID of the topic to which its offset belongs.
    topic: Option<u32>,
    /// The number of the request that locked the queue.
    lock: Option<i32>,
}

/// The consumers of a connection.
#[derive(Debug)]
pub(crate) struct Consuming {
    groups_max: usize,
    queues_max: usize,
    /// As whom the client locks queues, by group. Pulls and commits do not name their client.
    holders: HashMap<String, Holder>,
    /// By group and queue.
    queues: HashMap<(String, Queue), Seen>,
}

impl Consuming {
    pub(crate) fn new(groups_max: usize, queues_max: usize) -> Consuming {
        Consuming { groups_max, queues_max, holders: HashMap::new(), queues: HashMap::new() }
    }

    /// As whom the client consumes for a group, as far as it has said.
    pub(crate) fn holder(&self, group: &str) -> Holder {
        self.holders.get(group).copied().unwrap_or_default()
    }

    pub(crate) fn set_holder(&mut self, group: &str, holder: Holder) {
        if self.holders.len() < self.groups_max || self.holders.contains_key(group) {
            self.holders.insert(group.to_owned(), holder);
        }
    }

    fn seen(&mut self, group: &str, queue: &Queue) -> Option<&mut Seen> {
        let key = (group.to_owned(), queue.clone());
        if self.queues.len() < self.queues_max {
            return Some(self.queues.entry(key).or_default());
        }
        self.queues.get_mut(&key)
    }

    /// The request with this number has locked a queue.
    pub(crate) fn locked(&mut self, group: &str, queue: &Queue, request: i32) {
        if let Some(seen) = self.seen(group, queue) {
            seen.lock = Some(request);
        }
    }

    /// Whether the client made the request with this number before its last lock of the queue. In the
    /// Java client a one-way request can be overtaken by the next one.
    pub(crate) fn is_before_lock(&self, group: &str, queue: &Queue, request: i32) -> bool {
        let seen = self.queues.get(&(group.to_owned(), queue.clone()));
        seen.and_then(|seen| seen.lock).is_some_and(|lock| lock.wrapping_sub(request) > 0)
    }

    /// Whether the consumer's offset is of a deleted topic, whose name the one with this ID has.
    pub(crate) fn is_outdated(&self, group: &str, queue: &Queue, topic: u32) -> bool {
        let seen = self.queues.get(&(group.to_owned(), queue.clone()));
        seen.and_then(|seen| seen.topic).is_some_and(|known| known != topic)
    }

    /// The consumer continues in the topic with this ID. Returns whether it was in another.
    pub(crate) fn follow(&mut self, group: &str, queue: &Queue, topic: u32) -> bool {
        let known = self.seen(group, queue).and_then(|seen| seen.topic.replace(topic));
        known.is_some_and(|known| known != topic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_numbers_wrap_and_queues_are_limited() {
        let (mut consuming, queue) = (Consuming::new(2, 1), Queue::new("t", "b", 0));
        for group in ["g", "other"] {
            consuming.locked(group, &queue, i32::MIN);
        }
        assert!(consuming.is_before_lock("g", &queue, i32::MAX));
        assert!(!consuming.is_before_lock("g", &queue, i32::MIN + 1));
        assert!(!consuming.is_before_lock("other", &queue, i32::MAX));
    }

    #[test]
    fn groups_are_limited() {
        let (mut consuming, holder) = (Consuming::new(1, 2), Holder::new(7));
        ["g", "other"].into_iter().for_each(|group| consuming.set_holder(group, holder));
        assert_eq!(consuming.holders.keys().collect::<Vec<_>>(), ["g"]);
    }
}
