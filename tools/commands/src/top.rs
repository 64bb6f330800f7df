//! `top`: topics, groups and shards by load.
//!
//! Rates are computed from two snapshots of counters, so the first table appears after one
//! interval.

mod layout;
mod screen;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{Admin, ErrorKind, GroupLag, LagBounds};
use ringmq_args::{GlobalOptions, TopArgs};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::output::{self, ListColumn, OutputFormat, age_or_dash, bytes, milliseconds};
use serde::Serialize;

use super::connect_admin;
use super::doctor::{ReportedBroker, fetch_reports};
use super::offline::OfflineBrokers;
use screen::{AlternateScreen, TerminalEvent};

/// Number of topics and groups that are queried at a time.
const CONCURRENT_QUERIES: usize = 16;
/// Maximum number of topics in a snapshot, if they must be queried one by one.
const TOPICS_MAX: usize = 500;
/// Maximum number of groups in a snapshot: those with the largest lag.
const GROUPS_MAX: usize = 32;

/// Counters that only grow, unless a broker restarts.
#[derive(Debug, Clone, Copy, Default)]
struct ShardTrafficCounters {
    messages_in: u64,
    messages_out: u64,
    bytes_in: u64,
    bytes_out: u64,
}

#[derive(Debug, Clone, Default, Serialize)]
struct TopicLoadRow {
    topic: String,
    messages_in_per_s: f64,
    messages: u64,
    bytes: u64,
    /// Messages ever stored, by broker, so that a broker that comes back online does not appear as
    /// load.
    #[serde(skip)]
    ends: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, Serialize)]
struct GroupLoadRow {
    group: String,
    consumed_per_s: f64,
    lag_messages: u64,
    in_flight: u64,
    oldest_ms: Option<u64>,
    #[serde(skip)]
    committed: Option<u64>,
}

#[derive(Debug, Clone, Default, Serialize)]
struct ShardLoadRow {
    broker: String,
    shard: u16,
    messages_in_per_s: f64,
    messages_out_per_s: f64,
    bytes_in_per_s: f64,
    bytes_out_per_s: f64,
    #[serde(skip)]
    counters: ShardTrafficCounters,
}

/// The load of topics, groups and shards at one refresh.
#[derive(Debug, Clone, Serialize)]
struct LoadSnapshot {
    seconds: f64,
    topics: Vec<TopicLoadRow>,
    groups: Vec<GroupLoadRow>,
    shards: Vec<ShardLoadRow>,
    /// Masters that are offline or gave no report.
    #[serde(skip)]
    missing: Vec<String>,
    /// The error of the first connected master that gave no report.
    #[serde(skip)]
    why_missing: Option<String>,
    #[serde(skip)]
    at: Instant,
}

const TOPIC_COLUMNS: &[ListColumn<TopicLoadRow>] = &[
    ListColumn::text("TOPIC", |row: &TopicLoadRow| row.topic.clone()),
    ListColumn::number("IN/S", |row: &TopicLoadRow| format_rate(row.messages_in_per_s)),
    ListColumn::number("MESSAGES", |row: &TopicLoadRow| row.messages.to_string()),
    ListColumn::number("SIZE", |row: &TopicLoadRow| bytes(row.bytes)),
];

const GROUP_COLUMNS: &[ListColumn<GroupLoadRow>] = &[
    ListColumn::text("GROUP", |row: &GroupLoadRow| row.group.clone()),
    ListColumn::number("CONSUMED/S", |row: &GroupLoadRow| format_rate(row.consumed_per_s)),
    ListColumn::number("LAG", |row: &GroupLoadRow| row.lag_messages.to_string()),
    ListColumn::number("IN FLIGHT", |row: &GroupLoadRow| row.in_flight.to_string()),
    ListColumn::number("OLDEST", |row: &GroupLoadRow| {
        age_or_dash(row.oldest_ms.map(Duration::from_millis))
    }),
];

