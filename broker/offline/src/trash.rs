//! `log trash`: lists and exports the trash from a broker's segments, also while it runs.
//!
//! Invariant: an export that finds fewer messages than the trash entries count fails, after it has
//! written the others.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write as _};
use std::ops::ControlFlow;

use indicatif::ProgressBar;
use ringmq::Queue;
use ringmq_args::values::format_utc;
use ringmq_args::{ExportedMessageKind, GlobalOptions, LogTrashArgs};
use ringmq_core::DataFormat;
use ringmq_core::discard::DiscardReason;
use ringmq_core::offline::{LogWalker, TrashEntry, TrashScan, VerifyLevel, WalkEvent};
use ringmq_schema::record::RecordRef;
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::output::{self, ListColumn};
use serde::Serialize;

use super::directory::{LogDirectory, ShardDirectory};
use super::scan;
use super::truncated::{export_record, kind_label, message_kind, summarize_export};

#[derive(Serialize)]
struct LogTrashRow {
    shard: u32,
    kind: &'static str,
    name: String,
    reason: &'static str,
    messages: u64,
    trashed_ms: i64,
    committed: Vec<CommittedOffsetRow>,
}

/// A committed offset in a trash entry. `name` is the group in a topic's entry, and the topic in a
/// group's entry.
#[derive(Serialize)]
struct CommittedOffsetRow {
    name: String,
    queue: u32,
    offset: u64,
}

const COLUMNS: &[ListColumn<LogTrashRow>] = &[
    ListColumn::text("NAME", |row: &LogTrashRow| row.name.clone()),
    ListColumn::text("KIND", |row: &LogTrashRow| row.kind.to_owned()),
    ListColumn::number("SHARD", |row: &LogTrashRow| row.shard.to_string()),
    ListColumn::text("REASON", |row: &LogTrashRow| row.reason.to_owned()),
    ListColumn::number("MESSAGES", |row: &LogTrashRow| row.messages.to_string()),
    ListColumn::number("OFFSETS", |row: &LogTrashRow| row.committed.len().to_string()),
    ListColumn::text("TRASHED AT", |row: &LogTrashRow| format_utc(row.trashed_ms)),
];

pub(super) fn run(args: &LogTrashArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let directory = LogDirectory::find(&args.dir)?;
    if directory.identity.as_ref().is_some_and(|it| it.format < DataFormat::METADATA.0) {
        print_note(
            "this directory has stored no trash. If `ringmq trash ls` shows some, run \
             `ringmq cluster finalize` before the broker restarts, and repeat this command",
        );
    }
    let bar = scan::progress_bar(directory.bytes(), global.quiet);
    let mut shards = Vec::new();
    for shard_dir in &directory.shards {
        let mut trash = TrashScan::default();
        visit_records(shard_dir, &|_| true, &bar, &mut |record| {
            trash.add_record(record);
            Ok(())
        })?;
        shards.push((shard_dir, trash));
    }
    bar.finish_and_clear();
    let shown = if let Some(topic) = &args.export {
        let broker = directory.identity.as_ref().map_or("unknown", |identity| &identity.broker);
        export_topic(&shards, broker, topic, args.kind)
    } else {
        let rows = shards.iter().flat_map(|(shard_dir, trash)| {
            trash.entries().map(|it| trash_row(shard_dir.shard, it))
        });
        output::list(global.output, "trash", &rows.collect::<Vec<_>>(), COLUMNS)
    };
    match directory.shards.iter().find(|shard_dir| shard_dir.missing) {
        Some(shard_dir) => Err(CommandError::new(
            format!("{} is missing", shard_dir.path.display()),
            "the trash of the other shards was read",
        )),
        None => shown,
    }
}

fn trash_row(shard: u32, entry: &TrashEntry) -> LogTrashRow {
    let trashed = &entry.contents;
    let committed = trashed.offsets.iter().map(|it| CommittedOffsetRow {
        name: it.group_or_topic_name.clone(),
        queue: it.queue,
        offset: it.offset,
    });
    LogTrashRow {
        shard,
        kind: if trashed.object.is_group() { "group" } else { "topic" },
        name: trashed.name.clone(),
        reason: trashed.reason.label(),
        messages: trashed.message_count(),
        trashed_ms: entry.discarded_ms,
        committed: committed.collect(),
    }
}

fn export_topic(
    shards: &[(&ShardDirectory, TrashScan)],
    broker: &str,
    topic: &str,
    export_kind: ExportedMessageKind,
) -> Result<(), CommandError> {
    let mut out = BufWriter::new(io::stdout());
    let mut found = BTreeMap::<_, u64>::new();
    let mut missing = 0u64;
    for (shard_dir, trash) in shards {
        let kept = trash.entries().filter(|entry| entry.contents.reason != DiscardReason::Lost);
        let entries: Vec<_> = kept.filter(|entry| entry.contents.name == topic).collect();
        let mut remaining: Vec<_> =
            entries.iter().map(|entry| entry.contents.message_count()).collect();
        let is_pinned = |base| entries.iter().any(|entry| entry.pinned_log_range.contains(&base));
        visit_records(shard_dir, &is_pinned, &ProgressBar::hidden(), &mut |record| {
            // Entries overlap if a crash interrupted the deletion.
            let mut is_trashed = false;
            for (_, remaining) in entries
                .iter()
                .zip(&mut remaining)
                .filter(|(it, _)| trash.entry_contains(it, record))
            {
                *remaining = remaining.saturating_sub(1);
                is_trashed = true;
            }
            let Some(kind) = message_kind(record).filter(|_| is_trashed) else { return Ok(()) };
            *found.entry(kind_label(kind)).or_default() += 1;
            if kind == export_kind {
                let queue = Queue::new(topic, broker, record.header.queue.get());
                export_record(&mut out, queue, shard_dir.shard as u16, record)?;
            }
            Ok(())
        })?;
        missing = remaining.into_iter().fold(missing, u64::saturating_add);
    }
    out.flush()?;
    let summary = summarize_export(&Vec::from_iter(found), "trashed", topic, export_kind);
    if missing == 0 {
        return summary;
    }
    let message =
        format!("{} of {topic} in the trash could not be read", output::count(missing, "message"));
    Err(CommandError::new(
        message,
        "all others were read; `ringmq log verify` shows corrupt ranges",
    ))
}

/// Visits the intact records of the segments whose base matches `is_selected`.
fn visit_records(
    shard_dir: &ShardDirectory,
    is_selected: &dyn Fn(u64) -> bool,
    bar: &ProgressBar,
    visit: &mut dyn FnMut(&RecordRef<'_>) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let mut walk = LogWalker::new(shard_dir.log_identity, VerifyLevel::Everything);
    for (file, path) in shard_dir.segments.iter().filter(|(file, _)| is_selected(file.base)) {
        let mut visited = Ok(());
        let walked = scan::walk_segment(
            &mut walk,
            *file,
            path,
            &shard_dir.staging_ring_units,
            bar,
            &mut |event| {
                if let WalkEvent::Record { record, .. } = event {
                    visited = visit(&record);
                }
                if visited.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            },
        );
        visited?;
        // A running broker may have deleted the segment.
        if path.exists() {
            _ = walked?;
        }
    }
    Ok(())
}
