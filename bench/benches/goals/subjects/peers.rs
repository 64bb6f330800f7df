//! RingMQ beside Kafka, NATS JetStream, RocketMQ and Iggy, each with its official client.
//!
//! Durability is a setting of each server, so all start once for each setup. Brokers are
//! interleaved within each workload, and another one begins in each round.

use crate::rig::bench_env::BenchEnv;
use crate::rig::peers::{
    BrokerUnderTest, ComparedBroker, DurabilitySetup, InstalledComparedBroker,
};
use crate::rig::raw_disk::{self, FileBlockState, WritePattern};
use crate::rig::requests::PrebuiltBatch;
use anyhow::Context as _;
use clap::value_parser;
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_bench::goals::peers::durability::{self, DiskFlushCounter};
use ringmq_bench::goals::peers::protocol::{
    BODY_BYTES, CALLERS, GeneratorRequest, GeneratorResponse,
};
use ringmq_bench::goals::peers::{LATENCY, SUBJECT, THROUGHPUT};
use ringmq_bench::goals::scoreboard::ENTRIES;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const BATCH: u64 = 100;
const BATCHES_IN_FLIGHT: u64 = 8;
/// The topic of single messages without a consumer.
const TOPIC: &str = "sent";
/// Stands for no limit on time or messages. Fits Java's `int`.
const UNLIMITED: u64 = i32::MAX as u64;
/// Number of single messages sent while disk flushes are counted.
const CHECKED_MESSAGES: u64 = 500;
const RAW_BYTES: u64 = 2 << 30;
/// A pass of the warm-up is this many times shorter than a round.
const WARMUP_DIVISOR: u64 = 4;
/// A round of single messages is divided into this many turns of each broker, whose samples are
/// pooled. A stall of the host then hits all brokers alike.
const TURNS_PER_ROUND: u64 = 4;

