//! What the queues of a topic hold, for `topic describe`.
//!
//! Invariant: a queue that cannot be asked has a row whose numbers are unknown, and the total is
//! then a lower bound.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmq::{Admin, QueueStats};
use ringmq_args::Global;
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::{self, Column, Form, age_or_dash, count, epoch_ms, milliseconds};
use serde::Serialize;
use serde_json::{Value, json};

use super::away::{self, Away};

/// The queues of a topic on all brokers, offline ones too.
pub(super) struct Queues {
    rows: Vec<Row>,
    pub(super) away: Away,
}

/// `None`: unknown.
#[derive(Serialize, Default)]
struct Row {
    broker: String,
    queue: u32,
    min_offset: Option<u64>,
    max_offset: Option<u64>,
    messages: Option<u64>,
    bytes: Option<u64>,
    bytes_estimated: bool,
    last_stored_ms: Option<u64>,
    last_stored_age_ms: Option<u64>,
}

#[derive(Serialize)]
struct Total {
    messages: u64,
    bytes: u64,
    bytes_estimated: bool,
    /// Whether there may be more, in queues that are unknown.
    at_least: bool,
}

const UNKNOWN: &str = "unknown";

const COLUMNS: &[Column<Row>] = &[
    Column::text("BROKER", |row: &Row| row.broker.clone()),
    Column::number("QUEUE", |row: &Row| row.queue.to_string()),
    Column::number("FIRST", |row: &Row| number(row.min_offset)),
    Column::number("NEXT", |row: &Row| number(row.max_offset)),
    Column::number("MESSAGES", |row: &Row| number(row.messages)),
    Column::number("SIZE", |row: &Row| {
        row.bytes.map_or_else(|| UNKNOWN.to_owned(), |bytes| size(bytes, row.bytes_estimated))
    }),
    Column::number("LAST STORED", |row: &Row| match row.messages {
        Some(_) => age_or_dash(row.last_stored_age_ms.map(Duration::from_millis)),
        None => UNKNOWN.to_owned(),
    }),
];

fn number(number: Option<u64>) -> String {
    number.map_or_else(|| UNKNOWN.to_owned(), |number| number.to_string())
}

/// Formats a size, with `~` before an estimate.
pub(super) fn size(bytes: u64, is_estimated: bool) -> String {
    format!("{}{}", if is_estimated { "~" } else { "" }, output::bytes(bytes))
}

/// When a broker deletes some messages of a queue, it subtracts their average size.
pub(super) fn is_estimated(stats: &QueueStats) -> bool {
    stats.min_offset > 0 && stats.bytes > 0
}

impl Queues {
    pub(super) async fn of(topic: &str, admin: &Admin, global: &Global) -> Result<Queues, Failure> {
        let stats = away::ask(admin, global, async || admin.topic_stats(topic).await).await;
        // The settings are still worth showing.
        let stats = stats.inspect_err(|failure| eprintln!("{}", failure.message));
        let mut rows = BTreeMap::new();
        for of in stats.unwrap_or_default() {
            rows.insert((of.queue.broker.clone(), of.queue.id), row(&of));
        }
        let route = admin.route(topic).await?;
        for ringmq::Queue { broker, id: queue, .. } in route.queues() {
            let unknown = || Row { broker: broker.to_string(), queue, ..Row::default() };
            rows.entry((broker.clone(), queue)).or_insert_with(unknown);
        }
        Ok(Queues { rows: rows.into_values().collect(), away: Away::with(topic, admin).await? })
    }

    fn total(&self) -> Total {
        let rows = || self.rows.iter();
        Total {
            messages: rows().filter_map(|row| row.messages).sum(),
            bytes: rows().filter_map(|row| row.bytes).sum(),
            bytes_estimated: rows().any(|row| row.bytes_estimated),
            at_least: !self.away.names().is_empty() || rows().any(|row| row.messages.is_none()),
        }
    }

    /// The fields for a JSON document.
    pub(super) fn json(&self) -> [(&'static str, Value); 2] {
        [("queues", json!(self.rows)), ("total", json!(self.total()))]
    }

    /// The table, and a line with the total.
    pub(super) fn text(&self, form: Form, is_compacted: bool) -> String {
        let total = self.total();
        format!(
            "{}{}{}, {}{}{}\n",
            output::table(form, &self.rows, COLUMNS),
            if total.at_least { "at least " } else { "" },
            count(total.messages, "message"),
            size(total.bytes, total.bytes_estimated),
            if is_compacted { ", including superseded messages and tombstones" } else { "" },
            if total.bytes_estimated { "; ~ marks an estimate" } else { "" },
        )
    }
}

fn row(stats: &QueueStats) -> Row {
    Row {
        broker: stats.queue.broker.to_string(),
        queue: stats.queue.id,
        min_offset: Some(stats.min_offset),
        max_offset: Some(stats.max_offset),
        messages: Some(stats.max_offset.saturating_sub(stats.min_offset)),
        bytes: Some(stats.bytes),
        bytes_estimated: is_estimated(stats),
        last_stored_ms: stats.last_stored_at.map(epoch_ms),
        last_stored_age_ms: stats.last_stored_age.map(milliseconds),
    }
}
