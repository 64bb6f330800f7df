//! What an operator has removed: purged messages, and dead letters that were retried or discarded.
//!
//! A purge moves the first offset of its queue. A handled letter stays readable until it expires,
//! so that a mistake loses nothing.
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
use crate::reader::Reader;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;

const VERSION: u8 = 1;

/// One entry of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    /// Messages before this offset cannot be read.
    Purged { queue: QueueId, before: u64 },
    /// Dead letters in `from..to` are handled.
    Handled { queue: QueueId, from: u64, to: u64 },
}

/// The purges and the handled letters of a shard.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    purged: BTreeMap<QueueId, u64>,
    /// The first offset of each range, by its queue and its end.
    handled: BTreeMap<(QueueId, u64), u64>,
    /// End of the log after the last purge; `None`: not known yet. Space is freed only when the
    /// watermark has passed it, because a failover can undo the purge until then.
    pub(crate) purged_at: Option<u64>,
}

impl Removal {
    pub(crate) fn queue(self) -> QueueId {
        let (Removal::Purged { queue, .. } | Removal::Handled { queue, .. }) = self;
        queue
    }

    pub(crate) fn write(self, out: &mut Vec<u8>) {
        let (kind, from, to) = match self {
            Removal::Purged { before, .. } => (1, 0, before),
            Removal::Handled { from, to, .. } => (2, from, to),
        };
        out.push(kind);
        out.extend_from_slice(&self.queue().topic.to_le_bytes());
        out.extend_from_slice(&self.queue().queue.to_le_bytes());
        out.extend_from_slice(&from.to_le_bytes());
        out.extend_from_slice(&to.to_le_bytes());
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Removal> {
        let (kind, topic, queue) = (reader.u8()?, reader.u32()?, reader.u32()?);
        let (queue, from, to) = (QueueId { topic, queue }, reader.u64()?, reader.u64()?);
        match kind {
            1 => Some(Removal::Purged { queue, before: to }),
            2 if from < to => Some(Removal::Handled { queue, from, to }),
            _ => None,
        }
    }

    /// Payload of a `Removal` record.
    pub(crate) fn write_all(all: &[Removal]) -> Vec<u8> {
        let mut out = vec![VERSION];
        all.iter().for_each(|removal| removal.write(&mut out));
        out
    }

    /// Reads what [`Removal::write_all`] wrote.
    pub(crate) fn read_all(payload: &[u8]) -> Option<Vec<Removal>> {
        let (mut reader, mut all) = (Reader(payload), Vec::new());
        reader.u8().filter(|version| *version == VERSION)?;
        while !reader.0.is_empty() {
            all.push(Removal::read(&mut reader)?);
        }
        Some(all)
    }
}

impl Removals {
    pub(crate) fn apply(&mut self, removal: Removal) {
        match removal {
            Removal::Purged { queue, before } => {
                let known = self.purged.entry(queue).or_default();
                *known = before.max(*known);
                self.purged_at = None;
            }
            Removal::Handled { queue, mut from, mut to } => {
                while let Some((&(of, end), &first)) = self.handled.range((queue, from)..).next()
                    && of == queue
                    && first <= to
                {
                    self.handled.remove(&(queue, end));
                    (from, to) = (from.min(first), to.max(end));
                }
                self.handled.insert((queue, to), from);
            }
        }
    }

    /// Whether a queue of this topic was ever purged.
    pub(crate) fn was_purged(&self, topic: u32) -> bool {
        let next = self.purged.range(QueueId { topic, queue: 0 }..).next();
        next.is_some_and(|(queue, _)| queue.topic == topic)
    }

    /// The handled letters of a queue, without ranges that end at or before `after`.
    pub(crate) fn handled(&self, id: QueueId, after: u64) -> impl Iterator<Item = Range<u64>> {
        let later = self.handled.range((Excluded((id, after)), Unbounded));
        later.take_while(move |((queue, _), _)| *queue == id).map(|((_, to), from)| *from..*to)
    }

    /// Number of letters at these offsets that can be read and are not handled.
    pub(crate) fn unhandled(&self, queue: &Queue, offsets: Range<u64>) -> u64 {
        let (from, to) = (offsets.start.max(queue.min), offsets.end.min(queue.visible));
        if from >= to {
            return 0;
        }
        let within = self.handled(queue.id, from).take_while(|handled| handled.start < to);
        to - from - within.map(|it| it.end.min(to) - it.start.max(from)).sum::<u64>()
    }

    /// Forgets handled letters that have expired.
    pub(crate) fn forget_expired(&mut self, queue: &Queue) {
        let expired = (queue.id, 0)..=(queue.id, queue.min);
        self.handled.extract_if(expired, |_, _| true).for_each(drop);
    }

    /// All entries after this one: the purges, then the handled letters.
    pub(crate) fn after(&self, last: Option<Removal>) -> impl Iterator<Item = Removal> {
        let (purged, handled) = match last {
            None => (Some(Unbounded), Unbounded),
            Some(Removal::Purged { queue, .. }) => (Some(Excluded(queue)), Unbounded),
            Some(Removal::Handled { queue, to, .. }) => (None, Excluded((queue, to))),
        };
        let purged = purged.into_iter().flat_map(|first| self.purged.range((first, Unbounded)));
        let handled = self.handled.range((handled, Unbounded));
        purged
            .map(|(&queue, &before)| Removal::Purged { queue, before })
            .chain(handled.map(|(&(queue, to), &from)| Removal::Handled { queue, from, to }))
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.purged.retain(|queue, _| queue.topic != topic);
        self.handled.retain(|(queue, _), _| queue.topic != topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::placement::mix;
    use std::collections::BTreeSet;

    #[test]
    fn ranges_in_any_order_are_the_set_of_their_offsets_also_when_read_back() {
        for seed in 0..200 {
            let (mut removals, mut model) = (Removals::default(), BTreeSet::new());
            for step in 0..seed % 30 {
                let random = mix(seed << 8 | step);
                let queue = QueueId { topic: 1, queue: (random % 2) as u32 };
                let from = (random >> 8) % 60;
                let to = from + 1 + (random >> 16) % 5;
                removals.apply(Removal::Handled { queue, from, to });
                removals.apply(Removal::Purged { queue, before: from });
                model.extend((from..to).map(|offset| (queue, offset)));
            }
            let all: Vec<Removal> = removals.after(None).collect();
            let mut found = Vec::new();
            for (at, removal) in all.iter().enumerate() {
                assert!(removals.after(Some(*removal)).eq(all[at + 1..].iter().copied()));
                if let Removal::Handled { queue, from, to } = *removal {
                    assert!(!model.contains(&(queue, to)), "seed {seed}: ranges adjoin");
                    found.extend((from..to).map(|offset| (queue, offset)));
                }
            }
            assert_eq!(found, Vec::from_iter(model), "seed {seed}");
            let payload = Removal::write_all(&all);
            assert_eq!(Removal::read_all(&payload), Some(all));
            assert_eq!(Removal::read_all(&payload[..payload.len() - 1]), None);
        }
    }
}
