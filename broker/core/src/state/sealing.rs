//! Turns the rows of a full segment into its index on disk.
//!
//! Invariants:
//! - entries stay in memory until the index is written. An index that cannot be written is tried
//!   again;
//! - a step is bounded: a segment with a million queues is sealed in slices.

use crate::index::{Indexed, SegmentRows};
use std::collections::VecDeque;
use std::sync::Arc;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Sealing {
    /// Slots of the queues with records in each segment. The last entry is the active segment.
    touched: VecDeque<(u32, Vec<u32>)>,
    pub(crate) step: Step,
}

/// What is being done, for one segment at a time.
#[derive(Debug, Default)]
pub(crate) enum Step {
    #[default]
    Idle,
    /// Collecting the entries of the queues.
    Gather { segment: u32, rows: SegmentRows, touched: Vec<u32>, at: usize },
    /// The index is being written.
    Write { segment: u32, rows: Arc<SegmentRows> },
    /// The index could not be written, and is tried again at `due_us`.
    Retry { segment: u32, rows: Arc<SegmentRows>, due_us: u64 },
    /// The index is written. Entries in memory are replaced by stretches.
    Replace { segment: u32, indexed: Indexed, at: usize },
    /// The shard stops: the index of the used part of the active segment is being written.
    Last { base: u64 },
    /// That index is written, or cannot be.
    Stopped,
}

impl Sealing {
    /// A queue got its first record in a segment.
    pub(crate) fn touch(&mut self, segment: u32, slot: u32) {
        match self.touched.back_mut() {
            Some((of, slots)) if *of == segment => slots.push(slot),
            _ => self.touched.push_back((segment, vec![slot])),
        }
    }

    /// Rows of a sealed segment whose index is not written yet.
    pub(crate) fn rows_of(&self, base: u64) -> Option<&SegmentRows> {
        let rows = match &self.step {
            Step::Gather { rows, .. } => rows,
            Step::Write { rows, .. } | Step::Retry { rows, .. } => rows.as_ref(),
            Step::Idle | Step::Replace { .. } | Step::Last { .. } | Step::Stopped => return None,
        };
        (rows.base == base).then_some(rows)
    }

    /// Rows of the segment whose index could not be written.
    pub(crate) fn unwritten(&self, base: u64) -> Option<Arc<SegmentRows>> {
        match &self.step {
            Step::Retry { rows, .. } if rows.base == base => Some(Arc::clone(rows)),
            _ => None,
        }
    }

    /// Space on the disk is freed at this time: an index that could not be written is tried again
    /// then.
    pub(crate) fn retry_at(&mut self, at_us: u64) {
        if let Step::Retry { due_us, .. } = &mut self.step {
            *due_us = at_us.min(*due_us);
        }
    }

    /// Takes the slots with records in a segment, which is the first of the list.
    pub(crate) fn take(&mut self, segment: u32) -> Vec<u32> {
        let taken = self.touched.pop_front_if(|(of, _)| *of <= segment);
        taken.map_or(Vec::new(), |(_, touched)| touched)
    }

    /// Slots with records in the active segment.
    pub(crate) fn slots_of(&self, active: u32) -> &[u32] {
        let last = self.touched.back().filter(|(segment, _)| *segment == active);
        last.map_or(&[], |(_, slots)| slots)
    }

    /// Whether an expired segment may be deleted. An index that could not be written is given up
    /// for it.
    pub(crate) fn may_delete(&mut self, segment: u32) -> bool {
        match &self.step {
            Step::Retry { segment: of, .. } if *of == segment => {
                self.step = Step::Idle;
                true
            }
            Step::Gather { segment: of, .. }
            | Step::Write { segment: of, .. }
            | Step::Replace { segment: of, .. } => *of != segment,
            Step::Idle | Step::Retry { .. } | Step::Last { .. } | Step::Stopped => true,
        }
    }

    /// Whether there is work that does not wait for the disk.
    pub(crate) fn has_work(&self) -> bool {
        matches!(self.step, Step::Gather { .. } | Step::Replace { .. })
    }

    /// Whether an index is being written.
    pub(crate) fn is_writing(&self) -> bool {
        matches!(self.step, Step::Write { .. })
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.step, Step::Idle)
    }

    pub(crate) fn next_wake(&self) -> Option<u64> {
        match self.step {
            _ if self.has_work() => Some(0),
            Step::Retry { due_us, .. } => Some(due_us),
            _ => None,
        }
    }
}
