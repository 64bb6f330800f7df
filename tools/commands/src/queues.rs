//! What the queues of a topic hold, for `topic describe`.
//!
//! Invariant: a queue that cannot be queried has a row whose numbers are unknown, and the total is
//! then a lower bound.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmq::{Admin, QueueStats};
use ringmq_args::GlobalOptions;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{
    self, ListColumn, OutputFormat, age_or_dash, count, epoch_ms, milliseconds,
};
use serde::Serialize;
use serde_json::{Value, json};

use super::offline::{self, OfflineBrokers};

/// The queues of a topic on all brokers, offline ones too.
pub(super) struct TopicQueueTable {
    rows: Vec<TopicQueueRow>,
    pub(super) offline: OfflineBrokers,
}

/// The offsets and size of one queue. `None` means unknown.
#[derive(Serialize, Default)]
struct TopicQueueRow {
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
struct TopicQueueTotals {
    messages: u64,
    bytes: u64,
    bytes_estimated: bool,
    /// Whether there may be more, in queues that are unknown.
    at_least: bool,
}

const UNKNOWN: &str = "unknown";

const COLUMNS: &[ListColumn<TopicQueueRow>] = &[
    ListColumn::text("BROKER", |row: &TopicQueueRow| row.broker.clone()),
    ListColumn::number("QUEUE", |row: &TopicQueueRow| row.queue.to_string()),
    ListColumn::number("FIRST", |row: &TopicQueueRow| number_or_unknown(row.min_offset)),
    ListColumn::number("NEXT", |row: &TopicQueueRow| number_or_unknown(row.max_offset)),
    ListColumn::number("MESSAGES", |row: &TopicQueueRow| number_or_unknown(row.messages)),
    ListColumn::number("SIZE", |row: &TopicQueueRow| {
        row.bytes
            .map_or_else(|| UNKNOWN.to_owned(), |bytes| format_size(bytes, row.bytes_estimated))
    }),
    ListColumn::number("LAST STORED", |row: &TopicQueueRow| match row.messages {
        Some(_) => age_or_dash(row.last_stored_age_ms.map(Duration::from_millis)),
        None => UNKNOWN.to_owned(),
    }),
];

fn number_or_unknown(number: Option<u64>) -> String {
    number.map_or_else(|| UNKNOWN.to_owned(), |number| number.to_string())
}

/// Formats a size, with `~` before an estimate.
pub(super) fn format_size(bytes: u64, is_estimated: bool) -> String {
    format!("{}{}", if is_estimated { "~" } else { "" }, output::bytes(bytes))
}

/// Whether a queue's size is an estimate: when a broker deletes some messages of a queue, it
/// subtracts their average size.
pub(super) fn is_size_estimated(stats: &QueueStats) -> bool {
    stats.jumps.count(0..stats.min_offset) > 0 && stats.bytes > 0
}

impl TopicQueueTable {
    pub(super) async fn query(
        topic: &str,
        admin: &Admin,
        global: &GlobalOptions,
    ) -> Result<TopicQueueTable, CommandError> {
        let stats = offline::query_waiting_out_silent_brokers(admin, global, async || {
            admin.topic_stats(topic).await
        })
        .await;
        // The settings are still worth showing.
        let stats = stats.inspect_err(|failure| eprintln!("{}", failure.message));
        let mut rows = BTreeMap::new();
        for queue_stats in stats.unwrap_or_default() {
            rows.insert(
                (queue_stats.queue.broker.clone(), queue_stats.queue.id),
                queue_row(&queue_stats),
            );
        }
        let route = admin.route(topic).await?;
        for ringmq::Queue { broker, id: queue, .. } in route.queues() {
            let unknown =
                || TopicQueueRow { broker: broker.to_string(), queue, ..TopicQueueRow::default() };
            rows.entry((broker.clone(), queue)).or_insert_with(unknown);
        }
        Ok(TopicQueueTable {
            rows: rows.into_values().collect(),
            offline: OfflineBrokers::with_topic(topic, admin).await?,
        })
    }

    fn total(&self) -> TopicQueueTotals {
        let rows = || self.rows.iter();
        TopicQueueTotals {
            messages: rows().filter_map(|row| row.messages).sum(),
            bytes: rows().filter_map(|row| row.bytes).sum(),
            bytes_estimated: rows().any(|row| row.bytes_estimated),
            at_least: !self.offline.names().is_empty() || rows().any(|row| row.messages.is_none()),
        }
    }

    /// The fields for a JSON document.
    pub(super) fn json_fields(&self) -> [(&'static str, Value); 2] {
        [("queues", json!(self.rows)), ("total", json!(self.total()))]
    }

    /// The table, and a line with the total.
    pub(super) fn render(&self, form: OutputFormat, is_compacted: bool) -> String {
        let total = self.total();
        format!(
            "{}{}{}, {}{}{}\n",
            output::table(form, &self.rows, COLUMNS),
            if total.at_least { "at least " } else { "" },
            count(total.messages, "message"),
            format_size(total.bytes, total.bytes_estimated),
            if is_compacted { ", including superseded messages and tombstones" } else { "" },
            if total.bytes_estimated { "; ~ marks an estimate" } else { "" },
        )
    }
}

fn queue_row(stats: &QueueStats) -> TopicQueueRow {
    TopicQueueRow {
        broker: stats.queue.broker.to_string(),
        queue: stats.queue.id,
        min_offset: Some(stats.min_offset),
        max_offset: Some(stats.max_offset),
        messages: Some(stats.messages()),
        bytes: Some(stats.bytes),
        bytes_estimated: is_size_estimated(stats),
        last_stored_ms: stats.last_stored_at.map(epoch_ms),
        last_stored_age_ms: stats.last_stored_age.map(milliseconds),
    }
}
