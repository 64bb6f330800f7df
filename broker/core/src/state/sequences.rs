//! Batches of idempotent producers that are stored, so that one that is sent again is not stored
//! twice.
//!
//! A producer numbers its batches for each queue, and each record has the number of its batch. The
//! table is read from these records, so it costs no others.

use crate::peer::QueueId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

/// Batches that are remembered for each producer and queue. A client has at most 16 on their way to
/// a queue.
const BATCHES_MAX: usize = 32;

/// A batch that is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Batch {
    pub(crate) number: u32,
    /// Offset of its first message; `NO_OFFSET`: its messages are held back.
    pub(crate) offset: u64,
    /// Position of its first record.
    pub(crate) position: u64,
}

/// What a producer sent to a queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Sent {
    /// In the order of their numbers.
    pub(crate) batches: VecDeque<Batch>,
    /// Batches with lower numbers are no longer remembered.
    pub(crate) floor: u32,
    /// When the last one was stored.
    pub(crate) last_ms: i64,
}

/// What is known of a batch that arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Known {
    New,
    Stored(Batch),
    /// It may be stored, but this is no longer remembered.
    Forgotten,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Sequences {
    sent: BTreeMap<(QueueId, u64), Sent>,
}

impl Sequences {
    pub(crate) fn len(&self) -> usize {
        self.sent.len()
    }

    pub(crate) fn has(&self, queue: QueueId, producer: u64) -> bool {
        self.sent.contains_key(&(queue, producer))
    }

    pub(crate) fn look_up(&self, queue: QueueId, producer: u64, number: u32) -> Known {
        let Some(sent) = self.sent.get(&(queue, producer)) else { return Known::New };
        match sent.batches.binary_search_by_key(&number, |batch| batch.number) {
            Ok(at) => Known::Stored(sent.batches[at]),
            Err(_) if number < sent.floor => Known::Forgotten,
            Err(_) => Known::New,
        }
    }

    /// Notes a batch that was stored. Replay calls this for each of its records: the first one
    /// counts.
    pub(crate) fn add(&mut self, queue: QueueId, producer: u64, batch: Batch, at_ms: i64) {
        let sent = self.sent.entry((queue, producer)).or_default();
        sent.last_ms = sent.last_ms.max(at_ms);
        if batch.number < sent.floor {
            return;
        }
        if let Err(at) = sent.batches.binary_search_by_key(&batch.number, |known| known.number) {
            sent.batches.insert(at, batch);
        }
        while sent.batches.len() > BATCHES_MAX {
            let oldest = sent.batches.pop_front();
            sent.floor = oldest.map_or(0, |batch| batch.number.saturating_add(1));
        }
    }

    /// Takes over what a snapshot says.
    pub(crate) fn restore(&mut self, queue: QueueId, producer: u64, sent: Sent) {
        self.sent.insert((queue, producer), sent);
    }

    /// What was sent, after this queue and producer.
    pub(crate) fn after(
        &self,
        last: Option<(QueueId, u64)>,
    ) -> impl Iterator<Item = (&(QueueId, u64), &Sent)> {
        self.sent.range((last.map_or(Unbounded, Excluded), Unbounded))
    }

    /// Forgets producers that have sent nothing since this time.
    pub(crate) fn forget_before(&mut self, ms: i64) {
        self.sent.retain(|_, sent| sent.last_ms >= ms);
    }

    /// What was sent to a queue, from this producer on.
    pub(crate) fn of_queue(
        &self,
        queue: QueueId,
        first: u64,
    ) -> impl Iterator<Item = (u64, &Sent)> {
        self.sent
            .range((queue, first)..=(queue, u64::MAX))
            .map(|((_, producer), sent)| (*producer, sent))
    }

    pub(crate) fn forget_queues(&mut self, gone: &BTreeSet<QueueId>) {
        self.sent.retain(|(queue, _), _| !gone.contains(queue));
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.sent.retain(|(queue, _), _| queue.topic != topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: QueueId = QueueId { topic: 1, queue: 0 };

    fn batch(number: u32) -> Batch {
        Batch { number, offset: u64::from(number) * 10, position: u64::from(number) * 4096 }
    }

    #[test]
    fn a_batch_that_others_overtook_is_new_until_it_is_forgotten() {
        let mut table = Sequences::default();
        for number in 1..=BATCHES_MAX as u32 {
            table.add(QUEUE, 7, batch(number), 1);
            table.add(QUEUE, 7, Batch { offset: 0, ..batch(number) }, 1);
        }
        assert_eq!(table.look_up(QUEUE, 7, 0), Known::New);
        assert_eq!(table.look_up(QUEUE, 8, 1), Known::New);
        assert_eq!(table.look_up(QUEUE, 7, 1), Known::Stored(batch(1)));
        table.add(QUEUE, 7, batch(100), 1);
        assert_eq!(table.look_up(QUEUE, 7, 0), Known::Forgotten);
        assert_eq!(table.look_up(QUEUE, 7, 1), Known::Forgotten);
        assert_eq!(table.look_up(QUEUE, 7, 2), Known::Stored(batch(2)));
        // Replay may read it again.
        table.add(QUEUE, 7, batch(1), 1);
        assert_eq!(table.look_up(QUEUE, 7, 1), Known::Forgotten);
    }

    #[test]
    fn producers_are_forgotten_some_time_after_their_last_batch() {
        let mut table = Sequences::default();
        table.add(QUEUE, 7, batch(1), 10);
        table.add(QUEUE, 8, batch(1), 20);
        table.forget_before(15);
        assert_eq!((table.len(), table.has(QUEUE, 8)), (1, true));
        table.forget_topic(1);
        assert_eq!(table.len(), 0);
    }
}
