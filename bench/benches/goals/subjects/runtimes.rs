//! The portable runtime against io_uring: two brokers on the same CPU and disk, in turns.

use crate::rig::bed::Bed;
use crate::rig::cold;
use crate::rig::place::Place;
use crate::rig::requests::Batch;
use crate::rig::traffic::{fill_queues, read_all};
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_schema::produce::Flush;
use std::time::{Duration, Instant};

/// One answer to a reader has at most this many bytes.
const FETCH_BYTES: u32 = 4 << 20;
/// Bodies of this length.
const BODY_BYTES: usize = 1024;
/// Messages in a batch.
const BATCH: u32 = 100;
/// Batches in flight.
const IN_FLIGHT: u64 = 8;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Turns of each side
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    /// Milliseconds of single messages in each
    #[arg(long, default_value_t = 1000)]
    slice_ms: u64,
    /// MiB that a consumer reads from memory: less than the broker keeps there
    #[arg(long, default_value_t = 40)]
    memory_mib: u64,
    /// MiB that a consumer reads from the disk
    #[arg(long, default_value_t = 400)]
    disk_mib: u64,
    /// Seconds without work
    #[arg(long, default_value_t = 10)]
    idle_seconds: u64,
}

/// What is measured of each side, in the order of [`measure`]'s figures.
const SUBJECTS: [(&str, &str, Goal); 6] = [
    ("one durable message in flight, p50", "us", Goal::AtMost(1.2)),
    ("one ASYNC message in flight, p50", "us", Goal::AtMost(1.4)),
    ("CPU, one durable message in flight", "us/message", Goal::AtMost(1.5)),
    ("batches of 100, SYNC, 8 in flight", "MB/s", Goal::AtLeast(0.87)),
    ("consuming from memory", "MB/s", Goal::Shown),
    ("catching up from disk", "MB/s", Goal::Shown),
];

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("runtimes");
    let start = |runtime: &str| Bed::start(place, &[format!("--runtime={runtime}")]);
    let beds = [start("portable")?, start("io_uring")?];
    // By side and subject, round by round.
    let mut sides = [const { [const { Vec::new() }; SUBJECTS.len()] }; 2];
    // The first round warms up.
    for round in 0..=options.rounds {
        let mut order = [0, 1];
        order.rotate_left(round % 2);
        for at in order {
            place.settle()?;
            let figures = measure(&beds[at], round, options)?;
            if round > 0 {
                sides[at].iter_mut().zip(figures).for_each(|(all, figure)| all.push(figure));
            }
        }
    }
    let idle = idle(&beds, options.idle_seconds)?;
    let [portable, ring] = &sides;
    for ((what, unit, goal), (here, there)) in SUBJECTS.into_iter().zip(portable.iter().zip(ring)) {
        results.ratio(what, unit, (median(here), median(there)), "io_uring", goal);
        let ratios: Vec<f64> = here.iter().zip(there).map(|(a, b)| a / b).collect();
        results.note(rounds(&format!("{what}, ratio"), &ratios));
    }
    let figures = (idle[0], idle[1]);
    results.ratio("CPU without work", "% of a core", figures, "io_uring", Goal::Shown);
    Ok(results)
}

/// The figures of [`SUBJECTS`].
fn measure(bed: &Bed, round: usize, options: &Options) -> anyhow::Result<[f64; SUBJECTS.len()]> {
    let mut wire = bed.wire()?;
    let single = wire.create_topic(&format!("single-{round}"), 1)?;
    let message = Batch::new((single, 0), 1, BODY_BYTES);
    let slice = Duration::from_millis(options.slice_ms);
    let before = bed.broker.cpu_seconds()?;
    let durable = wire.one_by_one(&message, Flush::Sync, slice)?;
    let cpu_us = (bed.broker.cpu_seconds()? - before) * 1e6 / durable.count() as f64;
    let in_memory = wire.one_by_one(&message, Flush::Async, slice / 2)?;
    let [p50_us, async_us] = [durable, in_memory].map(|times| times.at_ns(50.0) as f64 / 1e3);

    let mut of_mib = |name: String, mib: u64| {
        let topic = wire.create_topic(&name, 1)?;
        let batch = Batch::new((topic, 0), BATCH, BODY_BYTES);
        let bytes = batch.bytes.len() as u64;
        let batches = (mib << 20) / bytes;
        let begun = Instant::now();
        fill_queues(&mut wire, &[batch], batches, IN_FLIGHT, Flush::Sync)?;
        let megabytes = (batches * bytes) as f64 / 1e6;
        anyhow::Ok((topic, batches * u64::from(BATCH), megabytes, begun.elapsed().as_secs_f64()))
    };
    let (on_disk, disk_records, disk_mb, seconds) =
        of_mib(format!("disk-{round}"), options.disk_mib)?;
    let (in_memory, memory_records, memory_mb, _) =
        of_mib(format!("memory-{round}"), options.memory_mib)?;
    let mut read = |topic, records, megabytes: f64| {
        let begun = Instant::now();
        read_all(&mut wire, topic, 1, records, FETCH_BYTES)?;
        anyhow::Ok(megabytes / begun.elapsed().as_secs_f64())
    };
    let from_memory = read(in_memory, memory_records, memory_mb)?;
    cold::make_again(bed.folder())?;
    let from_disk = read(on_disk, disk_records, disk_mb)?;
    Ok([p50_us, async_us, cpu_us, disk_mb / seconds, from_memory, from_disk])
}

/// CPU of the brokers without work, in % of a core.
fn idle(beds: &[Bed; 2], seconds: u64) -> anyhow::Result<[f64; 2]> {
    std::thread::sleep(Duration::from_secs(3));
    let used = || anyhow::Ok([beds[0].broker.cpu_seconds()?, beds[1].broker.cpu_seconds()?]);
    let before = used()?;
    std::thread::sleep(Duration::from_secs(seconds));
    let after = used()?;
    Ok([0, 1].map(|at| (after[at] - before[at]) / seconds as f64 * 100.0))
}
