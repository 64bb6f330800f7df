//! Finds indexes that are missing messages of their segments.
//!
//! Slaves of earlier versions could leave out what was written while they read. Consumers would skip
//! those messages, so such an index is removed before anything is served, and the segment is read.
//! The new index says that it is complete, so this happens once.

use crate::interface::{CorruptRange, DiskError, LogFiles};
use crate::log::Segment;
use crate::queue::Queue;
use crate::state::replay::LogReplayer;
use std::collections::{BTreeSet, VecDeque};

impl LogReplayer {
    /// Removes incomplete indexes. Returns whether there were any, in which case the log must be
    /// replayed again.
    pub(crate) fn remove_incomplete_indexes(
        &self,
        segments: &VecDeque<Segment>,
        corrupt_ranges: &[CorruptRange],
        files: &mut dyn LogFiles,
    ) -> Result<bool, DiskError> {
        let incomplete = self.incomplete_indexes(segments, corrupt_ranges);
        incomplete.iter().try_for_each(|base| files.remove_index(*base))?;
        Ok(!incomplete.is_empty())
    }

    /// Bases of the segments whose indexes have a gap that neither a hole nor corruption explains.
    /// Offsets that were skipped after a loss look the same: then reading the segments changes
    /// nothing.
    fn incomplete_indexes(
        &self,
        segments: &VecDeque<Segment>,
        corrupt_ranges: &[CorruptRange],
    ) -> BTreeSet<u64> {
        let queues = &self.state.queues;
        let gaps: BTreeSet<(u32, u32)> = (0..queues.slot_count())
            .flat_map(|slot| segments_around_offset_gaps(queues.at(slot)))
            .collect();
        let is_explained = |segment: &&Segment| {
            self.state.holes.get(segment.base).is_some()
                || corrupt_ranges
                    .iter()
                    .any(|range| range.from < segment.end() && segment.base < range.to)
        };
        let mut incomplete = BTreeSet::new();
        for (from, to) in gaps {
            let between = || segments.iter().filter(|s| (from..=to).contains(&s.number));
            if !between().any(|segment| is_explained(&segment)) {
                let bases = between().map(|segment| segment.base);
                incomplete.extend(bases.filter(|base| self.unverified_indexes.contains(base)));
            }
        }
        incomplete
    }
}

/// Pairs of segments between which offsets of this queue are missing.
fn segments_around_offset_gaps(queue: &Queue) -> Vec<(u32, u32)> {
    let mut found = Vec::new();
    let mut last: Option<(u32, u64)> = None;
    for (segment, first, end) in queue.offset_ranges() {
        if let Some((before, _)) = last.filter(|(_, next)| queue.messages_between(*next, first) > 0)
        {
            found.push((before, segment));
        }
        last = Some((segment, end.max(last.map_or(0, |(_, next)| next))));
    }
    found
}