const SHARD_COLUMNS: &[ListColumn<ShardLoadRow>] = &[
    ListColumn::text("SHARD", |row: &ShardLoadRow| format!("{}/{}", row.broker, row.shard)),
    ListColumn::number("IN/S", |row: &ShardLoadRow| format_rate(row.messages_in_per_s)),
    ListColumn::number("OUT/S", |row: &ShardLoadRow| format_rate(row.messages_out_per_s)),
    ListColumn::number("BYTES IN/S", |row: &ShardLoadRow| bytes(row.bytes_in_per_s as u64)),
    ListColumn::number("BYTES OUT/S", |row: &ShardLoadRow| bytes(row.bytes_out_per_s as u64)),
];

fn format_rate(rate: f64) -> String {
    if rate > 0.0 && rate < 10.0 { format!("{rate:.1}") } else { format!("{rate:.0}") }
}

pub(super) async fn run(args: &TopArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    let mut interrupt = InterruptListener::listen()?;
    let is_live = !args.once && global.output != OutputFormat::Json;
    let mut screen = if is_live { AlternateScreen::open()? } else { None };
    let mut before: Option<LoadSnapshot> = None;
    let mut shown: Option<LoadSnapshot> = None;
    loop {
        let delay = if before.is_some() { args.every } else { Duration::ZERO };
        let sampling = async {
            tokio::time::sleep(delay).await;
            take_snapshot(&admin).await
        };
        tokio::pin!(sampling);
        // Keys are handled even while a slow broker is queried.
        let mut now = loop {
            if let Some(screen) = &screen {
                let (height, width) = screen.height_and_width();
                screen.draw(&layout::render_lines(
                    shown.as_ref(),
                    args,
                    global.output,
                    height,
                    width,
                ))?;
            }
            tokio::select! {
                now = &mut sampling => break now?,
                () = interrupt.wait() => return Ok(()),
                event = AlternateScreen::next_event(&mut screen) => if event == TerminalEvent::Quit { return Ok(()) },
            }
        };
        let Some(then) = before.replace(now.clone()) else { continue };
        now.compute_rates(&then);
        if screen.is_some() {
            now.keep_busiest(usize::MAX);
            shown = Some(now);
            continue;
        }
        now.keep_busiest(args.rows);
        print_snapshot(&now, args.once, global.output)?;
        if args.once {
            return Ok(());
        }
    }
}

fn print_snapshot(
    snapshot: &LoadSnapshot,
    once: bool,
    form: OutputFormat,
) -> Result<(), CommandError> {
    if !snapshot.missing.is_empty() {
        eprintln!("{}: load and lag there are not counted", snapshot.missing_text());
        snapshot.why_missing.iter().for_each(|reason| eprintln!("{reason}"));
    }
    if form == OutputFormat::Json {
        return output::json_with_offline("top", snapshot, &snapshot.missing, None);
    }
    let parts = [
        output::table(form, &snapshot.topics, TOPIC_COLUMNS),
        output::table(form, &snapshot.groups, GROUP_COLUMNS),
        output::table(form, &snapshot.shards, SHARD_COLUMNS),
    ];
    output::print(&format!("{}{}", parts.join("\n"), if once { "" } else { "\n" }))
}

impl LoadSnapshot {
    fn missing_text(&self) -> String {
        format!("no data from {}", self.missing.join(", "))
    }

    /// Computes the rates from the difference to an earlier snapshot.
    fn compute_rates(&mut self, before: &LoadSnapshot) {
        self.seconds = self.at.duration_since(before.at).as_secs_f64().max(1e-3);
        // A broker that restarted counts from 0.
        let per_s = |now: u64, then: u64| now.saturating_sub(then) as f64 / self.seconds;
        let topics: HashMap<&str, &TopicLoadRow> =
            before.topics.iter().map(|then| (then.topic.as_str(), then)).collect();
        for row in &mut self.topics {
            if let Some(then) = topics.get(row.topic.as_str()) {
                let rate =
                    |(broker, end): (&String, &u64)| Some(per_s(*end, *then.ends.get(broker)?));
                // `sum` of nothing would be -0.
                row.messages_in_per_s = row.ends.iter().filter_map(rate).fold(0.0, |a, b| a + b);
            }
        }
        for row in &mut self.groups {
            if let Some(then) = before.groups.iter().find(|then| then.group == row.group)
                && let (Some(now), Some(then)) = (row.committed, then.committed)
            {
                row.consumed_per_s = per_s(now, then);
            }
        }
        for row in &mut self.shards {
            let is_same_shard =
                |then: &&ShardLoadRow| (&then.broker, then.shard) == (&row.broker, row.shard);
            if let Some(then) = before.shards.iter().find(is_same_shard) {
                let now = row.counters;
                let then = then.counters;
                row.messages_in_per_s = per_s(now.messages_in, then.messages_in);
                row.messages_out_per_s = per_s(now.messages_out, then.messages_out);
                row.bytes_in_per_s = per_s(now.bytes_in, then.bytes_in);
                row.bytes_out_per_s = per_s(now.bytes_out, then.bytes_out);
            }
        }
    }

