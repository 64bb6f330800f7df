//! `log verify`: reads every byte and reports corruption.

use std::path::Path;
use std::time::Instant;

use ringmq_args::GlobalOptions;
use ringmq_core::offline::{CorruptionClass, CorruptionImpact, SegmentStats, VerifyLevel};
use ringmq_offline::scan::{ShardScan, scan_all_shards};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, ListColumn, OutputFormat, bytes, milliseconds};
use serde::Serialize;

use super::{failure, open_directory, reporter};

#[derive(Serialize)]
struct VerifyShardRow {
    shard: u32,
    log_id: Option<String>,
    missing: bool,
    segments: u64,
    used_bytes: u64,
    records: u64,
    messages: u64,
    end_position: u64,
    durable_position: u64,
    interior_damages: u64,
    torn_bytes: u64,
}

#[derive(Serialize)]
struct VerifyDocument<'a> {
    in_use: bool,
    read_bytes: u64,
    elapsed_ms: u64,
    shards: &'a [VerifyShardRow],
    damages: &'a [CorruptRangeRow],
}

/// An output row for a corrupt range.
#[derive(Serialize)]
struct CorruptRangeRow {
    shard: u32,
    position: u64,
    length_bytes: u64,
    state: &'static str,
    what: &'static str,
    readable_records: u64,
    covers: Vec<AffectedOffsetsRow>,
}

/// Offsets of a queue in a corrupt range.
#[derive(Serialize)]
struct AffectedOffsetsRow {
    topic_id: u32,
    queue: u32,
    first_offset: u64,
    end_offset: u64,
}

