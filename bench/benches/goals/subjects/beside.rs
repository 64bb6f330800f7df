//! Latency of appends beside a consumer that catches up at full speed, and without it, in turns.
//!
//! Appends are an open loop: latency counts from when a message was due. In a third kind of turn a
//! bare `sendfile` of the same files runs beside the appends. It shows what disk and CPUs do to
//! them without a broker between the reader and the files.

use crate::baseline::sendfile::send_files;
use crate::rig::cold;
use crate::rig::open_loop::{Between, open_loop};
use crate::rig::place::Place;
use crate::rig::requests::Batch;
use crate::rig::server::{self, Server};
use crate::rig::traffic::{Reader, fill_queues};
use crate::rig::wire::Wire;
use anyhow::Context as _;
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_load::record::Latencies;
use ringmq_schema::produce::Flush;
use std::path::Path;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// MiB that the consumer has to catch up with
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    /// Slices of each kind
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Milliseconds of a slice
    #[arg(long, default_value_t = 2000)]
    slice_ms: u64,
    /// Messages a second
    #[arg(long, default_value_t = 1000)]
    rate: u64,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

const KINDS: [&str; 3] = ["alone", "beside a consumer", "beside bare sendfile"];

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("beside");
    let folder = place.folder()?;
    let data = folder.path().join("data");
    let mut start = server::Options::new(&data);
    start.flags.clone_from(&options.broker);
    let broker = start.start()?;
    let mut wire = Wire::connect(broker.address("listen")?)?;
    let old = wire.create_topic("old", 1)?;
    let new = wire.create_topic("new", 1)?;
    let batch = Batch::new((old, 0), 100, 1024);
    let batches = (options.mib << 20) / batch.bytes.len() as u64;
    fill_queues(&mut wire, &[batch], batches, 64, Flush::Default)?;
    drop(wire);
    broker.stop()?;
    let broker = start.start()?;

    let message = Batch::new((new, 0), 1, options.body);
    let slice = Duration::from_millis(options.slice_ms);
    let mut latencies: [Latencies; 3] = Default::default();
    let mut rates = [const { Vec::new() }; 3];
    // The first messages are in no figure.
    append(&broker, &message, options.rate, slice)?;
    for _ in 0..options.rounds {
        for kind in 0..KINDS.len() {
            cold::make(&data)?;
            let until = Instant::now() + slice;
            let rate = std::thread::scope(|scope| {
                let reader = scope.spawn(|| match kind {
                    0 => Ok(0.0),
                    1 => read_queue(&broker, &data, (old, batches * 100), until),
                    _ => read_files(&data, until),
                });
                latencies[kind].merge(&append(&broker, &message, options.rate, slice)?);
                reader.join().ok().context("the reader panicked")?
            })?;
            rates[kind].push(rate / 1e9);
        }
    }
    broker.stop()?;
    for (percent, name) in [(50.0, "p50"), (99.0, "p99"), (99.9, "p99.9")] {
        let at = |kind: usize| latencies[kind].at_ns(percent) as f64 / 1e3;
        let goal = if percent == 99.9 { Goal::AtMost(2.0) } else { Goal::Shown };
        for (kind, goal) in [(1, goal), (2, Goal::Shown)] {
            let what = format!("{name} of appends {}", KINDS[kind]);
            results.ratio(what, "us", (at(kind), at(0)), "appends alone", goal);
        }
    }
    for kind in [1, 2] {
        let what = format!("read meanwhile, {}", KINDS[kind]);
        results.figure(&what, "GB/s", median(&rates[kind]), Goal::Shown);
        results.note(rounds(&what, &rates[kind]));
    }
    Ok(results)
}

/// Reads a queue again and again, each time from disk. Returns bytes per second.
fn read_queue(
    broker: &Server,
    data: &Path,
    (topic, records): (u32, u64),
    until: Instant,
) -> anyhow::Result<f64> {
    let (begun, mut bytes) = (Instant::now(), 0);
    while Instant::now() < until {
        let mut wire = Wire::connect(broker.address("listen")?)?;
        let mut reader = Reader::new(topic, 1);
        reader.read_until(&mut wire, 4 << 20, Some(until), |read| read.records >= records)?;
        bytes += reader.read.bytes;
        if Instant::now() < until {
            cold::make_again(data)?;
        }
    }
    Ok(bytes as f64 / begun.elapsed().as_secs_f64())
}

/// Sends the log's files again and again, each time from disk. Returns bytes per second.
fn read_files(data: &Path, until: Instant) -> anyhow::Result<f64> {
    let (begun, mut bytes) = (Instant::now(), 0);
    while Instant::now() < until {
        for file in cold::files(data, ".log")? {
            if Instant::now() < until {
                bytes += std::fs::metadata(&file)?.len();
                send_files(&[file])?;
            }
        }
        if Instant::now() < until {
            cold::make_again(data)?;
        }
    }
    Ok(bytes as f64 / begun.elapsed().as_secs_f64())
}

/// Sends single durable messages when they are due.
fn append(
    broker: &Server,
    message: &Batch,
    rate: u64,
    duration: Duration,
) -> anyhow::Result<Latencies> {
    let stream = Wire::connect(broker.address("listen")?)?.stream;
    let frame = |number| message.frame(Flush::Sync, number);
    Ok(open_loop(&[stream], rate, duration, Between::Sleep, frame)?.0)
}
