//! State of the indexes of sealed segments: which one is being replaced, and which are to be
//! rebuilt.

use crate::context::ShardContext;
use crate::interface::{Action, Outbox};
use crate::log::Segment;
use crate::reads::{DiskReadOwner, ReadId};
use std::collections::{BTreeMap, BTreeSet};

/// An index is rebuilt if its reads still fail this long after the first failure. A rebuild reads
/// the whole segment and takes the index out of use, which a short fault is not worth.
const UNREADABLE_GRACE_US: u64 = 5_000_000;
/// A failure this long after the first one begins another fault.
const UNREADABLE_MEMORY_US: u64 = 600_000_000;

/// Tracks which segment indexes must be rebuilt, shrunk or replaced. Their contents are in
/// [`crate::index`].
#[derive(Debug, Default)]
pub(crate) struct IndexMaintenance {
    /// Counts how often an index was dropped or replaced. What was read from an index before the
    /// last change is not used.
    generation: u64,
    /// Bases of segments whose index is to be rebuilt.
    segments_to_rebuild: BTreeSet<u64>,
    /// When a read of an index first failed, in `Now::mono_us`, by the base of its segment.
    unreadable_since_us: BTreeMap<u64, u64>,
    /// Bases of segments that were repaired, whose index may be missing records.
    segments_missing_rows: BTreeSet<u64>,
    /// A slave got its log with gaps up to here. They are holes, or corrupt at its master.
    pub(crate) replicated_gaps_until: u64,
    /// Bases of segments with holes, whose index may still have rows for deleted records.
    shrinkable_segments: BTreeSet<u64>,
    /// Base of the segment whose index is being replaced: a read could return pages of either one.
    segment_being_replaced: Option<u64>,
    /// Reads of the `segment_being_replaced` index, held back until it is replaced.
    held_reads: Vec<ReadId>,
}

impl IndexMaintenance {
    /// `with_holes`: bases of segments with holes. Their indexes may be older than the holes.
    pub(crate) fn new(with_holes: impl Iterator<Item = u64>) -> IndexMaintenance {
        IndexMaintenance {
            shrinkable_segments: with_holes.collect(),
            ..IndexMaintenance::default()
        }
    }

    /// Returns how often an index was dropped or replaced.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Invalidates the reads in flight, because an index was dropped.
    pub(crate) fn invalidate_reads(&mut self) {
        self.generation += 1;
    }

    /// The index of this segment is being replaced: hold back reads of it.
    pub(crate) fn begin_replacing(&mut self, base: u64) {
        self.segment_being_replaced = Some(base);
        self.unreadable_since_us.remove(&base);
    }

    /// Ends a replacement, whether or not the new index could be written.
    pub(crate) fn end_replacing(&mut self) {
        self.segment_being_replaced = None;
        self.generation += 1;
    }

    /// Schedules a rebuild of this segment's index.
    pub(crate) fn mark_for_rebuild(&mut self, base: u64) {
        self.segments_to_rebuild.insert(base);
    }

    /// Records that this segment's index is missing a record that was corrupt when it was built.
    pub(crate) fn mark_incomplete(&mut self, base: u64) {
        self.segments_missing_rows.insert(base);
    }

    /// Whether records of this segment were corrupt when its index rows were built.
    pub(crate) fn is_incomplete(&self, base: u64) -> bool {
        self.segments_missing_rows.contains(&base)
    }

    pub(crate) fn has_pending_rebuild(&self) -> bool {
        !self.segments_to_rebuild.is_empty()
    }

    /// Returns the next segment whose index is to be rebuilt.
    pub(crate) fn take_next_rebuild(&mut self) -> Option<u64> {
        self.segments_to_rebuild.pop_first()
    }

    /// Notes that this segment has a hole that its index may not know of.
    pub(crate) fn mark_shrinkable(&mut self, base: u64) {
        self.shrinkable_segments.insert(base);
    }

    /// Returns the next segment whose index may become smaller.
    pub(crate) fn take_shrinkable(&mut self) -> Option<u64> {
        self.shrinkable_segments.pop_first()
    }

    /// Forgets a segment that was deleted.
    pub(crate) fn remove_segment(&mut self, base: u64) {
        self.segments_to_rebuild.remove(&base);
        self.unreadable_since_us.remove(&base);
        self.segments_missing_rows.remove(&base);
        self.shrinkable_segments.remove(&base);
    }

    /// Returns the reads that were held back, once the index is replaced.
    pub(crate) fn take_held_reads(&mut self) -> Vec<ReadId> {
        if self.segment_being_replaced.is_some() {
            Vec::new()
        } else {
            std::mem::take(&mut self.held_reads)
        }
    }
}

impl ShardContext {
    /// Handles a read of an index that gave no valid page: it `has_failed`, or the page is corrupt.
    /// An index that is corrupt, or stays unreadable, is rebuilt.
    pub(crate) fn note_bad_index_read(
        &mut self,
        owner: DiskReadOwner,
        base: u64,
        has_failed: bool,
    ) {
        if !self.log.sealed_segments().any(|segment| segment.base == base) {
            return;
        }
        if has_failed {
            let now_us = self.now.mono_us;
            self.reads.failures.note(owner, now_us);
            let since_us = self.indexes.unreadable_since_us.entry(base).or_insert(now_us);
            if now_us > *since_us + UNREADABLE_MEMORY_US {
                *since_us = now_us;
            }
            if now_us < *since_us + UNREADABLE_GRACE_US {
                return;
            }
        }
        self.indexes.mark_for_rebuild(base);
    }

    /// Whether recovery would find all records of a segment: by its index, or by reading it because
    /// it is not sealed.
    pub(crate) fn recovery_finds_all_records(&self, segment: &Segment) -> bool {
        let mut sealed = self.log.sealed_segments();
        let is_sealed = sealed.any(|sealed| sealed.base == segment.base);
        let IndexMaintenance {
            segments_to_rebuild: to_rebuild,
            segments_missing_rows: incomplete,
            ..
        } = &self.indexes;
        let needs_rebuild =
            to_rebuild.contains(&segment.base) || incomplete.contains(&segment.base);
        !is_sealed || segment.index.is_some() && !needs_rebuild
    }

    /// Schedules a rebuild of a repaired segment's index if it is missing records. Does nothing
    /// until the segment has an index.
    pub(crate) fn rebuild_index_if_incomplete(&mut self, base: u64) {
        let mut sealed = self.log.sealed_segments();
        let has_index = sealed.any(|segment| segment.base == base && segment.index.is_some());
        if has_index && self.indexes.segments_missing_rows.remove(&base) {
            self.indexes.segments_to_rebuild.insert(base);
        }
    }

    /// Reads pages of an index. While that index is being replaced the read is held back. It
    /// completes once the new index exists, and the changed [`IndexMaintenance::generation`] makes
    /// its owner read again.
    pub(crate) fn read_index_at(
        &mut self,
        read: ReadId,
        base: u64,
        at: u64,
        bytes: u32,
        out: &mut Outbox,
    ) {
        if self.indexes.segment_being_replaced == Some(base) {
            self.indexes.held_reads.push(read);
        } else {
            out.actions.push(Action::ReadIndex { read: read.encode(), base, at, bytes });
        }
    }
}
