//! Turns the rows of a full segment into its index on disk.
//!
//! Invariants:
//! - entries stay in memory until the index is written. An index that cannot be written is tried
//!   again;
//! - a step is bounded: a segment with a million queues is sealed in slices.

use crate::index::{IndexSummary, SegmentIndexRows};
use std::collections::VecDeque;
use std::sync::Arc;

/// Progress of building the index files of full segments.
#[derive(Debug, Default)]
pub(crate) struct SegmentSealer {
    /// Slots of the queues with records in each segment. The last entry is the active segment.
    touched: VecDeque<(u32, Vec<u32>)>,
    pub(crate) step: SealStage,
}

/// The current stage of sealing, which handles one segment at a time.
#[derive(Debug, Default)]
pub(crate) enum SealStage {
    #[default]
    Idle,
    /// Collecting the entries of the queues.
    Gather { segment: u32, rows: SegmentIndexRows, touched: Vec<u32>, at: usize },
    /// The index is being written.
    Write { segment: u32, rows: Arc<SegmentIndexRows> },
    /// The index could not be written, and is tried again at `due_us`.
    Retry { segment: u32, rows: Arc<SegmentIndexRows>, due_us: u64 },
    /// The index is written. Entries in memory are replaced by stretches.
    Replace { segment: u32, indexed: IndexSummary, at: usize },
    /// The shard stops: the index of the used part of the active segment is being written.
    WriteFinal { base: u64 },
    /// The final index is written, or has failed.
    Stopped,
}

impl SegmentSealer {
    /// Records that a queue got its first record in a segment.
    pub(crate) fn touch(&mut self, segment: u32, slot: u32) {
        match self.touched.back_mut() {
            Some((number, slots)) if *number == segment => slots.push(slot),
            _ => self.touched.push_back((segment, vec![slot])),
        }
    }

    /// Rows of a sealed segment whose index is not written yet.
    pub(crate) fn rows_of(&self, base: u64) -> Option<&SegmentIndexRows> {
        let rows = match &self.step {
            SealStage::Gather { rows, .. } => rows,
            SealStage::Write { rows, .. } | SealStage::Retry { rows, .. } => rows.as_ref(),
            SealStage::Idle
            | SealStage::Replace { .. }
            | SealStage::WriteFinal { .. }
            | SealStage::Stopped => return None,
        };
        (rows.base == base).then_some(rows)
    }

    /// Rows of the segment whose index could not be written.
    pub(crate) fn unwritten_rows(&self, base: u64) -> Option<Arc<SegmentIndexRows>> {
        match &self.step {
            SealStage::Retry { rows, .. } if rows.base == base => Some(Arc::clone(rows)),
            _ => None,
        }
    }

    /// Brings the retry of a failed index write forward to this time, when disk space is freed.
    pub(crate) fn retry_at(&mut self, at_us: u64) {
        if let SealStage::Retry { due_us, .. } = &mut self.step {
            *due_us = at_us.min(*due_us);
        }
    }

    /// Takes the slots with records in a segment, which is the first of the list.
    pub(crate) fn take_slots(&mut self, segment: u32) -> Vec<u32> {
        let taken = self.touched.pop_front_if(|(number, _)| *number <= segment);
        taken.map_or(Vec::new(), |(_, touched)| touched)
    }

    /// Slots with records in the active segment.
    pub(crate) fn active_slots(&self, active: u32) -> &[u32] {
        let last = self.touched.back().filter(|(segment, _)| *segment == active);
        last.map_or(&[], |(_, slots)| slots)
    }

    /// Whether an expired segment may be deleted. Abandons the retry of its failed index write, if
    /// any.
    pub(crate) fn may_delete(&mut self, segment: u32) -> bool {
        match &self.step {
            SealStage::Retry { segment: number, .. } if *number == segment => {
                self.step = SealStage::Idle;
                true
            }
            SealStage::Gather { segment: number, .. }
            | SealStage::Write { segment: number, .. }
            | SealStage::Replace { segment: number, .. } => *number != segment,
            SealStage::Idle
            | SealStage::Retry { .. }
            | SealStage::WriteFinal { .. }
            | SealStage::Stopped => true,
        }
    }

    /// Whether there is work that does not wait for the disk.
    pub(crate) fn has_work(&self) -> bool {
        matches!(self.step, SealStage::Gather { .. } | SealStage::Replace { .. })
    }

    /// Whether an index is being written.
    pub(crate) fn is_writing(&self) -> bool {
        matches!(self.step, SealStage::Write { .. })
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.step, SealStage::Idle)
    }

    pub(crate) fn next_wake(&self) -> Option<u64> {
        match self.step {
            _ if self.has_work() => Some(0),
            SealStage::Retry { due_us, .. } => Some(due_us),
            _ => None,
        }
    }
}
