//! The log of a slave, as the tables for its readers see it. Units are applied when they are
//! already durable and below the watermark, so all progress positions are equal.

use crate::index::{IndexCoverage, NO_QUEUE, SegmentIndexRows};
use crate::interface::LogBlock;
use crate::log::progress::LogProgress;
use crate::log::{Log, RecordPlacement, Segment, index_record};
use crate::position::LogPosition;
use ringmq_schema::record::RecordRef;
use std::ops::Range;
use std::rc::Rc;

impl Log {
    /// Allocates a block for replicated units.
    pub(crate) fn allocate(&mut self, bytes: usize) -> LogBlock {
        self.memory.allocate(bytes)
    }

    /// Registers the segment of the next replicated unit, if it is new.
    pub(crate) fn begin_replicated_unit(&mut self, segment: Segment) {
        if self.segments.back().is_none_or(|last| last.base < segment.base) {
            self.segments.push_back(Segment {
                index: None,
                is_created: true,
                is_creation_requested: true,
                ..segment
            });
        }
    }

    /// Adds a record to the index rows of its segment.
    pub(crate) fn index_replicated(
        &mut self,
        slot: Option<u32>,
        record: &RecordRef<'_>,
    ) -> RecordPlacement {
        self.activate_segment_at(record.header.position.get());
        index_record(&mut self.rows, slot.unwrap_or(NO_QUEUE), record.header, record.bytes)
    }

    /// Marks the segment's index rows as partial, because the unit at this position is corrupt.
    pub(crate) fn mark_rows_partial(&mut self, position: LogPosition) {
        self.activate_segment_at(position.0);
        self.rows.coverage = IndexCoverage::Partial;
    }

    /// Advances the log to `next`, after all records of a unit were indexed.
    pub(crate) fn finish_replicated_unit(&mut self, next: LogPosition, epoch: u32) {
        debug_assert!(next >= self.progress.next(), "the log grows");
        (self.progress, self.epoch) = (LogProgress::new(next), epoch);
    }

    /// Takes the rows of the segment with the last record, for a promotion. No record lies between
    /// their end and that of the applied units.
    pub(crate) fn take_replicated_rows(&mut self) -> SegmentIndexRows {
        let end = self.progress.flushed().0.min(self.rows.base + self.rows.bytes);
        SegmentIndexRows { end, epoch: self.epoch, ..std::mem::take(&mut self.rows) }
    }

    /// Keeps units in memory for readers at the tail.
    pub(crate) fn cache_replicated(&mut self, range: Range<LogPosition>, block: &Rc<LogBlock>) {
        // A slave has no spare memory, so the cache stops growing at the usual size.
        self.tail.grow(block.bytes().len(), true, || false);
        self.tail.push(range.start.0..range.end.0, block, None, range.end.0, range.end.0);
    }
}
