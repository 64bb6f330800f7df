//! What the tools report, compared with a journal of what random groups did, while segments roll,
//! masters are killed, and the seeded faults of `ringmq_tests::chaos` strike.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::dashboard::page;
use futures_util::future::join_all;
use ringmq::{
    Client, ConsumeFrom, Filter, Message, MessageType, Producer, RecallHandle, TopicSpec,
};
use ringmq_schema::placement::mix;
use ringmq_tests::chaos::plan::{Fault, Mix, Round};
use ringmq_tests::chaos::{self, ROUNDS_PER_SEED, Stage};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::replica_set::{ReplicaSet, Server};
use ringmq_tests::server::{PATIENCE, Process, binary};
use ringmq_tests::site::{Site, send_all, wait_for_brokers};
use ringmq_tests::wait::{eventually, eventually_ok, until, until_ok};
use ringmq_tests::{rounds, say};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::Range;
use std::process::Command;
use std::time::{Duration, SystemTime};

const MOMENT: Duration = Duration::from_millis(100);
/// Brokers count in whole milliseconds, and read their clock once in a turn.
const CLOCK_STEP: Duration = Duration::from_millis(20);

/// A topic and its group, both with this name.
struct History {
    name: String,
    random: u64,
    queues: u32,
    pops: bool,
    filter: Filter,
    /// Messages that are not consumed, by queue and offset, with a time after they were stored.
    left: BTreeMap<(u32, u64), SystemTime>,
}

impl History {
    fn new(number: u64) -> History {
        let (name, random) = (format!("h{number}"), mix(number + 1));
        let filter = if number % 3 == 1 { Filter::tag("even") } else { Filter::all() };
        let (queues, pops) = (1 + (random % 6) as u32, number % 3 == 2);
        History { name, random, queues, pops, filter, left: BTreeMap::new() }
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random = mix(self.random);
        self.random % bound
    }

    async fn begin(&mut self, client: &Client, producer: &Producer) {
        client.admin().create_topic(TopicSpec::new(&self.name).queues(self.queues)).await.unwrap();
        self.produce(producer).await;
        self.consume(client).await;
    }

    async fn step(&mut self, client: &Client, producer: &Producer) {
        match self.below(4) {
            0 => self.consume(client).await,
            1 => {}
            _ => self.produce(producer).await,
        }
    }

    async fn produce(&mut self, producer: &Producer) {
        for number in 0..=self.below(8) {
            let message = Message::new(&*self.name, "x").tag(["even", "odd"][number as usize % 2]);
            let receipt = producer.send(message).await.unwrap();
            self.left.insert((receipt.queue.id, receipt.offset().unwrap()), SystemTime::now());
        }
    }

    /// A consumer takes some messages. Every other one ends without committing or acknowledging.
    async fn consume(&mut self, client: &Client) {
        let (most, crashes) = (1 + self.below(6) as usize, self.below(2) == 0);
        if self.pops {
            let consumer = client.simple_consumer(&self.name).from(ConsumeFrom::First);
            let consumer = consumer.subscribe(&self.name, Filter::all()).build().await.unwrap();
            for message in consumer.receive(most, MOMENT).await.unwrap() {
                if !crashes {
                    self.left.remove(&(message.queue().id, message.offset()));
                    message.ack().await.unwrap();
                }
            }
            return consumer.close(PATIENCE).await.unwrap();
        }
        let consumer = client.pull_consumer(&self.name).from(ConsumeFrom::First).max_records(most);
        let consumer = consumer.subscribe(&self.name, self.filter.clone());
        let mut consumer = consumer.build().await.unwrap();
        until("it owns all queues", async || {
            consumer.poll(MOMENT).await.unwrap();
            consumer.positions().len() == self.queues as usize
        })
        .await;
        if !crashes {
            // A filter moves positions in the background: only a paused queue has a known one.
            consumer.positions().iter().for_each(|(queue, _)| consumer.pause(queue));
            until("it has committed", async || {
                let positions = consumer.positions();
                consumer.commit().await.unwrap();
                positions == consumer.positions()
            })
            .await;
            for (queue, next) in consumer.positions() {
                self.left.retain(|(id, offset), _| *id != queue.id || *offset >= next);
            }
        }
        consumer.close(PATIENCE).await.unwrap();
    }