#[derive(Debug, clap::Args)]
pub struct BrokerComparisonArgs {
    /// Brokers to compare with
    #[arg(long, value_delimiter = ',', default_value = "kafka,nats,rocketmq")]
    peers: Vec<ComparedBroker>,
    /// Configurations of the servers
    #[arg(long, value_delimiter = ',', default_value = "durable,async,replicated")]
    setups: Vec<DurabilitySetup>,
    /// Rows of the scoreboard [default: all of the setups]
    #[arg(long, value_delimiter = ',')]
    rows: Vec<u8>,
    /// Directory with iggy-server; adds Iggy to the peers
    #[arg(long, value_name = "DIR")]
    iggy: Option<PathBuf>,
    /// Directory with the ringmq-broker of an earlier release, which also takes turns. The notes
    /// have its rounds
    #[arg(long, value_name = "DIR", env = "BENCH_EARLIER_RELEASE")]
    earlier_release: Option<PathBuf>,
    /// Rounds of each workload, each with one result of each broker
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u8).range(1..))]
    rounds: u8,
    /// Seconds of each broker in a round; twice as many with one message in flight
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Seconds of a turn of batches, which must outlast the caches; half as many if durable
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..=60))]
    bulk_seconds: u64,
    /// Seconds of load before a broker on a JVM is measured
    #[arg(long, default_value_t = 30)]
    warmup: u64,
    /// Messages of the backlog
    #[arg(long, default_value_t = 500_000, value_parser = value_parser!(u64).range(10_000..=5_000_000))]
    backlog: u64,
    /// Messages a second, end to end
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(100..=100_000))]
    rate: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ComparisonWorkload {
    OneInFlight,
    ConcurrentCallers,
    Batches,
    EndToEnd,
    /// RingMQ's consumer reads before the flush, as those of the other brokers always do.
    EndToEndUnflushed,
    Backlog,
    /// The consumer group exists before the backlog. That matters only to RingMQ.
    GroupBacklog,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScoreboardMetric {
    P50,
    P99,
    P999,
    Rate,
    /// MB/s of RingMQ's records, against the raw disk.
    MegabytesPerSecond,
}

/// Batches come last, because a disk can stall for seconds after them.
const ROWS: [(&str, ComparisonWorkload, ScoreboardMetric); 11] = [
    ("one in flight, p50", ComparisonWorkload::OneInFlight, ScoreboardMetric::P50),
    ("one in flight, p99.9", ComparisonWorkload::OneInFlight, ScoreboardMetric::P999),
    ("end to end, p50", ComparisonWorkload::EndToEnd, ScoreboardMetric::P50),
    ("end to end, p99", ComparisonWorkload::EndToEnd, ScoreboardMetric::P99),
    (
        "end to end before the flush, p50",
        ComparisonWorkload::EndToEndUnflushed,
        ScoreboardMetric::P50,
    ),
    (
        "end to end before the flush, p99",
        ComparisonWorkload::EndToEndUnflushed,
        ScoreboardMetric::P99,
    ),
    ("64 callers", ComparisonWorkload::ConcurrentCallers, ScoreboardMetric::Rate),
    ("backlog of an existing group", ComparisonWorkload::GroupBacklog, ScoreboardMetric::Rate),
    ("backlog of a new group", ComparisonWorkload::Backlog, ScoreboardMetric::Rate),
    ("8 × batches of 100", ComparisonWorkload::Batches, ScoreboardMetric::Rate),
    ("bytes of records written", ComparisonWorkload::Batches, ScoreboardMetric::MegabytesPerSecond),
];

impl ComparisonWorkload {
    /// The equivalent workload that the other brokers run.
    fn equivalent_for_other_brokers(self) -> ComparisonWorkload {
        match self {
            ComparisonWorkload::GroupBacklog => ComparisonWorkload::Backlog,
            ComparisonWorkload::EndToEndUnflushed => ComparisonWorkload::EndToEnd,
            _ => self,
        }
    }

    fn is_bulk(self) -> bool {
        matches!(
            self.equivalent_for_other_brokers(),
            ComparisonWorkload::Batches | ComparisonWorkload::Backlog
        )
    }
}

impl ScoreboardMetric {
    fn extract(self, response: &GeneratorResponse) -> f64 {
        let percentile_us = |permille| response.percentile_ns(permille) as f64 / 1e3;
        match self {
            ScoreboardMetric::P50 => percentile_us(500),
            ScoreboardMetric::P99 => percentile_us(990),
            ScoreboardMetric::P999 => percentile_us(999),
            ScoreboardMetric::Rate => response.rate(),
            ScoreboardMetric::MegabytesPerSecond => {
                response.rate() * PrebuiltBatch::new(0, 0, 1, BODY_BYTES).bytes.len() as f64 / 1e6
            }
        }
    }
}

pub fn run(env: &BenchEnv, options: &BrokerComparisonArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new(SUBJECT);
    let BrokerComparisonArgs { seconds, bulk_seconds, warmup, backlog, rate, .. } = options;
    results.add_note(format!(
        "rounds of {seconds} s in {TURNS_PER_ROUND} pooled turns, ASYNC batches for {bulk_seconds} s, JVMs warmed up for {warmup} s, \
         a backlog of {backlog} messages, end to end at {rate} messages/s"
    ));
    results.add_note(format!("file system: {}", durability::describe_file_system(&env.dir)?));
    let mut peers = options.peers.clone();
    let iggy = options.iggy.as_deref();
    if iggy.is_some() && !peers.contains(&ComparedBroker::Iggy) {
        peers.insert(0, ComparedBroker::Iggy);
    }
    for setup in options.setups.iter().copied() {
        let mut phase = DurabilitySetupRun { env, options, setup, compared_brokers: Vec::new() };
        if phase.selected_scoreboard_rows().is_empty() {
            continue;
        }
        if phase
            .selected_scoreboard_rows()
            .iter()
            .any(|(.., metric)| *metric != ScoreboardMetric::MegabytesPerSecond)
        {
            let peers = peers.iter().filter(|peer| peer.supports(setup));
            phase.compared_brokers =
                peers.map(|peer| peer.install(iggy)).collect::<Result<_, _>>()?;
        }
        let mut sides = Vec::new();
        for at in 0..=phase.compared_brokers.len() + usize::from(options.earlier_release.is_some())
        {
            let mut side = phase.start_and_warm_up_broker(at, &phase.workloads())?;
            if setup != DurabilitySetup::Replicated {
                let checked = phase.verify_disk_flush_count(&mut side)?;
                eprintln!("{checked}");
                results.add_note(checked);
            }
            sides.push(side);
        }
        let samples = phase.measure(&mut sides)?;
        phase.report(&sides, &samples, &mut results);
    }
    Ok(results)
}

/// The part of a run that uses one server configuration: durable, async or replicated.
struct DurabilitySetupRun<'a> {
    env: &'a BenchEnv,
    options: &'a BrokerComparisonArgs,
    setup: DurabilitySetup,
    compared_brokers: Vec<InstalledComparedBroker>,
}

