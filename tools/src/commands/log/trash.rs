//! `log trash`: lists and exports the trash from a broker's segments, also while it runs.
//!
//! Invariant: an export that finds fewer messages than the trash entries count fails, after it has
//! written the others.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write as _};

use ringmq::Queue;
use ringmq_args::values::format_utc;
use ringmq_args::{ExportedMessageKind, GlobalOptions, LogTrashArgs};
use ringmq_core::offline::TrashEntry;
use ringmq_offline::ShardTrash;
use ringmq_offline::directory::LogDirectory;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, ListColumn};
use serde::Serialize;

use super::truncated::{export_record, kind_label, message_kind, summarize_export};
use super::{failure, reporter};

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
    let directory = LogDirectory::find(&args.dir, reporter(global)).map_err(failure)?;
    let shards = ShardTrash::read_all(&directory, reporter(global)).map_err(failure)?;
    let shown = if let Some(topic) = &args.export {
        let broker = directory.identity.as_ref().map_or("unknown", |identity| &identity.broker);
        export_topic(&shards, broker, topic, args.kind)
    } else {
        let rows = shards
            .iter()
            .flat_map(|shard| shard.trash.entries().map(|it| trash_row(shard.directory.shard, it)));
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
    shards: &[ShardTrash<'_>],
    broker: &str,
    topic: &str,
    export_kind: ExportedMessageKind,
) -> Result<(), CommandError> {
    let mut out = BufWriter::new(io::stdout());
    let mut found = BTreeMap::<_, u64>::new();
    let mut missing = 0u64;
    for shard in shards {
        let unread = shard.visit_topic(topic, &mut |record| {
            let Some(kind) = message_kind(record) else { return Ok(()) };
            *found.entry(kind_label(kind)).or_default() += 1;
            if kind == export_kind {
                let queue = Queue::new(topic, broker, record.header.queue.get());
                export_record(&mut out, queue, shard.directory.shard as u16, record)?;
            }
            Ok(())
        });
        missing = missing.saturating_add(unread.map_err(failure)?);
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
