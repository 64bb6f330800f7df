//! Holes: ranges of a sealed segment whose space was returned to the file system, because no record
//! there was needed any more.
//!
//! The record of a hole ([`RecordKind::Hole`]) is durable before anything is punched. So recovery and
//! verification know that zeros there are not corruption, and that the messages there have expired
//! permanently.
//!
//! ```text
//! u8 version, u64 segment's base, u32 ranges, (u64 position, u64 bytes)*, u32 topics, u32 topic*
//! ```
//!
//! [`RecordKind::Hole`]: ringmq_schema::record::RecordKind::Hole

use crate::reader::ByteReader;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

const VERSION: u8 = 1;

/// The holes of one segment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PunchedSegmentHoles {
    /// Base of the segment.
    pub base: u64,
    /// First positions and lengths, by rising position; whole write units.
    pub freed_ranges: Vec<(u64, u64)>,
    /// Topics whose messages up to the end of this segment have expired.
    pub expired_topics: BTreeSet<u32>,
}

impl PunchedSegmentHoles {
    /// Encodes the payload of a hole record.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend_from_slice(&self.base.to_le_bytes());
        out.extend_from_slice(&(self.freed_ranges.len() as u32).to_le_bytes());
        for (position, bytes) in &self.freed_ranges {
            out.extend_from_slice(&position.to_le_bytes());
            out.extend_from_slice(&bytes.to_le_bytes());
        }
        out.extend_from_slice(&(self.expired_topics.len() as u32).to_le_bytes());
        self.expired_topics.iter().for_each(|topic| out.extend_from_slice(&topic.to_le_bytes()));
        out
    }

    /// Decodes the payload of a hole record; `None` if it is malformed.
    pub fn decode(payload: &[u8]) -> Option<PunchedSegmentHoles> {
        let mut reader = ByteReader(payload);
        if reader.u8()? != VERSION {
            return None;
        }
        let base = reader.u64()?;
        let expected = reader.u32()?;
        let ranges: Vec<_> = (0..expected).map_while(|_| reader.u64().zip(reader.u64())).collect();
        let count = reader.u32()?;
        let topics: BTreeSet<u32> = (0..count).map_while(|_| reader.u32()).collect();
        let in_order = ranges.windows(2).all(|two| range_end(two[0]) <= Some(two[1].0))
            && ranges.iter().all(|range| range.0 >= base && range_end(*range).is_some());
        let is_complete = ranges.len() == expected as usize && topics.len() == count as usize;
        (in_order && is_complete && reader.0.is_empty()).then_some(PunchedSegmentHoles {
            base,
            freed_ranges: ranges,
            expired_topics: topics,
        })
    }
}

fn range_end((position, bytes): (u64, u64)) -> Option<u64> {
    position.checked_add(bytes)
}

impl PunchedSegmentHoles {
    /// Bytes that the holes have freed.
    pub(crate) fn freed_bytes(&self) -> u64 {
        self.freed_ranges.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the ranges that `known`, an earlier state of this segment's holes, does not have.
    pub(crate) fn new_ranges(&self, known: Option<&PunchedSegmentHoles>) -> Vec<(u64, u64)> {
        let known = known.map_or(&[][..], |known| &known.freed_ranges);
        let is_new = |range: &&(u64, u64)| known.binary_search(range).is_err();
        self.freed_ranges.iter().filter(is_new).copied().collect()
    }

    /// Returns where the first range after a position begins.
    pub(crate) fn next_range_start(&self, position: u64) -> Option<u64> {
        let next = self.freed_ranges.partition_point(|(from, _)| *from <= position);
        self.freed_ranges.get(next).map(|(from, _)| *from)
    }

    /// Returns the range that contains a position.
    pub(crate) fn range_at(&self, position: u64) -> Option<(u64, u64)> {
        let next = self.freed_ranges.partition_point(|(from, _)| *from <= position);
        let range = self.freed_ranges[..next].last().copied();
        range.filter(|(from, bytes)| position < from + bytes)
    }

    /// Adds the ranges and topics of another hole of the same segment. What was punched once stays
    /// a hole, whatever a later scan of the segment finds.
    pub(crate) fn merge(&mut self, other: &PunchedSegmentHoles) {
        let mut ranges = std::mem::take(&mut self.freed_ranges);
        ranges.extend_from_slice(&other.freed_ranges);
        ranges.sort_unstable();
        for (position, bytes) in ranges {
            match self.freed_ranges.last_mut() {
                Some((before, length)) if position <= *before + *length => {
                    *length = (*length).max(position + bytes - *before);
                }
                _ => self.freed_ranges.push((position, bytes)),
            }
        }
        self.expired_topics.extend(&other.expired_topics);
    }
}

/// All holes of a log, by the base of their segment.
#[derive(Debug, Clone, Default)]
pub struct PunchedLogHoles {
    by_segment_base: BTreeMap<u64, PunchedSegmentHoles>,
    freed_bytes: u64,
}

impl PunchedLogHoles {
    /// Adds the ranges and topics of a hole record.
    pub fn insert(&mut self, hole: PunchedSegmentHoles) {
        match self.by_segment_base.entry(hole.base) {
            Entry::Vacant(none) => self.freed_bytes += none.insert(hole).freed_bytes(),
            Entry::Occupied(mut known) => {
                let known = known.get_mut();
                let before = known.freed_bytes();
                known.merge(&hole);
                self.freed_bytes += known.freed_bytes() - before;
            }
        }
    }

