//! Reads and checks the segments of shards.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use ringmq_args::GlobalOptions;
use ringmq_core::offline::{
    CorruptionClass, CorruptionImpact, LogVerifier, LogWalker, VerificationReport, VerifyLevel,
    WalkEvent,
};
use ringmq_core::{RecoveredRingUnits, SegmentFile};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output;
use serde::Serialize;

use super::directory::{LogDirectory, ShardDirectory, read_error};
use super::segment_reader::SegmentReader;

/// The result of scanning one shard's log.
pub(super) struct ShardScan {
    pub(super) shard: u32,
    pub(super) log_id: Option<u64>,
    pub(super) report: VerificationReport,
    pub(super) missing: bool,
}

/// Reads all shards, with a progress bar on a terminal.
pub(super) fn scan_all_shards(
    directory: &LogDirectory,
    check: VerifyLevel,
    global: &GlobalOptions,
) -> Result<Vec<ShardScan>, CommandError> {
    scan_all_shards_with(directory, check, global, &mut |_| {})
}

/// Scans all shards, and passes each event to `visit`.
pub(super) fn scan_all_shards_with(
    directory: &LogDirectory,
    check: VerifyLevel,
    global: &GlobalOptions,
    visit: &mut dyn FnMut(&WalkEvent<'_>),
) -> Result<Vec<ShardScan>, CommandError> {
    let bar = progress_bar(directory.bytes(), global.quiet);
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
) -> Result<ShardScan, CommandError> {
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
pub(super) fn walk_segment(
    walk: &mut LogWalker,
    file: SegmentFile,
    path: &Path,
    staged: &Arc<RecoveredRingUnits>,
    bar: &ProgressBar,
    visit: &mut dyn FnMut(WalkEvent<'_>) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, CommandError> {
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

pub(super) fn progress_bar(bytes: u64, quiet: bool) -> ProgressBar {
    let target =
        if quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr_with_hz(10) };
    let style = "{bar:40} {percent:>3} %  {binary_bytes} of {binary_total_bytes}  \
                 {binary_bytes_per_sec}";
    ProgressBar::with_draw_target(Some(bytes), target)
        .with_style(ProgressStyle::with_template(style).expect("a constant template that parses"))
}

/// An output row for a corrupt range.
#[derive(Serialize)]
pub(super) struct CorruptRangeRow {
    pub(super) shard: u32,
    pub(super) position: u64,
    pub(super) length_bytes: u64,
    pub(super) state: &'static str,
    pub(super) what: &'static str,
    pub(super) readable_records: u64,
    pub(super) covers: Vec<AffectedOffsetsRow>,
}

/// Offsets of a queue in a corrupt range.
#[derive(Serialize)]
pub(super) struct AffectedOffsetsRow {
    pub(super) topic_id: u32,
    pub(super) queue: u32,
    pub(super) first_offset: u64,
    pub(super) end_offset: u64,
}

impl CorruptRangeRow {
    pub(super) fn new(shard: u32, loss: &CorruptionImpact) -> CorruptRangeRow {
        let covers = loss.affected_offsets.iter().map(
            |(&(topic_id, queue), &(first_offset, end_offset))| AffectedOffsetsRow {
                topic_id,
                queue,
                first_offset,
                end_offset,
            },
        );
        CorruptRangeRow {
            shard,
            position: loss.corruption.from,
            length_bytes: loss.corruption.to - loss.corruption.from,
            state: match loss.class {
                CorruptionClass::TornTail => "torn tail",
                CorruptionClass::Interior => "interior",
            },
            what: loss.corruption.reason,
            readable_records: loss.readable_records,
            covers: covers.collect(),
        }
    }
}

/// Fails, with exit code 1, if durable data is corrupt or a shard is missing.
pub(super) fn fail_if_corrupt(scans: &[ShardScan]) -> Result<(), CommandError> {
    let missing = scans.iter().filter(|scanned| scanned.missing).count();
    let losses = scans.iter().flat_map(|scanned| &scanned.report.losses);
    let interior = losses.filter(|loss| loss.class == CorruptionClass::Interior).count();
    let mut parts = Vec::new();
    if interior > 0 {
        parts.push(format!(
            "{} below the durable end",
            output::count(interior as u64, "corrupt range")
        ));
    }
    if missing > 0 {
        parts.push(format!("{} missing", output::count(missing as u64, "shard folder")));
    }
    if parts.is_empty() {
        return Ok(());
    }
    Err(CommandError::new(
        parts.join(", "),
        "first copy the directory; then `ringmq log verify` says what is lost, and `ringmq log \
         dump SEGMENT --from POSITION` shows the records around a position",
    ))
}
