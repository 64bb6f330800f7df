//! `log inspect`: shows what each segment holds.

use std::path::Path;

use ringmq_args::GlobalOptions;
use ringmq_args::values::format_utc;
use ringmq_core::offline::{SegmentStats, VerifyLevel};
use ringmq_offline::directory::DirectoryIdentity;
use ringmq_offline::scan::{ShardScan, scan_all_shards};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, ListColumn, OutputFormat, bytes, value_or_dash};
use serde::Serialize;

use super::verify::fail_if_corrupt;
use super::{failure, open_directory, reporter};

#[derive(Serialize)]
struct SegmentRow {
    shard: u32,
    /// `None` in the row of totals.
    base: Option<u64>,
    length_bytes: u64,
    used_bytes: u64,
    units: u64,
    records: u64,
    messages: u64,
    first_store_ms: Option<i64>,
    last_store_ms: Option<i64>,
    first_epoch: Option<u32>,
    last_epoch: Option<u32>,
    state: &'static str,
    padding_bytes: u64,
    padding_share: f64,
    damages: u64,
    /// The denominator of `padding_share`.
    #[serde(skip)]
    spent_bytes: u64,
}

#[derive(Serialize)]
struct InspectDocument<'a> {
    identity: &'a Option<DirectoryIdentity>,
    in_use: bool,
    shards: Vec<InspectShardRow>,
    segments: &'a [SegmentRow],
    totals: &'a SegmentRow,
}

#[derive(Serialize)]
struct InspectShardRow {
    shard: u32,
    log_id: Option<String>,
    missing: bool,
    end_position: u64,
    durable_position: u64,
}

const COLUMNS: &[ListColumn<SegmentRow>] = &[
    ListColumn::number("SHARD", |row: &SegmentRow| match row.base {
        Some(_) => row.shard.to_string(),
        None => "all".to_owned(),
    }),
    ListColumn::number("BASE", |row: &SegmentRow| value_or_dash(row.base)),
    ListColumn::number("LENGTH", |row: &SegmentRow| bytes(row.length_bytes)),
    ListColumn::number("USED", |row: &SegmentRow| bytes(row.used_bytes)),
    ListColumn::number("UNITS", |row: &SegmentRow| row.units.to_string()).wide(),
    ListColumn::number("RECORDS", |row: &SegmentRow| row.records.to_string()),
    ListColumn::number("MESSAGES", |row: &SegmentRow| row.messages.to_string()),
    ListColumn::text("FIRST STORED", |row: &SegmentRow| {
        row.first_store_ms.map_or("-".into(), format_utc)
    }),
    ListColumn::text("LAST STORED", |row: &SegmentRow| {
        row.last_store_ms.map_or("-".into(), format_utc)
    }),
    ListColumn::text("EPOCHS", |row: &SegmentRow| match (row.first_epoch, row.last_epoch) {
        (Some(first), Some(last)) if first != last => format!("{first}-{last}"),
        (first, _) => value_or_dash(first),
    }),
    ListColumn::text("STATE", |row: &SegmentRow| row.state.to_owned()),
    ListColumn::number("PADDING", |row: &SegmentRow| format!("{:.1} %", row.padding_share * 100.0)),
    ListColumn::number("CORRUPTIONS", |row: &SegmentRow| row.damages.to_string()),
];

pub(super) fn run(path: &Path, global: &GlobalOptions) -> Result<(), CommandError> {
    let directory = open_directory(path, global)?;
    let scans =
        scan_all_shards(&directory, VerifyLevel::Headers, reporter(global)).map_err(failure)?;
    let mut rows: Vec<SegmentRow> = scans.iter().flat_map(segment_rows).collect();
    let totals = totals_row(&rows);
    if global.output == OutputFormat::Json {
        let shards = scans.iter().map(|scanned| InspectShardRow {
            shard: scanned.shard,
            log_id: scanned.log_id.map(|id| format!("{id:016x}")),
            missing: scanned.missing,
            end_position: scanned.report.end,
            durable_position: scanned.report.flushed,
        });
        let identity = &directory.identity;
        let shards = shards.collect();
        let in_use = directory.is_open_by_broker;
        let document =
            InspectDocument { identity, in_use, shards, segments: &rows, totals: &totals };
        output::json("log", &document)?;
    } else {
        if let Some(identity) = &directory.identity {
            output::print(&format!(
                "cluster {}, broker {} (id {}), {}, format {}\n\n",
                identity.cluster,
                identity.broker,
                identity.broker_id,
                output::count(identity.shards.into(), "shard"),
                identity.format
            ))?;
        }
        rows.push(totals);
        output::list(global.output, "segments", &rows, COLUMNS)?;
    }
    fail_if_corrupt(&scans)
}

fn segment_rows(scanned: &ShardScan) -> Vec<SegmentRow> {
    let report = &scanned.report;
    let last_used = report.segments.iter().rposition(|segment| segment.units > 0);
    let row = |(index, segment): (usize, &SegmentStats)| {
        let end = report.segments.get(index + 1).map_or(u64::MAX, |next| next.base);
        let spent_bytes = if segment.sealed { segment.bytes } else { segment.used_bytes };
        let within = |from: u64| from >= segment.base && from < end;
        SegmentRow {
            shard: scanned.shard,
            base: Some(segment.base),
            length_bytes: segment.bytes,
            used_bytes: segment.used_bytes,
            units: segment.units,
            records: segment.records,
            messages: segment.messages,
            first_store_ms: segment.store_ms.map(|(first, _)| first),
            last_store_ms: segment.store_ms.map(|(_, last)| last),
            first_epoch: segment.epochs.map(|(first, _)| first),
            last_epoch: segment.epochs.map(|(_, last)| last),
            state: match segment {
                SegmentStats { sealed: true, .. } => "sealed",
                _ if segment.end - segment.base == segment.bytes => "full",
                // Later segments have records, so this one is sealed: its seal lies in a hole.
                _ if last_used.is_some_and(|last| index < last) => "sealed",
                SegmentStats { units: 0, .. } => "empty",
                _ => "active",
            },
            padding_bytes: segment.padding_bytes,
            padding_share: ratio(segment.padding_bytes, spent_bytes),
            spent_bytes,
            damages: report.losses.iter().filter(|loss| within(loss.corruption.from)).count()
                as u64,
        }
    };
    report.segments.iter().enumerate().map(row).collect()
}

fn totals_row(rows: &[SegmentRow]) -> SegmentRow {
    let sum = |field: fn(&SegmentRow) -> u64| rows.iter().map(field).sum::<u64>();
    let padding_bytes = sum(|row| row.padding_bytes);
    // The space after a seal counts as padding.
    let spent_bytes = sum(|row| row.spent_bytes);
    SegmentRow {
        shard: 0,
        base: None,
        length_bytes: sum(|row| row.length_bytes),
        used_bytes: sum(|row| row.used_bytes),
        units: sum(|row| row.units),
        records: sum(|row| row.records),
        messages: sum(|row| row.messages),
        first_store_ms: rows.iter().filter_map(|row| row.first_store_ms).min(),
        last_store_ms: rows.iter().filter_map(|row| row.last_store_ms).max(),
        first_epoch: rows.iter().filter_map(|row| row.first_epoch).min(),
        last_epoch: rows.iter().filter_map(|row| row.last_epoch).max(),
        state: "",
        padding_bytes,
        padding_share: ratio(padding_bytes, spent_bytes),
        spent_bytes,
        damages: sum(|row| row.damages),
    }
}

fn ratio(part: u64, total: u64) -> f64 {
    if total == 0 { 0.0 } else { part as f64 / total as f64 }
}
