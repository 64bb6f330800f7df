//! Sorted collections of queue offsets, for the messages in flight.
//!
//! A pop delivers neighbouring offsets with the same state. So offsets are bits in words of 64, and
//! most changes flip a bit instead of rebalancing a tree.
//!
//! Invariant: no word and no mask is empty, and the masks of a word are disjoint.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{Bound, RangeBounds};

/// Sort key of a deliverable message: the end of its invisible time, and its offset.
pub(super) type VisibleTimeAndOffset = (i64, u64);

/// A map from offsets to values that stores a value once for neighbouring offsets.
#[derive(Debug, Clone)]
pub(super) struct BitmaskOffsetMap<V> {
    /// By first offset: each value with the mask of its offsets.
    words: BTreeMap<u64, Vec<(u64, V)>>,
    len: usize,
}

/// A set of offsets, sorted by a time that neighbours share.
#[derive(Debug, Default, Clone)]
pub(super) struct OffsetsByVisibleTime {
    /// Bit masks, by time and first offset.
    words: BTreeMap<VisibleTimeAndOffset, u64>,
    len: usize,
}

/// The first offset of the word that contains `offset`, and its bit in that word.
fn word_and_bit(offset: u64) -> (u64, u64) {
    (offset & !63, 1 << (offset & 63))
}

/// The offsets of a mask, sorted.
fn mask_offsets(first: u64, mut mask: u64) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || {
        let offset = (mask != 0).then(|| first + u64::from(mask.trailing_zeros()))?;
        mask &= mask - 1;
        Some(offset)
    })
}

fn value_in<V>(word: &[(u64, V)], offset: u64) -> Option<&V> {
    word.iter().find(|(mask, _)| mask & word_and_bit(offset).1 != 0).map(|(_, value)| value)
}

impl<V> Default for BitmaskOffsetMap<V> {
    fn default() -> Self {
        BitmaskOffsetMap { words: BTreeMap::new(), len: 0 }
    }
}

impl<V: Copy + PartialEq> BitmaskOffsetMap<V> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, offset: &u64) -> Option<&V> {
        value_in(self.words.get(&word_and_bit(*offset).0)?, *offset)
    }

    /// Adds an offset that the map does not have.
    pub(super) fn insert(&mut self, offset: u64, value: V) {
        debug_assert!(self.get(&offset).is_none());
        let (first, bit) = word_and_bit(offset);
        let word = self.words.entry(first).or_insert_with(|| Vec::with_capacity(1));
        match word.last_mut() {
            Some((mask, last)) if *last == value => *mask |= bit,
            _ => word.push((bit, value)),
        }
        self.len += 1;
    }

    pub(super) fn remove(&mut self, offset: &u64) -> Option<V> {
        let (first, bit) = word_and_bit(*offset);
        let word = self.words.get_mut(&first)?;
        let at = word.iter().position(|(mask, _)| mask & bit != 0)?;
        let (mask, value) = word[at];
        if mask != bit {
            word[at].0 &= !bit;
        } else if word.len() == 1 {
            self.words.remove(&first);
        } else {
            word.remove(at);
            // A message that stays in flight must not keep the memory of all its neighbours.
            if word.len() <= word.capacity() / 4 {
                word.shrink_to_fit();
            }
        }
        self.len -= 1;
        Some(value)
    }

    /// The entries from this offset on, sorted.
    pub(super) fn iter_from(&self, from: u64) -> impl Iterator<Item = (u64, V)> + '_ {
        self.words.range(word_and_bit(from).0..).flat_map(move |(first, word)| {
            let all = word.iter().fold(0, |all, (mask, _)| all | mask);
            let wanted = mask_offsets(*first, all).filter(move |offset| *offset >= from);
            wanted.filter_map(move |offset| Some((offset, *value_in(word, offset)?)))
        })
    }

    /// Number of offsets whose value matches.
    pub(super) fn count(&self, matches: impl Fn(&V) -> bool) -> usize {
        let matching = self.words.values().flatten().filter(|(_, value)| matches(value));
        matching.map(|(mask, _)| mask.count_ones() as usize).sum()
    }
}

impl OffsetsByVisibleTime {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn first(&self) -> Option<VisibleTimeAndOffset> {
        let ((ms, first), mask) = self.words.first_key_value()?;
        Some((*ms, mask_offsets(*first, *mask).next()?))
    }

    pub(super) fn insert(&mut self, (ms, offset): VisibleTimeAndOffset) {
        let (first, bit) = word_and_bit(offset);
        let mask = self.words.entry((ms, first)).or_default();
        self.len += usize::from(*mask & bit == 0);
        *mask |= bit;
    }

    pub(super) fn remove(&mut self, &(ms, offset): &VisibleTimeAndOffset) {
        let (first, bit) = word_and_bit(offset);
        let Entry::Occupied(mut mask) = self.words.entry((ms, first)) else { return };
        self.len -= usize::from(mask.get() & bit != 0);
        *mask.get_mut() &= !bit;
        if *mask.get() == 0 {
            mask.remove();
        }
    }

    /// The keys within a range, sorted.
    pub(super) fn range(
        &self,
        range: impl RangeBounds<VisibleTimeAndOffset>,
    ) -> impl Iterator<Item = VisibleTimeAndOffset> {
        let from = (range.start_bound().cloned(), Bound::<VisibleTimeAndOffset>::Unbounded);
        let start = match from.0 {
            Bound::Included((ms, offset)) | Bound::Excluded((ms, offset)) => {
                (ms, word_and_bit(offset).0)
            }
            Bound::Unbounded => (i64::MIN, 0),
        };
        let words = self.words.range(start..);
        let all = words
            .flat_map(|(&(ms, first), mask)| mask_offsets(first, *mask).map(move |at| (ms, at)));
        all.skip_while(move |due| !from.contains(due)).take_while(move |due| range.contains(due))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::placement::mix_bits;
    use std::collections::BTreeSet;

    #[test]
    fn random_changes_agree_with_the_standard_collections() {
        let mut map = BitmaskOffsetMap::default();
        let mut map_model = BTreeMap::new();
        let mut set = OffsetsByVisibleTime::default();
        let mut set_model = BTreeSet::new();
        let draw = |seed: u64| ((mix_bits(seed) >> 32) as i64 % 3, u64::MAX - mix_bits(seed) % 150);
        for step in 0..6000 {
            let due @ (ms, offset) = draw(step);
            assert_eq!(map.get(&offset), map_model.get(&offset));
            assert_eq!(map.remove(&offset), map_model.remove(&offset));
            // The collections fill and drain in turn.
            if step % 3000 < 800 {
                map.insert(offset, ms);
                map_model.insert(offset, ms);
                set.insert(due);
                set_model.insert(due);
            } else {
                set.remove(&due);
                set_model.remove(&due);
            }
            assert_eq!((map.len(), set.len()), (map_model.len(), set_model.len()));
            assert_eq!(set.first(), set_model.first().copied());
            let other = draw(!step);
            assert!(
                map.iter_from(other.1).eq(map_model.range(other.1..).map(|(at, ms)| (*at, *ms)))
            );
            assert_eq!(
                map.count(|it| *it == ms),
                map_model.values().filter(|it| **it == ms).count()
            );
            let range = (Bound::Excluded(due.min(other)), Bound::Included(due.max(other)));
            assert!(set.range(range).eq(set_model.range(range).copied()));
        }
    }
}