    /// Compares a report with the journal. `asked` is a time before the report was made.
    fn compare(&self, tool: &str, asked: SystemTime, lag: f64, age_s: f64) -> Result<(), String> {
        let (name, left) = (&self.name, self.left.len());
        if lag as usize != left {
            return Err(format!("{tool} gives {name} a lag of {lag}, and it has {left}"));
        }
        let oldest = self.left.values().min().and_then(|at| asked.duration_since(*at).ok());
        let at_least = oldest.unwrap_or_default().saturating_sub(CLOCK_STEP).as_secs_f64();
        if age_s < at_least {
            return Err(format!("{tool} gives {name} an age of {age_s} s, not {at_least} or more"));
        }
        Ok(())
    }
}

/// The samples of a metric with this label value.
fn samples(metrics: &str, name: &str, group: &str) -> impl Iterator<Item = f64> {
    let (name, label) = (format!("{name}{{"), format!("consumer_group=\"{group}\""));
    let lines = metrics.lines().filter(move |it| it.starts_with(&name) && it.contains(&label));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
}

fn row_of<'a>(listed: &'a Value, name: &str) -> &'a Value {
    listed["groups"].as_array().unwrap().iter().find(|row| row["name"] == name).unwrap()
}

/// What the test has done to the cluster.
struct Journal {
    histories: Vec<History>,
    timers: Vec<RecallHandle>,
    /// Other traffic has timers too, so only those of the topic `filler` are known exactly.
    has_other_timers: bool,
    running: usize,
    producer: Producer,
    dashboard: Process,
}

impl Journal {
    fn begin(set: &ReplicaSet, numbers: Range<u64>) -> Journal {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &set.namesrv(), "dashboard", "--port=0"]);
        let dashboard = Process::try_run("dashboard", command).unwrap();
        let (client, mut histories) = (set.client(), Vec::from_iter(numbers.map(History::new)));
        let producer = set.runtime.block_on(async {
            let producer = client.producer("p").timeout(PATIENCE).build().await.unwrap();
            let filler = TopicSpec::new("filler").queues(2).message_type(MessageType::Unspecified);
            client.admin().create_topic(filler).await.unwrap();
            for some in histories.chunks_mut(10) {
                join_all(some.iter_mut().map(|it| it.begin(client, &producer))).await;
            }
            producer
        });
        let timers = Vec::new();
        Journal { histories, timers, has_other_timers: false, running: 3, producer, dashboard }
    }

    fn step(&mut self, set: &ReplicaSet) {
        let (client, producer) = (set.client(), self.producer.clone());
        set.runtime.block_on(async {
            for some in self.histories.chunks_mut(10) {
                join_all(some.iter_mut().map(|it| it.step(client, &producer))).await;
            }
            self.set_timers(&producer).await;
            roll(&producer).await;
        });
    }

    fn check(&self, set: &ReplicaSet, master: usize) {
        let (at, master) = (set.namesrv(), set.process(Server::Replica(master)));
        // These are sampled: they must become right, and nothing moves meanwhile.
        eventually_ok("the metrics agree", || {
            let (asked, metrics) = (SystemTime::now(), master.http("/metrics").1);
            for history in &self.histories {
                let lag = samples(&metrics, "rocketmq_consumer_lag_messages", &history.name).sum();
                let ages = samples(&metrics, "ringmq_consumer_lag_seconds", &history.name);
                history.compare("/metrics", asked, lag, ages.fold(0.0, f64::max))?;
            }
            let shards = usize::from(
                set.runtime.block_on(set.client().admin().brokers()).unwrap()[0].shards,
            );
            let counts = ["ringmq_timers_pending", "ringmq_in_sync_replicas"];
            let counts = counts.map(|name| master.metric(name) as usize);
            let timers = self.timers.len().max(if self.has_other_timers { counts[0] } else { 0 });
            let expected = [timers, self.running * shards];
            (counts == expected).then_some(()).ok_or(format!("{counts:?} is not {expected:?}"))
        });
        for history in &self.histories {
            eventually_ok("the dashboard agrees", || {
                let asked = SystemTime::now() - Duration::from_secs(2);
                let html = page(&self.dashboard, &format!("/groups/{}", history.name));
                let (lag, age_s) = lag_on(&html).ok_or_else(|| html.clone())?;
                history.compare("the dashboard", asked, lag, age_s)
            });
        }
        let (asked, listed) = (SystemTime::now(), json(&at, "group ls"));
        let admin = set.client().admin();
        for history in &self.histories {
            let number = |key| row_of(&listed, &history.name)[key].as_f64().unwrap();
            let age_s = number("oldest_ms") / 1e3;
            history.compare("group ls", asked, number("waiting_messages"), age_s).unwrap();
            // What `group describe` shows. Its ages are exact, but for the difference of the clocks.
            let asked = SystemTime::now() - Duration::from_secs(2);
            let queues = set.runtime.block_on(admin.lag(&history.name)).unwrap();
            let lag: u64 = queues.iter().map(|queue| queue.messages).sum();
            let age = queues.iter().filter_map(|queue| queue.age).max().unwrap_or_default();
            history.compare("group describe", asked, lag as f64, age.as_secs_f64()).unwrap();
        }
        let pending = set.runtime.block_on(admin.pending_messages(Some("filler"), 1000)).unwrap();
        assert_eq!(pending.messages.len(), self.timers.len());
        assert!(
            self.has_other_timers || pending.total as usize == self.timers.len(),
            "{pending:?}"
        );
        eventually_ok("doctor says whether a replica is offline", || {
            let ran = ringmq(&at, "doctor");
            let is_right = ran.out.contains("offline") == (self.running < 3);
            is_right.then_some(()).ok_or(format!("{ran:?}"))
        });
    }

    /// Sets two timers, and recalls one that is due before the next check.
    async fn set_timers(&mut self, producer: &Producer) {
        for delay in [Duration::from_secs(86_400), Duration::from_secs(1)] {
            let message = Message::new("filler", "x").deliver_at(SystemTime::now() + delay);
            self.timers.push(producer.send(message).await.unwrap().recall_handle().unwrap());
        }
        // On a busy machine it is delivered first, and is not pending either.
        let soon = self.timers.pop().unwrap();
        drop(producer.recall(&soon).await);
        until("its time has passed", async || SystemTime::now() > soon.deliver_at()).await;
    }
}

