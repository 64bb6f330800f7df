//! `message`: finds messages by id, key and queue.

use std::io::{self, Write as _};

use ringmq::{Admin, KeyQuery, MessageRef, Queue, Record};
use ringmq_args::values::QueuePositionArg;
use ringmq_args::values::format_utc;
use ringmq_args::{GlobalOptions, MessageFindArgs, MessageGetArgs, MessagePrintArgs, MessageVerb};
use ringmq_inspect::record_format::RecordFormat;
use ringmq_inspect::record_json::JsonRecord;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, ListColumn, OutputFormat, epoch_ms};
use serde::Serialize;

use super::dlq::resend_records;
use super::offline::{self, OfflineBrokers};
use super::{CLOSE_TIMEOUT, close_client, connect};

/// Longest body in a listing, in characters.
const BODY_CHARACTERS: usize = 40;
/// Number of records per request.
const PULL_RECORDS: usize = 1024;

pub(super) async fn run(verb: &MessageVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    let client = connect(global).await?;
    let admin = client.admin();
    match verb {
        MessageVerb::Get(args) => get(args, &admin, global).await,
        MessageVerb::Find(args) => find_by_key(args, &admin, global).await,
        MessageVerb::Resend { id } => {
            let record = find_by_id(None, id, &admin, global).await?;
            let sent = resend_records(&client, std::slice::from_ref(&record), global).await;
            close_client(&client, CLOSE_TIMEOUT, sent.map(drop)).await?;
            global.print_status(format_args!("resent {}", record.message_id()));
            Ok(())
        }
        MessageVerb::Trace { id } => super::trace::run(id, &admin, global).await,
        MessageVerb::Print(args) => print_queue(args, &admin, global).await,
    }
}

async fn get(
    args: &MessageGetArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let record = find_by_id(args.topic.as_deref(), &args.id, admin, global).await?;
    match (&args.format, global.output) {
        (_, OutputFormat::Json) => output::json("message", &JsonRecord::new(&record)),
        (Some(format), _) => write_formatted(&[record], format),
        (None, _) => output::print(&describe_record(&record)),
    }
}

