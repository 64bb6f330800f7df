//! Compares the lag that the tools report with a journal of random consumer group activity, under
//! segment rolls, killed masters, and the seeded faults of `ringmq_tests::chaos`.

use super::dashboard::fetch_page;
use super::operator_cli::OperatorCli;
use futures_util::future::join_all;
use ringmq::{
    Client, ConsumeFrom, Filter, Message, MessageType, Producer, RecallHandle, TopicSpec,
};
use ringmq_schema::placement::mix_bits;
use ringmq_test_kit::messages::{create_topic, send_all};
use ringmq_test_kit::{
    Cluster, SMALL_SEGMENTS, ServerProcess, WAIT_TIMEOUT, eventually, eventually_ok, until,
    until_ok,
};
use ringmq_test_support::extent::{replay_on_panic, scaled, seeds_or};
use ringmq_test_support::settings::SeedSettings;
use ringmq_tests::chaos::plan::{ChaosFault, ChaosRound, ChaosServer, FaultMix};
use ringmq_tests::chaos::{self, ChaosRoundStage};
use ringmq_tests::elected::{kill_master, replica, start_healed};
use ringmq_tests::{FIRST_SET, elected_set, print_uncaptured};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// Brokers count in whole milliseconds, and read their clock once per event loop iteration.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(20);

/// Random activity on a topic and a consumer group of the same name, with the lag that it should
/// leave.
struct GroupLagModel {
    name: String,
    rng_state: u64,
    queues: u32,
    uses_pop: bool,
    filter: Filter,
    /// Unconsumed messages by queue and offset, each with an upper bound of its store time.
    unconsumed_store_times: BTreeMap<(u32, u64), SystemTime>,
}

impl GroupLagModel {
    fn new(number: u64) -> GroupLagModel {
        let name = format!("h{number}");
        let random = mix_bits(number + 1);
        let filter = if number % 3 == 1 { Filter::tag("even") } else { Filter::all() };
        let queues = 1 + (random % 6) as u32;
        let pops = number % 3 == 2;
        GroupLagModel {
            name,
            rng_state: random,
            queues,
            uses_pop: pops,
            filter,
            unconsumed_store_times: BTreeMap::new(),
        }
    }

    fn random_below(&mut self, bound: u64) -> u64 {
        self.rng_state = mix_bits(self.rng_state);
        self.rng_state % bound
    }

    async fn set_up(&mut self, client: &Client, producer: &Producer) {
        create_topic(client, &self.name, self.queues).await;
        self.produce(producer).await;
        self.consume(client).await;
    }

    async fn run_random_step(&mut self, client: &Client, producer: &Producer) {
        match self.random_below(4) {
            0 => self.consume(client).await,
            1 => {}
            _ => self.produce(producer).await,
        }
    }

    async fn produce(&mut self, producer: &Producer) {
        for number in 0..=self.random_below(8) {
            let message = Message::new(&*self.name, "x").tag(["even", "odd"][number as usize % 2]);
            let receipt = producer.send(message).await.unwrap();
            self.unconsumed_store_times
                .insert((receipt.queue.id, receipt.offset().unwrap()), SystemTime::now());
        }
    }

    /// Consumes some messages. Half of the time, the consumer closes without committing or
    /// acknowledging.
    async fn consume(&mut self, client: &Client) {
        let max_messages = 1 + self.random_below(6) as usize;
        let crashes = self.random_below(2) == 0;
        if self.uses_pop {
            let consumer = client.simple_consumer(&self.name).from(ConsumeFrom::First);
            let consumer = consumer.subscribe(&self.name, Filter::all()).build().await.unwrap();
            for message in consumer.receive(max_messages, POLL_TIMEOUT).await.unwrap() {
                if !crashes {
                    self.unconsumed_store_times.remove(&(message.queue().id, message.offset()));
                    message.ack().await.unwrap();
                }
            }
            return consumer.close(WAIT_TIMEOUT).await.unwrap();
        }
        let consumer =
            client.pull_consumer(&self.name).from(ConsumeFrom::First).max_records(max_messages);
        let consumer = consumer.subscribe(&self.name, self.filter.clone());
        let mut consumer = consumer.build().await.unwrap();
        until("it owns all queues", async || {
            consumer.poll(POLL_TIMEOUT).await.unwrap();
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
                self.unconsumed_store_times
                    .retain(|(id, offset), _| *id != queue.id || *offset >= next);
            }
        }
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    }

