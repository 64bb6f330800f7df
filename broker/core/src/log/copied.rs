//! The log of a slave, as the tables for its readers see it. Units come written, durable, and below
//! the watermark, so all ends of the log are one.

use crate::index::{Coverage, NO_QUEUE};
use crate::log::ends::Ends;
use crate::log::{Log, Put, Segment, note};
use crate::position::LogPosition;
use crate::seam::{Block, Memory};
use ringmq_schema::record::RecordRef;
use std::rc::Rc;

impl<M: Memory> Log<M> {
    /// A block for units that come.
    pub(crate) fn allocate(&mut self, bytes: usize) -> M::Block {
        self.memory.allocate(bytes)
    }

    /// A unit of this segment comes next. The segment may be new.
    pub(crate) fn begin_copied(&mut self, segment: Segment) {
        if self.segments.back().is_none_or(|last| last.base < segment.base) {
            self.segments.push_back(Segment { index: None, ready: true, asked: true, ..segment });
        }
    }

    /// Adds a record to the rows of its segment.
    pub(crate) fn note_copied(&mut self, slot: Option<u32>, record: &RecordRef<'_>) -> Put {
        self.turn_to(record.header.position.get());
        note(&mut self.rows, slot.unwrap_or(NO_QUEUE), record.header, record.bytes)
    }

    /// The rows lack the records of the corrupt unit at this position.
    pub(crate) fn note_corrupt(&mut self, position: LogPosition) {
        self.turn_to(position.0);
        self.rows.coverage = Coverage::Partial;
    }

    /// All records of a unit were noted. The log continues at `next`.
    pub(crate) fn end_copied(&mut self, next: LogPosition, epoch: u32) {
        debug_assert!(next >= self.ends.next(), "the log grows");
        (self.ends, self.epoch) = (Ends::new(next), epoch);
    }

    /// Keeps units in memory for readers at the tail.
    pub(crate) fn keep_copied(
        &mut self,
        (position, next): (LogPosition, LogPosition),
        block: &Rc<M::Block>,
    ) {
        // A slave has no spare memory, so this ends at the usual size.
        self.tail.grow(block.bytes().len(), true, || false);
        self.tail.push((position.0, next.0), block, None, next.0, next.0);
    }
}
