//! Reads and checks the segments of shards.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use ringmq_args::Global;
use ringmq_core::offline::{Check, Event, Loss, Report, Survey, Verdict, Walk};
use ringmq_core::{SegmentFile, StagedUnits};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output;
use serde::Serialize;

use super::directory::{Directory, ShardFolder, failure};
use super::segment_reader::SegmentReader;

/// The findings of one shard.
pub(super) struct Scanned {
    pub(super) shard: u32,
    pub(super) log_id: Option<u64>,
    pub(super) report: Report,
    pub(super) missing: bool,
}

/// Reads all shards, with a progress bar on a terminal.
pub(super) fn directory(
    directory: &Directory,
    check: Check,
    global: &Global,
) -> Result<Vec<Scanned>, Failure> {
    directory_with(directory, check, global, &mut |_| {})
}

/// The same, and shows each event to `visit`.
pub(super) fn directory_with(
    directory: &Directory,
    check: Check,
    global: &Global,
    visit: &mut dyn FnMut(&Event<'_>),
) -> Result<Vec<Scanned>, Failure> {
    let bar = bar(directory.bytes(), global.quiet);
    let mut all = Vec::new();
    for folder in &directory.shards {
        let mut scanned = shard(folder, directory.in_use, check, &bar, visit)?;
        if directory.in_use && scanned.report.is_damaged() {
            // A unit that was read while it was written looks damaged, and so does a segment that
            // was retired meanwhile. Real damage is still there at the second reading.
            let again = shard(&folder.look_again()?, true, check, &bar, visit)?;
            let stays = |loss: &Loss| {
                loss.verdict == Verdict::TornTail
                    || again.report.losses.iter().any(|other| other.damage.from == loss.damage.from)
            };
            scanned.report.losses.retain(stays);
        }
        all.push(scanned);
    }
    bar.finish_and_clear();
    Ok(all)
}

fn shard(
    folder: &ShardFolder,
    in_use: bool,
    check: Check,
    bar: &ProgressBar,
    visit: &mut dyn FnMut(&Event<'_>),
) -> Result<Scanned, Failure> {
    let mut walk = Walk::new(folder.log, check);
    let mut survey = Survey::default();
    let mut segments = folder.segments.clone();
    let mut end = 0;
    for round in 0..2 {
        for (file, path) in &segments {
            let walked = segment(&mut walk, *file, path, &folder.staged, bar, &mut |event| {
                survey.take(&event);
                visit(&event);
                ControlFlow::Continue(())
            });
            match walked {
                // A running broker has retired it.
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
        segments = folder.look_again()?.segments;
        segments.retain(|(file, _)| file.base >= end);
    }
    Ok(Scanned {
        shard: folder.shard,
        log_id: walk.log().map(|log| log.id),
        report: survey.finish(walk.flushed()),
        missing: folder.missing,
    })
}

/// Reads the file of one segment.
pub(super) fn segment(
    walk: &mut Walk,
    file: SegmentFile,
    path: &Path,
    staged: &Arc<StagedUnits>,
    bar: &ProgressBar,
    visit: &mut dyn FnMut(Event<'_>) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, Failure> {
    let open =
        SegmentReader::open(path, file.base, staged).map_err(|error| failure(path, &error))?;
    let begun = bar.position();
    let mut read = |position: u64, out: &mut [u8]| match open.read(position, out) {
        Ok(()) => {
            bar.set_position(begun + position - file.base);
            true
        }
        Err(error) => {
            tracing::warn!("{}: at {position}: {error}", path.display());
            false
        }
    };
    let ended = walk.segment(file, &mut read, visit);
    bar.set_position(begun + file.bytes);
    Ok(ended)
}

pub(super) fn bar(bytes: u64, quiet: bool) -> ProgressBar {
    let target =
        if quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr_with_hz(10) };
    let style = "{bar:40} {percent:>3} %  {binary_bytes} of {binary_total_bytes}  \
                 {binary_bytes_per_sec}";
    ProgressBar::with_draw_target(Some(bytes), target)
        .with_style(ProgressStyle::with_template(style).expect("a constant template that parses"))
}

/// A damaged range, for the output.
#[derive(Serialize)]
pub(super) struct LossRow {
    pub(super) shard: u32,
    pub(super) position: u64,
    pub(super) length_bytes: u64,
    pub(super) state: &'static str,
    pub(super) what: &'static str,
    pub(super) readable_records: u64,
    pub(super) covers: Vec<CoverRow>,
}

/// Offsets of a queue in a damaged range.
#[derive(Serialize)]
pub(super) struct CoverRow {
    pub(super) topic_id: u32,
    pub(super) queue: u32,
    pub(super) first_offset: u64,
    pub(super) end_offset: u64,
}

impl LossRow {
    pub(super) fn new(shard: u32, loss: &Loss) -> LossRow {
        let covers = loss.covers.iter().map(|(&(topic_id, queue), &(first_offset, end_offset))| {
            CoverRow { topic_id, queue, first_offset, end_offset }
        });
        LossRow {
            shard,
            position: loss.damage.from,
            length_bytes: loss.damage.to - loss.damage.from,
            state: match loss.verdict {
                Verdict::TornTail => "torn tail",
                Verdict::Interior => "interior",
            },
            what: loss.damage.what,
            readable_records: loss.readable_records,
            covers: covers.collect(),
        }
    }
}

/// Fails, with exit code 1, if durable data is damaged or a shard is missing.
pub(super) fn verdict(all: &[Scanned]) -> Result<(), Failure> {
    let missing = all.iter().filter(|scanned| scanned.missing).count();
    let losses = all.iter().flat_map(|scanned| &scanned.report.losses);
    let interior = losses.filter(|loss| loss.verdict == Verdict::Interior).count();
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
    Err(Failure::new(
        parts.join(", "),
        "first copy the directory; then `ringmq log verify` says what is lost, and `ringmq log \
         dump SEGMENT --from POSITION` shows the records around a position",
    ))
}
