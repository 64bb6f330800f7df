//! `log truncated`: lists and exports the messages that a replica saved before it truncated its log.
//!
//! A file has the names of the topics that were created in the truncated part. The other names come
//! from the master of the replica set, if it is reachable.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};

use ringmq::Queue;
use ringmq_args::values::format_utc;
use ringmq_args::{ExportedMessageKind, GlobalOptions, ListTruncatedMessagesArgs};
use ringmq_commands::connect_admin;
use ringmq_inspect::record_json::JsonRecord;
use ringmq_offline::TruncatedFiles;
use ringmq_schema::record::{RecordKind, RecordRef};
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::output::{self, ListColumn, SCHEMA, epoch_ms};
use serde::Serialize;

use super::failure;

/// The messages of one topic and kind.
#[derive(Serialize)]
struct TruncatedTopicRow {
    topic: String,
    topic_id: u32,
    kind: &'static str,
    messages: u64,
    first_store_ms: i64,
    last_store_ms: i64,
}

const COLUMNS: &[ListColumn<TruncatedTopicRow>] = &[
    ListColumn::text("TOPIC", |row: &TruncatedTopicRow| row.topic.clone()),
    ListColumn::number("ID", |row: &TruncatedTopicRow| row.topic_id.to_string()).wide(),
    ListColumn::text("KIND", |row: &TruncatedTopicRow| row.kind.to_owned()),
    ListColumn::number("MESSAGES", |row: &TruncatedTopicRow| row.messages.to_string()),
    ListColumn::text("FIRST STORED", |row: &TruncatedTopicRow| format_utc(row.first_store_ms)),
    ListColumn::text("LAST STORED", |row: &TruncatedTopicRow| format_utc(row.last_store_ms)),
];

/// An exported message.
#[derive(Serialize)]
struct ExportLine<'a> {
    schema: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliver_ms: Option<u64>,
    #[serde(flatten)]
    record: JsonRecord<'a>,
}

pub(super) async fn run(
    args: &ListTruncatedMessagesArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let truncated = TruncatedFiles::find(&args.dir).map_err(failure)?;
    let mut names = BTreeMap::new();
    let mut unreachable = None;
    if let Some(broker) = truncated.broker.as_ref().filter(|_| !truncated.files.is_empty()) {
        match topic_names(broker, global).await {
            Ok(known) => names = known,
            Err(failure) => {
                print_note(&format!(
                    "topics whose names are unknown go by their ids: {}",
                    failure.message
                ));
                unreachable = Some(failure);
            }
        }
    }
    let broker = truncated.broker.as_deref().unwrap_or("unknown");
    let from_ms = args.from.and_then(|from| from.time()).map_or(i64::MIN, |at| epoch_ms(at) as i64);
    let mut rows = BTreeMap::new();
    let mut out = BufWriter::new(io::stdout());
    let corrupt = truncated.visit_records(&mut |shard, record, name| {
        let topic_id = record.header.topic.get();
        let store_ms = record.header.store_ms.get();
        let Some(kind) = message_kind(record).filter(|_| store_ms >= from_ms) else {
            return Ok(());
        };
        let topic =
            name.or(names.get(&topic_id)).cloned().unwrap_or_else(|| placeholder_name(topic_id));
        let row =
            rows.entry((topic.clone(), topic_id, kind)).or_insert_with(|| TruncatedTopicRow {
                topic,
                topic_id,
                kind: kind_label(kind),
                messages: 0,
                first_store_ms: store_ms,
                last_store_ms: store_ms,
            });
        row.messages += 1;
        row.first_store_ms = row.first_store_ms.min(store_ms);
        row.last_store_ms = row.last_store_ms.max(store_ms);
        if kind == args.kind && args.export.as_ref().is_some_and(|topic| row.matches_topic(topic)) {
            let queue = Queue::new(row.topic.as_str(), broker, record.header.queue.get());
            export_record(&mut out, queue, shard, record)?;
        }
        Ok(())
    });
    let corrupt = corrupt.map_err(failure)?;
    out.flush()?;
    let rows: Vec<TruncatedTopicRow> = rows.into_values().collect();
    let shown = match &args.export {
        // Without the names, a topic that is not found may have messages all the same.
        Some(topic) => {
            let of_topic = rows.iter().filter(|row| row.matches_topic(topic));
            let found: Vec<_> = of_topic.map(|row| (row.kind, row.messages)).collect();
            summarize_export(&found, "truncated", topic, args.kind)
                .map_err(|it| unreachable.unwrap_or(it))
        }
        None => output::list(global.output, "truncated", &rows, COLUMNS),
    };
    if corrupt.is_empty() {
        return shown;
    }
    let advice = "all other messages were read; another replica may have saved these too";
    Err(CommandError::new(corrupt.join("; "), advice))
}