    /// Keeps this many rows of each kind, the busiest first.
    fn keep_busiest(&mut self, rows: usize) {
        let busy = |row: &ShardLoadRow| row.messages_in_per_s + row.messages_out_per_s;
        self.topics.sort_by(|a, b| {
            b.messages_in_per_s.total_cmp(&a.messages_in_per_s).then(b.messages.cmp(&a.messages))
        });
        self.groups.sort_by(|a, b| {
            let lag = b.lag_messages.cmp(&a.lag_messages);
            b.consumed_per_s.total_cmp(&a.consumed_per_s).then(lag)
        });
        self.shards.sort_by(|a, b| busy(b).total_cmp(&busy(a)));
        self.topics.truncate(rows);
        self.groups.truncate(rows);
        self.shards.truncate(rows);
    }
}

async fn take_snapshot(admin: &Admin) -> Result<LoadSnapshot, CommandError> {
    let brokers = fetch_reports(admin).await?;
    let at = Instant::now();
    let shards = brokers.iter().flat_map(shard_rows).collect();
    let (topics, groups) = tokio::join!(topic_rows(admin, &brokers), group_rows(admin, &brokers));
    let mut missing = OfflineBrokers::in_cluster(admin).await?.names().to_vec();
    let silent = brokers.iter().filter(|it| it.status.broker_id == 0 && it.report.is_err());
    let why_missing = silent.clone().find_map(|it| it.report.as_ref().err().cloned());
    missing.extend(silent.map(|it| it.status.broker.clone()));
    missing.sort();
    missing.dedup();
    Ok(LoadSnapshot { seconds: 0.0, topics: topics?, groups, shards, missing, why_missing, at })
}

fn shard_rows(broker: &ReportedBroker) -> Vec<ShardLoadRow> {
    let counter = |name: &str, shard: u16| {
        let shard = shard.to_string();
        let mut samples = broker.metrics.samples(name);
        samples.find(|sample| sample.label("shard") == shard).map_or(0, |found| found.value as u64)
    };
    let is_master = broker.status.broker_id == 0;
    let numbers = (0..broker.status.shards).filter(|_| is_master);
    let row = |shard| ShardLoadRow {
        broker: broker.status.broker.clone(),
        shard,
        counters: ShardTrafficCounters {
            messages_in: counter("rocketmq_messages_in_total", shard),
            messages_out: counter("rocketmq_messages_out_total", shard),
            bytes_in: counter("rocketmq_throughput_in_total", shard),
            bytes_out: counter("rocketmq_throughput_out_total", shard),
        },
        ..ShardLoadRow::default()
    };
    numbers.map(row).collect()
}

async fn topic_rows(
    admin: &Admin,
    brokers: &[ReportedBroker],
) -> Result<Vec<TopicLoadRow>, CommandError> {
    let mut rows = BTreeMap::new();
    let masters = brokers.iter().filter(|broker| broker.status.broker_id == 0);
    for listed in join_all(masters.map(|master| admin.topic_figures(&master.status))).await {
        match listed {
            Ok(topics) => {
                for stats in topics {
                    add_topic_stats(
                        &mut rows,
                        &stats.topic,
                        &stats.broker,
                        stats.messages,
                        stats.bytes,
                        stats.stored,
                    );
                }
            }
            Err(error) if error.kind() == ErrorKind::Denied => {
                return topics_one_by_one(admin).await;
            }
            // The live view continues if a broker does not respond.
            Err(error) => tracing::info!(%error, "the topics of a broker are not shown"),
        }
    }
    Ok(rows.into_values().collect())
}

