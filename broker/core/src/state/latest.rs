//! Where the newest message of each key lies, for topics that keep it.
//!
//! Invariants:
//! - a key has one entry: the message that was appended last to its queue;
//! - an entry costs about 80 bytes of memory, whatever the length of the key.

use ring::digest::{SHA256, digest};
use ringmq_schema::record::RecordRef;
use std::collections::BTreeMap;
use std::ops::Range;

/// The first half of the SHA-256 of a queue and a key. Clients choose keys, and none can find another
/// key with the same hash, which would count as a newer message of this one.
pub(crate) type Key = [u8; 16];

/// The newest message of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Newest {
    pub(crate) key: Key,
    /// Length of the record.
    pub(crate) bytes: u32,
}

/// See the module. All topics of a shard.
#[derive(Debug, Default)]
pub(crate) struct Latest {
    topics: BTreeMap<u32, Keys>,
    /// End of the last message that was appended again.
    renewed: u64,
}

#[derive(Debug, Default)]
struct Keys {
    /// Where the newest message of each key begins.
    positions: BTreeMap<Key, u64>,
    /// By position.
    newest: BTreeMap<u64, Newest>,
    /// Bytes of these messages.
    bytes: u64,
}

/// The key of a message, which is its first; `None`: it has none, or does not verify.
pub(crate) fn key_of(queue: u32, record: &RecordRef<'_>) -> Option<Key> {
    let keys = record.message().ok()?.keys()?;
    let key = keys.iter().next().filter(|key| !key.is_empty())?;
    let text = [&queue.to_le_bytes()[..], key.as_bytes()].concat();
    digest(&SHA256, &text).as_ref().first_chunk().copied()
}

impl Latest {
    /// This message is the newest of its key, unless a later one is known.
    pub(crate) fn put(&mut self, topic: u32, position: u64, newest: Newest) {
        let Keys { positions, newest: all, bytes } = self.topics.entry(topic).or_default();
        let last = positions.entry(newest.key).or_insert(position);
        if *last > position {
            return;
        }
        let before = all.remove(&std::mem::replace(last, position));
        *bytes -= before.map_or(0, |before| u64::from(before.bytes));
        *bytes += u64::from(newest.bytes);
        all.insert(position, newest);
    }

    /// Whether the message at this position is the newest of a key.
    pub(crate) fn at(&self, topic: u32, position: u64) -> Option<Newest> {
        self.topics.get(&topic)?.newest.get(&position).copied()
    }

    pub(crate) fn has(&self, topic: u32, key: &Key) -> bool {
        self.topics.get(&topic).is_some_and(|keys| keys.positions.contains_key(key))
    }

    /// The message at this position need not be kept: it deleted its key long ago, or is lost.
    pub(crate) fn forget(&mut self, topic: u32, position: u64) {
        let Some(keys) = self.topics.get_mut(&topic) else { return };
        if let Some(newest) = keys.newest.remove(&position) {
            keys.positions.remove(&newest.key);
            keys.bytes -= u64::from(newest.bytes);
        }
        if keys.newest.is_empty() {
            self.topics.remove(&topic);
        }
    }

    /// Number of keys of all topics.
    pub(crate) fn len(&self) -> usize {
        self.topics.values().map(|keys| keys.newest.len()).sum()
    }

    /// Bytes of the newest messages of a topic.
    pub(crate) fn bytes(&self, topic: u32) -> u64 {
        self.topics.get(&topic).map_or(0, |keys| keys.bytes)
    }

    /// The newest messages of a topic that lie in this range of the log, in order.
    pub(crate) fn within(
        &self,
        topic: u32,
        range: Range<u64>,
    ) -> impl Iterator<Item = (u64, Newest)> + '_ {
        let keys = self.topics.get(&topic).into_iter();
        keys.flat_map(move |keys| {
            keys.newest.range(range.clone()).map(|(at, newest)| (*at, *newest))
        })
    }

    /// The newest messages after this topic and position, up to `end`: in the order of topics, then of
    /// the log.
    pub(crate) fn after(
        &self,
        (topic, position): (u32, u64),
        end: u64,
    ) -> impl Iterator<Item = (u32, u64, Newest)> + '_ {
        self.topics.range(topic..).flat_map(move |(id, keys)| {
            let from = if *id == topic { position + 1 } else { 0 };
            keys.newest.range(from.min(end)..end).map(|(at, newest)| (*id, *at, *newest))
        })
    }

    /// A message was appended again, and ends here.
    pub(crate) fn renewed(&mut self, end: u64) {
        self.renewed = self.renewed.max(end);
    }

    /// Whether nothing in this range is the newest message of a key, and consumers see what was
    /// appended again: they see the log up to `watermark`.
    pub(crate) fn is_clear_of(&self, topic: u32, range: Range<u64>, watermark: u64) -> bool {
        self.renewed <= watermark && self.within(topic, range).next().is_none()
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.topics.remove(&topic);
    }

    /// The log begins here: a snapshot may name what was deleted since.
    pub(crate) fn forget_below(&mut self, first: u64) {
        for topic in self.topics.keys().copied().collect::<Vec<_>>() {
            let gone: Vec<u64> = self.within(topic, 0..first).map(|(at, _)| at).collect();
            gone.into_iter().for_each(|at| self.forget(topic, at));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn newest(key: u8, bytes: u32) -> Newest {
        Newest { key: [key; 16], bytes }
    }

    #[test]
    fn a_key_has_its_last_message() {
        let mut latest = Latest::default();
        for (position, key) in [(8, 1), (16, 2), (24, 1), (32, 3)] {
            latest.put(7, position, newest(key, 100));
        }
        // As a snapshot names it again.
        latest.put(7, 8, newest(1, 100));
        latest.put(7, 24, newest(1, 100));
        let left =
            |latest: &Latest, range| latest.within(7, range).map(|(at, _)| at).collect::<Vec<_>>();
        assert_eq!(left(&latest, 0..100), [16, 24, 32]);
        assert_eq!((latest.len(), latest.bytes(7)), (3, 300));
        assert!(!latest.is_clear_of(7, 16..24, u64::MAX) && latest.is_clear_of(7, 0..16, 0));
        latest.put(7, 40, newest(2, 50));
        latest.renewed(90);
        assert!(!latest.is_clear_of(7, 0..24, 89) && latest.is_clear_of(7, 0..24, 90));
        let after = |from, end| latest.after(from, end).map(|(_, at, _)| at).collect::<Vec<_>>();
        assert_eq!((after((0, 0), 40), after((7, 24), 100)), (vec![24, 32], vec![32, 40]));
        assert_eq!(after((7, 200), 100), []);
        latest.forget_below(32);
        assert_eq!((left(&latest, 0..100), latest.bytes(7)), (vec![32, 40], 150));
        latest.forget(7, 32);
        latest.forget(7, 32);
        assert!(!latest.has(7, &[3; 16]) && latest.has(7, &[2; 16]));
        latest.forget_topic(7);
        assert_eq!(latest.len(), 0);
    }
}
