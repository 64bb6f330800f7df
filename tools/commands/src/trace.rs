//! `message trace`: the trace events of a message, in chronological order.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ringmq::{Admin, Client, MessageRef, MessageTrace, Queue, TraceReport};
use ringmq_args::GlobalOptions;
use ringmq_args::values::format_utc;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, ListColumn, OutputFormat, value_or_dash};
use serde::Serialize;

use super::offline::{self, OfflineBrokers};

/// Longest name in the table, in characters.
const NAME_CHARACTERS: usize = 40;

pub(super) async fn run(
    id: &MessageRef,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let request = async || admin.message_trace(id.clone()).await;
    let traced = offline::query_waiting_out_silent_brokers(admin, global, request).await;
    let offline = OfflineBrokers::in_cluster(admin).await?;
    let traced = traced.map_err(|mut failure| {
        if failure.exit == CommandExit::NotFound {
            failure.advice = "enable tracing before the message is sent: `ringmq topic produce \
                              --trace`, or ClientBuilder::trace(0.01) in your application for one \
                              message in 100"
                .to_owned();
        }
        offline.not_found_to_unreachable(failure)
    })?;
    offline.warn("trace events there are not shown");
    if traced.unreadable > 0 {
        let parts = output::count(traced.unreadable, "part");
        eprintln!("{parts} of the log could not be read: trace events may be missing");
    }
    let rows = event_rows(&traced);
    match global.output {
        OutputFormat::Json => output::json_with_offline("events", &rows, offline.names(), None),
        form => output::list(form, "events", &rows, COLUMNS),
    }
}

/// Warns of the trace events that a client dropped. Called after the client's shutdown.
pub(super) fn warn_dropped(client: &Client) {
    let dropped = client.dropped_trace_reports();
    if dropped > 0 {
        let reports = output::count(dropped, "trace event");
        eprintln!("{reports} for `message trace` dropped: the brokers did not accept them");
    }
}

/// One trace event. `at_us` is in µs since 1970.
#[derive(Default, Serialize)]
struct TraceEventRow {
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

const COLUMNS: &[ListColumn<TraceEventRow>] = &[
    ListColumn::text("AT", |row: &TraceEventRow| format_utc((row.at_us / 1000) as i64)),
    ListColumn::text("EVENT", |row: &TraceEventRow| row.event.to_owned()),
    ListColumn::text("NAME", |row: &TraceEventRow| text_or_dash(row.name.as_deref())),
    ListColumn::text("CLIENT", |row: &TraceEventRow| text_or_dash(row.client.as_deref())),
    ListColumn::text("ADDRESS", |row: &TraceEventRow| text_or_dash(row.address.as_deref())).wide(),
    ListColumn::number("ATTEMPT", |row: &TraceEventRow| value_or_dash(row.attempt)),
    ListColumn::text("RESULT", |row: &TraceEventRow| value_or_dash(row.result)),
    ListColumn::number("TOOK", |row: &TraceEventRow| {
        value_or_dash(row.took_us.map(format_latency))
    }),
    ListColumn::text("TOPIC", |row: &TraceEventRow| text_or_dash(row.topic.as_deref())).wide(),
    ListColumn::text("BROKER", |row: &TraceEventRow| text_or_dash(row.broker.as_deref())),
    ListColumn::number("QUEUE", |row: &TraceEventRow| value_or_dash(row.queue)),
    ListColumn::number("OFFSET", |row: &TraceEventRow| value_or_dash(row.offset)),
    ListColumn::text("ERROR", |row: &TraceEventRow| text_or_dash(row.error.as_deref())).wide(),
];

/// Formats text of a trace report for the terminal. It is untrusted: any client may have written
/// it.
fn text_or_dash(text: Option<&str>) -> String {
    output::line_or_dash(text, NAME_CHARACTERS)
}

fn format_latency(us: u64) -> String {
    match us {
        0..1_000_000 => format!("{:.2}ms", us as f64 / 1000.0),
        _ => output::age(Duration::from_micros(us)),
    }
}

/// The rows of a trace: the sends, then where the message is stored, then its deliveries.
fn event_rows(traced: &MessageTrace) -> Vec<TraceEventRow> {
    let (sends, deliveries): (Vec<_>, Vec<_>) =
        traced.reports.iter().partition(|report| report.result.is_send());
    let stored = traced.message.iter().map(|record| TraceEventRow {
        event: "stored",
        at_us: epoch_us(record.stored_at()),
        offset: Some(record.offset()),
        ..row_with_queue(Some(record.queue()))
    });
    let sends = sends.into_iter().map(|report| report_row("sent", report));
    let deliveries = deliveries.into_iter().map(|report| report_row("delivered", report));
    sends.chain(stored).chain(deliveries).collect()
}

fn report_row(event: &'static str, report: &TraceReport) -> TraceEventRow {
    TraceEventRow {
        event,
        at_us: epoch_us(report.begun_at),
        took_us: u64::try_from(report.took.as_micros()).ok(),
        result: Some(report.result.name()),
        name: Some(report.name.clone()),
        client: Some(report.client.clone()),
        address: report.address.clone(),
        attempt: Some(report.attempt),
        offset: report.offset,
        error: report.error.clone(),
        ..row_with_queue(report.queue.as_ref())
    }
}

fn row_with_queue(queue: Option<&Queue>) -> TraceEventRow {
    TraceEventRow {
        topic: queue.map(|queue| queue.topic.to_string()),
        broker: queue.map(|queue| queue.broker.to_string()),
        queue: queue.map(|queue| queue.id),
        ..TraceEventRow::default()
    }
}

fn epoch_us(at: SystemTime) -> u64 {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}
