//! RingMQ beside Kafka, NATS JetStream, RocketMQ and Iggy, each with its official client.
//!
//! Durability is a setting of each server, so all start once for each setup. Brokers are
//! interleaved within each workload, and another one begins in each round.

use crate::rig::cpus::executor;
use crate::rig::peers::{Installed, Peer, Setup, Side};
use crate::rig::place::Place;
use crate::rig::raw::{self, Blocks, Plan, Writer};
use crate::rig::requests::Batch;
use anyhow::{Context as _, anyhow};
use clap::value_parser;
use ringmq_bench::goals::peers::durability::{self, FlushCounter};
use ringmq_bench::goals::peers::protocol::{BODY_BYTES, CALLERS, Request, Response};
use ringmq_bench::goals::peers::{LATENCY, SUBJECT, THROUGHPUT};
use ringmq_bench::goals::scoreboard::ENTRIES;
use ringmq_bench::goals::{Goal, Results, rounds};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const BATCH: u64 = 100;
const BATCHES_IN_FLIGHT: u64 = 8;
/// The topic of single messages without a consumer.
const TOPIC: &str = "sent";
/// As a limit of time or messages. It fits Java's `int`.
const UNLIMITED: u64 = i32::MAX as u64;
/// Lone messages during which flushes are counted.
const CHECKED_MESSAGES: u64 = 500;
const RAW_BYTES: u64 = 2 << 30;
/// A pass of the warm-up is this many times shorter than a round.
const WARMUP_DIVISOR: u64 = 4;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Brokers to compare with
    #[arg(long, value_delimiter = ',', default_value = "kafka,nats,rocketmq")]
    peers: Vec<Peer>,
    /// Configurations of the servers
    #[arg(long, value_delimiter = ',', default_value = "durable,async,replicated")]
    setups: Vec<Setup>,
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
enum Workload {
    Lone,
    Callers,
    Batches,
    EndToEnd,
    Backlog,
    /// The consumer group exists before the backlog. That matters only to RingMQ.
    GroupBacklog,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Metric {
    P50,
    P99,
    P999,
    Rate,
    /// MB/s of RingMQ's records, against the raw disk.
    Bytes,
}

/// Batches come last, because a disk can stall for seconds after them.
const ROWS: [(&str, Workload, Metric); 9] = [
    ("one in flight, p50", Workload::Lone, Metric::P50),
    ("one in flight, p99.9", Workload::Lone, Metric::P999),
    ("end to end, p50", Workload::EndToEnd, Metric::P50),
    ("end to end, p99", Workload::EndToEnd, Metric::P99),
    ("64 callers", Workload::Callers, Metric::Rate),
    ("backlog of an existing group", Workload::GroupBacklog, Metric::Rate),
    ("backlog of a new group", Workload::Backlog, Metric::Rate),
    ("8 × batches of 100", Workload::Batches, Metric::Rate),
    ("bytes of records written", Workload::Batches, Metric::Bytes),
];

impl Workload {
    /// What the other brokers run in its place.
    fn of_peers(self) -> Workload {
        if self == Workload::GroupBacklog { Workload::Backlog } else { self }
    }

    fn is_bulk(self) -> bool {
        matches!(self.of_peers(), Workload::Batches | Workload::Backlog)
    }
}

impl Metric {
    fn of(self, response: &Response) -> f64 {
        let [p50, p99, p999] = response.percentiles_ns.map(|ns| ns as f64 / 1e3);
        match self {
            Metric::P50 => p50,
            Metric::P99 => p99,
            Metric::P999 => p999,
            Metric::Rate => response.rate(),
            Metric::Bytes => {
                response.rate() * Batch::new((0, 0), 1, BODY_BYTES).bytes.len() as f64 / 1e6
            }
        }
    }
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new(SUBJECT);
    let Options { seconds, bulk_seconds, warmup, backlog, rate, .. } = options;
    results.note(format!(
        "turns of {seconds} s, ASYNC batches for {bulk_seconds} s, JVMs warmed up for {warmup} s, \
         a backlog of {backlog} messages, end to end at {rate} messages/s"
    ));
    let (mut peers, iggy) = (options.peers.clone(), options.iggy.as_deref());
    if iggy.is_some() && !peers.contains(&Peer::Iggy) {
        peers.insert(0, Peer::Iggy);
    }
    for setup in options.setups.iter().copied() {
        let mut phase = Phase { place, options, setup, peers: Vec::new() };
        if phase.rows().is_empty() {
            continue;
        }
        if phase.rows().iter().any(|(.., metric)| *metric != Metric::Bytes) {
            let peers = peers.iter().filter(|peer| peer.has(setup));
            phase.peers = peers.map(|peer| peer.install(iggy)).collect::<Result<_, _>>()?;
        }
        let mut sides = Vec::new();
        for at in 0..=phase.peers.len() {
            let mut side = phase.start(at, &phase.workloads())?;
            if setup != Setup::Replicated {
                let checked = phase.check_durability(&mut side)?;
                eprintln!("{checked}");
                results.note(checked);
            }
            sides.push(side);
        }
        let samples = phase.measure(&mut sides)?;
        phase.report(&sides, &samples, &mut results);
    }
    Ok(results)
}

/// The part of a run with one setup.
struct Phase<'a> {
    place: &'a Place,
    options: &'a Options,
    setup: Setup,
    peers: Vec<Installed>,
}

