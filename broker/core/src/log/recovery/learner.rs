//! Reads the end of a learner's log for its promotion, and changes nothing.

use super::list_segments;
use super::scan::{ScannedUnit, UnitScanner};
use crate::config::ShardConfig;
use crate::interface::LogFiles;
use crate::log::Segment;
use crate::log::error::OpenError;
use crate::log::recovery::record_visitor::RecordVisitor;
use crate::position::LogPosition;
use ringmq_schema::record::RecordRef;
use std::collections::VecDeque;

/// The segments of a stopped learner's shard.
pub(crate) struct LearnerLog<'a> {
    config: &'a ShardConfig,
    files: &'a mut dyn LogFiles,
    pub(crate) segments: VecDeque<Segment>,
}

impl<'a> LearnerLog<'a> {
    pub(crate) fn open(
        config: &'a ShardConfig,
        files: &'a mut dyn LogFiles,
    ) -> Result<LearnerLog<'a>, OpenError> {
        Ok(LearnerLog { segments: list_segments(files)?, config, files })
    }

    /// Passes on the records of a segment that lie before `end`, each with the position of its unit. It
    /// skips ranges without units before `gaps_end`, and stops at a later one. Returns where the last
    /// intact unit ends.
    pub(crate) fn read_segment(
        &mut self,
        segment: Segment,
        gaps_end: LogPosition,
        end: LogPosition,
        visit: &mut dyn FnMut(LogPosition, &RecordRef<'_>),
    ) -> Result<LogPosition, OpenError> {
        let mut scan = UnitScanner::new(self.config, 0, false);
        let (mut at, mut intact_end) = (segment.base, segment.base);
        while at < segment.end().min(end.0) {
            let unit = LogPosition(at);
            let mut visit_in_unit = |record: &RecordRef<'_>| visit(unit, record);
            let visitor = &mut RecordVisitor(&mut visit_in_unit);
            match scan.replay_unit(self.files, segment, at, at, visitor)? {
                ScannedUnit::Valid { bytes, is_last_in_segment: seal } => {
                    at = if seal { segment.end() } else { at + bytes };
                    intact_end = at;
                }
                ScannedUnit::Invalid(_) if at < gaps_end.0 => {
                    at = scan.next_intact_unit_position(self.files, segment, at)?;
                    if at >= gaps_end.0 {
                        break;
                    }
                }
                ScannedUnit::Invalid(_) => break,
            }
        }
        Ok(LogPosition(intact_end))
    }
}
