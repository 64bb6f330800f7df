//! Finds indexes that lack messages which their segments have.
//!
//! Slaves of earlier versions could leave out what was written while they read. Consumers would skip
//! those messages, so such an index is removed before anything is served, and the segment is read.
//! The new index says that it is complete, so this happens once.

use crate::log::Segment;
use crate::queue::Queue;
use crate::seam::{DamagedRange, DiskError, LogFiles};
use crate::state::replay::Tables;
use std::collections::{BTreeSet, VecDeque};

impl Tables {
    /// Removes indexes that lack messages. Returns whether there were any: then the log is to be read again.
    pub(crate) fn remove_lacking_indexes(
        &self,
        (segments, fenced): (&VecDeque<Segment>, &[DamagedRange]),
        files: &mut dyn LogFiles,
    ) -> Result<bool, DiskError> {
        let lacking = self.lacking_indexes(segments, fenced);
        lacking.iter().try_for_each(|base| files.remove_index(*base))?;
        Ok(!lacking.is_empty())
    }

    /// Bases of the segments whose indexes have a gap that neither a hole nor damage explains. Offsets
    /// that were skipped after a loss look the same: then reading the segments changes nothing.
    fn lacking_indexes(
        &self,
        segments: &VecDeque<Segment>,
        fenced: &[DamagedRange],
    ) -> BTreeSet<u64> {
        let queues = &self.state.queues;
        let gaps: BTreeSet<(u32, u32)> =
            (0..queues.slots()).flat_map(|slot| gaps(queues.at(slot))).collect();
        let is_explained = |segment: &&Segment| {
            self.state.holes.get(segment.base).is_some()
                || fenced.iter().any(|range| range.from < segment.end() && segment.base < range.to)
        };
        let mut lacking = BTreeSet::new();
        for (from, to) in gaps {
            let between = || segments.iter().filter(|s| (from..=to).contains(&s.number));
            if !between().any(|segment| is_explained(&segment)) {
                let bases = between().map(|segment| segment.base);
                lacking.extend(bases.filter(|base| self.unverified.contains(base)));
            }
        }
        lacking
    }
}

/// Segments between whose records of this queue others are missing.
fn gaps(queue: &Queue) -> Vec<(u32, u32)> {
    let mut found = Vec::new();
    let mut last: Option<(u32, u64)> = None;
    for (segment, first, end) in queue.parts() {
        if let Some((before, _)) = last.filter(|(_, next)| first > *next) {
            found.push((before, segment));
        }
        last = Some((segment, end.max(last.map_or(0, |(_, next)| next))));
    }
    found
}
