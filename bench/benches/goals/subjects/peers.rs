//! RingMQ beside Kafka, NATS JetStream, RocketMQ and Iggy, each with its official client.
//!
//! Durability is a setting of each server, so all start once for each setup. Brokers are
//! interleaved within each workload, and another one begins in each round.

use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::executor;
use crate::rig::peers::{BrokerUnderTest, ComparedBroker, DurabilitySetup, InstalledPeer};
use crate::rig::raw_disk::{self, FileBlockState, RawDiskWriter, WritePattern};
use crate::rig::requests::PrebuiltBatch;
use anyhow::{Context as _, anyhow};
use clap::value_parser;
use ringmq_bench::goals::peers::durability::{self, FlushCounter};
use ringmq_bench::goals::peers::protocol::{
    BODY_BYTES, CALLERS, GeneratorRequest, GeneratorResponse,
};
use ringmq_bench::goals::peers::{LATENCY, SUBJECT, THROUGHPUT};
use ringmq_bench::goals::scoreboard::ENTRIES;
use ringmq_bench::goals::{GoalBound, PairedRounds, SubjectResults, rounds_note};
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

#[derive(Debug, clap::Args)]
pub struct PeersArgs {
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
    /// Turns of each broker in each workload
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u8).range(1..))]
    rounds: u8,
    /// Seconds of a turn; twice as many with one message in flight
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
enum PeerWorkload {
    OneInFlight,
    ConcurrentCallers,
    Batches,
    EndToEnd,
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
    Bytes,
}

/// Batches come last, because a disk can stall for seconds after them.
const ROWS: [(&str, PeerWorkload, ScoreboardMetric); 9] = [
    ("one in flight, p50", PeerWorkload::OneInFlight, ScoreboardMetric::P50),
    ("one in flight, p99.9", PeerWorkload::OneInFlight, ScoreboardMetric::P999),
    ("end to end, p50", PeerWorkload::EndToEnd, ScoreboardMetric::P50),
    ("end to end, p99", PeerWorkload::EndToEnd, ScoreboardMetric::P99),
    ("64 callers", PeerWorkload::ConcurrentCallers, ScoreboardMetric::Rate),
    ("backlog of an existing group", PeerWorkload::GroupBacklog, ScoreboardMetric::Rate),
    ("backlog of a new group", PeerWorkload::Backlog, ScoreboardMetric::Rate),
    ("8 × batches of 100", PeerWorkload::Batches, ScoreboardMetric::Rate),
    ("bytes of records written", PeerWorkload::Batches, ScoreboardMetric::Bytes),
];

impl PeerWorkload {
    /// The equivalent workload that the other brokers run.
    fn for_peers(self) -> PeerWorkload {
        if self == PeerWorkload::GroupBacklog { PeerWorkload::Backlog } else { self }
    }

    fn is_bulk(self) -> bool {
        matches!(self.for_peers(), PeerWorkload::Batches | PeerWorkload::Backlog)
    }
}

impl ScoreboardMetric {
    fn extract(self, response: &GeneratorResponse) -> f64 {
        let [p50, p99, p999] = response.percentiles_ns.map(|ns| ns as f64 / 1e3);
        match self {
            ScoreboardMetric::P50 => p50,
            ScoreboardMetric::P99 => p99,
            ScoreboardMetric::P999 => p999,
            ScoreboardMetric::Rate => response.rate(),
            ScoreboardMetric::Bytes => {
                response.rate() * PrebuiltBatch::new(0, 0, 1, BODY_BYTES).bytes.len() as f64 / 1e6
            }
        }
    }
}

