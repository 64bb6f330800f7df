//! Writes the units of the staging ring to the log, before anything else reads or changes the log.
//!
//! Invariant: the ring is removed durably before the log is truncated or continued. So it only ever
//! has units of one broker incarnation, and replaying them is as if its last writes had landed.
//! Recovery then finds the end as usual: a gap is a torn tail, because no unit says that it was
//! flushed.

use super::list_segments;
use super::scan::UnitScanner;
use crate::config::ShardConfig;
use crate::interface::{LogFiles, SegmentFile};
use crate::log::error::OpenError;
use crate::log::ring_file::RecoveredRingUnits;

/// Writes the staged units that are missing from the log, and removes the ring. After a crash
/// meanwhile, the next start repeats it. Returns the bytes that a gap cuts off from the log.
pub(crate) fn replay_staging_ring(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
) -> Result<u64, OpenError> {
    let Some(file) = files.read_staging_ring()? else { return Ok(0) };
    let mut staged = RecoveredRingUnits::read(&file, Some(config.log_id))?;
    let segments = list_segments(files)?;
    let mut scan = UnitScanner::new(config, 0, true);
    let ranges =
        Vec::from_iter(segments.iter().map(|it| SegmentFile { base: it.base, bytes: it.bytes }));
    let dropped_bytes = staged.retain_units_continuing_log(&ranges, |index, position, out| {
        let read = scan.window.get(files, segments[index], position, out.len());
        read.map(|bytes| out.copy_from_slice(bytes))
    })?;
    // Adjacent units of a segment are written together, because each write is synced.
    let mut missing: Vec<(u64, Vec<u8>)> = Vec::new();
    for (position, unit) in staged.units {
        let end = position + unit.len() as u64;
        let segment = segments.iter().rfind(|it| it.base <= position && end <= it.end());
        let Some(&segment) = segment else { continue };
        if scan.has_valid_unit(files, segment, position)? {
            continue;
        }
        match missing.last_mut() {
            Some((start, run))
                if *start >= segment.base && *start + run.len() as u64 == position =>
            {
                run.extend_from_slice(&unit);
            }
            _ => missing.push((position, unit)),
        }
    }
    for (position, run) in missing {
        files.write_repair(position, &run)?;
    }
    files.remove_staging_ring()?;
    Ok(dropped_bytes)
}
