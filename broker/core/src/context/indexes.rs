//! State of the indexes of sealed segments: which one is being replaced, and which are to be
//! rebuilt.

use crate::context::Context;
use crate::log::Segment;
use crate::reads::ReadId;
use crate::seam::{Action, Memory, Outbox};
use std::collections::BTreeSet;

/// See the module. The contents of the indexes are in [`crate::index`].
#[derive(Debug, Default)]
pub(crate) struct Indexes {
    /// Counts how often an index was dropped or replaced. What was read from an index before the
    /// last change is not used.
    changes: u64,
    /// Bases of segments whose index is to be rebuilt.
    damaged: BTreeSet<u64>,
    /// Bases of segments that were repaired, whose rows may lack records.
    lacking: BTreeSet<u64>,
    /// A slave got its log with gaps up to here. They are holes, or corrupt at its master.
    pub(crate) gaps_until: u64,
    /// Bases of segments with holes, whose index may still have rows for what is gone.
    shrinkable: BTreeSet<u64>,
    /// Base of the segment whose index is being replaced: a read could return pages of either one.
    replaced: Option<u64>,
    /// Reads of that index, held back until it is replaced.
    held: Vec<ReadId>,
}

impl Indexes {
    /// `with_holes`: bases of segments with holes. Their indexes may be older than the holes.
    pub(crate) fn new(with_holes: impl Iterator<Item = u64>) -> Indexes {
        Indexes { shrinkable: with_holes.collect(), ..Indexes::default() }
    }

    /// Returns how often an index was dropped or replaced.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// Notes that an index is no longer used.
    pub(crate) fn give_up(&mut self) {
        self.changes += 1;
    }

    /// The index of this segment is being replaced: hold back reads of it.
    pub(crate) fn begin_replacing(&mut self, base: u64) {
        self.replaced = Some(base);
    }

    /// The new index is there, or could not be written.
    pub(crate) fn end_replacing(&mut self) {
        self.replaced = None;
        self.changes += 1;
    }

    /// Has the index of this segment rebuilt.
    pub(crate) fn note_damage(&mut self, base: u64) {
        self.damaged.insert(base);
    }

    /// The rows of this segment lack a record that was damaged when they were made.
    pub(crate) fn note_lack(&mut self, base: u64) {
        self.lacking.insert(base);
    }

    /// Whether records of this segment were damaged when its rows were made.
    pub(crate) fn is_lacking(&self, base: u64) -> bool {
        self.lacking.contains(&base)
    }

    pub(crate) fn has_damage(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// Returns the next segment whose index is to be rebuilt.
    pub(crate) fn take_damaged(&mut self) -> Option<u64> {
        self.damaged.pop_first()
    }

    /// Notes that this segment has a hole that its index may not know of.
    pub(crate) fn note_hole(&mut self, base: u64) {
        self.shrinkable.insert(base);
    }

    /// Returns the next segment whose index may become smaller.
    pub(crate) fn take_shrinkable(&mut self) -> Option<u64> {
        self.shrinkable.pop_first()
    }

    /// Forgets a segment that was deleted.
    pub(crate) fn forget(&mut self, base: u64) {
        self.damaged.remove(&base);
        self.lacking.remove(&base);
        self.shrinkable.remove(&base);
    }

    /// Returns the reads that were held back, once the index is replaced.
    pub(crate) fn take_held(&mut self) -> Vec<ReadId> {
        if self.replaced.is_some() { Vec::new() } else { std::mem::take(&mut self.held) }
    }
}

impl<M: Memory> Context<M> {
    /// Has the index of a sealed segment rebuilt: it could not be read, or it is damaged.
    pub(crate) fn mend(&mut self, base: u64) {
        let is_sealed = self.log.sealed_segments().any(|segment| segment.base == base);
        if is_sealed {
            self.indexes.damaged.insert(base);
        }
    }

    /// Whether a start finds all records of a segment: by its index, or by reading it because it is not full.
    pub(crate) fn has_all_rows(&self, segment: &Segment) -> bool {
        let mut sealed = self.log.sealed_segments();
        let is_sealed = sealed.any(|sealed| sealed.base == segment.base);
        let Indexes { damaged, lacking, .. } = &self.indexes;
        let is_off = damaged.contains(&segment.base) || lacking.contains(&segment.base);
        !is_sealed || segment.index.is_some() && !is_off
    }

    /// Has the index of a repaired segment rebuilt if it lacks records. Without an index this waits until
    /// there is one.
    pub(crate) fn fill_up_index(&mut self, base: u64) {
        let mut sealed = self.log.sealed_segments();
        let has_index = sealed.any(|segment| segment.base == base && segment.index.is_some());
        if has_index && self.indexes.lacking.remove(&base) {
            self.indexes.damaged.insert(base);
        }
    }

    /// Reads pages of an index. While that index is being replaced the read is held back. It ends
    /// when the new index is there, and the changed count of [`Indexes::changes`] makes its owner
    /// read again.
    pub(crate) fn read_index_at(
        &mut self,
        read: ReadId,
        base: u64,
        (at, bytes): (u64, u32),
        out: &mut Outbox<M::Block>,
    ) {
        if self.indexes.replaced == Some(base) {
            self.indexes.held.push(read);
        } else {
            out.actions.push(Action::ReadIndex { read: read.code(), base, at, bytes });
        }
    }
}
