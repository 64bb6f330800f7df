//! RingMQ beside Kafka, NATS JetStream, RocketMQ and Iggy, each with its official client.
//!
//! Durability is a setting of each server, so all start twice: durable, and then not. Brokers are
//! interleaved within each workload, and another one begins in each round.

use crate::rig::cpus::executor;
use crate::rig::peers::{Installed, Peer, Side};
use crate::rig::place::Place;
use crate::rig::raw::{self, Blocks, Plan, Writer};
use anyhow::{Context as _, anyhow};
use clap::value_parser;
use ringmq_bench::goals::peers::durability::{self, FlushCounter};
use ringmq_bench::goals::peers::protocol::{BODY_BYTES, CALLERS, Request, Response};
use ringmq_bench::goals::peers::{LATENCY, SUBJECT, THROUGHPUT};
use ringmq_bench::goals::{Goal, Results, median, rounds};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const BATCH: u64 = 100;
const BATCHES_IN_FLIGHT: u64 = 8;
/// The topic of all workloads without a consumer.
const TOPIC: &str = "sent";
/// As a limit of time or messages. It fits Java's `int`.
const UNLIMITED: u64 = i32::MAX as u64;
/// Lone messages during which flushes are counted.
const CHECKED_MESSAGES: u64 = 500;
/// The share of the raw disk that batches should reach when they are not durable.
const RAW_SHARE: f64 = 0.85;
const RAW_BYTES: u64 = 512 << 20;
/// A pass of the warm-up is this many times shorter than a round.
const WARMUP_DIVISOR: u64 = 4;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Brokers to compare with
    #[arg(long, value_delimiter = ',', default_value = "kafka,nats,rocketmq")]
    peers: Vec<Peer>,
    /// Directory with iggy-server; adds Iggy to the peers
    #[arg(long, value_name = "DIR")]
    iggy: Option<PathBuf>,
    /// Turns of each broker in each workload
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..))]
    rounds: u8,
    /// Seconds of a turn; twice as many with one message in flight
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..=60))]
    seconds: u64,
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
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Metric {
    P50,
    P99,
    P999,
    Rate,
}

const ROWS: [(&str, Workload, Metric); 7] = [
    ("one in flight, p50", Workload::Lone, Metric::P50),
    ("one in flight, p99.9", Workload::Lone, Metric::P999),
    ("64 callers", Workload::Callers, Metric::Rate),
    ("8 × batches of 100", Workload::Batches, Metric::Rate),
    ("end to end, p50", Workload::EndToEnd, Metric::P50),
    ("end to end, p99", Workload::EndToEnd, Metric::P99),
    ("reading the backlog", Workload::Backlog, Metric::Rate),
];

impl Metric {
    fn of(self, response: &Response) -> f64 {
        let [p50, p99, p999] = response.percentiles_ns.map(|ns| ns as f64 / 1e3);
        match self {
            Metric::P50 => p50,
            Metric::P99 => p99,
            Metric::P999 => p999,
            Metric::Rate => response.rate(),
        }
    }
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new(SUBJECT);
    let Options { seconds, warmup, backlog, rate, .. } = options;
    results.note(format!(
        "turns of {seconds} s, JVMs warmed up for {warmup} s, a backlog of {backlog} messages, \
         end to end at {rate} messages/s"
    ));
    let (mut peers, iggy) = (options.peers.clone(), options.iggy.as_deref());
    if iggy.is_some() && !peers.contains(&Peer::Iggy) {
        peers.insert(0, Peer::Iggy);
    }
    let peers: Vec<Installed> =
        peers.iter().map(|peer| peer.install(iggy)).collect::<Result<_, _>>()?;
    for is_durable in [true, false] {
        let phase = Phase { place, options, is_durable };
        let mut sides = Vec::new();
        for peer in [None].into_iter().chain(peers.iter().map(Some)) {
            let mut side = Side::start(place, peer, is_durable)?;
            side.execute(TOPIC, Request::Create)?;
            phase.warm_up(&mut side)?;
            let checked = phase.check_durability(&mut side)?;
            eprintln!("{checked}");
            results.note(checked);
            sides.push(side);
        }
        let samples = phase.measure(&mut sides)?;
        phase.report(&sides, &samples, &mut results);
    }
    Ok(results)
}

