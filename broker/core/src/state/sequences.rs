//! Recent batches of idempotent producers, so that a resent batch is not stored twice.
//!
//! A producer gives its batches a sequence number per queue, which each record carries. The table
//! is rebuilt from these records, so it needs none of its own.

use crate::peer::QueueId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

/// Batches that are remembered for each producer and queue. A client has at most 16 in flight to a
/// queue.
const BATCHES_MAX: usize = 32;

/// Sequence number and location of a stored batch of an idempotent producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredBatch {
    pub(crate) sequence: u32,
    /// Offset of its first message; `NO_OFFSET`: its messages are held back.
    pub(crate) offset: u64,
    /// Position of its first record.
    pub(crate) position: u64,
}

/// The recent batches that one idempotent producer sent to one queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ProducerHistory {
    /// Sorted by sequence number.
    pub(crate) batches: VecDeque<StoredBatch>,
    /// Batches with lower sequence numbers are no longer remembered, and are rejected.
    pub(crate) min_sequence: u32,
    /// When the last batch was stored.
    pub(crate) last_ms: i64,
}

impl ProducerHistory {
    /// The index of the batch with this sequence number, or where it belongs.
    fn search(&self, sequence: u32) -> Result<usize, usize> {
        // Nearly every batch is the newest.
        if self.batches.back().is_none_or(|last| last.sequence < sequence) {
            return Err(self.batches.len());
        }
        self.batches.binary_search_by_key(&sequence, |batch| batch.sequence)
    }

    /// Forgets the batches below this sequence number, and lets no other be stored below it.
    pub(crate) fn reject_below(&mut self, sequence: u32) {
        self.min_sequence = self.min_sequence.max(sequence);
        while self.batches.pop_front_if(|batch| batch.sequence < sequence).is_some() {}
    }
}

/// Whether an incoming batch is already stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DuplicateCheck {
    New,
    Stored(StoredBatch),
    /// The batch may be stored, but is older than the remembered ones.
    TooOld,
}

/// The deduplication table of idempotent producers, by queue and producer id.
#[derive(Debug, Default)]
pub(crate) struct ProducerSequences {
    histories: BTreeMap<(QueueId, u64), ProducerHistory>,
}

impl ProducerSequences {
    pub(crate) fn len(&self) -> usize {
        self.histories.len()
    }

    pub(crate) fn contains(&self, queue: QueueId, producer: u64) -> bool {
        self.histories.contains_key(&(queue, producer))
    }

    pub(crate) fn check_duplicate(
        &self,
        queue: QueueId,
        producer: u64,
        sequence: u32,
    ) -> DuplicateCheck {
        let Some(history) = self.histories.get(&(queue, producer)) else {
            return DuplicateCheck::New;
        };
        match history.search(sequence) {
            Ok(at) => DuplicateCheck::Stored(history.batches[at]),
            Err(_) if sequence < history.min_sequence => DuplicateCheck::TooOld,
            Err(_) => DuplicateCheck::New,
        }
    }

    /// Records a stored batch. Replay calls this for each of its records: the first one counts.
    pub(crate) fn add(
        &mut self,
        queue: QueueId,
        producer: u64,
        batch: StoredBatch,
        at_ms: i64,
    ) -> &mut ProducerHistory {
        let history = self.histories.entry((queue, producer)).or_default();
        history.last_ms = history.last_ms.max(at_ms);
        if batch.sequence >= history.min_sequence
            && let Err(at) = history.search(batch.sequence)
        {
            history.batches.insert(at, batch);
        }
        while history.batches.len() > BATCHES_MAX {
            let oldest = history.batches.pop_front();
            history.min_sequence = oldest.map_or(0, |batch| batch.sequence.saturating_add(1));
        }
        history
    }

    /// Restores a producer's history from a snapshot.
    pub(crate) fn restore(&mut self, queue: QueueId, producer: u64, history: ProducerHistory) {
        self.histories.insert((queue, producer), history);
    }

    /// The histories after this queue and producer, in order.
    pub(crate) fn iter_after(
        &self,
        last: Option<(QueueId, u64)>,
    ) -> impl Iterator<Item = (&(QueueId, u64), &ProducerHistory)> {
        self.histories.range((last.map_or(Unbounded, Excluded), Unbounded))
    }