async fn find_by_id(
    topic: Option<&str>,
    id: &MessageRef,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<Record, CommandError> {
    let request = async || admin.message(topic, id.clone()).await;
    let mut failure = match offline::query_waiting_out_silent_brokers(admin, global, request).await
    {
        Err(failure) if failure.exit == CommandExit::NotFound => failure,
        result => return result,
    };
    failure.advice = "use an id as `ringmq topic consume -f %i` or `-o json` prints it; expired messages are deleted"
            .to_owned();
    let mut offline = OfflineBrokers::in_cluster(admin).await?;
    if let MessageRef::Stored(stored) = id {
        offline.retain_only(&stored.broker);
    }
    Err(offline.not_found_to_unreachable(failure))
}

async fn find_by_key(
    args: &MessageFindArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let mut query = KeyQuery::new(args.key.as_str()).most(args.max as usize);
    if let Some(from) = args.from.and_then(QueuePositionArg::time) {
        query = query.from(from);
    }
    if let Some(until) = args.until.and_then(QueuePositionArg::time) {
        query = query.until(until);
    }
    let request = async || admin.find_messages(&args.topic, query.clone()).await;
    let found = offline::query_waiting_out_silent_brokers(admin, global, request).await?;
    let offline = OfflineBrokers::with_topic(&args.topic, admin).await?;
    if found.unreadable > 0 && !found.records.is_empty() {
        eprintln!("{}", unreadable_warning(found.unreadable));
    }
    if found.records.is_empty() {
        // An unreadable part of the log may have the message, so this is not "not found".
        return Err(match found.unreadable {
            0 => offline.not_found_to_unreachable(CommandError::not_found(
                format!("no message of {} has the key {}", args.topic, args.key),
                "use an earlier --from, or another key",
            )),
            unreadable => CommandError::new(
                unreadable_warning(unreadable),
                "`ringmq log verify` on the broker's host shows the corrupt ranges",
            ),
        });
    }
    offline.warn("messages there are not searched");
    print_records(&found.records, args.format.as_ref(), global.output)
}

fn print_records(
    records: &[Record],
    format: Option<&RecordFormat>,
    form: OutputFormat,
) -> Result<(), CommandError> {
    match (format, form) {
        (_, OutputFormat::Json) => {
            let rows: Vec<JsonRecord<'_>> = records.iter().map(JsonRecord::new).collect();
            output::json("messages", &rows)
        }
        (Some(format), _) => write_formatted(records, format),
        (None, form) => {
            let rows: Vec<MessageRow> = records.iter().map(message_row).collect();
            output::list(form, "messages", &rows, COLUMNS)
        }
    }
}

async fn print_queue(
    args: &MessagePrintArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let queue = resolve_queue(args, admin, global).await?;
    let mut offset = admin.find_offset(&queue, args.from.to_seek()).await?;
    let mut records: Vec<Record> = Vec::new();
    while (records.len() as u64) < args.count {
        let remaining = usize::try_from(args.count - records.len() as u64).unwrap_or(usize::MAX);
        let pulled = admin.pull(&queue, offset, remaining.min(PULL_RECORDS)).await?;
        if pulled.next_offset == offset {
            break;
        }
        offset = pulled.next_offset;
        records.extend(pulled.records);
    }
    print_records(&records, args.format.as_ref(), global.output)
}

/// Returns the queue with this number, if exactly one broker has it.
async fn resolve_queue(
    args: &MessagePrintArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<Queue, CommandError> {
    let MessagePrintArgs { topic, queue, broker, .. } = args;
    let stats = offline::query_waiting_out_silent_brokers(admin, global, async || {
        admin.topic_stats(topic).await
    })
    .await?;
    let mut found: Vec<Queue> = stats.into_iter().map(|stats| stats.queue).collect();
    found.retain(|q| q.id == *queue && broker.as_ref().is_none_or(|b| **b == *q.broker));
    found.dedup();
    match found.as_slice() {
        [one] => Ok(one.clone()),
        [] => {
            let mut offline = OfflineBrokers::with_topic(topic, admin).await?;
            if let Some(broker) = broker {
                offline.retain_only(broker);
            }
            Err(offline.not_found_to_unreachable(CommandError::not_found(
                format!("no broker has queue {queue} of the topic {topic}"),
                format!("`ringmq topic route {topic}` shows the brokers and queues of the topic"),
            )))
        }
        several => {
            let names: Vec<&str> = several.iter().map(|queue| &*queue.broker).collect();
            Err(CommandError::usage(
                format!("several brokers have queue {queue} of {topic}: {}", names.join(", ")),
                "choose one of them with --broker",
            ))
        }
    }
}

fn unreadable_warning(unreadable: u64) -> String {
    let parts = output::count(unreadable, "part");
    format!("{parts} of the log could not be read: messages with the key may be missing")
}

fn write_formatted(records: &[Record], format: &RecordFormat) -> Result<(), CommandError> {
    let mut text = Vec::new();
    records.iter().for_each(|record| format.write(record, &mut text));
    let mut out = io::stdout().lock();
    out.write_all(&text)?;
    out.flush()?;
    Ok(())
}

#[derive(Serialize)]
struct MessageRow {
    stored_ms: u64,
    broker: String,
    queue: u32,
    offset: u64,
    message_id: String,
    stored_id: String,
    keys: String,
    tag: String,
    body: String,
}

const COLUMNS: &[ListColumn<MessageRow>] = &[
    ListColumn::text("STORED AT", |row: &MessageRow| format_utc(row.stored_ms as i64)),
    ListColumn::text("BROKER", |row: &MessageRow| row.broker.clone()),
    ListColumn::number("QUEUE", |row: &MessageRow| row.queue.to_string()),
    ListColumn::number("OFFSET", |row: &MessageRow| row.offset.to_string()),
    ListColumn::text("MESSAGE ID", |row: &MessageRow| row.message_id.clone()),
    ListColumn::text("STORED ID", |row: &MessageRow| row.stored_id.clone()).wide(),
    ListColumn::text("TAG", |row: &MessageRow| row.tag.clone()).wide(),
    ListColumn::text("KEYS", |row: &MessageRow| row.keys.clone()).wide(),
    ListColumn::text("BODY", |row: &MessageRow| row.body.clone()),
];

fn message_row(record: &Record) -> MessageRow {
    MessageRow {
        stored_ms: epoch_ms(record.stored_at()),
        broker: record.queue().broker.to_string(),
        queue: record.queue().id,
        offset: record.offset(),
        message_id: record.message_id().to_string(),
        stored_id: record.stored_id().to_string(),
        keys: record.keys().join(" "),
        tag: record.tag().unwrap_or("-").to_owned(),
        body: body_preview(record, BODY_CHARACTERS),
    }
}

/// Returns a body for a terminal: one line without control characters.
fn body_preview(record: &Record, characters: usize) -> String {
    let Ok(text) = std::str::from_utf8(record.body()) else {
        return format!(
            "({} that are not text)",
            output::count(record.body().len() as u64, "byte")
        );
    };
    output::sanitize_line(text, characters)
}

pub(super) fn describe_record(record: &Record) -> String {
    let time = |at| format_utc(epoch_ms(at) as i64);
    let mut lines = vec![
        ("topic", record.topic().to_owned()),
        ("broker", record.queue().broker.to_string()),
        ("queue", record.queue().id.to_string()),
        ("offset", record.offset().to_string()),
        ("message id", record.message_id().to_string()),
        ("stored id", record.stored_id().to_string()),
        ("stored at", time(record.stored_at())),
        ("born at", time(record.born_at())),
    ];
    lines.extend(record.born_host().map(|host| ("born on", host.to_owned())));
    lines.extend(record.origin().map(|origin| {
        // A half message had no offset before its commit.
        let offset = (origin.offset != u64::MAX).then(|| format!(" {}", origin.offset));
        ("first at", format!("{}{}", origin.queue, offset.unwrap_or_default()))
    }));
    lines.extend(record.last_error().map(|error| ("last error", error.to_owned())));
    lines.extend(record.tag().map(|tag| ("tag", tag.to_owned())));
    lines.extend(record.keys().into_iter().map(|key| ("key", key.to_owned())));
    lines.extend(record.group().map(|group| ("group", group.to_owned())));
    lines.extend(record.properties().into_iter().map(|(k, v)| ("property", format!("{k}={v}"))));
    lines.push(("body bytes", record.body().len().to_string()));
    lines.push(("body", body_preview(record, usize::MAX)));
    lines
        .iter()
        .map(|(name, value)| {
            let value = output::sanitize_line(value, usize::MAX);
            format!("{name:<11} {value}\n")
        })
        .collect()
}
