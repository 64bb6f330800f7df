//! Writes the units of the staging ring to the log, before anything else reads or changes the log.
//!
//! Invariant: the ring is removed durably before the log is truncated or continued. So it only ever has
//! units of one run, and replaying them is as if that run's last writes had landed. Recovery then finds
//! the end as usual: a gap is a torn tail, because no unit says that it was flushed.

use super::scan::Scan;
use super::{last_index, list};
use crate::config::ShardConfig;
use crate::log::error::OpenError;
use crate::log::ring_file::StagedUnits;
use crate::seam::LogFiles;

/// Writes the staged units that the log lacks, and removes the ring.
/// After a crash meanwhile, the next start repeats it.
pub(crate) fn replay_ring(config: &ShardConfig, files: &mut dyn LogFiles) -> Result<(), OpenError> {
    let Some(file) = files.ring()? else { return Ok(()) };
    let staged = StagedUnits::read(&file, Some(config.log_id))?;
    let segments = list(files)?;
    let mut scan = Scan::new(config, 0, true);
    // Adjacent units of a segment are written together, because each write is synced.
    let mut missing: Vec<(u64, Vec<u8>)> = Vec::new();
    let mut flushed = None;
    for (position, unit) in staged.units {
        let end = position + unit.len() as u64;
        let segment = segments.iter().rfind(|it| it.base <= position && end <= it.end());
        // Retention may have deleted it since the ring was last written.
        let Some(&segment) = segment else { continue };
        if scan.is_unit(files, segment, position)? {
            continue;
        }
        if flushed.is_none() {
            let indexed = last_index(config, files, &segments).map_or(0, |header| header.end);
            flushed = Some(scan.whole_end(files, &segments)?.max(indexed));
        }
        // A hole lies there, or other units: a restore over the old files leaves their ring.
        if flushed.is_some_and(|flushed| position < flushed) {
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
        files.mend(position, &run)?;
    }
    Ok(files.remove_ring()?)
}