    /// Compares a report with the journal. `queried_at` is a time before the report was made.
    fn check_reported_lag(
        &self,
        tool: &str,
        queried_at: SystemTime,
        lag: f64,
        age_s: f64,
    ) -> Result<(), String> {
        let name = &self.name;
        let expected_lag = self.unconsumed_store_times.len();
        if lag as usize != expected_lag {
            return Err(format!("{tool} gives {name} a lag of {lag}, and it has {expected_lag}"));
        }
        let oldest = self
            .unconsumed_store_times
            .values()
            .min()
            .and_then(|at| queried_at.duration_since(*at).ok());
        let min_age_s = oldest.unwrap_or_default().saturating_sub(CLOCK_TOLERANCE).as_secs_f64();
        if age_s < min_age_s {
            return Err(format!(
                "{tool} gives {name} an age of {age_s} s, not {min_age_s} or more"
            ));
        }
        Ok(())
    }
}

/// The samples of a metric for one consumer group.
fn metric_values_for_group(metrics: &str, name: &str, group: &str) -> impl Iterator<Item = f64> {
    let name = format!("{name}{{");
    let label = format!("consumer_group=\"{group}\"");
    let lines = metrics.lines().filter(move |it| it.starts_with(&name) && it.contains(&label));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
}

fn group_row<'a>(listing: &'a Value, name: &str) -> &'a Value {
    listing["groups"].as_array().unwrap().iter().find(|row| row["name"] == name).unwrap()
}

/// Records what the test did to the cluster, to check the tools' reports against it.
struct ActivityJournal {
    group_models: Vec<GroupLagModel>,
    timers: Vec<RecallHandle>,
    /// Other traffic has timers too, so only those of the topic `filler` are known exactly.
    has_other_timers: bool,
    running_replicas: usize,
    producer: Producer,
    dashboard: ServerProcess,
}

impl ActivityJournal {
    fn start(set: &Cluster, numbers: Range<u64>) -> ActivityJournal {
        let dashboard = OperatorCli::new(set.namesrv()).start_dashboard(&[]);
        let client = set.client();
        let mut histories = Vec::from_iter(numbers.map(GroupLagModel::new));
        let producer = set.block_on(async {
            let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
            let filler = TopicSpec::new("filler").queues(2).message_type(MessageType::Unspecified);
            client.admin().create_topic(filler).await.unwrap();
            for chunk in histories.chunks_mut(10) {
                join_all(chunk.iter_mut().map(|it| it.set_up(client, &producer))).await;
            }
            producer
        });
        let timers = Vec::new();
        ActivityJournal {
            group_models: histories,
            timers,
            has_other_timers: false,
            running_replicas: 3,
            producer,
            dashboard,
        }
    }

    fn run_step(&mut self, set: &Cluster) {
        let client = set.client();
        let producer = self.producer.clone();
        set.block_on(async {
            for chunk in self.group_models.chunks_mut(10) {
                join_all(chunk.iter_mut().map(|it| it.run_random_step(client, &producer))).await;
            }
            self.send_delayed_and_recall_one(&producer).await;
            roll_segments(&producer).await;
        });
    }

