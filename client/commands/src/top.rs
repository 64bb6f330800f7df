//! `top`: topics, groups and shards by load.
//!
//! Rates follow from two looks at counters, so the first table comes after the first pause.

mod layout;
mod screen;

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{Admin, ErrorKind, GroupLag, LagBounds};
use ringmq_args::{Global, Top};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::output::{self, Column, Form, age_or_dash, bytes, milliseconds};
use serde::Serialize;

use super::admin;
use super::away::Away;
use super::doctor::{Known, reports};
use screen::{Event, Screen};

/// Number of topics and groups that are asked about at a time.
const AT_ONCE: usize = 16;
/// Most topics of one look, if they have to be asked about one by one.
const TOPICS_MAX: usize = 500;
/// Most groups of one look: those with the most messages left.
const GROUPS_MAX: usize = 32;

/// Counters that only grow, unless a broker starts again.
#[derive(Debug, Clone, Copy, Default)]
struct Counters {
    messages_in: u64,
    messages_out: u64,
    bytes_in: u64,
    bytes_out: u64,
}

#[derive(Debug, Clone, Serialize)]
struct TopicRow {
    topic: String,
    messages_in_per_s: f64,
    messages: u64,
    bytes: u64,
    /// Messages that were ever stored, by broker, so that one that returns is not taken for load.
    #[serde(skip)]
    ends: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, Serialize)]
struct GroupRow {
    group: String,
    consumed_per_s: f64,
    lag_messages: u64,
    in_flight: u64,
    oldest_ms: Option<u64>,
    #[serde(skip)]
    committed: Option<u64>,
}

#[derive(Debug, Clone, Serialize)]
struct ShardRow {
    broker: String,
    shard: u16,
    messages_in_per_s: f64,
    messages_out_per_s: f64,
    bytes_in_per_s: f64,
    bytes_out_per_s: f64,
    #[serde(skip)]
    counters: Counters,
}

/// One look.
#[derive(Debug, Clone, Serialize)]
struct Look {
    seconds: f64,
    topics: Vec<TopicRow>,
    groups: Vec<GroupRow>,
    shards: Vec<ShardRow>,
    /// Masters that are offline or gave no report.
    #[serde(skip)]
    missing: Vec<String>,
    /// Why the first connected one of them gave no data.
    #[serde(skip)]
    why_missing: Option<String>,
    #[serde(skip)]
    at: Instant,
}

const TOPICS: &[Column<TopicRow>] = &[
    Column::text("TOPIC", |row: &TopicRow| row.topic.clone()),
    Column::number("IN/S", |row: &TopicRow| rate(row.messages_in_per_s)),
    Column::number("MESSAGES", |row: &TopicRow| row.messages.to_string()),
    Column::number("SIZE", |row: &TopicRow| bytes(row.bytes)),
];

const GROUPS: &[Column<GroupRow>] = &[
    Column::text("GROUP", |row: &GroupRow| row.group.clone()),
    Column::number("CONSUMED/S", |row: &GroupRow| rate(row.consumed_per_s)),
    Column::number("LAG", |row: &GroupRow| row.lag_messages.to_string()),
    Column::number("IN FLIGHT", |row: &GroupRow| row.in_flight.to_string()),
    Column::number("OLDEST", |row: &GroupRow| {
        age_or_dash(row.oldest_ms.map(Duration::from_millis))
    }),
];

const SHARDS: &[Column<ShardRow>] = &[
    Column::text("SHARD", |row: &ShardRow| format!("{}/{}", row.broker, row.shard)),
    Column::number("IN/S", |row: &ShardRow| rate(row.messages_in_per_s)),
    Column::number("OUT/S", |row: &ShardRow| rate(row.messages_out_per_s)),
    Column::number("BYTES IN/S", |row: &ShardRow| bytes(row.bytes_in_per_s as u64)),
    Column::number("BYTES OUT/S", |row: &ShardRow| bytes(row.bytes_out_per_s as u64)),
];

fn rate(rate: f64) -> String {
    if rate > 0.0 && rate < 10.0 { format!("{rate:.1}") } else { format!("{rate:.0}") }
}

