//! The log position of the newest message of each key, for compacted topics.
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
pub(crate) type CompactionKey = [u8; 16];

/// The newest message of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LatestRecordOfKey {
    pub(crate) key: CompactionKey,
    /// Length of the record.
    pub(crate) bytes: u32,
}

/// The newest message of each key, for all compacted topics of a shard.
#[derive(Debug, Default)]
pub(crate) struct CompactionIndex {
    topics: BTreeMap<u32, TopicKeyIndex>,
    /// End position of the last message that compaction re-appended.
    reappended_end: u64,
}

#[derive(Debug, Default)]
struct TopicKeyIndex {
    /// Where the newest message of each key begins.
    position_by_key: BTreeMap<CompactionKey, u64>,
    /// The newest message of each key, by log position.
    newest_by_position: BTreeMap<u64, LatestRecordOfKey>,
    /// Total bytes of the messages in `newest`.
    bytes: u64,
}

/// Hashes the first key of a message; `None`: it has no key, or fails verification.
pub(crate) fn compaction_key(queue: u32, record: &RecordRef<'_>) -> Option<CompactionKey> {
    let keys = record.message().ok()?.keys()?;
    let key = keys.iter().next().filter(|key| !key.is_empty())?;
    let text = [&queue.to_le_bytes()[..], key.as_bytes()].concat();
    digest(&SHA256, &text).as_ref().first_chunk().copied()
}

impl CompactionIndex {
    /// Records a message as the newest of its key, unless a later one is known.
    pub(crate) fn put(&mut self, topic: u32, position: u64, newest: LatestRecordOfKey) {
        let TopicKeyIndex { position_by_key: positions, newest_by_position: all, bytes } =
            self.topics.entry(topic).or_default();
        let last = positions.entry(newest.key).or_insert(position);
        if *last > position {
            return;
        }
        let before = all.remove(&std::mem::replace(last, position));
        *bytes -= before.map_or(0, |before| u64::from(before.bytes));
        *bytes += u64::from(newest.bytes);
        all.insert(position, newest);
    }

    /// The entry at this position, if that message is the newest of its key.
    pub(crate) fn at_position(&self, topic: u32, position: u64) -> Option<LatestRecordOfKey> {
        self.topics.get(&topic)?.newest_by_position.get(&position).copied()
    }

    pub(crate) fn contains_key(&self, topic: u32, key: &CompactionKey) -> bool {
        self.topics.get(&topic).is_some_and(|keys| keys.position_by_key.contains_key(key))
    }

    /// Removes the entry at this position: its message is an old tombstone, or is lost.
    pub(crate) fn remove(&mut self, topic: u32, position: u64) {
        let Some(keys) = self.topics.get_mut(&topic) else { return };
        if let Some(newest) = keys.newest_by_position.remove(&position) {
            keys.position_by_key.remove(&newest.key);
            keys.bytes -= u64::from(newest.bytes);
        }
        if keys.newest_by_position.is_empty() {
            self.topics.remove(&topic);
        }
    }

    /// Number of keys of all topics.
    pub(crate) fn len(&self) -> usize {
        self.topics.values().map(|keys| keys.newest_by_position.len()).sum()
    }

    /// Bytes of the newest messages of a topic.
    pub(crate) fn bytes(&self, topic: u32) -> u64 {
        self.topics.get(&topic).map_or(0, |keys| keys.bytes)
    }

    /// The newest messages of a topic that lie in this range of the log, in order.
    pub(crate) fn in_range(
        &self,
        topic: u32,
        range: Range<u64>,
    ) -> impl Iterator<Item = (u64, LatestRecordOfKey)> + '_ {
        let keys = self.topics.get(&topic).into_iter();
        keys.flat_map(move |keys| {
            keys.newest_by_position.range(range.clone()).map(|(at, newest)| (*at, *newest))
        })
    }

    /// The newest messages after this topic and position, up to `end`: in the order of topics, then of
    /// the log.
    pub(crate) fn iter_after(
        &self,
        (topic, position): (u32, u64),
        end: u64,
    ) -> impl Iterator<Item = (u32, u64, LatestRecordOfKey)> + '_ {
        self.topics.range(topic..).flat_map(move |(id, keys)| {
            let from = if *id == topic { position + 1 } else { 0 };
            keys.newest_by_position
                .range(from.min(end)..end)
                .map(|(at, newest)| (*id, *at, *newest))
        })
    }

    /// Records the end position of a re-appended message.
    pub(crate) fn mark_reappended(&mut self, end: u64) {
        self.reappended_end = self.reappended_end.max(end);
    }

    /// Whether this range holds no key's newest message, and all re-appended messages are visible
    /// to consumers, who see the log up to `watermark`.
    pub(crate) fn is_range_superseded(
        &self,
        topic: u32,
        range: Range<u64>,
        watermark: u64,
    ) -> bool {
        self.reappended_end <= watermark && self.in_range(topic, range).next().is_none()
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.topics.remove(&topic);
    }

    /// Removes entries before the start of the log: a snapshot may refer to segments deleted since.
    pub(crate) fn forget_below(&mut self, first: u64) {
        for topic in self.topics.keys().copied().collect::<Vec<_>>() {
            let gone: Vec<u64> = self.in_range(topic, 0..first).map(|(at, _)| at).collect();
            gone.into_iter().for_each(|at| self.remove(topic, at));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn newest(key: u8, bytes: u32) -> LatestRecordOfKey {
        LatestRecordOfKey { key: [key; 16], bytes }
    }

    #[test]
    fn a_key_maps_to_its_newest_message() {
        let mut index = CompactionIndex::default();
        for (position, key) in [(8, 1), (16, 2), (24, 1), (32, 3)] {
            index.put(7, position, newest(key, 100));
        }
        // A snapshot may repeat entries.
        index.put(7, 8, newest(1, 100));
        index.put(7, 24, newest(1, 100));
        let remaining = |index: &CompactionIndex, range| {
            index.in_range(7, range).map(|(at, _)| at).collect::<Vec<_>>()
        };
        assert_eq!(remaining(&index, 0..100), [16, 24, 32]);
        assert_eq!((index.len(), index.bytes(7)), (3, 300));
        assert!(
            !index.is_range_superseded(7, 16..24, u64::MAX)
                && index.is_range_superseded(7, 0..16, 0)
        );
        index.put(7, 40, newest(2, 50));
        index.mark_reappended(90);
        assert!(
            !index.is_range_superseded(7, 0..24, 89) && index.is_range_superseded(7, 0..24, 90)
        );
        let after =
            |from, end| index.iter_after(from, end).map(|(_, at, _)| at).collect::<Vec<_>>();
        assert_eq!((after((0, 0), 40), after((7, 24), 100)), (vec![24, 32], vec![32, 40]));
        assert_eq!(after((7, 200), 100), []);
        index.forget_below(32);
        assert_eq!((remaining(&index, 0..100), index.bytes(7)), (vec![32, 40], 150));
        index.remove(7, 32);
        index.remove(7, 32);
        assert!(!index.contains_key(7, &[3; 16]) && index.contains_key(7, &[2; 16]));
        index.forget_topic(7);
        assert_eq!(index.len(), 0);
    }
}
