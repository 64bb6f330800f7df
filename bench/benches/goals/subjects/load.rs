//! Tail latency under load: most of the broker's full speed, while a consumer catches up and the
//! log starts a new segment each second.
//!
//! Beside it a bare server has the same load, with a bare `sendfile` of the same files and an index
//! that is written each second.

use crate::baseline::sendfile::send_to;
use crate::baseline::server::{BareServer, Store};
use crate::rig::bed::{Bed, KEPT_BYTES, runtime};
use crate::rig::cold;
use crate::rig::cpus::run_anywhere;
use crate::rig::lanes::Lane;
use crate::rig::open_loop::{Between, open_loop};
use crate::rig::place::Place;
use crate::rig::raw::Blocks;
use crate::rig::requests::Batch;
use crate::rig::traffic::{Read, Reader, fill_queues};
use crate::rig::wire::Wire;
use anyhow::Context as _;
use ringmq_bench::goals::{Goal, Results, rounds};
use ringmq_load::limits::sink;
use ringmq_load::record::Latencies;
use ringmq_schema::produce::Flush;
use std::fs::OpenOptions;
use std::io::{Seek as _, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// With a p50 above this the load was not kept up.
const BEHIND_US: f64 = 500_000.0;
const MIB: u64 = 1 << 20;
/// Bytes of a segment's index for each record, as the subject `memory` measures them.
const INDEX_BYTES_A_RECORD: u64 = 45;
/// Priorities of the broker's threads for transfers and for indexes, which have no CPU of their
/// own.
const TRANSFER_NICE: i32 = 7;
const INDEX_NICE: i32 = 5;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Slices of each kind
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    /// Milliseconds of a slice
    #[arg(long, default_value_t = 4000)]
    slice_ms: u64,
    /// Load in percent of full speed
    #[arg(long, default_value_t = 70)]
    percent: u64,
    /// Load in messages a second instead: to compare brokers
    #[arg(long)]
    rate: Option<u64>,
    /// MiB that the consumer has to catch up with
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Batches in flight at full speed
    #[arg(long, default_value_t = 64)]
    in_flight: usize,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

const KINDS: [&str; 4] =
    ["load alone", "beside a consumer", "bare server beside bare sendfile", "bare server alone"];

/// Figures of one kind, of all rounds.
#[derive(Default)]
struct Seen {
    latencies: Latencies,
    longest_ms: Vec<f64>,
    /// GB/s that the consumer got.
    read: Vec<f64>,
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("load");
    let runtime = runtime()?;
    let batch_bytes = Batch::new((1, 0), options.batch, options.body).bytes.len() as u64;
    // Full speed is measured beside a consumer too.
    let rate = if let Some(rate) = options.rate {
        rate / u64::from(options.batch)
    } else {
        let host = Host::start(place, options, &options.broker)?;
        let stop = Arc::new(AtomicBool::new(false));
        let beside = host.reader.start(host.files.clone(), &stop);
        let most = runtime.block_on(full_speed(host.reader.address, host.new, options));
        stop.store(true, Ordering::Relaxed);
        ended(beside)?;
        (most? * options.percent as f64 / 100.0) as u64
    };
    let segment = (rate * batch_bytes / MIB).max(1) * MIB;
    let mut flags = options.broker.clone();
    flags.push(format!("--segment-bytes={}MiB", segment / MIB));
    let Host { bed: _bed, new, reader, files } = Host::start(place, options, &flags)?;
    let address = reader.address;
    let store = Store { bytes: KEPT_BYTES, blocks: Blocks::Fresh, durable: true };
    let server = BareServer::start(place.folder()?, 2 * (options.rounds + 1), store)?;
    let indexes = place.folder()?;
    let index_bytes = rate * u64::from(options.batch) * INDEX_BYTES_A_RECORD;

    let mut seen: [Seen; KINDS.len()] = Default::default();
    // The first round is not counted: on a virtual machine everything waits then until the host has
    // found memory for the page cache.
    for round in 0..=options.rounds {
        for (kind, seen) in seen.iter_mut().enumerate() {
            cold::forget(&files)?;
            let stop = Arc::new(AtomicBool::new(false));
            let is_bare = kind > 1;
            let reading = match kind {
                1 => Some(reader.start(files.clone(), &stop)),
                2 => Some(send_files(files.clone(), &stop)),
                _ => None,
            };
            let index = indexes.path().join("index");
            let indexing = is_bare.then(|| write_indexes(index, index_bytes, &stop));
            let to = if is_bare { server.address } else { address };
            let stream = Wire::connect(to)?.stream;
            let message = Batch::new((new, 0), options.batch, options.body);
            let frame = move |number| message.frame(Flush::Sync, number);
            let duration = Duration::from_millis(options.slice_ms);
            let (latencies, _) = open_loop(&[stream], rate, duration, Between::Sleep, frame)?;
            stop.store(true, Ordering::Relaxed);
            let read = reading.map(ended).transpose()?;
            indexing.map(ended).transpose()?;
            if round > 0 {
                seen.read.extend(read);
                seen.longest_ms.push(latencies.at_ns(100.0) as f64 / 1e6);
                seen.latencies.merge(&latencies);
            }
        }
    }
    server.finish()?;
    let at = |kind: usize, percent| seen[kind].latencies.at_ns(percent) as f64 / 1e3;
    // If a server falls behind for good, latencies only say how long the load lasted.
    let kept_up = |kind: usize| at(kind, 50.0) < BEHIND_US;
    for (kind, name) in KINDS.into_iter().enumerate() {
        let figures = (at(kind, 99.9), at(kind, 50.0));
        results.ratio(format!("p99.9, {name}"), "us", figures, "its p50", Goal::Shown);
    }
    let goal = if kept_up(1) { Goal::AtMost(1.0) } else { Goal::Shown };
    let tails = (at(1, 99.9), at(2, 99.9));
    results.ratio(format!("p99.9, {}", KINDS[1]), "us", tails, "the bare server's", goal);
    for (kind, name) in KINDS.into_iter().enumerate().filter(|(kind, _)| !kept_up(*kind)) {
        let late = at(kind, 50.0) / 1e6;
        results.note(format!(
            "{name}: the load was not kept up, p50 is {late:.1} s; tails are not judged"
        ));
    }
    results.figure("load", "messages/s", (rate * u64::from(options.batch)) as f64, Goal::Shown);
    results.figure("segments", "MiB", (segment / MIB) as f64, Goal::Shown);
    for (name, seen) in KINDS.into_iter().zip(&seen) {
        results.note(rounds(&format!("longest, {name}, ms"), &seen.longest_ms));
    }
    for (name, seen) in KINDS.into_iter().zip(&seen).filter(|(_, seen)| !seen.read.is_empty()) {
        results.note(rounds(&format!("read meanwhile, {name}, GB/s"), &seen.read));
    }
    Ok(results)
}

/// Batches per second that the broker keeps up: the worst of ten seconds, because a disk may take
/// more for a while than it does for long.
async fn full_speed(address: SocketAddr, topic: u32, options: &Options) -> anyhow::Result<f64> {
    let frame = Batch::new((topic, 0), options.batch, options.body).frame(Flush::Sync, 1);
    let window = frame.repeat(options.in_flight);
    let mut lane = Lane::greet(address)?;
    let mut worst = f64::INFINITY;
    for _ in 0..10 {
        let begun = Instant::now();
        let until = begun + Duration::from_millis(1000);
        let answered = lane.closed_loop(&window, frame.len(), until).await?;
        worst = worst.min(answered as f64 / begun.elapsed().as_secs_f64());
    }
    Ok(worst)
}

/// A broker with messages that a consumer has to catch up with.
struct Host {
    bed: Bed,
    /// The topic that takes the load.
    new: u32,
    reader: Repeating,
    files: Vec<PathBuf>,
}

impl Host {
    fn start(place: &Place, options: &Options, flags: &[String]) -> anyhow::Result<Host> {
        let bed = Bed::start(place, flags)?;
        let mut wire = bed.wire()?;
        let (old, new) = (wire.create_topic("old", 1)?, wire.create_topic("new", 1)?);
        let batch = Batch::new((old, 0), options.batch, options.body);
        let batches = options.mib * MIB / batch.bytes.len() as u64;
        fill_queues(&mut wire, &[batch], batches, 64, Flush::Sync)?;
        let address = bed.broker.address("listen")?;
        let reader = Repeating { address, topic: old, records: batches * u64::from(options.batch) };
        let files = cold::files(bed.folder(), ".log")?;
        Ok(Host { bed, new, reader, files })
    }
}

/// A thread that runs beside the load.
type Beside<T> = std::thread::JoinHandle<anyhow::Result<T>>;

fn ended<T>(beside: Beside<T>) -> anyhow::Result<T> {
    beside.join().ok().context("what runs beside the load panicked")?
}

fn gb_per_second(bytes: u64, begun: Instant) -> f64 {
    bytes as f64 / begun.elapsed().as_secs_f64() / 1e9
}

/// A consumer that reads everything again and again.
#[derive(Debug, Clone, Copy)]
struct Repeating {
    address: SocketAddr,
    topic: u32,
    records: u64,
}

impl Repeating {
    /// The thread returns the GB/s that it received.
    fn start(self, files: Vec<PathBuf>, stop: &Arc<AtomicBool>) -> Beside<f64> {
        let stop = Arc::clone(stop);
        std::thread::spawn(move || {
            make_way()?;
            let (begun, mut bytes) = (Instant::now(), 0);
            while !stop.load(Ordering::Relaxed) {
                let mut wire = Wire::connect(self.address)?;
                let deadline = Some(Instant::now() + Duration::from_millis(500));
                let mut reader = Reader::new(self.topic, 1);
                let has_all = |read: &Read| read.records >= self.records;
                reader.read_until(&mut wire, 4 << 20, deadline, has_all)?;
                bytes += reader.read.bytes;
                cold::forget(&files)?;
            }
            Ok(gb_per_second(bytes, begun))
        })
    }
}

/// Lets the load generator, which measures on the same CPU, go first. In production consumers have
/// machines of their own.
fn make_way() -> anyhow::Result<()> {
    lower(10)
}

fn lower(nice: i32) -> anyhow::Result<()> {
    rustix::process::setpriority_process(None, nice).context("lowering a priority")
}

/// Sends the files again and again, from a thread with the priority of the broker's transfer
/// threads. It returns the GB/s that came.
fn send_files(files: Vec<PathBuf>, stop: &Arc<AtomicBool>) -> Beside<f64> {
    let stop = Arc::clone(stop);
    std::thread::spawn(move || {
        let consumer = std::thread::spawn(|| make_way().and_then(|()| Ok(sink()?)));
        let (near, sink) = consumer.join().ok().context("the consumer panicked")??;
        run_anywhere()?;
        lower(TRANSFER_NICE)?;
        let begun = Instant::now();
        for file in files.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
            send_to(&near, std::slice::from_ref(file))?;
            cold::forget(std::slice::from_ref(file))?;
        }
        drop(near);
        Ok(gb_per_second(sink.join().ok().context("the sink panicked")??, begun))
    })
}

/// Writes an index each second, as a log does that starts a new segment each second.
fn write_indexes(path: PathBuf, bytes: u64, stop: &Arc<AtomicBool>) -> Beside<()> {
    let stop = Arc::clone(stop);
    std::thread::spawn(move || {
        run_anywhere()?;
        lower(INDEX_NICE)?;
        let rows = vec![0x5a; bytes as usize];
        // Over written blocks, as the broker does.
        let mut index = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        while !stop.load(Ordering::Relaxed) {
            index.rewind()?;
            index.write_all(&rows)?;
            index.sync_data()?;
            std::thread::sleep(Duration::from_secs(1));
        }
        Ok(())
    })
}
