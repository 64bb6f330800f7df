//! Start offsets of groups that consume from the latest message.
//!
//! A group starts in a topic once. The queue's shard records the queue's end offset at that time,
//! and the group's shard records that the group has started. A queue without a recorded end was
//! empty or did not exist, so the group starts at its first message.
//!
//! Invariants:
//! - a recorded end never changes, whatever is repeated after a failure;
//! - a topic is identified by its name: a topic that is deleted and created again is not new to the
//!   group.

use crate::peer::{GroupStartTime, QueueId};
use crate::state::records::StartOffsetEntry;
use ringmq_schema::placement::{fnv1a, mix_bits};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

/// Where and when groups that consume from the latest message started.
#[derive(Debug, Default)]
pub(crate) struct GroupStartOffsets {
    /// End offsets of this shard's queues when a group started, kept until it commits in the queue.
    offset_by_group_and_queue: BTreeMap<(u32, QueueId), u64>,
    /// Start times of this shard's groups, by topic name hash and group.
    start_ms_by_topic_and_group: BTreeMap<(u64, u32), i64>,
    /// Above this number of entries in `start_ms_by_topic_and_group`, deleted topics are forgotten.
    prune_threshold: usize,
}

/// The hash that identifies a topic in this table. On a collision, a group misses messages from
/// before it started, never later ones.
pub(crate) fn topic_name_hash(topic: &str) -> u64 {
    mix_bits(fnv1a(topic.as_bytes()))
}

impl GroupStartOffsets {
    /// Applies an entry of a record that was replayed or is about to be appended.
    pub(crate) fn apply(&mut self, start: &StartOffsetEntry) {
        match *start {
            StartOffsetEntry::Queue { group, queue, end_offset_at_start: end } => {
                _ = self.offset_by_group_and_queue.entry((group, queue)).or_insert(end)
            }
            StartOffsetEntry::Topic { group, topic_hash: name, at_ms } => {
                self.start_ms_by_topic_and_group.entry((name, group)).or_insert(at_ms);
            }
        }
    }

    /// The queue's end offset when the group started in its topic, if it had messages then.
    pub(crate) fn start_offset(&self, group: u32, queue: QueueId) -> Option<u64> {
        self.offset_by_group_and_queue.get(&(group, queue)).copied()
    }

    /// When a group of this shard started in a topic.
    pub(crate) fn started_at_ms(&self, group: u32, topic_hash: u64) -> Option<i64> {
        self.start_ms_by_topic_and_group.get(&(topic_hash, group)).copied()
    }

    /// The groups of this shard that have started in a topic, and when.
    pub(crate) fn groups_started_in(&self, topic_hash: u64) -> impl Iterator<Item = (u32, i64)> {
        self.start_ms_by_topic_and_group
            .range((topic_hash, 0)..=(topic_hash, u32::MAX))
            .map(|(&(_, group), &at_ms)| (group, at_ms))
    }

    /// Drops the start offset once the group has committed an offset in the queue.
    pub(crate) fn remove_on_commit(&mut self, group: u32, queue: QueueId) {
        self.offset_by_group_and_queue.remove(&(group, queue));
    }

    /// All start offsets after this group and queue, in order.
    pub(crate) fn offsets_after(
        &self,
        last: Option<(u32, QueueId)>,
    ) -> impl Iterator<Item = StartOffsetEntry> {
        let ends =
            self.offset_by_group_and_queue.range((last.map_or(Unbounded, Excluded), Unbounded));
        ends.map(|(&(group, queue), &end)| StartOffsetEntry::Queue {
            group,
            queue,
            end_offset_at_start: end,
        })
    }

    /// All start times after this group and topic hash, in order.
    pub(crate) fn start_times_after(
        &self,
        last: Option<(u32, u64)>,
    ) -> impl Iterator<Item = StartOffsetEntry> {
        let last = last.map(|(group, name)| (name, group));
        let topics =
            self.start_ms_by_topic_and_group.range((last.map_or(Unbounded, Excluded), Unbounded));
        topics.map(|(&(name, group), &at_ms)| StartOffsetEntry::Topic {
            group,
            topic_hash: name,
            at_ms,
        })
    }

    /// Drops entries of deleted topics once the table exceeds both `max_entries` and twice its size
    /// after the last pruning. `topics` are the existing topics.
    pub(crate) fn prune_deleted_topics<'a>(
        &mut self,
        max_entries: usize,
        topics: impl Iterator<Item = &'a str>,
    ) {
        if self.start_ms_by_topic_and_group.len() <= max_entries.max(self.prune_threshold) {
            return;
        }
        let existing: BTreeSet<u64> = topics.map(topic_name_hash).collect();
        self.start_ms_by_topic_and_group.retain(|(name, _), _| existing.contains(name));
        self.prune_threshold = 2 * self.start_ms_by_topic_and_group.len();
    }

    /// Removes a group's start in a topic, so that it starts there afresh.
    pub(crate) fn forget_start(&mut self, start: &GroupStartTime) {
        self.offset_by_group_and_queue.retain(|(group, queue), _| {
            *group != start.group || queue.topic != start.offsets_cleared_topic
        });
        self.start_ms_by_topic_and_group.remove(&(topic_name_hash(&start.topic), start.group));
    }

    pub(crate) fn forget_queues(&mut self, gone: &BTreeSet<QueueId>) {
        self.offset_by_group_and_queue.retain(|(_, queue), _| !gone.contains(queue));
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.offset_by_group_and_queue.retain(|(_, queue), _| queue.topic != topic);
    }

    pub(crate) fn forget_group(&mut self, group: u32) {
        self.offset_by_group_and_queue.retain(|(id, _), _| *id != group);
        self.start_ms_by_topic_and_group.retain(|(_, id), _| *id != group);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_starts_once_and_remembers_deleted_topics_up_to_a_limit() {
        let mut start_offsets = GroupStartOffsets::default();
        let queue = QueueId { topic: 1, queue: 0 };
        for end in [7, 9] {
            start_offsets.apply(&StartOffsetEntry::Queue {
                group: 1,
                queue,
                end_offset_at_start: end,
            });
        }
        assert_eq!(start_offsets.start_offset(1, queue), Some(7));
        for name in 0..10 {
            let name = topic_name_hash(&format!("topic-{name}"));
            start_offsets.apply(&StartOffsetEntry::Topic { group: 1, topic_hash: name, at_ms: 5 });
        }
        start_offsets.prune_deleted_topics(10, ["topic-3"].into_iter());
        assert_eq!(start_offsets.start_times_after(None).count(), 10);
        start_offsets.prune_deleted_topics(9, ["topic-3"].into_iter());
        assert_eq!(start_offsets.started_at_ms(1, topic_name_hash("topic-3")), Some(5));
        assert_eq!(start_offsets.start_times_after(None).count(), 1);
        start_offsets.forget_group(1);
        assert_eq!(
            (start_offsets.start_offset(1, queue), start_offsets.start_times_after(None).count()),
            (None, 0)
        );
    }
}