/// The results of all rounds of a phase.
struct ComparisonSamples {
    /// The results of each broker. RingMQ is the first.
    results_by_broker: Vec<Vec<(ComparisonWorkload, GeneratorResponse)>>,
    /// Throughput of the raw disk in each round, in MB/s.
    raw_disk_mb_per_second: Vec<f64>,
}

impl ComparisonSamples {
    fn values(
        &self,
        side: usize,
        workload: ComparisonWorkload,
        metric: ScoreboardMetric,
    ) -> Vec<f64> {
        let turns = self.results_by_broker[side].iter().filter(|(of, _)| *of == workload);
        turns.map(|(_, response)| metric.extract(response)).collect()
    }
}

impl DurabilitySetupRun<'_> {
    fn name(&self) -> &'static str {
        match self.setup {
            DurabilitySetup::Durable => "durable",
            DurabilitySetup::Async => "ASYNC",
            DurabilitySetup::Replicated => "three replicas",
        }
    }

    /// The selected rows of the scoreboard that have this setup.
    fn selected_scoreboard_rows(
        &self,
    ) -> Vec<(&'static str, ComparisonWorkload, ScoreboardMetric)> {
        let numbers = &self.options.rows;
        let selected = ROWS.into_iter().filter_map(|(what, workload, metric)| {
            let what = format!("{}, {what}", self.name());
            let entry = ENTRIES.iter().find(|entry| entry.result_name == what)?;
            let is_selected = numbers.is_empty() || numbers.contains(&entry.number);
            is_selected.then_some((entry.result_name, workload, metric))
        });
        selected.collect()
    }

    fn workloads(&self) -> Vec<ComparisonWorkload> {
        let mut all = Vec::from_iter(
            self.selected_scoreboard_rows()
                .into_iter()
                .map(|(_, it, _)| it.equivalent_for_other_brokers()),
        );
        all.dedup();
        all
    }

    /// Starts a side, and warms it up with each of these workloads at least once.
    fn start_and_warm_up_broker(
        &self,
        at: usize,
        workloads: &[ComparisonWorkload],
    ) -> anyhow::Result<BrokerUnderTest> {
        let peer = at.checked_sub(1).and_then(|at| self.compared_brokers.get(at));
        let release = self.options.earlier_release.as_deref().filter(|_| at > 0);
        let mut side = BrokerUnderTest::start(self.env, peer, release, self.setup)?;
        side.execute(TOPIC, GeneratorRequest::Create)?;
        let seconds =
            if side.peer.is_some_and(ComparedBroker::is_java) { self.options.warmup } else { 0 };
        let started = Instant::now();
        let mut pass = 0;
        while pass == 0 || started.elapsed().as_secs() < seconds {
            for workload in workloads {
                self.run_workload(&mut side, *workload, &format!("warmup-{pass}"), WARMUP_DIVISOR)?;
            }
            pass += 1;
        }
        Ok(side)
    }

    /// Checks that the number of disk flushes matches the setup. Returns a line for the notes.
    fn verify_disk_flush_count(&self, side: &mut BrokerUnderTest) -> anyhow::Result<String> {
        let who = format!("{}, {}", self.name(), side.name);
        let counter = match DiskFlushCounter::for_directory(&self.env.dir) {
            Ok(counter) => counter,
            Err(reason) => return Ok(format!("{who}: durability NOT CHECKED: {reason}")),
        };
        self.env.sync_disk()?;
        let before = counter.read()?;
        let messages = side
            .execute(TOPIC, generator_send_command(1, 1, UNLIMITED, CHECKED_MESSAGES))?
            .messages;
        let flushes = counter.read()? - before;
        durability::check_flushes_match_durability(
            self.setup == DurabilitySetup::Durable,
            messages,
            flushes,
        )
        .with_context(|| who.clone())?;
        Ok(format!("{who}: {flushes} flushes of the disk for {messages} lone messages"))
    }

    fn measure(&self, sides: &mut [BrokerUnderTest]) -> anyhow::Result<ComparisonSamples> {
        let count = sides.len();
        let mut samples = ComparisonSamples {
            results_by_broker: vec![Vec::new(); count],
            raw_disk_mb_per_second: Vec::new(),
        };
        let has_raw_disk = self
            .selected_scoreboard_rows()
            .iter()
            .any(|(.., metric)| *metric == ScoreboardMetric::MegabytesPerSecond);
        for workload in self.workloads() {
            for round in 0..usize::from(self.options.rounds) {
                eprintln!(
                    "{}, {workload:?}: round {} of {}",
                    self.name(),
                    round + 1,
                    self.options.rounds
                );
                if !workload.is_bulk() {
                    for (at, workload, pooled) in self.run_short_turns(sides, workload, round)? {
                        samples.results_by_broker[at].push((workload, pooled));
                    }
                    continue;
                }
                for at in (0..count).map(|turn| (turn + round) % count) {
                    // The first one meets a broker whose memory is untouched, so they take turns.
                    let mut variants = self.variants(&sides[at], workload);
                    let first = round % variants.len();
                    variants.rotate_left(first);
                    for workload in variants {
                        let response =
                            self.run_workload(&mut sides[at], workload, &round.to_string(), 1)?;
                        samples.results_by_broker[at].push((workload, response));
                    }
                    // Restart the broker, or all rounds together would fill the disk. Not a JVM,
                    // which would need another warm-up.
                    if !sides[at].peer.is_some_and(ComparedBroker::is_java) {
                        sides[at] = self.start_and_warm_up_broker(at, &[workload])?;
                    }
                    if at == 0 && workload == ComparisonWorkload::Batches && has_raw_disk {
                        samples
                            .raw_disk_mb_per_second
                            .push(raw_disk_bytes_per_second(self.env)? / 1e6);
                    }
                }
            }
        }
        Ok(samples)
    }

    /// The workload, and for RingMQ also the selected ones that stand for it.
    fn variants(
        &self,
        side: &BrokerUnderTest,
        workload: ComparisonWorkload,
    ) -> Vec<ComparisonWorkload> {
        let selected = self.selected_scoreboard_rows().into_iter().map(|(_, it, _)| it);
        let is_variant = |it: &ComparisonWorkload| {
            side.peer.is_none() && *it != workload && it.equivalent_for_other_brokers() == workload
        };
        let mut all = Vec::from_iter([workload].into_iter().chain(selected.filter(is_variant)));
        all.dedup();
        all
    }

    /// Runs one round as short alternating turns. Returns the pooled turns of each side and variant.
    fn run_short_turns(
        &self,
        sides: &mut [BrokerUnderTest],
        workload: ComparisonWorkload,
        round: usize,
    ) -> anyhow::Result<Vec<(usize, ComparisonWorkload, GeneratorResponse)>> {
        let mut pooled = Vec::new();
        for (at, side) in sides.iter().enumerate() {
            let variants = self.variants(side, workload).into_iter();
            pooled.extend(variants.map(|it| (at, it, GeneratorResponse::default())));
        }
        let count = pooled.len();
        for turn in 0..TURNS_PER_ROUND as usize {
            let name = format!("{round}-{turn}");
            for next in 0..count {
                let (at, workload, response) = &mut pooled[(next + round + turn) % count];
                response.pool(self.run_workload(
                    &mut sides[*at],
                    *workload,
                    &name,
                    TURNS_PER_ROUND,
                )?);
            }
        }
        Ok(pooled)
    }

    /// Runs a workload, shortened by `divisor`. Consumers and batches get a new topic, named after `round`.
    fn run_workload(
        &self,
        side: &mut BrokerUnderTest,
        workload: ComparisonWorkload,
        round: &str,
        divisor: u64,
    ) -> anyhow::Result<GeneratorResponse> {
        let BrokerComparisonArgs { seconds, bulk_seconds, backlog, rate, .. } = *self.options;
        let millis = seconds * 1000 / divisor;
        let new_topic = format!("{workload:?}-{round}");
        let (topic, request) = match workload {
            // p99.9 needs thousands of messages.
            ComparisonWorkload::OneInFlight => {
                (TOPIC, generator_send_command(1, 1, 2 * millis, UNLIMITED))
            }
            ComparisonWorkload::ConcurrentCallers => {
                (TOPIC, generator_send_command(CALLERS, 1, millis, UNLIMITED))
            }
            ComparisonWorkload::Batches => {
                side.execute(&new_topic, GeneratorRequest::Create)?;
                let full_millis =
                    bulk_seconds * if self.setup == DurabilitySetup::Durable { 500 } else { 1000 };
                let millis = if divisor == 1 { full_millis } else { millis };
                (&*new_topic, generator_send_command(BATCHES_IN_FLIGHT, BATCH, millis, UNLIMITED))
            }
            ComparisonWorkload::EndToEnd | ComparisonWorkload::EndToEndUnflushed => {
                side.execute(&new_topic, GeneratorRequest::Create)?;
                if workload == ComparisonWorkload::EndToEndUnflushed {
                    side.execute(&new_topic, GeneratorRequest::ReadUnflushed)?;
                }
                (&*new_topic, GeneratorRequest::EndToEnd { rate, messages: rate * millis / 1000 })
            }
            ComparisonWorkload::Backlog | ComparisonWorkload::GroupBacklog => {
                side.execute(&new_topic, GeneratorRequest::Create)?;
                if workload == ComparisonWorkload::GroupBacklog {
                    side.execute(&new_topic, GeneratorRequest::Subscribe)?;
                }
                let fill =
                    generator_send_command(BATCHES_IN_FLIGHT, BATCH, UNLIMITED, backlog / divisor);
                (&*new_topic, GeneratorRequest::Read(side.execute(&new_topic, fill)?.messages))
            }
        };
        self.env.sync_disk()?;
        let response = side.execute(topic, request)?;
        if workload.is_bulk() && side.peer == Some(ComparedBroker::Kafka) {
            side.delete_topic(topic)?;
        }
        Ok(response)
    }

    fn report(
        &self,
        sides: &[BrokerUnderTest],
        samples: &ComparisonSamples,
        results: &mut GoalBenchmarkResults,
    ) {
        for (what, workload, metric) in self.selected_scoreboard_rows() {
            let ours = samples.values(0, workload, metric);
            results.add_rounds(what, &ours);
            if metric == ScoreboardMetric::MegabytesPerSecond {
                results.add_paired(
                    what,
                    "MB/s",
                    &ours,
                    "the raw disk",
                    &samples.raw_disk_mb_per_second,
                );
                continue;
            }
            let unit = if metric == ScoreboardMetric::Rate { THROUGHPUT } else { LATENCY };
            for (at, side) in sides.iter().enumerate().skip(1) {
                if side.peer.is_none() {
                    let earlier = samples.values(at, workload, metric);
                    results.add_rounds(&format!("{what}, {}", side.name), &earlier);
                    continue;
                }
                let theirs = samples.values(at, workload.equivalent_for_other_brokers(), metric);
                results.add_paired(what, unit, &ours, &side.name, &theirs);
            }
        }
    }
}

fn generator_send_command(
    callers: u64,
    batch: u64,
    millis: u64,
    messages_max: u64,
) -> GeneratorRequest {
    GeneratorRequest::Send { callers, batch, millis, messages_max }
}

/// Bytes a second of sequential writes to fresh blocks, as in the subject `write`.
fn raw_disk_bytes_per_second(env: &BenchEnv) -> anyhow::Result<f64> {
    let folder = env.temp_dir()?;
    let path = folder.path().join("raw");
    raw_disk::create_file(&path, RAW_BYTES, FileBlockState::Fresh)?;
    env.sync_disk()?;
    let pattern = WritePattern { write_bytes: 1 << 20, queue_depth: 8, durable: false };
    raw_disk::measure_on_broker_cpu(path, RAW_BYTES, pattern, Duration::ZERO)
}