impl TruncatedTopicRow {
    fn matches_topic(&self, topic: &str) -> bool {
        self.topic == topic || placeholder_name(self.topic_id) == topic
    }
}

/// Placeholder for a topic whose name is unknown. No real name has a colon.
fn placeholder_name(topic_id: u32) -> String {
    format!("id:{topic_id}")
}

pub(super) fn message_kind(record: &RecordRef<'_>) -> Option<ExportedMessageKind> {
    match RecordKind::from_code(record.header.prefix.kind)? {
        RecordKind::Message => Some(ExportedMessageKind::Normal),
        RecordKind::Timer => Some(ExportedMessageKind::Delayed),
        RecordKind::Half => Some(ExportedMessageKind::Half),
        _ => None,
    }
}

pub(super) fn kind_label(kind: ExportedMessageKind) -> &'static str {
    match kind {
        ExportedMessageKind::Normal => "normal",
        ExportedMessageKind::Delayed => "delayed",
        ExportedMessageKind::Half => "half",
    }
}

async fn topic_names(
    broker: &str,
    global: &GlobalOptions,
) -> Result<BTreeMap<u32, String>, CommandError> {
    let topics = connect_admin(global).await?.topics_of(broker).await?;
    Ok(topics.into_iter().map(|topic| (topic.id, topic.name)).collect())
}

pub(super) fn export_record(
    out: &mut impl Write,
    queue: Queue,
    shard: u16,
    stored: &RecordRef<'_>,
) -> io::Result<()> {
    match ringmq::gateway::stored_record(queue, shard, stored.bytes.to_vec()) {
        Ok(record) => {
            let deliver_ms = record.deliver_at().map(epoch_ms);
            let line = ExportLine { schema: SCHEMA, deliver_ms, record: JsonRecord::new(&record) };
            serde_json::to_writer(&mut *out, &line)?;
            out.write_all(b"\n")?;
        }
        // The producer sent a malformed message, which no consumer could have read.
        Err(error) => {
            let id = ringmq::MessageId(stored.header.message_id);
            print_note(&format!("message {id} is malformed, and is not exported: {error}"));
        }
    }
    Ok(())
}

/// Reports the messages of the topic that an export skipped, and fails if it exported none. `found`
/// has the message counts by kind.
pub(super) fn summarize_export(
    found: &[(&str, u64)],
    state: &str,
    topic: &str,
    kind: ExportedMessageKind,
) -> Result<(), CommandError> {
    let exported = kind_label(kind);
    if kind != ExportedMessageKind::Normal {
        print_note(&format!(
            "`ringmq topic produce` delivers {exported} messages at once, as normal ones"
        ));
    }
    for (kind, messages) in found.iter().filter(|(kind, _)| *kind != exported) {
        let messages = output::count(*messages, &format!("{kind} message"));
        print_note(&format!("not exported without --kind {kind}: {messages}"));
    }
    if found.iter().any(|(kind, _)| *kind == exported) {
        return Ok(());
    }
    let message =
        format!("found no {state} {exported} message of {}", output::sanitize_line(topic, 140));
    Err(CommandError::not_found(
        message,
        "the same command without --export lists topics and kinds",
    ))
}