    fn check_all_tools(&self, set: &Cluster, master: usize) {
        let master = replica(set, master);
        // Metrics and dashboard pages are sampled, so wait for them to converge. There is no
        // traffic meanwhile.
        eventually_ok("the metrics agree", || {
            let queried_at = SystemTime::now();
            let metrics = master.http_get("/metrics").1;
            for history in &self.group_models {
                let lag = metric_values_for_group(
                    &metrics,
                    "rocketmq_consumer_lag_messages",
                    &history.name,
                )
                .sum();
                let ages =
                    metric_values_for_group(&metrics, "ringmq_consumer_lag_seconds", &history.name);
                history.check_reported_lag(
                    "/metrics",
                    queried_at,
                    lag,
                    ages.fold(0.0, f64::max),
                )?;
            }
            let shards =
                usize::from(set.block_on(set.client().admin().brokers()).unwrap()[0].shards);
            let counts = ["ringmq_timers_pending", "ringmq_in_sync_replicas"];
            let counts = counts.map(|name| master.metric(name) as usize);
            let timers = self.timers.len().max(if self.has_other_timers { counts[0] } else { 0 });
            let expected = [timers, self.running_replicas * shards];
            (counts == expected).then_some(()).ok_or(format!("{counts:?} is not {expected:?}"))
        });
        for history in &self.group_models {
            eventually_ok("the dashboard agrees", || {
                let queried_at = SystemTime::now() - Duration::from_secs(2);
                let html = fetch_page(&self.dashboard, &format!("/groups/{}", history.name));
                let (lag, age_s) = parse_page_lag_and_age_s(&html).ok_or_else(|| html.clone())?;
                history.check_reported_lag("the dashboard", queried_at, lag, age_s)
            });
        }
        let queried_at = SystemTime::now();
        let listed = set.cli("group ls").json();
        let admin = set.client().admin();
        for history in &self.group_models {
            let number = |key| group_row(&listed, &history.name)[key].as_f64().unwrap();
            let age_s = number("oldest_ms") / 1e3;
            history
                .check_reported_lag("group ls", queried_at, number("waiting_messages"), age_s)
                .unwrap();
            // The source of `group describe`. Its ages are exact except for clock skew.
            let queried_at = SystemTime::now() - Duration::from_secs(2);
            let queues = set.block_on(admin.lag(&history.name)).unwrap();
            let lag: u64 = queues.iter().map(|queue| queue.messages).sum();
            let age = queues.iter().filter_map(|queue| queue.age).max().unwrap_or_default();
            history
                .check_reported_lag("group describe", queried_at, lag as f64, age.as_secs_f64())
                .unwrap();
        }
        let pending = set.block_on(admin.pending_messages(Some("filler"), 1000)).unwrap();
        assert_eq!(pending.messages.len(), self.timers.len());
        assert!(
            self.has_other_timers || pending.total as usize == self.timers.len(),
            "{pending:?}"
        );
        let is_offline = self.running_replicas < 3;
        set.cli("doctor").eventually(|output| output.stdout.contains("offline") == is_offline);
    }

    /// Sets two timers, and recalls one that is due before the next check.
    async fn send_delayed_and_recall_one(&mut self, producer: &Producer) {
        for delay in [Duration::from_secs(86_400), Duration::from_secs(1)] {
            let message = Message::new("filler", "x").deliver_at(SystemTime::now() + delay);
            self.timers.push(producer.send(message).await.unwrap().recall_handle().unwrap());
        }
        // On a busy machine the message is delivered before the recall. Either way it is no longer
        // pending.
        let soon = self.timers.pop().unwrap();
        drop(producer.recall(&soon).await);
        until("its time has passed", async || SystemTime::now() > soon.deliver_at()).await;
    }
}

