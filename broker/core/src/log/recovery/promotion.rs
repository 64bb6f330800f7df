//! Reads the last units of a slave's log for its promotion in place. The slave has verified them and
//! knows where they end, so nothing is searched, truncated or synced.

use super::ReplayVisitor;
use super::scan::{ScannedUnit, UnitScanner};
use crate::config::ShardConfig;
use crate::interface::LogFiles;
use crate::log::Segment;
use std::collections::VecDeque;
use std::ops::Range;

/// Passes the units of `tail` to `replay`, which has begun the segments that start before it. `epoch`
/// is that of the unit before. Returns the last epoch and the number of records, or `None` if a unit
/// cannot be replayed.
pub(crate) fn replay_known_tail(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    segments: &VecDeque<Segment>,
    tail: Range<u64>,
    epoch: u32,
    replay: &mut dyn ReplayVisitor,
) -> Option<(u32, u64)> {
    let mut scan = UnitScanner::new(config, tail.end, false);
    scan.epoch = epoch;
    let mut at = tail.start;
    for segment in segments.iter().filter(|segment| segment.end() >= tail.start) {
        if segment.base >= tail.start {
            replay.begin_segment(*segment, files).ok()?;
        }
        // The scan reads ahead as far as the segment goes.
        let bytes = tail.end.checked_sub(segment.base)?.min(segment.bytes);
        let written = Segment { bytes, ..*segment };
        while at < written.end() {
            at = match scan.replay_unit(files, written, at, at, replay).ok()? {
                ScannedUnit::Valid { is_last_in_segment: true, .. } => segment.end(),
                ScannedUnit::Valid { bytes, .. } => at + bytes,
                ScannedUnit::Invalid(_) => return None,
            };
        }
        if at < segment.end() {
            break;
        }
        if segment.number + 1 < segments.len() as u32 {
            replay.finish_segment(*segment, scan.epoch, files).ok()?;
        }
    }
    (at == tail.end).then_some((scan.epoch, scan.records))
}
