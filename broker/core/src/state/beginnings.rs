//! Where groups that start at the last message began.
//!
//! A group begins in a topic once. The queue's shard records where the queue ended at that time,
//! the group's shard records that the group has begun. If no end of a queue is recorded, it had no
//! message then or did not exist, and the group starts at its first message.
//!
//! Invariants:
//! - a recorded end never changes, whatever is repeated after a failure;
//! - a topic is known by its name: a topic that is deleted and created again is not new to the
//!   group.

use crate::peer::{GroupStart, QueueId};
use crate::state::records::Began;
use ringmq_schema::placement::{fnv1a, mix};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Beginnings {
    /// Ends of this shard's queues, until the group commits an offset in the queue.
    ends: BTreeMap<(u32, QueueId), u64>,
    /// When groups of this shard began, by the hash of the topic's name and group.
    topics: BTreeMap<(u64, u32), i64>,
    /// Above this number of entries in `topics`, deleted topics are forgotten.
    topics_max: usize,
}

/// The hash by which a topic is known here. If two names share a hash, a group misses messages from
/// before it began, never any from after.
pub(crate) fn name_of(topic: &str) -> u64 {
    mix(fnv1a(topic.as_bytes()))
}

impl Beginnings {
    /// Takes over an entry of a record that was replayed or is about to be appended.
    pub(crate) fn apply(&mut self, began: &Began) {
        match *began {
            Began::Queue { group, queue, end } => {
                _ = self.ends.entry((group, queue)).or_insert(end)
            }
            Began::Topic { group, name, at_ms } => {
                self.topics.entry((name, group)).or_insert(at_ms);
            }
        }
    }

    /// Where a queue ended when the group began in its topic, if it had messages then.
    pub(crate) fn end(&self, group: u32, queue: QueueId) -> Option<u64> {
        self.ends.get(&(group, queue)).copied()
    }

    /// When a group of this shard began in a topic.
    pub(crate) fn topic(&self, group: u32, name: u64) -> Option<i64> {
        self.topics.get(&(name, group)).copied()
    }

    /// The groups of this shard that have begun in a topic, and when.
    pub(crate) fn groups_in(&self, name: u64) -> impl Iterator<Item = (u32, i64)> {
        self.topics.range((name, 0)..=(name, u32::MAX)).map(|(&(_, group), &at_ms)| (group, at_ms))
    }

    /// The group has committed an offset in a queue: the recorded end is not needed any more.
    pub(crate) fn committed(&mut self, group: u32, queue: QueueId) {
        self.ends.remove(&(group, queue));
    }

    /// All ends after this group and queue, in order.
    pub(crate) fn ends_after(&self, last: Option<(u32, QueueId)>) -> impl Iterator<Item = Began> {
        let ends = self.ends.range((last.map_or(Unbounded, Excluded), Unbounded));
        ends.map(|(&(group, queue), &end)| Began::Queue { group, queue, end })
    }

    /// All topics after this group and name, in order.
    pub(crate) fn topics_after(&self, last: Option<(u32, u64)>) -> impl Iterator<Item = Began> {
        let last = last.map(|(group, name)| (name, group));
        let topics = self.topics.range((last.map_or(Unbounded, Excluded), Unbounded));
        topics.map(|(&(name, group), &at_ms)| Began::Topic { group, name, at_ms })
    }

    /// Forgets deleted topics if there are more than `most`, and more than twice as many as were
    /// left the last time. `topics` are the existing ones.
    pub(crate) fn forget_gone<'a>(&mut self, most: usize, topics: impl Iterator<Item = &'a str>) {
        if self.topics.len() <= most.max(self.topics_max) {
            return;
        }
        let there: BTreeSet<u64> = topics.map(name_of).collect();
        self.topics.retain(|(name, _), _| there.contains(name));
        self.topics_max = 2 * self.topics.len();
    }

    /// Makes a topic new to a group again.
    pub(crate) fn forget_start(&mut self, start: &GroupStart) {
        self.ends.retain(|(group, queue), _| {
            *group != start.group || queue.topic != start.cleared_topic
        });
        self.topics.remove(&(name_of(&start.topic), start.group));
    }

    pub(crate) fn forget_queues(&mut self, gone: &BTreeSet<QueueId>) {
        self.ends.retain(|(_, queue), _| !gone.contains(queue));
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.ends.retain(|(_, queue), _| queue.topic != topic);
    }

    pub(crate) fn forget_group(&mut self, group: u32) {
        self.ends.retain(|(id, _), _| *id != group);
        self.topics.retain(|(_, id), _| *id != group);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_begins_once_and_remembers_topics_that_are_gone_up_to_a_limit() {
        let mut beginnings = Beginnings::default();
        let queue = QueueId { topic: 1, queue: 0 };
        for end in [7, 9] {
            beginnings.apply(&Began::Queue { group: 1, queue, end });
        }
        assert_eq!(beginnings.end(1, queue), Some(7));
        for name in 0..10 {
            let name = name_of(&format!("topic-{name}"));
            beginnings.apply(&Began::Topic { group: 1, name, at_ms: 5 });
        }
        beginnings.forget_gone(10, ["topic-3"].into_iter());
        assert_eq!(beginnings.topics_after(None).count(), 10);
        beginnings.forget_gone(9, ["topic-3"].into_iter());
        assert_eq!(beginnings.topic(1, name_of("topic-3")), Some(5));
        assert_eq!(beginnings.topics_after(None).count(), 1);
        beginnings.forget_group(1);
        assert_eq!((beginnings.end(1, queue), beginnings.topics_after(None).count()), (None, 0));
    }
}
