//! `message`: finds messages by id, key and queue.

use std::io::{self, Write as _};

use ringmq::{Admin, KeyQuery, MessageRef, Queue, Record};
use ringmq_args::values::Place;
use ringmq_args::values::utc;
use ringmq_args::{Find, Get, Global, MessageVerb, Print};
use ringmq_inspect::record_format::RecordFormat;
use ringmq_inspect::record_json::JsonRecord;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{self, Column, Form, epoch_ms};
use serde::Serialize;

use super::away::{self, Away};
use super::dlq::send_again;
use super::{CLOSE_LIMIT, close, connect};

/// Longest body in a listing, in characters.
const BODY_CHARACTERS: usize = 40;
/// Number of records per request.
const PULL_RECORDS: usize = 1024;

pub(super) async fn run(verb: &MessageVerb, global: &Global) -> Result<(), Failure> {
    let client = connect(global).await?;
    let admin = client.admin();
    match verb {
        MessageVerb::Get(args) => get(args, &admin, global).await,
        MessageVerb::Find(args) => find(args, &admin, global).await,
        MessageVerb::Resend { id } => {
            let record = look_up(None, id, &admin, global).await?;
            let sent = send_again(&client, std::slice::from_ref(&record), global).await;
            close(&client, CLOSE_LIMIT, sent.map(drop)).await?;
            if !global.quiet {
                eprintln!("resent {}", record.message_id());
            }
            Ok(())
        }
        MessageVerb::Trace { id } => super::trace::run(id, &admin, global).await,
        MessageVerb::Print(args) => print(args, &admin, global).await,
    }
}

async fn get(args: &Get, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let record = look_up(args.topic.as_deref(), &args.id, admin, global).await?;
    match (&args.format, global.output) {
        (_, Form::Json) => output::json("message", &JsonRecord::new(&record)),
        (Some(format), _) => write(&[record], format),
        (None, _) => output::print(&describe(&record)),
    }
}

async fn look_up(
    topic: Option<&str>,
    id: &MessageRef,
    admin: &Admin,
    global: &Global,
) -> Result<Record, Failure> {
    let asking = async || admin.message(topic, id.clone()).await;
    let mut failure = match away::ask(admin, global, asking).await {
        Err(failure) if failure.exit == Exit::NotFound => failure,
        answered => return answered,
    };
    failure.advice = "use an id as `ringmq topic consume -f %i` or `-o json` prints it; expired messages are deleted"
            .to_owned();
    let mut away = Away::anywhere(admin).await?;
    if let MessageRef::Stored(stored) = id {
        away.only(&stored.broker);
    }
    Err(away.doubt(failure))
}

async fn find(args: &Find, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let mut query = KeyQuery::new(args.key.as_str()).most(args.max as usize);
    if let Some(from) = args.from.and_then(Place::time) {
        query = query.from(from);
    }
    if let Some(until) = args.until.and_then(Place::time) {
        query = query.until(until);
    }
    let asking = async || admin.find_messages(&args.topic, query.clone()).await;
    let found = away::ask(admin, global, asking).await?;
    let away = Away::with(&args.topic, admin).await?;
    if found.unreadable > 0 && !found.records.is_empty() {
        eprintln!("{}", incomplete(found.unreadable));
    }
    if found.records.is_empty() {
        // An unreadable part of the log may have the message, so this is not "not found".
        return Err(match found.unreadable {
            0 => away.doubt(Failure::not_found(
                format!("no message of {} has the key {}", args.topic, args.key),
                "use an earlier --from, or another key",
            )),
            unreadable => Failure::new(
                incomplete(unreadable),
                "`ringmq log verify` on the broker's host shows the corrupt ranges",
            ),
        });
    }
    away.warn("messages there are not searched");
    show(&found.records, args.format.as_ref(), global.output)
}

fn show(records: &[Record], format: Option<&RecordFormat>, form: Form) -> Result<(), Failure> {
    match (format, form) {
        (_, Form::Json) => {
            let rows: Vec<JsonRecord<'_>> = records.iter().map(JsonRecord::new).collect();
            output::json("messages", &rows)
        }
        (Some(format), _) => write(records, format),
        (None, form) => {
            let rows: Vec<Row> = records.iter().map(row).collect();
            output::list(form, "messages", &rows, COLUMNS)
        }
    }
}

async fn print(args: &Print, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let queue = the_queue(args, admin, global).await?;
    let mut offset = admin.find_offset(&queue, args.from.seek()).await?;
    let mut records: Vec<Record> = Vec::new();
    while (records.len() as u64) < args.count {
        let left = usize::try_from(args.count - records.len() as u64).unwrap_or(usize::MAX);
        let pulled = admin.pull(&queue, offset, left.min(PULL_RECORDS)).await?;
        if pulled.next_offset == offset {
            break;
        }
        offset = pulled.next_offset;
        records.extend(pulled.records);
    }
    show(&records, args.format.as_ref(), global.output)
}

