//! `log truncated`: lists and exports the messages that a replica saved before it truncated its log.
//!
//! A file names the topics that were created in the truncated part. The master of the replica set names
//! the others, if it can be reached.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use ringmq::Queue;
use ringmq_args::values::utc;
use ringmq_args::{Global, Truncated, TruncatedKind};
use ringmq_broker::file_names::{IDENTITY, TRUNCATED};
use ringmq_commands::admin;
use ringmq_core::offline::topic_in;
use ringmq_inspect::record_json::JsonRecord;
use ringmq_schema::record::{self, Kind, RecordRef};
use ringmq_terminal::failure::{Failure, note};
use ringmq_terminal::output::{self, Column, SCHEMA, epoch_ms};
use serde::Serialize;

use super::directory::{failure, identity, shard_number};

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
    let (broker, files) = find(&args.dir)?;
    let (mut names, mut unreachable) = (BTreeMap::new(), None);
    if let Some(broker) = broker.as_ref().filter(|_| !files.is_empty()) {
        match topic_names(broker, global).await {
            Ok(known) => names = known,
            Err(failure) => {
                note(&format!(
                    "topics whose names are unknown go by their ids: {}",
                    failure.message
                ));
                unreachable = Some(failure);
            }
        }
    }
    let broker = broker.as_deref().unwrap_or("unknown");
    let from_ms = args.from.and_then(|from| from.time()).map_or(i64::MIN, |at| epoch_ms(at) as i64);
    let (mut rows, mut out) = (BTreeMap::new(), BufWriter::new(io::stdout()));
    let corrupt = read(&files, &mut |shard, record, name| {
        let (topic_id, store_ms) = (record.header.topic.get(), record.header.store_ms.get());
        let Some(kind) = kind_of(record).filter(|_| store_ms >= from_ms) else { return Ok(()) };
        let topic = name.or(names.get(&topic_id)).cloned().unwrap_or_else(|| unnamed(topic_id));
        let row = rows.entry((topic.clone(), topic_id, kind)).or_insert_with(|| Row {
            topic,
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
        // Without the names, a topic that is not found may have messages all the same.
        Some(topic) => {
            let of_topic = rows.iter().filter(|row| row.is_of(topic));
            let found: Vec<_> = of_topic.map(|row| (row.kind, row.messages)).collect();
            summarize(&found, "truncated", topic, args.kind).map_err(|it| unreachable.unwrap_or(it))
        }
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

pub(super) fn kind_of(record: &RecordRef<'_>) -> Option<TruncatedKind> {
    match Kind::from_code(record.header.prefix.kind)? {
        Kind::Message => Some(TruncatedKind::Normal),
        Kind::Timer => Some(TruncatedKind::Delayed),
        Kind::Half => Some(TruncatedKind::Half),
        _ => None,
    }
}

pub(super) fn name_of(kind: TruncatedKind) -> &'static str {
    match kind {
        TruncatedKind::Normal => "normal",
        TruncatedKind::Delayed => "delayed",
        TruncatedKind::Half => "half",
    }
}

/// Complete files with their shards, in the order of each log.
type Files = Vec<(u16, PathBuf)>;

fn files(folder: &Path) -> Result<Files, Failure> {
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

/// The name of the broker, if this is its data directory, and the files.
fn find(path: &Path) -> Result<(Option<String>, Files), Failure> {
    if path.is_dir()
        && let Some(identity) = identity(path)?
    {
        return Ok((Some(identity.broker), files(&path.join(TRUNCATED))?));
    }
    let files = if path.is_dir() { files(path)? } else { Vec::new() };
    if files.is_empty() {
        let message = format!("{} is no folder with {IDENTITY} or saved messages", path.display());
        let advice = "name the data directory of a replica, or a copy of its folder `truncated`";
        return Err(Failure::not_found(message, advice));
    }
    Ok((None, files))
}

async fn topic_names(broker: &str, global: &Global) -> Result<BTreeMap<u32, String>, Failure> {
    let topics = admin(global).await?.topics_of(broker).await?;
    Ok(topics.into_iter().map(|topic| (topic.id, topic.name)).collect())
}

/// Takes a shard, a record of it, and the name of its topic if the file has that.
type Visit<'a> = dyn FnMut(u16, &RecordRef<'_>, Option<&String>) -> Result<(), Failure> + 'a;

/// Visits each intact message once. Returns what is corrupt.
fn read(files: &Files, visit: &mut Visit<'_>) -> Result<Vec<String>, Failure> {
    // A truncation that is repeated after a crash saves some messages again.
    let (mut seen, mut corrupt) = (HashSet::new(), Vec::new());
    for (shard, path) in files {
        let bytes = fs::read(path).map_err(|error| failure(path, &error))?;
        let (mut names, mut skipped) = (BTreeMap::new(), bytes.len());
        for found in intact(&bytes) {
            let header = found.header;
            skipped -= found.bytes.len();
            names.extend(topic_in(&found));
            if seen.insert((*shard, header.position.get(), header.header_checksum.get())) {
                visit(*shard, &found, names.get(&header.topic.get()))?;
            }
        }
        if bytes.is_empty() {
            corrupt.push(format!("{} is empty", path.display()));
        } else if skipped > 0 {
            corrupt.push(format!("{} is corrupt: {skipped} bytes were skipped", path.display()));
        }
    }
    Ok(corrupt)
}

/// The records with valid checksums, also those after corrupt bytes.
fn intact(bytes: &[u8]) -> Vec<RecordRef<'_>> {
    let (mut all, mut at) = (Vec::new(), 0);
    while at < bytes.len() {
        // A header has its length twice. Where both agree, no record is looked for in the body.
        let Ok((next, Some(found))) = record::read_one(bytes, at) else {
            at += record::ALIGNMENT;
            continue;
        };
        if found.check_header().is_ok() && found.check_payload().is_ok() {
            all.push(found);
        }
        at = next;
    }
    all
}

pub(super) fn export(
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
/// `found` has the numbers of its messages by kind.
pub(super) fn summarize(
    found: &[(&str, u64)],
    state: &str,
    topic: &str,
    kind: TruncatedKind,
) -> Result<(), Failure> {
    let exported = name_of(kind);
    if kind != TruncatedKind::Normal {
        note(&format!(
            "`ringmq topic produce` delivers {exported} messages at once, as normal ones"
        ));
    }
    for (kind, messages) in found.iter().filter(|(kind, _)| *kind != exported) {
        let messages = output::count(*messages, &format!("{kind} message"));
        note(&format!("not exported without --kind {kind}: {messages}"));
    }
    if found.iter().any(|(kind, _)| *kind == exported) {
        return Ok(());
    }
    let message = format!("found no {state} {exported} message of {}", output::line(topic, 140));
    Err(Failure::not_found(message, "the same command without --export lists topics and kinds"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::record::RecordHeader;
    use ringmq_schema::zerocopy::IntoBytes;

    #[test]
    fn any_flipped_bit_or_cut_costs_only_the_records_that_it_touches() {
        let stored = |queue: u8| {
            let payload = [queue; 40];
            let mut header = RecordHeader::new(Kind::Message, payload.len());
            header.payload_checksum = ringmq_schema::checksum::crc32(&payload).into();
            header.seal();
            [header.as_bytes(), &payload].concat()
        };
        let (file, length) = ([0, 1, 2].map(stored).concat(), stored(0).len());
        let found = |bytes: &[u8]| -> Vec<usize> {
            intact(bytes).iter().map(|record| record.payload[0].into()).collect()
        };
        for bit in 0..file.len() * 8 {
            let (mut flipped, hit) = (file.clone(), bit / 8 / length);
            flipped[bit / 8] ^= 1 << (bit % 8);
            let others: Vec<_> = (0..3).filter(|number| *number != hit).collect();
            assert_eq!(found(&flipped), others, "bit {bit}");
            assert_eq!(found(&file[..bit / 8]), others[..hit], "bit {bit}");
        }
    }
}