/// For users who may not list what a broker stores.
async fn topics_one_by_one(admin: &Admin) -> Result<Vec<TopicLoadRow>, CommandError> {
    let topics = admin.topics("").await?.into_iter().take(TOPICS_MAX);
    // A topic may be deleted meanwhile, or its broker may not respond.
    let queries = topics.map(async |topic| admin.topic_stats(&topic).await.unwrap_or_default());
    let responses: Vec<_> = stream::iter(queries).buffered(CONCURRENT_QUERIES).collect().await;
    let mut rows = BTreeMap::new();
    for stats in responses.into_iter().flatten() {
        let messages = stats.messages();
        add_topic_stats(
            &mut rows,
            &stats.queue.topic,
            stats.queue.host(),
            messages,
            stats.bytes,
            stats.jumps.count(0..stats.max_offset),
        );
    }
    Ok(rows.into_values().collect())
}

fn add_topic_stats(
    rows: &mut BTreeMap<String, TopicLoadRow>,
    topic: &str,
    broker: &str,
    messages: u64,
    bytes: u64,
    end: u64,
) {
    let row = rows
        .entry(topic.to_owned())
        .or_insert_with(|| TopicLoadRow { topic: topic.to_owned(), ..TopicLoadRow::default() });
    row.messages += messages;
    row.bytes += bytes;
    *row.ends.entry(broker.to_owned()).or_default() += end;
}

async fn group_rows(admin: &Admin, brokers: &[ReportedBroker]) -> Vec<GroupLoadRow> {
    let mut lags: BTreeMap<&str, u64> = BTreeMap::new();
    for sample in brokers.iter().flat_map(|b| b.metrics.samples("rocketmq_consumer_lag_messages")) {
        *lags.entry(sample.label("consumer_group")).or_default() += sample.value as u64;
    }
    let mut lags: Vec<_> = lags.into_iter().collect();
    lags.sort_by_key(|(_, lag)| std::cmp::Reverse(*lag));
    lags.truncate(GROUPS_MAX);
    // Tight bounds: the exact lag of a filtered group is not worth reading many messages.
    let bounds = LagBounds::default().time(Duration::from_millis(200)).messages(1_000);
    let queries = lags.into_iter().map(async |(group, reported)| {
        let queues = match admin.lag_within(group, bounds).await {
            Err(error) if [ErrorKind::NotFound, ErrorKind::Denied].contains(&error.kind()) => {
                return None;
            }
            // One silent broker fails the request. Then the metrics of the others are used instead.
            queues => queues.unwrap_or_default(),
        };
        let lag = GroupLag::of(group, &queues);
        Some(GroupLoadRow {
            group: group.to_owned(),
            consumed_per_s: 0.0,
            lag_messages: if queues.is_empty() { reported } else { lag.messages },
            in_flight: lag.in_flight,
            oldest_ms: lag.age.map(milliseconds),
            committed: (!queues.is_empty())
                .then(|| queues.iter().filter_map(|queue| queue.committed).sum()),
        })
    });
    let rows: Vec<_> = stream::iter(queries).buffered(CONCURRENT_QUERIES).collect().await;
    rows.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_come_from_two_snapshots_and_the_busiest_come_first() {
        let topic = |name: &str, end| TopicLoadRow {
            topic: name.to_owned(),
            messages_in_per_s: 0.0,
            messages: 0,
            bytes: 0,
            ends: [("broker".to_owned(), end)].into(),
        };
        let snapshot = |at, topics| LoadSnapshot {
            seconds: 0.0,
            topics,
            groups: vec![],
            shards: vec![],
            missing: vec![],
            why_missing: None,
            at,
        };
        let now = Instant::now();
        let before = snapshot(now, vec![topic("a", 10), topic("b", 10), topic("c", 50)]);
        let later = now + Duration::from_secs(2);
        let mut after = snapshot(later, vec![topic("a", 11), topic("b", 30), topic("c", 0)]);
        after.compute_rates(&before);
        after.keep_busiest(2);
        let rates: Vec<_> = after.topics.iter().map(|t| (&*t.topic, t.messages_in_per_s)).collect();
        assert_eq!(rates, [("b", 10.0), ("a", 0.5)]);
        assert_eq!([format_rate(0.0), format_rate(0.5), format_rate(1234.5)], ["0", "0.5", "1234"]);
    }
}
