//! What an operator has removed: purged messages, and dead letters that were retried or discarded.
//!
//! A purge moves the first offset of its queue. A handled dead letter stays readable until it
//! expires, so that a mistake loses nothing.
//!
//! ```text
//! u8 version, (u8 kind: 1 purged, 2 handled, u32 topic, u32 queue, u64 from, u64 to)*
//! ```
//!
//! Invariants:
//! - both only grow, so a record that is applied twice changes nothing;
//! - the ranges of a queue neither overlap nor adjoin.

use crate::peer::QueueId;
use crate::queue::Queue;
use crate::reader::ByteReader;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;

const VERSION: u8 = 1;

/// One entry of a `Removal` record: a purge, or a range of handled dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageRemoval {
    /// Messages before this offset cannot be read.
    Purged { queue: QueueId, before: u64 },
    /// Dead letters in `from..to` are handled.
    DeadLettersHandled { queue: QueueId, from: u64, to: u64 },
}

/// The purges and the handled dead letters of a shard.
#[derive(Debug, Default)]
pub(crate) struct RemovalTable {
    purged_before_offset: BTreeMap<QueueId, u64>,
    /// The first offset of each range, by its queue and its end.
    handled_dead_letters: BTreeMap<(QueueId, u64), u64>,
    /// End of the log after the last purge; `None`: not known yet. Space is freed only when the
    /// watermark has passed it, because a failover can undo the purge until then.
    pub(crate) last_purge_log_end: Option<u64>,
    /// Topics that were purged since retention last looked.
    pub(crate) newly_purged_topics: BTreeSet<u32>,
}

impl MessageRemoval {
    pub(crate) fn queue(self) -> QueueId {
        let (MessageRemoval::Purged { queue, .. }
        | MessageRemoval::DeadLettersHandled { queue, .. }) = self;
        queue
    }

    pub(crate) fn write(self, out: &mut Vec<u8>) {
        let (kind, from, to) = match self {
            MessageRemoval::Purged { before, .. } => (1, 0, before),
            MessageRemoval::DeadLettersHandled { from, to, .. } => (2, from, to),
        };
        out.push(kind);
        out.extend_from_slice(&self.queue().topic.to_le_bytes());
        out.extend_from_slice(&self.queue().queue.to_le_bytes());
        out.extend_from_slice(&from.to_le_bytes());
        out.extend_from_slice(&to.to_le_bytes());
    }

    pub(crate) fn read(reader: &mut ByteReader<'_>) -> Option<MessageRemoval> {
        let kind = reader.u8()?;
        let topic = reader.u32()?;
        let queue = reader.u32()?;
        let queue = QueueId { topic, queue };
        let from = reader.u64()?;
        let to = reader.u64()?;
        match kind {
            1 => Some(MessageRemoval::Purged { queue, before: to }),
            2 if from < to => Some(MessageRemoval::DeadLettersHandled { queue, from, to }),
            _ => None,
        }
    }

    /// Payload of a `Removal` record.
    pub(crate) fn write_all(all: &[MessageRemoval]) -> Vec<u8> {
        let mut out = vec![VERSION];
        all.iter().for_each(|removal| removal.write(&mut out));
        out
    }

    /// Reads what [`MessageRemoval::write_all`] wrote.
    pub(crate) fn read_all(payload: &[u8]) -> Option<Vec<MessageRemoval>> {
        let mut reader = ByteReader(payload);
        let mut all = Vec::new();
        reader.u8().filter(|version| *version == VERSION)?;
        while !reader.0.is_empty() {
            all.push(MessageRemoval::read(&mut reader)?);
        }
        Some(all)
    }
}

impl RemovalTable {
    pub(crate) fn apply(&mut self, removal: MessageRemoval) {
        match removal {
            MessageRemoval::Purged { queue, before } => {
                let known = self.purged_before_offset.entry(queue).or_default();
                *known = before.max(*known);
                self.last_purge_log_end = None;
                self.newly_purged_topics.insert(queue.topic);
            }
            MessageRemoval::DeadLettersHandled { queue, mut from, mut to } => {
                while let Some((&(range_queue, end), &first)) =
                    self.handled_dead_letters.range((queue, from)..).next()
                    && range_queue == queue
                    && first <= to
                {
                    self.handled_dead_letters.remove(&(queue, end));
                    (from, to) = (from.min(first), to.max(end));
                }
                self.handled_dead_letters.insert((queue, to), from);
            }
        }
    }

