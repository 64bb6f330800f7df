//! Counts the delayed messages of each queue.
//!
//! Invariants:
//! - each change follows a record of the log, so replay from a slice with absolute counts gives the
//!   same result;
//! - a corrupt record is never seen to complete, so it is counted until no timer is left at all.

use crate::peer::QueueId;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The bounds of due times that are unknown.
pub(crate) const ANY_DUE_MS: RangeInclusive<i64> = i64::MIN..=i64::MAX;

/// Number of pending delayed messages in each queue.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct DelayedMessageCounts {
    by_queue: BTreeMap<QueueId, QueueTimers>,
    total: u64,
    /// Number of delayed messages that belonged to topics that were deleted since the shard was
    /// opened.
    discarded_by_deletion: u64,
}

/// The pending delayed messages of one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct QueueTimers {
    count: u64,
    /// When the last one was sent; 0 if restored from a snapshot.
    last_sent_ms: i64,
    /// Bounds of their due times.
    earliest_due_ms: i64,
    latest_due_ms: i64,
}

impl QueueTimers {
    const NONE: QueueTimers = QueueTimers {
        count: 0,
        last_sent_ms: 0,
        earliest_due_ms: i64::MAX,
        latest_due_ms: i64::MIN,
    };
}

impl DelayedMessageCounts {
    /// Number of pending delayed messages of a queue.
    pub(crate) fn count(&self, queue: QueueId) -> u64 {
        self.by_queue.get(&queue).map_or(0, |timers| timers.count)
    }

    /// Number of pending delayed messages of all queues.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Number of delayed messages that belonged to topics that were deleted since the shard was
    /// opened.
    pub(crate) fn discarded(&self) -> u64 {
        self.discarded_by_deletion
    }

    /// When the last delayed message was sent to a topic; `None`: none is pending.
    pub(crate) fn last_sent_ms(&self, topic: u32) -> Option<i64> {
        self.of_topic(topic).map(|timers| timers.last_sent_ms).max()
    }

    /// Number of pending delayed messages of a topic, and a range that has their due times.
    pub(crate) fn count_and_due_range(&self, topic: u32) -> (u64, RangeInclusive<i64>) {
        let earliest = self.of_topic(topic).map(|timers| timers.earliest_due_ms).min();
        let latest = self.of_topic(topic).map(|timers| timers.latest_due_ms).max();
        let count = self.of_topic(topic).map(|timers| timers.count).sum();
        (count, earliest.unwrap_or(i64::MIN)..=latest.unwrap_or(i64::MAX))
    }

    /// A range that has the due times of a queue's pending delayed messages.
    pub(crate) fn due_range(&self, queue: QueueId) -> RangeInclusive<i64> {
        self.by_queue.get(&queue).map_or(ANY_DUE_MS, |it| it.earliest_due_ms..=it.latest_due_ms)
    }

    fn of_topic(&self, topic: u32) -> impl Iterator<Item = &QueueTimers> {
        let queues = QueueId { topic, queue: 0 }..=QueueId { topic, queue: u32::MAX };
        self.by_queue.range(queues).map(|(_, timers)| timers)
    }

    /// Counts a new delayed message.
    pub(crate) fn increment(&mut self, queue: QueueId, sent_ms: i64, due_ms: i64) {
        let timers = self.by_queue.entry(queue).or_insert(QueueTimers::NONE);
        timers.count += 1;
        timers.last_sent_ms = sent_ms;
        timers.earliest_due_ms = timers.earliest_due_ms.min(due_ms);
        timers.latest_due_ms = timers.latest_due_ms.max(due_ms);
        self.total += 1;
    }

    /// Subtracts a delayed message that was delivered or recalled.
    pub(crate) fn decrement(&mut self, queue: QueueId) {
        let Some(QueueTimers { count, .. }) = self.by_queue.get_mut(&queue) else { return };
        *count -= 1;
        self.total -= 1;
        if *count == 0 {
            self.by_queue.remove(&queue);
        }
    }

    /// The counts of all queues from this one on, in order.
    pub(crate) fn iter_from(&self, first: QueueId) -> impl Iterator<Item = (QueueId, u64)> + '_ {
        self.by_queue.range(first..).map(|(queue, timers)| (*queue, timers.count))
    }

    /// Clears a range of queues, before a snapshot slice restores all their counts.
    pub(crate) fn clear_range(&mut self, first: QueueId, last: QueueId) {
        self.forget_queues_if(|queue| (first..=last).contains(&queue));
    }

    /// Restores a queue's count from a snapshot slice.
    pub(crate) fn restore(&mut self, queue: QueueId, count: u64, due: RangeInclusive<i64>) {
        if count > 0 {
            let timers = QueueTimers {
                count,
                last_sent_ms: 0,
                earliest_due_ms: *due.start(),
                latest_due_ms: *due.end(),
            };
            let before = self.by_queue.insert(queue, timers);
            self.total = self.total + count - before.map_or(0, |timers| timers.count);
        }
    }

    /// Drops the count of a moved queue, whose delayed messages another broker delivers.
    pub(crate) fn forget_queue(&mut self, queue: QueueId) {
        let count = self.by_queue.remove(&queue).map_or(0, |timers| timers.count);
        self.total -= count;
        self.discarded_by_deletion += count;
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.forget_topics_if(|id| id == topic);
    }

    pub(crate) fn forget_topics_if(&mut self, is_deleted: impl Fn(u32) -> bool) {
        let before = self.total;
        self.forget_queues_if(|queue| is_deleted(queue.topic));
        self.discarded_by_deletion += before - self.total;
    }

    fn forget_queues_if(&mut self, is_deleted: impl Fn(QueueId) -> bool) {
        let total = &mut self.total;
        self.by_queue.retain(|queue, QueueTimers { count, .. }| {
            let gone = is_deleted(*queue);
            *total -= if gone { *count } else { 0 };
            !gone
        });
    }

    /// Resets all counts when no timer is left.
    pub(crate) fn forget_all(&mut self) {
        self.forget_queues_if(|_| true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_replaces_the_counts_of_its_range_and_none_falls_below_zero() {
        let queue = |topic, queue| QueueId { topic, queue };
        let mut delayed = DelayedMessageCounts::default();
        for id in [queue(1, 0), queue(1, 0), queue(2, 5), queue(3, 0)] {
            delayed.increment(id, 0, 0);
        }
        delayed.decrement(queue(9, 9));
        delayed.clear_range(queue(1, 1), queue(2, u32::MAX));
        delayed.restore(queue(2, 7), 4, ANY_DUE_MS);
        let all: Vec<_> = delayed.iter_from(queue(0, 0)).collect();
        assert_eq!(all, [(queue(1, 0), 2), (queue(2, 7), 4), (queue(3, 0), 1)]);
        delayed.decrement(queue(3, 0));
        delayed.decrement(queue(3, 0));
        assert_eq!((delayed.count(queue(3, 0)), delayed.iter_from(queue(3, 0)).count()), (0, 0));
        delayed.forget_topic(1);
        assert_eq!(
            (delayed.count(queue(1, 0)), delayed.count(queue(2, 7)), delayed.total()),
            (0, 4, 4)
        );
    }
}
