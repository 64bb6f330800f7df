//! `log truncated`: lists and exports the messages that a replica saved before it truncated its log.
//!
//! The files have topic ids only. Names come from the master of the replica set, if it can be reached.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use ringmq::Queue;
use ringmq_schema::record::{self, Kind, RecordRef};
use serde::Serialize;

use super::directory::{Directory, IDENTITY, failure, shard_number};
use crate::args::{Global, Truncated, TruncatedKind};
use crate::commands::admin;
use crate::failure::{Failure, note};
use crate::output::{self, Column, SCHEMA, epoch_ms, utc};
use crate::record_format::JsonRecord;

/// The messages of one topic and kind.
#[derive(Serialize)]
struct Row {
    topic: String,
    topic_id: u32,
    kind: &'static str,
    messages: u64,
    first_store_ms: i64,
    last_store_ms: i64,
}

const COLUMNS: &[Column<Row>] = &[
    Column::text("TOPIC", |row: &Row| row.topic.clone()),
    Column::number("ID", |row: &Row| row.topic_id.to_string()).wide(),
    Column::text("KIND", |row: &Row| row.kind.to_owned()),
    Column::number("MESSAGES", |row: &Row| row.messages.to_string()),
    Column::text("FIRST STORED", |row: &Row| utc(row.first_store_ms)),
    Column::text("LAST STORED", |row: &Row| utc(row.last_store_ms)),
];

/// An exported message.
#[derive(Serialize)]
struct Line<'a> {
    schema: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliver_ms: Option<u64>,
    #[serde(flatten)]
    record: JsonRecord<'a>,
}

pub(super) async fn run(args: &Truncated, global: &Global) -> Result<(), Failure> {
    let identity = Directory::find(&args.dir)?.identity;
    let Some(identity) = identity.filter(|_| args.dir.join(IDENTITY).exists()) else {
        let message = format!("{} has no {IDENTITY}", args.dir.display());
        return Err(Failure::usage(message, "name the data directory, not the folder of a shard"));
    };
    let (broker, files) = (identity.broker.as_str(), files(&args.dir.join("truncated"))?);
    let names = if files.is_empty() { BTreeMap::new() } else { topic_names(broker, global).await };
    let from_ms = args.from.and_then(|from| from.time()).map_or(i64::MIN, |at| epoch_ms(at) as i64);
    let (mut rows, mut out) = (BTreeMap::new(), BufWriter::new(io::stdout()));
    let corrupt = read(&files, &mut |shard, record| {
        let (topic_id, store_ms) = (record.header.topic.get(), record.header.store_ms.get());
        let Some(kind) = kind_of(record).filter(|_| store_ms >= from_ms) else { return Ok(()) };
        let row = rows.entry((topic_id, kind)).or_insert_with(|| Row {
            topic: names.get(&topic_id).cloned().unwrap_or_else(|| unnamed(topic_id)),
            topic_id,
            kind: name_of(kind),
            messages: 0,
            first_store_ms: store_ms,
            last_store_ms: store_ms,
        });
        row.messages += 1;
        row.first_store_ms = row.first_store_ms.min(store_ms);
        row.last_store_ms = row.last_store_ms.max(store_ms);
        if kind == args.kind && args.export.as_ref().is_some_and(|topic| row.is_of(topic)) {
            let queue = Queue::new(row.topic.as_str(), broker, record.header.queue.get());
            export(&mut out, queue, shard, record)?;
        }
        Ok(())
    })?;
    out.flush()?;
    let rows: Vec<Row> = rows.into_values().collect();
    let shown = match &args.export {
        Some(topic) => summarize(&rows, topic, name_of(args.kind)),
        None => output::list(global.output, "truncated", &rows, COLUMNS),
    };
    if corrupt.is_empty() {
        return shown;
    }
    let advice = "all other messages were read; another replica may have saved these too";
    Err(Failure::new(corrupt.join("; "), advice))
}

impl Row {
    fn is_of(&self, topic: &str) -> bool {
        self.topic == topic || unnamed(self.topic_id) == topic
    }
}

/// Stands for a topic whose name is unknown. No name has a colon.
fn unnamed(topic_id: u32) -> String {
    format!("id:{topic_id}")
}