/// The lag on a group's page, and its age in seconds.
fn parse_page_lag_and_age_s(html: &str) -> Option<(f64, f64)> {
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

/// Writes enough to roll the segment of each shard.
async fn roll_segments(producer: &Producer) {
    let noise: String = (0..8000).map(|seed| format!("{:x}", mix_bits(seed))).collect();
    send_all(producer, (0..20).map(|_| Message::new("filler", noise.clone()))).await;
}

#[test]
fn every_tool_reports_what_random_groups_did() {
    let count = scaled(9).min(102);
    let steps = scaled(4).min(12);
    let set = start_healed(elected_set());
    let mut journal = ActivityJournal::start(&set, 0..count);
    for step in 0..steps {
        let master = set.wait_until_healed(FIRST_SET);
        journal.run_step(&set);
        journal.check_all_tools(&set, master);
        if step % 3 == 1 {
            let next = kill_master(&set, master);
            let admin = set.client().admin();
            set.block_on(until_ok("it serves", async || admin.topic_stats("filler").await));
            journal.running_replicas = 2;
            journal.check_all_tools(&set, next);
            replica(&set, master).spawn_or_thaw();
            journal.running_replicas = 3;
        }
    }
    print_uncaptured(format_args!("lag: {count} histories of {steps} steps agree with every tool"));
}

/// `doctor` must warn of each kind of server that a round has killed or paused.
fn assert_doctor_reports_outage(set: &Cluster, round: &ChaosRound) {
    let is_down = |server: &ChaosServer| {
        round.killed_servers().contains(server)
            || round.faults.contains(&ChaosFault::Pause(*server))
    };
    eventually_ok("doctor reports the outage", || {
        let output = set.cli("doctor -o json").output();
        let document: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let findings = document["doctor"]["findings"].as_array().into_iter().flatten();
        let urgent = findings.filter(|it| it["urgency"] != "note");
        let found: Vec<&str> = urgent.filter_map(|it| it["kind"].as_str()).collect();
        let is_reported = |server: ChaosServer| {
            let kinds: &[&str] = match server {
                ChaosServer::NameServer(_) => &["name_server"],
                _ => &["broker_offline", "broker_unresponsive", "no_master", "under_replicated"],
            };
            kinds.iter().any(|kind| found.contains(kind))
        };
        let all_name_servers_down = ChaosServer::NAME_SERVERS.iter().all(is_down);
        let all_reported =
            all_name_servers_down || ChaosServer::ALL.into_iter().filter(is_down).all(is_reported);
        (output.code != Some(0) && all_reported).then_some(()).ok_or(format!("{output:?}"))
    });
}

#[test]
fn every_tool_reports_what_pairs_of_faults_did() {
    let count = chaos::rounds_per_seed(1);
    for seed in seeds_or([1]) {
        let mut journal = None;
        let mut observer = |set: &Cluster, stage: ChaosRoundStage<'_>| {
            let journal =
                journal.get_or_insert_with(|| ActivityJournal::start(set, 3 * seed..3 * seed + 3));
            journal.has_other_timers = true;
            match stage {
                ChaosRoundStage::Before => journal.run_step(set),
                ChaosRoundStage::Faulted(round) => assert_doctor_reports_outage(set, round),
                ChaosRoundStage::Healed => {
                    let master = set.wait_until_healed(FIRST_SET);
                    journal.check_all_tools(set, master);
                }
            }
        };
        replay_on_panic(seed, |seed| {
            let outcome =
                chaos::run(FaultMix::AnyTwoKinds, seed, SeedSettings::Tuned, count, &mut observer);
            assert_eq!(outcome.failure, None);
        });
    }
}

#[test]
fn queues_that_a_stopped_group_has_never_seen_count_on_other_shards_and_brokers() {
    let mut cluster = Cluster::builder().broker("broker-a").build();
    cluster.first_broker().set_flags(&SMALL_SEGMENTS);
    cluster.start_all();
    cluster.cli("topic create orders --queues 1").succeeds();
    cluster.cli("topic produce orders --count 10").succeeds();
    cluster.cli("topic consume orders --group billing --count 1").succeeds();
    cluster.cli("topic alter orders --queues 8").succeeds();
    cluster.cli("topic produce orders --count 990").succeeds();
    let list = cluster.cli("group ls");
    let lag = || group_row(&list.json(), "billing")["waiting_messages"].clone();
    eventually("the metric counts all queues", || {
        cluster.first_broker().metric("rocketmq_consumer_lag_messages") as u64 == 999
    });
    assert_eq!(lag(), 999);

    cluster.add_broker("broker-b", &[]);
    cluster.wait_for_registrations();
    cluster.cli("topic create orders --queues 8").succeeds();
    cluster.cli("topic produce orders --count 1000").succeeds();
    eventually("it has messages", || {
        cluster.broker("broker-b").metric("rocketmq_messages_in_total") > 0.0
    });
    assert_eq!(lag(), 1999);
}

#[test]
fn the_preview_of_a_reset_counts_what_a_group_has_acknowledged_out_of_order() {
    let cluster = Cluster::single().start();
    for line in [
        "topic create t --queues 1",
        "topic produce t --count 7",
        "group pop g --topic t --invisible 10m",
        "group pop g --topic t --count 4 --ack",
    ] {
        cluster.cli(line).succeeds();
    }
    for (to, redelivered, skipped) in [("first", 4, 0), ("5", 0, 1), ("now", 0, 3)] {
        let row = &cluster.cli(&format!("group reset g --to {to} --dry-run")).json()["queues"][0];
        assert!(
            row["again_messages"] == redelivered && row["skipped_messages"] == skipped,
            "{to}: {row}"
        );
    }
    for flag in ["--dry-run", "--yes"] {
        cluster.cli("group reset g --to 20261229").arg(flag).fails_with(2, "read as an offset");
        cluster.cli("group reset g --to 2999-01-01T00:00:00Z").arg(flag).fails_with(2, "future");
    }
}