/// Returns the queue with this number, if exactly one broker has it.
async fn the_queue(args: &Print, admin: &Admin, global: &Global) -> Result<Queue, Failure> {
    let Print { topic, queue, broker, .. } = args;
    let stats = away::ask(admin, global, async || admin.topic_stats(topic).await).await?;
    let mut found: Vec<Queue> = stats.into_iter().map(|stats| stats.queue).collect();
    found.retain(|q| q.id == *queue && broker.as_ref().is_none_or(|b| **b == *q.broker));
    found.dedup();
    match found.as_slice() {
        [one] => Ok(one.clone()),
        [] => {
            let mut away = Away::with(topic, admin).await?;
            if let Some(broker) = broker {
                away.only(broker);
            }
            Err(away.doubt(Failure::not_found(
                format!("no broker has queue {queue} of the topic {topic}"),
                format!("`ringmq topic route {topic}` shows the brokers and queues of the topic"),
            )))
        }
        several => {
            let names: Vec<&str> = several.iter().map(|queue| &*queue.broker).collect();
            Err(Failure::usage(
                format!("several brokers have queue {queue} of {topic}: {}", names.join(", ")),
                "choose one of them with --broker",
            ))
        }
    }
}

fn incomplete(unreadable: u64) -> String {
    let parts = output::count(unreadable, "part");
    format!("{parts} of the log could not be read: messages with the key may be missing")
}

fn write(records: &[Record], format: &RecordFormat) -> Result<(), Failure> {
    let mut text = Vec::new();
    records.iter().for_each(|record| format.write(record, &mut text));
    let mut out = io::stdout().lock();
    out.write_all(&text)?;
    out.flush()?;
    Ok(())
}

#[derive(Serialize)]
struct Row {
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

const COLUMNS: &[Column<Row>] = &[
    Column::text("STORED AT", |row: &Row| utc(row.stored_ms as i64)),
    Column::text("BROKER", |row: &Row| row.broker.clone()),
    Column::number("QUEUE", |row: &Row| row.queue.to_string()),
    Column::number("OFFSET", |row: &Row| row.offset.to_string()),
    Column::text("MESSAGE ID", |row: &Row| row.message_id.clone()),
    Column::text("STORED ID", |row: &Row| row.stored_id.clone()).wide(),
    Column::text("TAG", |row: &Row| row.tag.clone()).wide(),
    Column::text("KEYS", |row: &Row| row.keys.clone()).wide(),
    Column::text("BODY", |row: &Row| row.body.clone()),
];

fn row(record: &Record) -> Row {
    Row {
        stored_ms: epoch_ms(record.stored_at()),
        broker: record.queue().broker.to_string(),
        queue: record.queue().id,
        offset: record.offset(),
        message_id: record.message_id().to_string(),
        stored_id: record.stored_id().to_string(),
        keys: record.keys().join(" "),
        tag: record.tag().unwrap_or("-").to_owned(),
        body: body(record, BODY_CHARACTERS),
    }
}

/// Returns a body for a terminal: one line without control characters.
fn body(record: &Record, characters: usize) -> String {
    let Ok(text) = std::str::from_utf8(record.body()) else {
        return format!(
            "({} that are not text)",
            output::count(record.body().len() as u64, "byte")
        );
    };
    output::line(text, characters)
}

pub(super) fn describe(record: &Record) -> String {
    let time = |at| utc(epoch_ms(at) as i64);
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
        // A message that waited for its commit had no offset.
        let offset = (origin.offset != u64::MAX).then(|| format!(" {}", origin.offset));
        ("first at", format!("{}{}", origin.queue, offset.unwrap_or_default()))
    }));
    lines.extend(record.last_error().map(|error| ("last error", error.to_owned())));
    lines.extend(record.tag().map(|tag| ("tag", tag.to_owned())));
    lines.extend(record.keys().into_iter().map(|key| ("key", key.to_owned())));
    lines.extend(record.group().map(|group| ("group", group.to_owned())));
    lines.extend(record.properties().into_iter().map(|(k, v)| ("property", format!("{k}={v}"))));
    lines.push(("body bytes", record.body().len().to_string()));
    lines.push(("body", body(record, usize::MAX)));
    lines
        .iter()
        .map(|(name, value)| {
            let value = output::line(value, usize::MAX);
            format!("{name:<11} {value}\n")
        })
        .collect()
}
