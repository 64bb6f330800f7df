//! Counts the delayed messages of each queue.
//!
//! Invariants:
//! - each change follows a record of the log, so replay from a slice with absolute counts gives the
//!   same result;
//! - a damaged record is never known to be over, and counts until no timer is left at all.

use crate::peer::QueueId;
use std::collections::BTreeMap;

/// See the module.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Delayed {
    /// The count, and when the last message was sent; 0 if only a snapshot tells of it.
    queues: BTreeMap<QueueId, (u64, i64)>,
    all: u64,
    /// How many belonged to topics that were deleted since the shard was opened.
    forgotten: u64,
}

impl Delayed {
    /// How many wait for a queue.
    pub(crate) fn of(&self, queue: QueueId) -> u64 {
        self.queues.get(&queue).map_or(0, |(count, _)| *count)
    }

    /// How many wait for all queues.
    pub(crate) fn all(&self) -> u64 {
        self.all
    }

    /// How many belonged to topics that were deleted since the shard was opened.
    pub(crate) fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// When the last one was sent to a topic; `None`: none waits.
    pub(crate) fn newest_ms(&self, topic: u32) -> Option<i64> {
        let queues = QueueId { topic, queue: 0 }..=QueueId { topic, queue: u32::MAX };
        self.queues.range(queues).map(|(_, (_, sent_ms))| *sent_ms).max()
    }

    /// One more waits.
    pub(crate) fn set(&mut self, queue: QueueId, sent_ms: i64) {
        let entry = self.queues.entry(queue).or_default();
        *entry = (entry.0 + 1, sent_ms);
        self.all += 1;
    }

    /// One was delivered or recalled.
    pub(crate) fn end(&mut self, queue: QueueId) {
        let Some((count, _)) = self.queues.get_mut(&queue) else { return };
        *count -= 1;
        self.all -= 1;
        if *count == 0 {
            self.queues.remove(&queue);
        }
    }

    /// The counts of all queues from this one on, in order.
    pub(crate) fn from(&self, first: QueueId) -> impl Iterator<Item = (QueueId, u64)> + '_ {
        self.queues.range(first..).map(|(queue, (count, _))| (*queue, *count))
    }

    /// A slice of a snapshot begins, which has all counts of these queues.
    pub(crate) fn clear(&mut self, first: QueueId, last: QueueId) {
        self.forget(|queue| (first..=last).contains(&queue));
    }

    /// The slice has this count of a queue.
    pub(crate) fn restore(&mut self, queue: QueueId, count: u64) {
        if count > 0 {
            let before = self.queues.insert(queue, (count, 0));
            self.all = self.all + count - before.map_or(0, |(count, _)| count);
        }
    }

    /// Another broker delivers them.
    pub(crate) fn forget_queue(&mut self, queue: QueueId) {
        let (count, _) = self.queues.remove(&queue).unwrap_or_default();
        self.all -= count;
        self.forgotten += count;
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.forget_if(|of| of == topic);
    }

    pub(crate) fn forget_if(&mut self, is_gone: impl Fn(u32) -> bool) {
        let before = self.all;
        self.forget(|queue| is_gone(queue.topic));
        self.forgotten += before - self.all;
    }

    fn forget(&mut self, is_gone: impl Fn(QueueId) -> bool) {
        let all = &mut self.all;
        self.queues.retain(|queue, (count, _)| {
            let gone = is_gone(*queue);
            *all -= if gone { *count } else { 0 };
            !gone
        });
    }

    /// No timer is left at all.
    pub(crate) fn forget_all(&mut self) {
        self.forget(|_| true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_replaces_the_counts_of_its_range_and_none_falls_below_zero() {
        let queue = |topic, queue| QueueId { topic, queue };
        let mut delayed = Delayed::default();
        for id in [queue(1, 0), queue(1, 0), queue(2, 5), queue(3, 0)] {
            delayed.set(id, 0);
        }
        delayed.end(queue(9, 9));
        delayed.clear(queue(1, 1), queue(2, u32::MAX));
        delayed.restore(queue(2, 7), 4);
        let all: Vec<_> = delayed.from(queue(0, 0)).collect();
        assert_eq!(all, [(queue(1, 0), 2), (queue(2, 7), 4), (queue(3, 0), 1)]);
        delayed.end(queue(3, 0));
        delayed.end(queue(3, 0));
        assert_eq!((delayed.of(queue(3, 0)), delayed.from(queue(3, 0)).count()), (0, 0));
        delayed.forget_topic(1);
        assert_eq!((delayed.of(queue(1, 0)), delayed.of(queue(2, 7)), delayed.all()), (0, 4, 4));
    }
}
