//! Lets a scan read records without replaying them into a shard's state.

use crate::interface::{CorruptRange, LogFiles};
use crate::log::Segment;
use crate::log::error::OpenError;
use crate::log::recovery::ReplayVisitor;
use ringmq_schema::record::RecordRef;

/// Passes records to a function.
pub(super) struct RecordVisitor<'a>(pub(super) &'a mut dyn FnMut(&RecordRef<'_>));

impl ReplayVisitor for RecordVisitor<'_> {
    fn begin_segment(&mut self, segment: Segment, _: &mut dyn LogFiles) -> Result<u64, OpenError> {
        Ok(segment.base)
    }
    fn replay_record(
        &mut self,
        _: Segment,
        record: &RecordRef<'_>,
        _: bool,
    ) -> Result<(), &'static str> {
        self.0(record);
        Ok(())
    }
    fn finish_segment(
        &mut self,
        _: Segment,
        _: u32,
        _: &mut dyn LogFiles,
    ) -> Result<(), OpenError> {
        Ok(())
    }
    fn corrupt_range(&mut self, _: &CorruptRange) {}
}
