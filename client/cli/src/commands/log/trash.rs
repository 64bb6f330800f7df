//! `log trash`: lists and exports the trash from a broker's segments, also while it runs.
//!
//! Invariant: an export that finds fewer messages than the entries name fails, after it has written
//! the others.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write as _};
use std::ops::ControlFlow;

use indicatif::ProgressBar;
use ringmq::Queue;
use ringmq_args::values::utc;
use ringmq_args::{Global, LogTrash, TruncatedKind};
use ringmq_core::Format;
use ringmq_core::offline::{Check, Event, TrashEntry, TrashScan, Walk};
use ringmq_schema::record::RecordRef;
use ringmq_terminal::failure::{Failure, note};
use ringmq_terminal::output::{self, Column};
use serde::Serialize;

use super::directory::{Directory, ShardFolder};
use super::scan;
use super::truncated::{export, kind_of, name_of, summarize};

#[derive(Serialize)]
struct Row {
    shard: u32,
    kind: &'static str,
    name: String,
    reason: &'static str,
    messages: u64,
    trashed_ms: i64,
    committed: Vec<CommittedRow>,
}

/// `name` is the group in the entry of a topic, and the topic in that of a group.
#[derive(Serialize)]
struct CommittedRow {
    name: String,
    queue: u32,
    offset: u64,
}

const COLUMNS: &[Column<Row>] = &[
    Column::text("NAME", |row: &Row| row.name.clone()),
    Column::text("KIND", |row: &Row| row.kind.to_owned()),
    Column::number("SHARD", |row: &Row| row.shard.to_string()),
    Column::text("REASON", |row: &Row| row.reason.to_owned()),
    Column::number("MESSAGES", |row: &Row| row.messages.to_string()),
    Column::number("OFFSETS", |row: &Row| row.committed.len().to_string()),
    Column::text("TRASHED AT", |row: &Row| utc(row.trashed_ms)),
];

pub(super) fn run(args: &LogTrash, global: &Global) -> Result<(), Failure> {
    let directory = Directory::find(&args.dir)?;
    if directory.identity.as_ref().is_some_and(|it| it.format < Format::METADATA.0) {
        note(
            "this directory has stored no trash. If `ringmq trash ls` shows some, run \
             `ringmq cluster finalize` before the broker restarts, and repeat this command",
        );
    }
    let bar = scan::bar(directory.bytes(), global.quiet);
    let mut shards = Vec::new();
    for folder in &directory.shards {
        let mut trash = TrashScan::default();
        read(folder, &|_| true, &bar, &mut |record| {
            trash.take(record);
            Ok(())
        })?;
        shards.push((folder, trash));
    }
    bar.finish_and_clear();
    let shown = if let Some(topic) = &args.export {
        let broker = directory.identity.as_ref().map_or("unknown", |identity| &identity.broker);
        export_topic(&shards, broker, topic, args.kind)
    } else {
        let rows = shards
            .iter()
            .flat_map(|(folder, trash)| trash.entries().map(|it| row(folder.shard, it)));
        output::list(global.output, "trash", &rows.collect::<Vec<_>>(), COLUMNS)
    };
    match directory.shards.iter().find(|folder| folder.missing) {
        Some(folder) => Err(Failure::new(
            format!("{} is missing", folder.path.display()),
            "the trash of the other shards was read",
        )),
        None => shown,
    }
}

fn row(shard: u32, entry: &TrashEntry) -> Row {
    let what = &entry.what;
    let committed = what.offsets.iter().map(|it| CommittedRow {
        name: it.name.clone(),
        queue: it.queue,
        offset: it.offset,
    });
    Row {
        shard,
        kind: if what.object.is_group() { "group" } else { "topic" },
        name: what.name.clone(),
        reason: what.reason.label(),
        messages: what.messages(),
        trashed_ms: entry.at_ms,
        committed: committed.collect(),
    }
}

fn export_topic(
    shards: &[(&ShardFolder, TrashScan)],
    broker: &str,
    topic: &str,
    wanted: TruncatedKind,
) -> Result<(), Failure> {
    let mut out = BufWriter::new(io::stdout());
    let mut found = BTreeMap::<_, u64>::new();
    let mut missing = 0u64;
    for (folder, trash) in shards {
        let entries: Vec<_> = trash.entries().filter(|entry| entry.what.name == topic).collect();
        let mut left: Vec<_> = entries.iter().map(|entry| entry.what.messages()).collect();
        let is_pinned = |base| entries.iter().any(|entry| entry.pinned.contains(&base));
        read(folder, &is_pinned, &ProgressBar::hidden(), &mut |record| {
            // Entries overlap if a crash interrupted the deletion.
            let mut is_trashed = false;
            for (_, left) in entries.iter().zip(&mut left).filter(|(it, _)| trash.is_in(it, record))
            {
                *left = left.saturating_sub(1);
                is_trashed = true;
            }
            let Some(kind) = kind_of(record).filter(|_| is_trashed) else { return Ok(()) };
            *found.entry(name_of(kind)).or_default() += 1;
            if kind == wanted {
                let queue = Queue::new(topic, broker, record.header.queue.get());
                export(&mut out, queue, folder.shard as u16, record)?;
            }
            Ok(())
        })?;
        missing = left.into_iter().fold(missing, u64::saturating_add);
    }
    out.flush()?;
    let summary = summarize(&Vec::from_iter(found), "trashed", topic, wanted);
    if missing == 0 {
        return summary;
    }
    let message =
        format!("{} of {topic} in the trash could not be read", output::count(missing, "message"));
    Err(Failure::new(message, "all others were read; `ringmq log verify` shows corrupt ranges"))
}

/// Visits the intact records of the segments whose bases are wanted.
fn read(
    folder: &ShardFolder,
    is_wanted: &dyn Fn(u64) -> bool,
    bar: &ProgressBar,
    visit: &mut dyn FnMut(&RecordRef<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut walk = Walk::new(folder.log, Check::Everything);
    for (file, path) in folder.segments.iter().filter(|(file, _)| is_wanted(file.base)) {
        let mut visited = Ok(());
        let walked = scan::segment(&mut walk, *file, path, &folder.staged, bar, &mut |event| {
            if let Event::Record { record, .. } = event {
                visited = visit(&record);
            }
            if visited.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        visited?;
        // A running broker may have deleted the segment.
        if path.exists() {
            _ = walked?;
        }
    }
    Ok(())
}