/// The durable half of a run, or the other one.
struct Phase<'a> {
    place: &'a Place,
    options: &'a Options,
    is_durable: bool,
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
        if self.is_durable { "durable" } else { "not durable" }
    }

    /// A backlog reads the same however it was flushed, and a durable one takes long to write.
    fn workloads(&self) -> Vec<Workload> {
        let mut all =
            vec![Workload::Lone, Workload::Callers, Workload::Batches, Workload::EndToEnd];
        all.extend((!self.is_durable).then_some(Workload::Backlog));
        all
    }

    /// Runs every workload at least once.
    fn warm_up(&self, side: &mut Side) -> anyhow::Result<()> {
        let seconds = if side.peer.is_some_and(Peer::is_java) { self.options.warmup } else { 0 };
        let (begun, mut pass) = (Instant::now(), 0);
        while pass == 0 || begun.elapsed().as_secs() < seconds {
            for workload in self.workloads() {
                self.turn(side, workload, &format!("warmup-{pass}"), WARMUP_DIVISOR)?;
            }
            pass += 1;
        }
        Ok(())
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
        durability::check(self.is_durable, messages, flushes).with_context(|| who.clone())?;
        Ok(format!("{who}: {flushes} flushes of the disk for {messages} lone messages"))
    }

    fn measure(&self, sides: &mut [Side]) -> anyhow::Result<Samples> {
        let count = sides.len();
        let mut samples = Samples { turns: vec![Vec::new(); count], raw_disk: Vec::new() };
        for round in 0..usize::from(self.options.rounds) {
            eprintln!("{}: round {} of {}", self.name(), round + 1, self.options.rounds);
            for workload in self.workloads() {
                for at in (0..count).map(|turn| (turn + round) % count) {
                    let response = self.turn(&mut sides[at], workload, &round.to_string(), 1)?;
                    samples.turns[at].push((workload, response));
                    if at == 0 && workload == Workload::Batches && !self.is_durable {
                        samples.raw_disk.push(raw_disk(self.place)? / 1e6);
                    }
                }
            }
        }
        Ok(samples)
    }

    /// Runs a workload, shortened by `divisor`. A consumer gets a new topic, named after `round`.
    fn turn(
        &self,
        side: &mut Side,
        workload: Workload,
        round: &str,
        divisor: u64,
    ) -> anyhow::Result<Response> {
        let Options { seconds, backlog, rate, .. } = *self.options;
        let (millis, fresh) = (seconds * 1000 / divisor, format!("{workload:?}-{round}"));
        let (topic, request) = match workload {
            // p99.9 needs thousands of messages.
            Workload::Lone => (TOPIC, send(1, 1, 2 * millis, UNLIMITED)),
            Workload::Callers => (TOPIC, send(CALLERS, 1, millis, UNLIMITED)),
            Workload::Batches => (TOPIC, send(BATCHES_IN_FLIGHT, BATCH, millis, UNLIMITED)),
            Workload::EndToEnd => {
                side.execute(&fresh, Request::Create)?;
                (&*fresh, Request::EndToEnd { rate, messages: rate * millis / 1000 })
            }
            Workload::Backlog => {
                side.execute(&fresh, Request::Create)?;
                let fill = send(BATCHES_IN_FLIGHT, BATCH, UNLIMITED, backlog / divisor);
                (&*fresh, Request::Read(side.execute(&fresh, fill)?.messages))
            }
        };
        self.place.settle()?;
        side.execute(topic, request)
    }

    fn report(&self, sides: &[Side], samples: &Samples, results: &mut Results) {
        let workloads = self.workloads();
        for (what, workload, metric) in ROWS.into_iter().filter(|row| workloads.contains(&row.1)) {
            let what = format!("{}, {what}", self.name());
            let unit = if metric == Metric::Rate { THROUGHPUT } else { LATENCY };
            let mut medians = Vec::new();
            for (at, side) in sides.iter().enumerate() {
                let figures = samples.of(at, workload, metric);
                results.note(rounds(&format!("{what}, {}", side.name), &figures));
                medians.push(median(&figures));
            }
            for (side, theirs) in sides.iter().zip(&medians).skip(1) {
                let is_lowest = medians[1..].iter().all(|any| theirs <= any);
                let goal = match (workload, metric, side.peer, self.is_durable) {
                    (Workload::Lone, Metric::P999, ..) if is_lowest => Goal::AtMost(1.0),
                    (Workload::Lone, Metric::P50, Some(Peer::Nats), false) => Goal::AtMost(1.0),
                    (Workload::Batches, _, Some(Peer::Iggy), true) => Goal::AtLeast(4.0),
                    (Workload::Batches, _, Some(Peer::Iggy), false) => Goal::AtLeast(1.5),
                    (Workload::Backlog, _, Some(Peer::Iggy), _) => Goal::AtLeast(1.25),
                    _ => Goal::Shown,
                };
                results.ratio(&what, unit, (medians[0], *theirs), &side.name, goal);
            }
        }
        if !self.is_durable {
            let rate = median(&samples.of(0, Workload::Batches, Metric::Rate));
            let both = (rate * BODY_BYTES as f64 / 1e6, median(&samples.raw_disk));
            let what = "not durable, bodies of 8 × batches of 100";
            results.ratio(what, "MB/s", both, "the raw disk", Goal::AtLeast(RAW_SHARE));
            results.note(rounds("the raw disk, MB/s", &samples.raw_disk));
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