pub(super) async fn run(args: &Top, global: &Global) -> Result<(), Failure> {
    let (admin, mut interrupt) = (admin(global).await?, Interrupt::listen()?);
    let is_live = !args.once && global.output != Form::Json;
    let mut screen = if is_live { Screen::open()? } else { None };
    let mut before: Option<Look> = None;
    let mut shown: Option<Look> = None;
    loop {
        let pause = if before.is_some() { args.every } else { Duration::ZERO };
        let looking = async {
            tokio::time::sleep(pause).await;
            look(&admin).await
        };
        tokio::pin!(looking);
        // Keys work while a slow broker is asked, too.
        let mut now = loop {
            if let Some(screen) = &screen {
                screen.draw(&layout::lines(shown.as_ref(), args, global.output, screen.size()))?;
            }
            tokio::select! {
                now = &mut looking => break now?,
                () = interrupt.wait() => return Ok(()),
                event = Screen::event(&mut screen) => if event == Event::Quit { return Ok(()) },
            }
        };
        let Some(then) = before.replace(now.clone()) else { continue };
        now.compare(&then);
        if screen.is_some() {
            now.sort(usize::MAX);
            shown = Some(now);
            continue;
        }
        now.sort(args.rows);
        print(&now, args.once, global.output)?;
        if args.once {
            return Ok(());
        }
    }
}

fn print(look: &Look, once: bool, form: Form) -> Result<(), Failure> {
    if !look.missing.is_empty() {
        eprintln!("{}: load and lag there are not counted", look.missing_text());
        look.why_missing.iter().for_each(|why| eprintln!("{why}"));
    }
    if form == Form::Json {
        return output::json_beside("top", look, &look.missing, None);
    }
    let parts = [
        output::table(form, &look.topics, TOPICS),
        output::table(form, &look.groups, GROUPS),
        output::table(form, &look.shards, SHARDS),
    ];
    output::print(&format!("{}{}", parts.join("\n"), if once { "" } else { "\n" }))
}

impl Look {
    fn missing_text(&self) -> String {
        format!("no data from {}", self.missing.join(", "))
    }