    /// Bytes freed in all segments.
    pub(crate) fn freed_bytes(&self) -> u64 {
        self.freed_bytes
    }

    /// Forgets a segment that was deleted.
    pub(crate) fn remove(&mut self, base: u64) {
        self.freed_bytes -= self.by_segment_base.remove(&base).map_or(0, |hole| hole.freed_bytes());
    }

    pub(crate) fn get(&self, base: u64) -> Option<&PunchedSegmentHoles> {
        self.by_segment_base.get(&base)
    }

    /// Holes of the segments after this base; `None`: of all segments.
    pub(crate) fn iter_after_segment(
        &self,
        base: Option<u64>,
    ) -> impl Iterator<Item = &PunchedSegmentHoles> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.by_segment_base
            .range((base.map_or(Unbounded, Excluded), Unbounded))
            .map(|(_, hole)| hole)
    }

    /// The holes of all segments.
    pub fn iter(&self) -> impl Iterator<Item = &PunchedSegmentHoles> {
        self.by_segment_base.values()
    }

    /// Whether a position lies in a hole.
    pub(crate) fn contains(&self, position: u64) -> bool {
        self.range_at(position).is_some()
    }

    fn range_at(&self, position: u64) -> Option<(u64, u64)> {
        self.by_segment_base
            .range(..=position)
            .next_back()
            .and_then(|(_, hole)| hole.range_at(position))
    }

    /// Whether holes cover all of a range.
    pub fn covers(&self, from: u64, to: u64) -> bool {
        let mut at = from;
        while at < to {
            let Some((position, bytes)) = self.range_at(at) else { return false };
            at = position + bytes;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_punched_once_stays_a_hole() {
        let with_ranges = |ranges: &[(u64, u64)], topic| PunchedSegmentHoles {
            base: 0,
            freed_ranges: ranges.to_vec(),
            expired_topics: BTreeSet::from([topic]),
        };
        let mut holes = PunchedLogHoles::default();
        holes.insert(with_ranges(&[(4096, 8192), (32768, 4096), (65536, 4096)], 1));
        // A rebuilt index knows nothing of what is gone.
        holes.insert(with_ranges(&[(12288, 4096), (28672, 12288)], 2));
        let hole = holes.get(0).unwrap();
        assert_eq!(hole.freed_ranges, [(4096, 12288), (28672, 12288), (65536, 4096)]);
        assert_eq!(hole.expired_topics, BTreeSet::from([1, 2]));
        assert_eq!(PunchedSegmentHoles::decode(&hole.encode()).as_ref(), Some(hole));
    }

    #[test]
    fn a_payload_round_trips_and_malformed_ones_are_rejected() {
        let hole = PunchedSegmentHoles {
            base: 4096,
            freed_ranges: vec![(8192, 4096), (16384, 8192)],
            expired_topics: BTreeSet::from([3, 9]),
        };
        let bytes = hole.encode();
        assert_eq!(PunchedSegmentHoles::decode(&bytes), Some(hole.clone()));
        for end in 0..bytes.len() {
            assert_eq!(PunchedSegmentHoles::decode(&bytes[..end]), None, "{end}");
        }
        let disordered =
            PunchedSegmentHoles { freed_ranges: vec![(16384, 8192), (8192, 4096)], ..hole.clone() };
        assert_eq!(PunchedSegmentHoles::decode(&disordered.encode()), None);
        let foreign = PunchedSegmentHoles { freed_ranges: vec![(0, 4096)], ..hole };
        assert_eq!(PunchedSegmentHoles::decode(&foreign.encode()), None);
    }

    #[test]
    fn adjacent_holes_cover_a_range_together() {
        let mut holes = PunchedLogHoles::default();
        let hole = |base, ranges: &[(u64, u64)]| PunchedSegmentHoles {
            base,
            freed_ranges: ranges.to_vec(),
            ..PunchedSegmentHoles::default()
        };
        holes.insert(hole(0, &[(4096, 4096), (12288, 4096)]));
        holes.insert(hole(16384, &[(16384, 4096)]));
        assert!(holes.covers(4096, 8192) && holes.covers(5000, 6000) && holes.covers(12288, 20480));
        assert!(holes.contains(4096) && holes.contains(16384) && !holes.contains(8192));
        assert!(!holes.covers(4096, 8193) && !holes.covers(0, 4096) && !holes.covers(4000, 4100));
        assert_eq!(holes.iter_after_segment(Some(0)).next().map(|hole| hole.base), Some(16384));
        assert_eq!(holes.iter_after_segment(Some(16384)).next(), None);
    }
}