/// The lag on a group's page, and its age in seconds.
fn lag_on(html: &str) -> Option<(f64, f64)> {
    if html.contains("No message waits") {
        return Some((0.0, 0.0));
    }
    let after =
        |marks: [&str; 2]| marks.iter().find_map(|it| html.split(it).nth(1))?.split('<').next();
    let lag = after(["<dt>Waiting</dt><dd>", "Keeping up. "])?.split(' ').next()?.parse().ok()?;
    let seconds = |part: &str| {
        let units = [("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3600.0)];
        units.iter().find_map(|(unit, s)| Some(part.strip_suffix(unit)?.parse::<f64>().ok()? * s))
    };
    let age =
        after(["Oldest waiting</dt><dd class=\"late\">", "the oldest for "])?.trim_end_matches('.');
    Some((lag, age.split(' ').map(seconds).sum::<Option<f64>>()?))
}

/// Begins a new segment on each shard.
async fn roll(producer: &Producer) {
    let noise: String = (0..8000).map(|seed| format!("{:x}", mix(seed))).collect();
    send_all(producer, (0..20).map(|_| Message::new("filler", noise.clone()))).await;
}

#[test]
fn every_tool_reports_what_random_groups_did() {
    let (count, steps) = (rounds("LAG_HISTORIES", 9, 102), rounds("LAG_STEPS", 4, 12));
    let folder = tempfile::tempdir().unwrap();
    let mut set = ReplicaSet::new(folder.path());
    set.start_all();
    let (client, mut journal) = (set.client().clone(), Journal::begin(&set, 0..count));
    for step in 0..steps {
        let master = set.wait_until_healed();
        journal.step(&set);
        journal.check(&set, master);
        if step % 3 == 1 {
            set.kill(&[Server::Replica(master)]);
            let next = set.wait("another replica is the master", |set| {
                set.master().and_then(|it| if it == master { Err(String::new()) } else { Ok(it) })
            });
            let admin = client.admin();
            set.runtime.block_on(until_ok("it serves", async || admin.topic_stats("filler").await));
            journal.running = 2;
            journal.check(&set, next);
            set.start(Server::Replica(master));
            journal.running = 3;
        }
    }
    say(format_args!("lag: {count} histories of {steps} steps agree with every tool"));
}

/// `doctor` must warn of each kind of server that a round has killed or paused.
fn check_outage(set: &ReplicaSet, round: &Round) {
    let is_down = |server: &Server| {
        round.killed().contains(server) || round.faults.contains(&Fault::Pause(*server))
    };
    eventually_ok("doctor reports the outage", || {
        let ran = ringmq(&set.namesrv(), "doctor -o json");
        let document: Value = serde_json::from_str(&ran.out).unwrap_or_default();
        let findings = document["doctor"]["findings"].as_array().into_iter().flatten();
        let urgent = findings.filter(|it| it["urgency"] != "note");
        let found: Vec<&str> = urgent.filter_map(|it| it["kind"].as_str()).collect();
        let is_reported = |server: Server| {
            let kinds: &[&str] = match server {
                Server::Names(_) => &["name_server"],
                _ => &["broker_offline", "broker_unresponsive", "no_master", "under_replicated"],
            };
            kinds.iter().any(|kind| found.contains(kind))
        };
        let is_blind = Server::NAMES.iter().all(is_down);
        let is_told = is_blind || Server::ALL.into_iter().filter(is_down).all(is_reported);
        (ran.code != Some(0) && is_told).then_some(()).ok_or(format!("{ran:?}"))
    });
}

#[test]
fn every_tool_reports_what_pairs_of_faults_did() {
    let (first, count) = (rounds("LAG_SEED", 1, 1), rounds("LAG_ROUNDS", 1, 18));
    for (seed, before) in (first..).zip((0..count).step_by(ROUNDS_PER_SEED as usize)) {
        let (folder, mut journal) = (tempfile::tempdir().unwrap(), None);
        let mut witness = |set: &mut ReplicaSet, stage: Stage<'_>| {
            let journal =
                journal.get_or_insert_with(|| Journal::begin(set, 3 * seed..3 * seed + 3));
            journal.has_other_timers = true;
            match stage {
                Stage::Before => journal.step(set),
                Stage::Struck(round) => check_outage(set, round),
                Stage::Healed => {
                    let master = set.wait_until_healed();
                    journal.check(set, master);
                }
            }
        };
        let count = ROUNDS_PER_SEED.min(count - before);
        let outcome = chaos::run(folder.path(), Mix::Pairs, seed, count, &mut witness);
        assert_eq!(outcome.failure, None, "replay with LAG_SEED={seed} LAG_ROUNDS={count}");
    }
    say(format_args!("lag: every tool agrees with the journal in {count} rounds of faults"));
}

#[test]
fn queues_that_a_stopped_group_has_never_seen_count_on_other_shards_and_brokers() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::new(folder.path(), &[]);
    let at = site.namesrv();
    assert_eq!(ringmq(&at, "topic create orders --queues 1").code, Some(0));
    assert_eq!(ringmq(&at, "topic produce orders --count 10").code, Some(0));
    assert_eq!(ringmq(&at, "topic consume orders --group billing --count 1").code, Some(0));
    assert_eq!(ringmq(&at, "topic alter orders --queues 8").code, Some(0));
    assert_eq!(ringmq(&at, "topic produce orders --count 990").code, Some(0));
    let lag = || row_of(&json(&at, "group ls"), "billing")["waiting_messages"].clone();
    eventually("the metric counts all queues", || {
        site.broker().metric("rocketmq_consumer_lag_messages") as u64 == 999
    });
    assert_eq!(lag(), 999);

    site = site.with_brokers(&["broker-b"], &[]);
    site.run(async |client| wait_for_brokers(&client, 2).await);
    assert_eq!(ringmq(&at, "topic create orders --queues 8").code, Some(0));
    assert_eq!(ringmq(&at, "topic produce orders --count 1000").code, Some(0));
    eventually("it has messages", || site.running(1).metric("rocketmq_messages_in_total") > 0.0);
    assert_eq!(lag(), 1999);
}

#[test]
fn the_preview_of_a_reset_counts_what_a_group_has_acknowledged_out_of_order() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let at = site.namesrv();
    for line in [
        "topic create t --queues 1",
        "topic produce t --count 7",
        "group pop g --topic t --invisible 10m",
        "group pop g --topic t --count 4 --ack",
    ] {
        assert_eq!(ringmq(&at, line).code, Some(0), "{line}");
    }
    for (to, again, skipped) in [("first", 4, 0), ("5", 0, 1), ("now", 0, 3)] {
        let row = &json(&at, &format!("group reset g --to {to} --dry-run"))["queues"][0];
        assert!(
            row["again_messages"] == again && row["skipped_messages"] == skipped,
            "{to}: {row}"
        );
    }
    assert!(ringmq(&at, "group reset g --to 20261229 --dry-run").err.contains("read as an offset"));
}