    /// Sets the rates.
    fn compare(&mut self, before: &Look) {
        self.seconds = self.at.duration_since(before.at).as_secs_f64().max(1e-3);
        // A broker that started again counts from 0.
        let per_s = |now: u64, then: u64| now.saturating_sub(then) as f64 / self.seconds;
        let topics: HashMap<&str, &TopicRow> =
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
            let is_it = |then: &&ShardRow| (&then.broker, then.shard) == (&row.broker, row.shard);
            if let Some(then) = before.shards.iter().find(is_it) {
                let (now, then) = (row.counters, then.counters);
                row.messages_in_per_s = per_s(now.messages_in, then.messages_in);
                row.messages_out_per_s = per_s(now.messages_out, then.messages_out);
                row.bytes_in_per_s = per_s(now.bytes_in, then.bytes_in);
                row.bytes_out_per_s = per_s(now.bytes_out, then.bytes_out);
            }
        }
    }

    /// Keeps this many rows of each kind, the busiest first.
    fn sort(&mut self, rows: usize) {
        let busy = |row: &ShardRow| row.messages_in_per_s + row.messages_out_per_s;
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

async fn look(admin: &Admin) -> Result<Look, Failure> {
    let known = reports(admin).await?;
    let at = Instant::now();
    let shards = known.iter().flat_map(shards).collect();
    let (topics, groups) = tokio::join!(topics(admin, &known), groups(admin, &known));
    let mut missing = Away::anywhere(admin).await?.names().to_vec();
    let silent = known.iter().filter(|it| it.status.broker_id == 0 && it.report.is_err());
    let why_missing = silent.clone().find_map(|it| it.report.as_ref().err().cloned());
    missing.extend(silent.map(|it| it.status.broker.clone()));
    missing.sort();
    missing.dedup();
    Ok(Look { seconds: 0.0, topics: topics?, groups, shards, missing, why_missing, at })
}

fn shards(broker: &Known) -> Vec<ShardRow> {
    let of = |name: &str, shard: u16| {
        let shard = shard.to_string();
        let mut samples = broker.figures.all(name);
        samples.find(|sample| sample.label("shard") == shard).map_or(0, |found| found.value as u64)
    };
    let is_master = broker.status.broker_id == 0;
    let numbers = (0..broker.status.shards).filter(|_| is_master);
    let row = |shard| ShardRow {
        broker: broker.status.broker.clone(),
        shard,
        messages_in_per_s: 0.0,
        messages_out_per_s: 0.0,
        bytes_in_per_s: 0.0,
        bytes_out_per_s: 0.0,
        counters: Counters {
            messages_in: of("rocketmq_messages_in_total", shard),
            messages_out: of("rocketmq_messages_out_total", shard),
            bytes_in: of("rocketmq_throughput_in_total", shard),
            bytes_out: of("rocketmq_throughput_out_total", shard),
        },
    };
    numbers.map(row).collect()
}

async fn topics(admin: &Admin, known: &[Known]) -> Result<Vec<TopicRow>, Failure> {
    let mut rows = BTreeMap::new();
    let masters = known.iter().filter(|broker| broker.status.broker_id == 0);
    for listed in join_all(masters.map(|master| admin.topic_figures(&master.status))).await {
        match listed {
            Ok(topics) => {
                for on in topics {
                    add(&mut rows, &on.topic, &on.broker, on.messages, on.bytes, on.stored);
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::Denied) => {
                return topics_one_by_one(admin).await;
            }
            // The live view outlasts a broker that does not respond.
            Err(error) => tracing::info!(%error, "the topics of a broker are not shown"),
        }
    }
    Ok(rows.into_values().collect())
}

/// For brokers of 0.1.0, and for users who may not list what a broker stores.
async fn topics_one_by_one(admin: &Admin) -> Result<Vec<TopicRow>, Failure> {
    let topics = admin.topics("").await?.into_iter().take(TOPICS_MAX);
    // A topic may be deleted meanwhile, or its broker may not answer.
    let asking = topics.map(async |topic| admin.topic_stats(&topic).await.unwrap_or_default());
    let answers: Vec<_> = stream::iter(asking).buffered(AT_ONCE).collect().await;
    let mut rows = BTreeMap::new();
    for of in answers.into_iter().flatten() {
        let messages = of.max_offset.saturating_sub(of.min_offset);
        add(&mut rows, &of.queue.topic, of.queue.host(), messages, of.bytes, of.max_offset);
    }
    Ok(rows.into_values().collect())
}

fn add(
    rows: &mut BTreeMap<String, TopicRow>,
    topic: &str,
    broker: &str,
    messages: u64,
    bytes: u64,
    end: u64,
) {
    let row = rows.entry(topic.to_owned()).or_insert_with(|| TopicRow {
        topic: topic.to_owned(),
        messages_in_per_s: 0.0,
        messages: 0,
        bytes: 0,
        ends: BTreeMap::new(),
    });
    row.messages += messages;
    row.bytes += bytes;
    *row.ends.entry(broker.to_owned()).or_default() += end;
}

async fn groups(admin: &Admin, known: &[Known]) -> Vec<GroupRow> {
    let mut lags: BTreeMap<&str, u64> = BTreeMap::new();
    for sample in known.iter().flat_map(|b| b.figures.all("rocketmq_consumer_lag_messages")) {
        *lags.entry(sample.label("consumer_group")).or_default() += sample.value as u64;
    }
    let mut lags: Vec<_> = lags.into_iter().collect();
    lags.sort_by_key(|(_, lag)| std::cmp::Reverse(*lag));
    lags.truncate(GROUPS_MAX);
    // A filter is not worth reading messages for.
    let bounds = LagBounds::default().time(Duration::from_millis(200)).messages(1_000);
    let asking = lags.into_iter().map(async |(group, reported)| {
        let queues = match admin.lag_within(group, bounds).await {
            Err(error) if [ErrorKind::NotFound, ErrorKind::Denied].contains(&error.kind()) => {
                return None;
            }
            // One silent broker fails the request. Then the metrics of the others stand in.
            queues => queues.unwrap_or_default(),
        };
        let lag = GroupLag::of(group, &queues);
        Some(GroupRow {
            group: group.to_owned(),
            consumed_per_s: 0.0,
            lag_messages: if queues.is_empty() { reported } else { lag.messages },
            in_flight: lag.in_flight,
            oldest_ms: lag.age.map(milliseconds),
            committed: (!queues.is_empty())
                .then(|| queues.iter().filter_map(|queue| queue.committed).sum()),
        })
    });
    let rows: Vec<_> = stream::iter(asking).buffered(AT_ONCE).collect().await;
    rows.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_follow_from_two_looks_and_the_busiest_come_first() {
        let topic = |name: &str, end| TopicRow {
            topic: name.to_owned(),
            messages_in_per_s: 0.0,
            messages: 0,
            bytes: 0,
            ends: [("broker".to_owned(), end)].into(),
        };
        let look = |at, topics| Look {
            seconds: 0.0,
            topics,
            groups: vec![],
            shards: vec![],
            missing: vec![],
            why_missing: None,
            at,
        };
        let now = Instant::now();
        let before = look(now, vec![topic("a", 10), topic("b", 10), topic("c", 50)]);
        let later = now + Duration::from_secs(2);
        let mut after = look(later, vec![topic("a", 11), topic("b", 30), topic("c", 0)]);
        after.compare(&before);
        after.sort(2);
        let rates: Vec<_> = after.topics.iter().map(|t| (&*t.topic, t.messages_in_per_s)).collect();
        assert_eq!(rates, [("b", 10.0), ("a", 0.5)]);
        assert_eq!([rate(0.0), rate(0.5), rate(1234.5)], ["0", "0.5", "1234"]);
    }
}