fn kind_of(record: &RecordRef<'_>) -> Option<TruncatedKind> {
    match Kind::from_code(record.header.prefix.kind)? {
        Kind::Message => Some(TruncatedKind::Normal),
        Kind::Timer => Some(TruncatedKind::Delayed),
        Kind::Half => Some(TruncatedKind::Half),
        _ => None,
    }
}

fn name_of(kind: TruncatedKind) -> &'static str {
    match kind {
        TruncatedKind::Normal => "normal",
        TruncatedKind::Delayed => "delayed",
        TruncatedKind::Half => "half",
    }
}

/// The complete files with their shards, in the order of each log.
fn files(folder: &Path) -> Result<Vec<(u16, PathBuf)>, Failure> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| failure(folder, &error))?,
    };
    let shard_of = |path: &Path| {
        let name = path.file_name()?.to_str()?.strip_suffix(".records")?;
        u16::try_from(shard_number(name.rsplitn(3, '-').last()?)?).ok()
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.map_err(|error| failure(folder, &error))?.path();
        files.extend(shard_of(&path).map(|shard| (shard, path)));
    }
    files.sort();
    Ok(files)
}

async fn topic_names(broker: &str, global: &Global) -> BTreeMap<u32, String> {
    let topics = async { Ok::<_, Failure>(admin(global).await?.topics_of(broker).await?) };
    let topics = topics.await.unwrap_or_else(|failure| {
        note(&format!("topics go by their ids, because names are unknown: {}", failure.message));
        Vec::new()
    });
    topics.into_iter().map(|topic| (topic.id, topic.name)).collect()
}

type Visit<'a> = dyn FnMut(u16, &RecordRef<'_>) -> Result<(), Failure> + 'a;

/// Visits each intact record once. Returns what is corrupt.
fn read(files: &[(u16, PathBuf)], visit: &mut Visit<'_>) -> Result<Vec<String>, Failure> {
    // A truncation that is repeated after a crash saves some messages again.
    let (mut seen, mut corrupt) = (HashSet::new(), Vec::new());
    for (shard, path) in files {
        let bytes = fs::read(path).map_err(|error| failure(path, &error))?;
        let (mut at, mut skipped) = (0, 0);
        while at < bytes.len() {
            let found = record::read_one(&bytes, at).ok().and_then(|(_, found)| found);
            // Without a valid header, a body that looks like a record could be taken for the next one.
            let Some(found) = found.filter(|found| found.check_header().is_ok()) else { break };
            at += found.bytes.len();
            let header = found.header;
            if found.check_payload().is_err() {
                skipped += found.bytes.len();
            } else if seen.insert((*shard, header.position.get(), header.header_checksum.get())) {
                visit(*shard, &found)?;
            }
        }
        skipped += bytes.len() - at;
        if skipped > 0 {
            corrupt.push(format!("{} is corrupt: {skipped} bytes were skipped", path.display()));
        }
    }
    Ok(corrupt)
}

fn export(
    out: &mut impl Write,
    queue: Queue,
    shard: u16,
    stored: &RecordRef<'_>,
) -> Result<(), Failure> {
    match ringmq::gateway::stored_record(queue, shard, stored.bytes.to_vec()) {
        Ok(record) => {
            let deliver_ms = record.deliver_at().map(epoch_ms);
            let line = Line { schema: SCHEMA, deliver_ms, record: JsonRecord::new(&record) };
            serde_json::to_writer(&mut *out, &line).map_err(io::Error::from)?;
            out.write_all(b"\n")?;
        }
        // Its producer sent it so, and no consumer could have read it.
        Err(why) => {
            let id = ringmq::MessageId(stored.header.message_id);
            note(&format!("message {id} is malformed, and is not exported: {why}"));
        }
    }
    Ok(())
}

/// Says what an export has left out of its topic, and fails if that is everything.
fn summarize(rows: &[Row], topic: &str, exported: &str) -> Result<(), Failure> {
    let of_topic = || rows.iter().filter(|row| row.is_of(topic));
    for Row { kind, messages, .. } in of_topic().filter(|row| row.kind != exported) {
        let messages = output::count(*messages, &format!("{kind} message"));
        note(&format!("not exported without --kind {kind}: {messages}"));
    }
    if of_topic().any(|row| row.kind == exported) {
        return Ok(());
    }
    let message = format!("found no truncated {exported} message of {}", output::line(topic, 140));
    Err(Failure::not_found(message, "the same command without --export lists topics and kinds"))
}