    /// Forgets producers that have sent nothing since this time.
    pub(crate) fn expire_idle_producers(&mut self, ms: i64) {
        self.histories.retain(|_, history| history.last_ms >= ms);
    }

    /// Forgets this many of the producers that have been idle longest. The cursors of moves have a time
    /// in the future, and stay.
    #[cold]
    pub(crate) fn evict_oldest(&mut self, count: usize, now_ms: i64) {
        let all = self.histories.iter().map(|(key, history)| (history.last_ms, *key));
        let mut idle = Vec::from_iter(all.filter(|(last_ms, _)| *last_ms <= now_ms));
        if count < idle.len() {
            idle.select_nth_unstable(count);
            idle.truncate(count);
        }
        for (_, key) in idle {
            self.histories.remove(&key);
        }
    }

    /// The histories of a queue, from this producer on.
    pub(crate) fn iter_queue(
        &self,
        queue: QueueId,
        first: u64,
    ) -> impl Iterator<Item = (u64, &ProducerHistory)> {
        self.histories
            .range((queue, first)..=(queue, u64::MAX))
            .map(|((_, producer), history)| (*producer, history))
    }

    pub(crate) fn forget_queues(&mut self, gone: &BTreeSet<QueueId>) {
        self.histories.retain(|(queue, _), _| !gone.contains(queue));
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.histories.retain(|(queue, _), _| queue.topic != topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: QueueId = QueueId { topic: 1, queue: 0 };

    fn batch(sequence: u32) -> StoredBatch {
        StoredBatch {
            sequence,
            offset: u64::from(sequence) * 10,
            position: u64::from(sequence) * 4096,
        }
    }

    #[test]
    fn an_out_of_order_batch_is_new_until_it_is_too_old() {
        let mut table = ProducerSequences::default();
        for sequence in 1..=BATCHES_MAX as u32 {
            table.add(QUEUE, 7, batch(sequence), 1);
            table.add(QUEUE, 7, StoredBatch { offset: 0, ..batch(sequence) }, 1);
        }
        assert_eq!(table.check_duplicate(QUEUE, 7, 0), DuplicateCheck::New);
        assert_eq!(table.check_duplicate(QUEUE, 8, 1), DuplicateCheck::New);
        assert_eq!(table.check_duplicate(QUEUE, 7, 1), DuplicateCheck::Stored(batch(1)));
        table.add(QUEUE, 7, batch(100), 1);
        assert_eq!(table.check_duplicate(QUEUE, 7, 0), DuplicateCheck::TooOld);
        assert_eq!(table.check_duplicate(QUEUE, 7, 1), DuplicateCheck::TooOld);
        assert_eq!(table.check_duplicate(QUEUE, 7, 2), DuplicateCheck::Stored(batch(2)));
        // Replay may read a batch again.
        table.add(QUEUE, 7, batch(1), 1);
        assert_eq!(table.check_duplicate(QUEUE, 7, 1), DuplicateCheck::TooOld);
    }

    #[test]
    fn eviction_takes_the_oldest_producers_and_never_the_cursor_of_a_move() {
        let mut table = ProducerSequences::default();
        for (producer, last_ms) in [(1, 30), (2, 10), (3, 1000), (4, 20)] {
            table.add(QUEUE, producer, batch(1), last_ms);
        }
        let left =
            |table: &ProducerSequences| Vec::from_iter(table.iter_queue(QUEUE, 0).map(|it| it.0));
        table.evict_oldest(2, 30);
        assert_eq!(left(&table), [1, 3]);
        table.evict_oldest(2, 30);
        assert_eq!(left(&table), [3]);
    }

    #[test]
    fn producers_are_forgotten_some_time_after_their_last_batch() {
        let mut table = ProducerSequences::default();
        table.add(QUEUE, 7, batch(1), 10);
        table.add(QUEUE, 8, batch(1), 20);
        table.expire_idle_producers(15);
        assert_eq!((table.len(), table.contains(QUEUE, 8)), (1, true));
        table.forget_topic(1);
        assert_eq!(table.len(), 0);
    }
}