/// All rounds of a phase.
struct Samples {
    /// By side. RingMQ is the first.
    turns: Vec<Vec<(Workload, Response)>>,
    /// MB/s.
    raw_disk: Vec<f64>,
}

impl Samples {
    fn of(&self, side: usize, workload: Workload, metric: Metric) -> Vec<f64> {
        let turns = self.turns[side].iter().filter(|(of, _)| *of == workload);
        turns.map(|(_, response)| metric.of(response)).collect()
    }
}

impl Phase<'_> {
    fn name(&self) -> &'static str {
        match self.setup {
            Setup::Durable => "durable",
            Setup::Async => "ASYNC",
            Setup::Replicated => "three replicas",
        }
    }

    /// The selected rows of the scoreboard that have this setup.
    fn rows(&self) -> Vec<(&'static str, Workload, Metric)> {
        let numbers = &self.options.rows;
        let selected = ROWS.into_iter().filter_map(|(what, workload, metric)| {
            let what = format!("{}, {what}", self.name());
            let entry = ENTRIES.iter().find(|entry| entry.what == what)?;
            let is_selected = numbers.is_empty() || numbers.contains(&entry.number);
            is_selected.then_some((entry.what, workload, metric))
        });
        selected.collect()
    }

    fn workloads(&self) -> Vec<Workload> {
        let mut all = Vec::from_iter(self.rows().into_iter().map(|(_, it, _)| it.of_peers()));
        all.dedup();
        all
    }

    /// Starts a side, and warms it up with each of these workloads at least once.
    fn start(&self, at: usize, workloads: &[Workload]) -> anyhow::Result<Side> {
        let peer = at.checked_sub(1).map(|at| &self.peers[at]);
        let mut side = Side::start(self.place, peer, self.setup)?;
        side.execute(TOPIC, Request::Create)?;
        let seconds = if side.peer.is_some_and(Peer::is_java) { self.options.warmup } else { 0 };
        let (begun, mut pass) = (Instant::now(), 0);
        while pass == 0 || begun.elapsed().as_secs() < seconds {
            for workload in workloads {
                self.turn(&mut side, *workload, &format!("warmup-{pass}"), WARMUP_DIVISOR)?;
            }
            pass += 1;
        }
        Ok(side)
    }

    /// Returns a line for the notes.
    fn check_durability(&self, side: &mut Side) -> anyhow::Result<String> {
        let who = format!("{}, {}", self.name(), side.name);
        let counter = match FlushCounter::below(&self.place.dir) {
            Ok(counter) => counter,
            Err(why) => return Ok(format!("{who}: durability NOT CHECKED: {why}")),
        };
        self.place.settle()?;
        let before = counter.read()?;
        let messages = side.execute(TOPIC, send(1, 1, UNLIMITED, CHECKED_MESSAGES))?.messages;
        let flushes = counter.read()? - before;
        durability::check(self.setup == Setup::Durable, messages, flushes)
            .with_context(|| who.clone())?;
        Ok(format!("{who}: {flushes} flushes of the disk for {messages} lone messages"))
    }

    fn measure(&self, sides: &mut [Side]) -> anyhow::Result<Samples> {
        let count = sides.len();
        let mut samples = Samples { turns: vec![Vec::new(); count], raw_disk: Vec::new() };
        let has_raw_disk = self.rows().iter().any(|(.., metric)| *metric == Metric::Bytes);
        for workload in self.workloads() {
            for round in 0..usize::from(self.options.rounds) {
                eprintln!(
                    "{}, {workload:?}: round {} of {}",
                    self.name(),
                    round + 1,
                    self.options.rounds
                );
                for at in (0..count).map(|turn| (turn + round) % count) {
                    let has_group = at == 0 && workload == Workload::Backlog;
                    for workload in
                        [workload].into_iter().chain(has_group.then_some(Workload::GroupBacklog))
                    {
                        let response =
                            self.turn(&mut sides[at], workload, &round.to_string(), 1)?;
                        samples.turns[at].push((workload, response));
                    }
                    // All turns together would fill the disk. A JVM would need its warm-up again.
                    if workload.is_bulk() && !sides[at].peer.is_some_and(Peer::is_java) {
                        sides[at] = self.start(at, &[workload])?;
                    }
                    if at == 0 && workload == Workload::Batches && has_raw_disk {
                        samples.raw_disk.push(raw_disk(self.place)? / 1e6);
                    }
                }
            }
        }
        Ok(samples)
    }

    /// Runs a workload, shortened by `divisor`. Consumers and batches get a new topic, named after `round`.
    fn turn(
        &self,
        side: &mut Side,
        workload: Workload,
        round: &str,
        divisor: u64,
    ) -> anyhow::Result<Response> {
        let Options { seconds, bulk_seconds, backlog, rate, .. } = *self.options;
        let (millis, fresh) = (seconds * 1000 / divisor, format!("{workload:?}-{round}"));
        let (topic, request) = match workload {
            // p99.9 needs thousands of messages.
            Workload::Lone => (TOPIC, send(1, 1, 2 * millis, UNLIMITED)),
            Workload::Callers => (TOPIC, send(CALLERS, 1, millis, UNLIMITED)),
            Workload::Batches => {
                side.execute(&fresh, Request::Create)?;
                let whole = bulk_seconds * if self.setup == Setup::Durable { 500 } else { 1000 };
                let millis = if divisor == 1 { whole } else { millis };
                (&*fresh, send(BATCHES_IN_FLIGHT, BATCH, millis, UNLIMITED))
            }
            Workload::EndToEnd => {
                side.execute(&fresh, Request::Create)?;
                (&*fresh, Request::EndToEnd { rate, messages: rate * millis / 1000 })
            }
            Workload::Backlog | Workload::GroupBacklog => {
                side.execute(&fresh, Request::Create)?;
                if workload == Workload::GroupBacklog {
                    side.execute(&fresh, Request::Subscribe)?;
                }
                let fill = send(BATCHES_IN_FLIGHT, BATCH, UNLIMITED, backlog / divisor);
                (&*fresh, Request::Read(side.execute(&fresh, fill)?.messages))
            }
        };
        self.place.settle()?;
        let response = side.execute(topic, request)?;
        if workload.is_bulk() && side.peer == Some(Peer::Kafka) {
            side.delete(topic)?;
        }
        Ok(response)
    }

    fn report(&self, sides: &[Side], samples: &Samples, results: &mut Results) {
        for (what, workload, metric) in self.rows() {
            let ours = samples.of(0, workload, metric);
            results.note(rounds(what, &ours));
            if metric == Metric::Bytes {
                results.paired(
                    what,
                    "MB/s",
                    (&ours, &samples.raw_disk),
                    "the raw disk",
                    Goal::Shown,
                );
                continue;
            }
            let unit = if metric == Metric::Rate { THROUGHPUT } else { LATENCY };
            for (at, side) in sides.iter().enumerate().skip(1) {
                let theirs = samples.of(at, workload.of_peers(), metric);
                results.paired(what, unit, (&ours, &theirs), &side.name, Goal::Shown);
            }
        }
    }
}

fn send(callers: u64, batch: u64, millis: u64, messages_max: u64) -> Request {
    Request::Send { callers, batch, millis, messages_max }
}

/// Bytes a second of sequential writes to fresh blocks, as in the subject `write`.
fn raw_disk(place: &Place) -> anyhow::Result<f64> {
    let folder = place.folder()?;
    let path = folder.path().join("raw");
    raw::make(&path, RAW_BYTES, Blocks::Fresh)?;
    place.settle()?;
    // An executor pins its thread.
    let writing = std::thread::spawn(move || {
        executor(Duration::ZERO)?.run(async {
            let plan = Plan { write_bytes: 1 << 20, depth: 8, durable: false };
            let mut writer = Writer::open(&path, plan).await?;
            let rate = writer.write(RAW_BYTES).await?;
            writer.close().await.map(|()| rate)
        })
    });
    writing.join().map_err(|_| anyhow!("writing to the raw disk panicked"))?
}