impl CorruptRangeRow {
    fn new(shard: u32, loss: &CorruptionImpact) -> CorruptRangeRow {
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

const SHARD_COLUMNS: &[ListColumn<VerifyShardRow>] = &[
    ListColumn::number("SHARD", |row: &VerifyShardRow| row.shard.to_string()),
    ListColumn::text("LOG ID", |row: &VerifyShardRow| row.log_id.clone().unwrap_or("-".into()))
        .wide(),
    ListColumn::number("SEGMENTS", |row: &VerifyShardRow| row.segments.to_string()),
    ListColumn::number("USED", |row: &VerifyShardRow| bytes(row.used_bytes)),
    ListColumn::number("RECORDS", |row: &VerifyShardRow| row.records.to_string()),
    ListColumn::number("MESSAGES", |row: &VerifyShardRow| row.messages.to_string()),
    ListColumn::number("END", |row: &VerifyShardRow| row.end_position.to_string()),
    ListColumn::number("DURABLE", |row: &VerifyShardRow| row.durable_position.to_string()).wide(),
    ListColumn::number("TORN", |row: &VerifyShardRow| bytes(row.torn_bytes)),
    ListColumn::text("STATE", |row: &VerifyShardRow| match (row.missing, row.interior_damages) {
        (true, _) => "missing".to_owned(),
        (false, 0) => "ok".to_owned(),
        (false, count) => output::count(count, "corrupt range"),
    }),
];

const CORRUPTION_COLUMNS: &[ListColumn<CorruptRangeRow>] = &[
    ListColumn::number("SHARD", |row: &CorruptRangeRow| row.shard.to_string()),
    ListColumn::number("POSITION", |row: &CorruptRangeRow| row.position.to_string()),
    ListColumn::number("BYTES", |row: &CorruptRangeRow| row.length_bytes.to_string()),
    ListColumn::text("STATE", |row: &CorruptRangeRow| row.state.to_owned()),
    ListColumn::text("WHAT", |row: &CorruptRangeRow| row.what.to_owned()),
    ListColumn::number("READABLE", |row: &CorruptRangeRow| row.readable_records.to_string()).wide(),
    ListColumn::text("COVERS (TOPIC ID/QUEUE: OFFSETS)", format_affected_offsets),
];

pub(super) fn run(path: &Path, global: &GlobalOptions) -> Result<(), CommandError> {
    let directory = open_directory(path, global)?;
    let started_at = Instant::now();
    let scans =
        scan_all_shards(&directory, VerifyLevel::Everything, reporter(global)).map_err(failure)?;
    print_report(
        "verify",
        directory.is_open_by_broker,
        directory.bytes(),
        &scans,
        started_at,
        global,
    )?;
    fail_if_corrupt(&scans)
}

/// Prints the findings and the read throughput. `name` is the command's name, for JSON.
pub(super) fn print_report(
    name: &'static str,
    in_use: bool,
    read_bytes: u64,
    scans: &[ShardScan],
    started_at: Instant,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let elapsed = started_at.elapsed();
    let shards: Vec<VerifyShardRow> = scans.iter().map(shard_row).collect();
    let corrupt_ranges: Vec<CorruptRangeRow> = scans.iter().flat_map(corrupt_range_rows).collect();
    if global.output == OutputFormat::Json {
        let document = VerifyDocument {
            in_use,
            read_bytes,
            elapsed_ms: milliseconds(elapsed),
            shards: &shards,
            damages: &corrupt_ranges,
        };
        output::json(name, &document)?;
    } else {
        output::list(global.output, "shards", &shards, SHARD_COLUMNS)?;
        if !corrupt_ranges.is_empty() {
            output::print("\n")?;
            output::list(global.output, "damages", &corrupt_ranges, CORRUPTION_COLUMNS)?;
        }
    }
    if !global.quiet {
        let rate = read_bytes as f64 / f64::from(1 << 20) / elapsed.as_secs_f64().max(1e-9);
        eprintln!("read {} at {rate:.0} MiB/s", bytes(read_bytes));
        if shards.iter().any(|row| row.torn_bytes > 0) {
            eprintln!("a torn tail is left by a crash; the broker removes it at its next start");
        }
    }
    Ok(())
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

fn corrupt_range_rows(scanned: &ShardScan) -> Vec<CorruptRangeRow> {
    scanned.report.losses.iter().map(|loss| CorruptRangeRow::new(scanned.shard, loss)).collect()
}

fn shard_row(scanned: &ShardScan) -> VerifyShardRow {
    let report = &scanned.report;
    let sum = |field: fn(&SegmentStats) -> u64| report.segments.iter().map(field).sum::<u64>();
    let (torn, interior): (Vec<&CorruptionImpact>, Vec<&CorruptionImpact>) =
        report.losses.iter().partition(|loss| loss.class == CorruptionClass::TornTail);
    VerifyShardRow {
        shard: scanned.shard,
        log_id: scanned.log_id.map(|id| format!("{id:016x}")),
        missing: scanned.missing,
        segments: report.segments.len() as u64,
        used_bytes: sum(|segment| segment.used_bytes),
        records: sum(|segment| segment.records),
        messages: sum(|segment| segment.messages),
        end_position: report.end,
        durable_position: report.flushed,
        interior_damages: interior.len() as u64,
        torn_bytes: torn.iter().map(|loss| loss.corruption.to - loss.corruption.from).sum(),
    }
}

fn format_affected_offsets(row: &CorruptRangeRow) -> String {
    /// At most this many queues are named; JSON names all.
    const QUEUES_SHOWN_MAX: usize = 8;
    if row.covers.is_empty() {
        return "unknown".to_owned();
    }
    let shown = row.covers.iter().take(QUEUES_SHOWN_MAX).map(|cover| {
        let topic = cover.topic_id;
        let queue = cover.queue;
        format!("{topic}/{queue}: {}-{}", cover.first_offset, cover.end_offset - 1)
    });
    let mut text = shown.collect::<Vec<_>>().join(", ");
    if row.covers.len() > QUEUES_SHOWN_MAX {
        let more = output::count((row.covers.len() - QUEUES_SHOWN_MAX) as u64, "more queue");
        text.push_str(&format!(" and {more}"));
    }
    text
}
