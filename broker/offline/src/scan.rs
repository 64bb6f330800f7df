//! Reads and checks the segments of shards.

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use indicatif::ProgressBar;
use ringmq_core::offline::{
    CorruptionClass, CorruptionImpact, LogVerifier, LogWalker, VerificationReport, VerifyLevel,
    WalkEvent,
};
use ringmq_core::{RecoveredRingUnits, SegmentFile};

use crate::directory::{LogDirectory, ShardDirectory, read_error, segment_base};
use crate::error::OfflineError;
use crate::report::Reporter;
use crate::segment_reader::SegmentReader;

/// The result of scanning one shard's log.
#[derive(Debug)]
pub struct ShardScan {
    /// The number of the shard.
    pub shard: u32,
    /// `None` if neither `ringmq.toml` nor a unit names the log.
    pub log_id: Option<u64>,
    /// Its segments, and what is corrupt in them.
    pub report: VerificationReport,
    /// See [`ShardDirectory::missing`].
    pub missing: bool,
}

/// Reads all shards.
pub fn scan_all_shards(
    directory: &LogDirectory,
    check: VerifyLevel,
    reporter: Reporter,
) -> Result<Vec<ShardScan>, OfflineError> {
    scan_all_shards_with(directory, check, reporter, &mut |_| {})
}

/// Scans all shards, and passes each event to `visit`.
pub(crate) fn scan_all_shards_with(
    directory: &LogDirectory,
    check: VerifyLevel,
    reporter: Reporter,
    visit: &mut dyn FnMut(&WalkEvent<'_>),
) -> Result<Vec<ShardScan>, OfflineError> {
    let bar = reporter.progress(directory.bytes());
    let mut scans = Vec::new();
    for shard_dir in &directory.shards {
        let mut scanned = scan_shard(shard_dir, directory.is_open_by_broker, check, &bar, visit)?;
        if directory.is_open_by_broker && scanned.report.is_corrupt() {
            // A unit that was read while it was written looks corrupt, and so does a segment that
            // was retired meanwhile. Real corruption is found again by a second scan.
            let rescan = scan_shard(&shard_dir.reload()?, true, check, &bar, visit)?;
            let is_confirmed = |loss: &CorruptionImpact| {
                loss.class == CorruptionClass::TornTail
                    || rescan
                        .report
                        .losses
                        .iter()
                        .any(|other| other.corruption.from == loss.corruption.from)
            };
            scanned.report.losses.retain(is_confirmed);
        }
        scans.push(scanned);
    }
    bar.finish_and_clear();
    Ok(scans)
}

fn scan_shard(
    shard_dir: &ShardDirectory,
    in_use: bool,
    check: VerifyLevel,
    bar: &ProgressBar,
    visit: &mut dyn FnMut(&WalkEvent<'_>),
) -> Result<ShardScan, OfflineError> {
    let mut walk = LogWalker::new(shard_dir.log_identity, check);
    let mut survey = LogVerifier::default();
    let mut segments = shard_dir.segments.clone();
    let mut end = 0;
    for round in 0..2 {
        for (file, path) in &segments {
            let walked = walk_segment(
                &mut walk,
                *file,
                path,
                &shard_dir.staging_ring_units,
                bar,
                &mut |event| {
                    survey.handle_event(&event);
                    visit(&event);
                    ControlFlow::Continue(())
                },
            );
            match walked {
                // A running broker has retired the segment.
                Err(_) if in_use && !path.exists() => {}
                walked => _ = walked?,
            }
            end = file.base.saturating_add(file.bytes);
        }
        if !in_use || round > 0 {
            break;
        }
        // The log now has a record of each hole that was punched before its segment was read, maybe
        // in a segment that is new since the first round.
        segments = shard_dir.reload()?.segments;
        segments.retain(|(file, _)| file.base >= end);
    }
    Ok(ShardScan {
        shard: shard_dir.shard,
        log_id: walk.log().map(|log| log.id),
        report: survey.finish(walk.flushed()),
        missing: shard_dir.missing,
    })
}

/// Reads the file of one segment.
pub(crate) fn walk_segment(
    walk: &mut LogWalker,
    file: SegmentFile,
    path: &Path,
    staged: &Arc<RecoveredRingUnits>,
    bar: &ProgressBar,
    visit: &mut dyn FnMut(WalkEvent<'_>) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, OfflineError> {
    let reader =
        SegmentReader::open(path, file.base, staged).map_err(|error| read_error(path, &error))?;
    let bar_start = bar.position();
    let mut read = |position: u64, out: &mut [u8]| match reader.read(position, out) {
        Ok(()) => {
            bar.set_position(bar_start + position - file.base);
            true
        }
        Err(error) => {
            tracing::warn!("{}: at {position}: {error}", path.display());
            false
        }
    };
    let flow = walk.walk_segment(file, &mut read, visit);
    bar.set_position(bar_start + file.bytes);
    Ok(flow)
}

/// One segment's file, which is read without the rest of its log.
#[derive(Debug)]
pub struct SingleSegment<'a> {
    path: &'a Path,
    file: SegmentFile,
    staged: Arc<RecoveredRingUnits>,
}

impl SingleSegment<'_> {
    /// Opens a segment, which must contain `position` unless that is 0.
    pub fn open(path: &Path, position: u64) -> Result<SingleSegment<'_>, OfflineError> {
        let metadata = fs::metadata(path).map_err(|error| read_error(path, &error))?;
        let Some(base) = segment_base(path).filter(|_| metadata.is_file()) else {
            return Err(OfflineError::usage(
                format!("{} is not a segment", path.display()),
                "name a file DIR/shard-NNNN/<20 digits>.log; `ringmq log inspect DIR` lists the segments",
            ));
        };
        let bytes = metadata.len();
        let end = base.saturating_add(bytes);
        if position != 0 && !(base..end).contains(&position) {
            return Err(OfflineError::usage(
                format!("position {position} is not in this segment ({base} to {end})"),
                "name the segment with the highest number that is not above this position",
            ));
        }
        let staged = ShardDirectory::open(&path.with_file_name("."), 0, None)?.staging_ring_units;
        Ok(SingleSegment { path, file: SegmentFile { base, bytes }, staged })
    }

    /// Passes each event to `visit`, until that breaks. Returns the durable end of the log, as far
    /// as it was read.
    pub fn walk(
        &self,
        visit: &mut dyn FnMut(WalkEvent<'_>) -> ControlFlow<()>,
    ) -> Result<u64, OfflineError> {
        let mut walk = LogWalker::new(None, VerifyLevel::Everything);
        let bar = ProgressBar::hidden();
        let _ = walk_segment(&mut walk, self.file, self.path, &self.staged, &bar, visit)?;
        Ok(walk.flushed())
    }
}
