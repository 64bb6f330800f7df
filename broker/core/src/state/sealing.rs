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
    queue_slots_by_segment: VecDeque<(u32, Vec<u32>)>,
    pub(crate) step: SealStage,
}

/// The current stage of sealing, which handles one segment at a time.
#[derive(Debug, Default)]
pub(crate) enum SealStage {
    #[default]
    Idle,
    /// Collecting the entries of the queues.
    CollectEntries { segment: u32, rows: SegmentIndexRows, queue_slots: Vec<u32>, at: usize },
    /// The index is being written.
    WriteIndex { segment: u32, rows: Arc<SegmentIndexRows> },
    /// The index could not be written, and is tried again at `due_us`.
    RetryWrite { segment: u32, rows: Arc<SegmentIndexRows>, due_us: u64 },
    /// The index is written. Entries in memory are replaced by stretches.
    SwitchToDiskIndex { segment: u32, indexed: IndexSummary, at: usize },
    /// The shard stops: the index of the used part of the active segment is being written.
    WriteIndexAtShutdown { base: u64 },
    /// The final index is written, or has failed.
    Stopped,
}

impl SegmentSealer {
    /// Records that a queue got its first record in a segment.
    pub(crate) fn note_queue_in_segment(&mut self, segment: u32, slot: u32) {
        match self.queue_slots_by_segment.back_mut() {
            Some((number, slots)) if *number == segment => slots.push(slot),
            _ => self.queue_slots_by_segment.push_back((segment, vec![slot])),
        }
    }

    /// Rows of a sealed segment whose index is not written yet.
    pub(crate) fn rows_of(&self, base: u64) -> Option<&SegmentIndexRows> {
        let rows = match &self.step {
            SealStage::CollectEntries { rows, .. } => rows,
            SealStage::WriteIndex { rows, .. } | SealStage::RetryWrite { rows, .. } => {
                rows.as_ref()
            }
            SealStage::Idle
            | SealStage::SwitchToDiskIndex { .. }
            | SealStage::WriteIndexAtShutdown { .. }
            | SealStage::Stopped => return None,
        };
        (rows.base == base).then_some(rows)
    }

    /// Rows of the segment whose index could not be written.
    pub(crate) fn unwritten_rows(&self, base: u64) -> Option<Arc<SegmentIndexRows>> {
        match &self.step {
            SealStage::RetryWrite { rows, .. } if rows.base == base => Some(Arc::clone(rows)),
            _ => None,
        }
    }

    /// Brings the retry of a failed index write forward to this time, when disk space is freed.
    pub(crate) fn hasten_index_write_retry(&mut self, at_us: u64) {
        if let SealStage::RetryWrite { due_us, .. } = &mut self.step {
            *due_us = at_us.min(*due_us);
        }
    }

    /// Takes the slots with records in a segment, which is the first of the list.
    pub(crate) fn take_queue_slots_of(&mut self, segment: u32) -> Vec<u32> {
        let taken = self.queue_slots_by_segment.pop_front_if(|(number, _)| *number <= segment);
        taken.map_or(Vec::new(), |(_, touched)| touched)
    }

    /// Slots with records in the active segment.
    pub(crate) fn queue_slots_in_active(&self, active: u32) -> &[u32] {
        let last = self.queue_slots_by_segment.back().filter(|(segment, _)| *segment == active);
        last.map_or(&[], |(_, slots)| slots)
    }

    /// Whether an expired segment may be deleted. Abandons the retry of its failed index write, if
    /// any.
    pub(crate) fn try_release_for_deletion(&mut self, segment: u32) -> bool {
        match &self.step {
            SealStage::RetryWrite { segment: number, .. } if *number == segment => {
                self.step = SealStage::Idle;
                true
            }
            SealStage::CollectEntries { segment: number, .. }
            | SealStage::WriteIndex { segment: number, .. }
            | SealStage::SwitchToDiskIndex { segment: number, .. } => *number != segment,
            SealStage::Idle
            | SealStage::RetryWrite { .. }
            | SealStage::WriteIndexAtShutdown { .. }
            | SealStage::Stopped => true,
        }
    }

    /// Whether there is work that does not wait for the disk.
    pub(crate) fn has_work(&self) -> bool {
        matches!(self.step, SealStage::CollectEntries { .. } | SealStage::SwitchToDiskIndex { .. })
    }

    /// Whether an index is being written.
    pub(crate) fn is_writing(&self) -> bool {
        matches!(self.step, SealStage::WriteIndex { .. })
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.step, SealStage::Idle)
    }

    pub(crate) fn next_wake(&self) -> Option<u64> {
        match self.step {
            _ if self.has_work() => Some(0),
            SealStage::RetryWrite { due_us, .. } => Some(due_us),
            _ => None,
        }
    }
}