    /// The offset before which a queue was purged.
    pub(crate) fn purged_before(&self, queue: QueueId) -> u64 {
        self.purged_before_offset.get(&queue).copied().unwrap_or(0)
    }

    /// Whether a queue of this topic was ever purged.
    pub(crate) fn was_purged(&self, topic: u32) -> bool {
        let next = self.purged_before_offset.range(QueueId { topic, queue: 0 }..).next();
        next.is_some_and(|(queue, _)| queue.topic == topic)
    }

    /// The handled dead letters of a queue, without ranges that end at or before `after`.
    pub(crate) fn handled_dead_letter_ranges(
        &self,
        id: QueueId,
        after: u64,
    ) -> impl Iterator<Item = Range<u64>> {
        let later = self.handled_dead_letters.range((Excluded((id, after)), Unbounded));
        later.take_while(move |((queue, _), _)| *queue == id).map(|((_, to), from)| *from..*to)
    }

    /// Number of dead letters at these offsets that can be read and are not handled.
    pub(crate) fn unhandled_dead_letter_count(&self, queue: &Queue, offsets: Range<u64>) -> u64 {
        let from = offsets.start.max(queue.min_offset);
        let to = offsets.end.min(queue.visible_end);
        if from >= to {
            return 0;
        }
        let within = self
            .handled_dead_letter_ranges(queue.id, from)
            .take_while(|handled| handled.start < to);
        let handled = within.map(|it| queue.messages_between(it.start.max(from), it.end.min(to)));
        queue.messages_between(from, to) - handled.sum::<u64>()
    }

    /// Forgets handled dead letters that have expired.
    pub(crate) fn forget_expired(&mut self, queue: &Queue) {
        let expired = (queue.id, 0)..=(queue.id, queue.min_offset);
        self.handled_dead_letters.extract_if(expired, |_, _| true).for_each(drop);
    }

    /// All entries after this one: the purges, then the handled dead letters.
    pub(crate) fn iter_after(
        &self,
        last: Option<MessageRemoval>,
    ) -> impl Iterator<Item = MessageRemoval> {
        let (purged, handled) = match last {
            None => (Some(Unbounded), Unbounded),
            Some(MessageRemoval::Purged { queue, .. }) => (Some(Excluded(queue)), Unbounded),
            Some(MessageRemoval::DeadLettersHandled { queue, to, .. }) => {
                (None, Excluded((queue, to)))
            }
        };
        let purged = purged
            .into_iter()
            .flat_map(|first| self.purged_before_offset.range((first, Unbounded)));
        let handled = self.handled_dead_letters.range((handled, Unbounded));
        purged.map(|(&queue, &before)| MessageRemoval::Purged { queue, before }).chain(
            handled.map(|(&(queue, to), &from)| MessageRemoval::DeadLettersHandled {
                queue,
                from,
                to,
            }),
        )
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.purged_before_offset.retain(|queue, _| queue.topic != topic);
        self.handled_dead_letters.retain(|(queue, _), _| queue.topic != topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::placement::mix_bits;
    use std::collections::BTreeSet;

    #[test]
    fn ranges_merge_in_any_order_and_round_trip() {
        for seed in 0..200 {
            let mut removals = RemovalTable::default();
            let mut model = BTreeSet::new();
            for step in 0..seed % 30 {
                let random = mix_bits(seed << 8 | step);
                let queue = QueueId { topic: 1, queue: (random % 2) as u32 };
                let from = (random >> 8) % 60;
                let to = from + 1 + (random >> 16) % 5;
                removals.apply(MessageRemoval::DeadLettersHandled { queue, from, to });
                removals.apply(MessageRemoval::Purged { queue, before: from });
                model.extend((from..to).map(|offset| (queue, offset)));
            }
            let all: Vec<MessageRemoval> = removals.iter_after(None).collect();
            let mut found = Vec::new();
            for (at, removal) in all.iter().enumerate() {
                assert!(removals.iter_after(Some(*removal)).eq(all[at + 1..].iter().copied()));
                if let MessageRemoval::DeadLettersHandled { queue, from, to } = *removal {
                    assert!(!model.contains(&(queue, to)), "seed {seed}: ranges adjoin");
                    found.extend((from..to).map(|offset| (queue, offset)));
                }
            }
            assert_eq!(found, Vec::from_iter(model), "seed {seed}");
            let payload = MessageRemoval::write_all(&all);
            assert_eq!(MessageRemoval::read_all(&payload), Some(all));
            assert_eq!(MessageRemoval::read_all(&payload[..payload.len() - 1]), None);
        }
    }
}