pub fn run(place: &BenchEnv, options: &PeersArgs) -> anyhow::Result<SubjectResults> {
    let mut results = SubjectResults::new(SUBJECT);
    let PeersArgs { seconds, bulk_seconds, warmup, backlog, rate, .. } = options;
    results.add_note(format!(
        "turns of {seconds} s, ASYNC batches for {bulk_seconds} s, JVMs warmed up for {warmup} s, \
         a backlog of {backlog} messages, end to end at {rate} messages/s"
    ));
    let mut peers = options.peers.clone();
    let iggy = options.iggy.as_deref();
    if iggy.is_some() && !peers.contains(&ComparedBroker::Iggy) {
        peers.insert(0, ComparedBroker::Iggy);
    }
    for setup in options.setups.iter().copied() {
        let mut phase = SetupPhase { place, options, setup, peers: Vec::new() };
        if phase.rows().is_empty() {
            continue;
        }
        if phase.rows().iter().any(|(.., metric)| *metric != ScoreboardMetric::Bytes) {
            let peers = peers.iter().filter(|peer| peer.supports(setup));
            phase.peers = peers.map(|peer| peer.install(iggy)).collect::<Result<_, _>>()?;
        }
        let mut sides = Vec::new();
        for at in 0..=phase.peers.len() {
            let mut side = phase.start_side(at, &phase.workloads())?;
            if setup != DurabilitySetup::Replicated {
                let checked = phase.check_durability(&mut side)?;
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
struct SetupPhase<'a> {
    place: &'a BenchEnv,
    options: &'a PeersArgs,
    setup: DurabilitySetup,
    peers: Vec<InstalledPeer>,
}

/// The results of all rounds of a phase.
struct PhaseSamples {
    /// The results of each broker. RingMQ is the first.
    by_side: Vec<Vec<(PeerWorkload, GeneratorResponse)>>,
    /// Throughput of the raw disk in each round, in MB/s.
    raw_disk: Vec<f64>,
}

impl PhaseSamples {
    fn values(&self, side: usize, workload: PeerWorkload, metric: ScoreboardMetric) -> Vec<f64> {
        let turns = self.by_side[side].iter().filter(|(of, _)| *of == workload);
        turns.map(|(_, response)| metric.extract(response)).collect()
    }
}

impl SetupPhase<'_> {
    fn name(&self) -> &'static str {
        match self.setup {
            DurabilitySetup::Durable => "durable",
            DurabilitySetup::Async => "ASYNC",
            DurabilitySetup::Replicated => "three replicas",
        }
    }

    /// The selected rows of the scoreboard that have this setup.
    fn rows(&self) -> Vec<(&'static str, PeerWorkload, ScoreboardMetric)> {
        let numbers = &self.options.rows;
        let selected = ROWS.into_iter().filter_map(|(what, workload, metric)| {
            let what = format!("{}, {what}", self.name());
            let entry = ENTRIES.iter().find(|entry| entry.result_name == what)?;
            let is_selected = numbers.is_empty() || numbers.contains(&entry.number);
            is_selected.then_some((entry.result_name, workload, metric))
        });
        selected.collect()
    }

    fn workloads(&self) -> Vec<PeerWorkload> {
        let mut all = Vec::from_iter(self.rows().into_iter().map(|(_, it, _)| it.for_peers()));
        all.dedup();
        all
    }

    /// Starts a side, and warms it up with each of these workloads at least once.
    fn start_side(&self, at: usize, workloads: &[PeerWorkload]) -> anyhow::Result<BrokerUnderTest> {
        let peer = at.checked_sub(1).map(|at| &self.peers[at]);
        let mut side = BrokerUnderTest::start(self.place, peer, self.setup)?;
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
    fn check_durability(&self, side: &mut BrokerUnderTest) -> anyhow::Result<String> {
        let who = format!("{}, {}", self.name(), side.name);
        let counter = match FlushCounter::for_directory(&self.place.dir) {
            Ok(counter) => counter,
            Err(reason) => return Ok(format!("{who}: durability NOT CHECKED: {reason}")),
        };
        self.place.sync_disk()?;
        let before = counter.read()?;
        let messages =
            side.execute(TOPIC, send_request(1, 1, UNLIMITED, CHECKED_MESSAGES))?.messages;
        let flushes = counter.read()? - before;
        durability::check(self.setup == DurabilitySetup::Durable, messages, flushes)
            .with_context(|| who.clone())?;
        Ok(format!("{who}: {flushes} flushes of the disk for {messages} lone messages"))
    }

    fn measure(&self, sides: &mut [BrokerUnderTest]) -> anyhow::Result<PhaseSamples> {
        let count = sides.len();
        let mut samples = PhaseSamples { by_side: vec![Vec::new(); count], raw_disk: Vec::new() };
        let has_raw_disk =
            self.rows().iter().any(|(.., metric)| *metric == ScoreboardMetric::Bytes);
        for workload in self.workloads() {
            for round in 0..usize::from(self.options.rounds) {
                eprintln!(
                    "{}, {workload:?}: round {} of {}",
                    self.name(),
                    round + 1,
                    self.options.rounds
                );
                for at in (0..count).map(|turn| (turn + round) % count) {
                    let has_group = at == 0 && workload == PeerWorkload::Backlog;
                    for workload in [workload]
                        .into_iter()
                        .chain(has_group.then_some(PeerWorkload::GroupBacklog))
                    {
                        let response =
                            self.run_workload(&mut sides[at], workload, &round.to_string(), 1)?;
                        samples.by_side[at].push((workload, response));
                    }
                    // Restart the broker, or all rounds together would fill the disk. Not a JVM,
                    // which would need another warm-up.
                    if workload.is_bulk() && !sides[at].peer.is_some_and(ComparedBroker::is_java) {
                        sides[at] = self.start_side(at, &[workload])?;
                    }
                    if at == 0 && workload == PeerWorkload::Batches && has_raw_disk {
                        samples.raw_disk.push(measure_raw_disk(self.place)? / 1e6);
                    }
                }
            }
        }
        Ok(samples)
    }

    /// Runs a workload, shortened by `divisor`. Consumers and batches get a new topic, named after `round`.
    fn run_workload(
        &self,
        side: &mut BrokerUnderTest,
        workload: PeerWorkload,
        round: &str,
        divisor: u64,
    ) -> anyhow::Result<GeneratorResponse> {
        let PeersArgs { seconds, bulk_seconds, backlog, rate, .. } = *self.options;
        let millis = seconds * 1000 / divisor;
        let new_topic = format!("{workload:?}-{round}");
        let (topic, request) = match workload {
            // p99.9 needs thousands of messages.
            PeerWorkload::OneInFlight => (TOPIC, send_request(1, 1, 2 * millis, UNLIMITED)),
            PeerWorkload::ConcurrentCallers => (TOPIC, send_request(CALLERS, 1, millis, UNLIMITED)),
            PeerWorkload::Batches => {
                side.execute(&new_topic, GeneratorRequest::Create)?;
                let full_millis =
                    bulk_seconds * if self.setup == DurabilitySetup::Durable { 500 } else { 1000 };
                let millis = if divisor == 1 { full_millis } else { millis };
                (&*new_topic, send_request(BATCHES_IN_FLIGHT, BATCH, millis, UNLIMITED))
            }
            PeerWorkload::EndToEnd => {
                side.execute(&new_topic, GeneratorRequest::Create)?;
                (&*new_topic, GeneratorRequest::EndToEnd { rate, messages: rate * millis / 1000 })
            }
            PeerWorkload::Backlog | PeerWorkload::GroupBacklog => {
                side.execute(&new_topic, GeneratorRequest::Create)?;
                if workload == PeerWorkload::GroupBacklog {
                    side.execute(&new_topic, GeneratorRequest::Subscribe)?;
                }
                let fill = send_request(BATCHES_IN_FLIGHT, BATCH, UNLIMITED, backlog / divisor);
                (&*new_topic, GeneratorRequest::Read(side.execute(&new_topic, fill)?.messages))
            }
        };
        self.place.sync_disk()?;
        let response = side.execute(topic, request)?;
        if workload.is_bulk() && side.peer == Some(ComparedBroker::Kafka) {
            side.delete_topic(topic)?;
        }
        Ok(response)
    }

    fn report(
        &self,
        sides: &[BrokerUnderTest],
        samples: &PhaseSamples,
        results: &mut SubjectResults,
    ) {
        for (what, workload, metric) in self.rows() {
            let ours = samples.values(0, workload, metric);
            results.add_note(rounds_note(what, &ours));
            if metric == ScoreboardMetric::Bytes {
                results.add_paired(
                    what,
                    "MB/s",
                    PairedRounds { ours: &ours, theirs: &samples.raw_disk },
                    "the raw disk",
                    GoalBound::Shown,
                );
                continue;
            }
            let unit = if metric == ScoreboardMetric::Rate { THROUGHPUT } else { LATENCY };
            for (at, side) in sides.iter().enumerate().skip(1) {
                let theirs = samples.values(at, workload.for_peers(), metric);
                results.add_paired(
                    what,
                    unit,
                    PairedRounds { ours: &ours, theirs: &theirs },
                    &side.name,
                    GoalBound::Shown,
                );
            }
        }
    }
}

fn send_request(callers: u64, batch: u64, millis: u64, messages_max: u64) -> GeneratorRequest {
    GeneratorRequest::Send { callers, batch, millis, messages_max }
}

/// Bytes a second of sequential writes to fresh blocks, as in the subject `write`.
fn measure_raw_disk(place: &BenchEnv) -> anyhow::Result<f64> {
    let folder = place.temp_dir()?;
    let path = folder.path().join("raw");
    raw_disk::create_file(&path, RAW_BYTES, FileBlockState::Fresh)?;
    place.sync_disk()?;
    // An executor pins its thread.
    let writing = std::thread::spawn(move || {
        executor(Duration::ZERO)?.run(async {
            let plan = WritePattern { write_bytes: 1 << 20, depth: 8, durable: false };
            let mut writer = RawDiskWriter::open(&path, plan).await?;
            let rate = writer.write(RAW_BYTES).await?;
            writer.close().await.map(|()| rate)
        })
    });
    writing.join().map_err(|_| anyhow!("writing to the raw disk panicked"))?
}
