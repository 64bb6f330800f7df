//! `message trace`: what clients reported about a message, in the order of time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ringmq::{Admin, Client, MessageRef, MessageTrace, Queue, TraceReport};
use ringmq_args::Global;
use ringmq_args::values::utc;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{self, Column, Form, line};
use serde::Serialize;

use super::away::{self, Away};

/// Longest name in the table, in characters.
const NAME_CHARACTERS: usize = 40;

pub(super) async fn run(id: &MessageRef, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let asking = async || admin.message_trace(id.clone()).await;
    let traced = away::ask(admin, global, asking).await;
    let away = Away::anywhere(admin).await?;
    let traced = traced.map_err(|mut failure| {
        if failure.exit == Exit::NotFound {
            failure.advice = "enable tracing before the message is sent: `ringmq topic produce \
                              --trace`, or ClientBuilder::trace(0.01) in your application for one \
                              message in 100"
                .to_owned();
        }
        away.doubt(failure)
    })?;
    away.warn("trace events there are not shown");
    if traced.unreadable > 0 {
        let parts = output::count(traced.unreadable, "part");
        eprintln!("{parts} of the log could not be read: trace events may be missing");
    }
    let rows = rows(&traced);
    match global.output {
        Form::Json => output::json_beside("events", &rows, away.names(), None),
        form => output::list(form, "events", &rows, COLUMNS),
    }
}

/// Says how many reports of a client that was shut down are missing.
pub(super) fn warn_dropped(client: &Client) {
    let dropped = client.dropped_trace_reports();
    if dropped > 0 {
        let reports = output::count(dropped, "trace event");
        eprintln!("{reports} for `message trace` dropped: the brokers did not accept them");
    }
}

/// What happened, as one event: times in µs since 1970.
#[derive(Default, Serialize)]
struct Row {
    event: &'static str,
    at_us: u64,
    took_us: Option<u64>,
    result: Option<&'static str>,
    /// The producer or the consumer group.
    name: Option<String>,
    client: Option<String>,
    address: Option<String>,
    attempt: Option<u32>,
    topic: Option<String>,
    broker: Option<String>,
    queue: Option<u32>,
    offset: Option<u64>,
    error: Option<String>,
}

const COLUMNS: &[Column<Row>] = &[
    Column::text("AT", |row: &Row| utc((row.at_us / 1000) as i64)),
    Column::text("EVENT", |row: &Row| row.event.to_owned()),
    Column::text("NAME", |row: &Row| shown(row.name.as_deref())),
    Column::text("CLIENT", |row: &Row| shown(row.client.as_deref())),
    Column::text("ADDRESS", |row: &Row| shown(row.address.as_deref())).wide(),
    Column::number("ATTEMPT", |row: &Row| number(row.attempt)),
    Column::text("RESULT", |row: &Row| row.result.unwrap_or("-").to_owned()),
    Column::number("TOOK", |row: &Row| row.took_us.map_or_else(|| "-".to_owned(), took)),
    Column::text("TOPIC", |row: &Row| shown(row.topic.as_deref())).wide(),
    Column::text("BROKER", |row: &Row| shown(row.broker.as_deref())),
    Column::number("QUEUE", |row: &Row| number(row.queue)),
    Column::number("OFFSET", |row: &Row| number(row.offset)),
    Column::text("ERROR", |row: &Row| shown(row.error.as_deref())).wide(),
];

/// Text of a report for the terminal: anybody may have written it.
fn shown(text: Option<&str>) -> String {
    text.filter(|text| !text.is_empty())
        .map_or_else(|| "-".to_owned(), |text| line(text, NAME_CHARACTERS))
}

fn number(number: Option<impl ToString>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

fn took(us: u64) -> String {
    match us {
        0..1_000_000 => format!("{:.2}ms", us as f64 / 1000.0),
        _ => output::age(Duration::from_micros(us)),
    }
}

/// The sends, then the place of the message, then its deliveries.
fn rows(traced: &MessageTrace) -> Vec<Row> {
    let (sends, deliveries): (Vec<_>, Vec<_>) =
        traced.reports.iter().partition(|report| report.result.is_send());
    let stored = traced.message.iter().map(|record| Row {
        event: "stored",
        at_us: micros(record.stored_at()),
        offset: Some(record.offset()),
        ..placed(Some(record.queue()))
    });
    let sends = sends.into_iter().map(|report| reported("sent", report));
    let deliveries = deliveries.into_iter().map(|report| reported("delivered", report));
    sends.chain(stored).chain(deliveries).collect()
}

fn reported(event: &'static str, report: &TraceReport) -> Row {
    Row {
        event,
        at_us: micros(report.begun_at),
        took_us: u64::try_from(report.took.as_micros()).ok(),
        result: Some(report.result.name()),
        name: Some(report.name.clone()),
        client: Some(report.client.clone()),
        address: report.address.clone(),
        attempt: Some(report.attempt),
        offset: report.offset,
        error: report.error.clone(),
        ..placed(report.queue.as_ref())
    }
}

fn placed(queue: Option<&Queue>) -> Row {
    Row {
        topic: queue.map(|queue| queue.topic.to_string()),
        broker: queue.map(|queue| queue.broker.to_string()),
        queue: queue.map(|queue| queue.id),
        ..Row::default()
    }
}

fn micros(at: SystemTime) -> u64 {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}
