//! The portable runtime against io_uring: two brokers on the same CPU and disk, interleaved.

use crate::rig::bench_env::BenchEnv;
use crate::rig::page_cache;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::BrokerTestbed;
use crate::rig::traffic::{fill_queues, read_all};
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound};
use ringmq_schema::produce::Flush;
use std::time::{Duration, Instant};

/// Max bytes of one fetch response.
const FETCH_BYTES: u32 = 4 << 20;
const BODY_BYTES: usize = 1024;
/// Messages in a batch.
const BATCH: u32 = 100;
/// Batches in flight.
const IN_FLIGHT: u64 = 8;

#[derive(Debug, clap::Args)]
pub struct PortableVsIoUringArgs {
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

/// What is measured for each runtime, in the order of [`measure`]'s results.
const METRICS: [(&str, &str, GoalBound); 6] = [
    ("one durable message in flight, p50", "us", GoalBound::AtMost(1.2)),
    ("one ASYNC message in flight, p50", "us", GoalBound::AtMost(1.4)),
    ("CPU, one durable message in flight", "us/message", GoalBound::AtMost(1.5)),
    ("batches of 100, SYNC, 8 in flight", "MB/s", GoalBound::AtLeast(0.87)),
    ("consuming from memory", "MB/s", GoalBound::Shown),
    ("catching up from disk", "MB/s", GoalBound::Shown),
];

pub fn run(
    env: &BenchEnv,
    options: &PortableVsIoUringArgs,
) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("runtimes");
    let start = |runtime: &str| BrokerTestbed::start(env, &[format!("--runtime={runtime}")]);
    let beds = [start("portable")?, start("io_uring")?];
    let sides: [_; 2] =
        env.interleave(options.rounds, |side, round| measure(&beds[side], round, options))?;
    let idle = idle_cpu_percent(&beds, options.idle_seconds)?;
    let [portable, ring] = &sides;
    for ((what, unit, goal), (portable_values, ring_values)) in
        METRICS.into_iter().zip(portable.iter().zip(ring))
    {
        results.add_medians(what, unit, portable_values, "io_uring", ring_values).set_goal(goal);
        let ratios: Vec<f64> =
            portable_values.iter().zip(ring_values).map(|(a, b)| a / b).collect();
        results.add_rounds(&format!("{what}, ratio"), &ratios);
    }
    results.add("CPU without work", "% of a core", idle[0]).against("io_uring", idle[1]);
    Ok(results)
}

/// Measures the [`METRICS`] of one broker.
fn measure(
    bed: &BrokerTestbed,
    round: usize,
    options: &PortableVsIoUringArgs,
) -> anyhow::Result<[f64; METRICS.len()]> {
    let mut wire = bed.connect()?;
    let single = wire.create_topic(&format!("single-{round}"), 1)?;
    let message = PrebuiltBatch::new(single, 0, 1, BODY_BYTES);
    let slice = Duration::from_millis(options.slice_ms);
    let before = bed.broker.cpu_seconds()?;
    let durable = wire.measure_serial_sends(&message, Flush::Sync, slice)?;
    let cpu_us = (bed.broker.cpu_seconds()? - before) * 1e6 / durable.count() as f64;
    let in_memory = wire.measure_serial_sends(&message, Flush::Async, slice / 2)?;
    let [p50_us, async_us] = [durable, in_memory].map(|times| times.percentile_us(50.0));

    let mut fill_topic = |name: String, mib: u64| {
        let topic = wire.create_topic(&name, 1)?;
        let batch = PrebuiltBatch::new(topic, 0, BATCH, BODY_BYTES);
        let bytes = batch.bytes.len() as u64;
        let batches = (mib << 20) / bytes;
        let started = Instant::now();
        fill_queues(&mut wire, &[batch], batches, IN_FLIGHT, Flush::Sync)?;
        let megabytes = (batches * bytes) as f64 / 1e6;
        anyhow::Ok((topic, batches * u64::from(BATCH), megabytes, started.elapsed().as_secs_f64()))
    };
    let (on_disk, disk_records, disk_mb, seconds) =
        fill_topic(format!("disk-{round}"), options.disk_mib)?;
    let (in_memory, memory_records, memory_mb, _) =
        fill_topic(format!("memory-{round}"), options.memory_mib)?;
    let mut read = |topic, records, megabytes: f64| {
        let started = Instant::now();
        read_all(&mut wire, topic, 1, records, FETCH_BYTES)?;
        anyhow::Ok(megabytes / started.elapsed().as_secs_f64())
    };
    let from_memory = read(in_memory, memory_records, memory_mb)?;
    page_cache::evict_dir(bed.dir())?;
    let from_disk = read(on_disk, disk_records, disk_mb)?;
    Ok([p50_us, async_us, cpu_us, disk_mb / seconds, from_memory, from_disk])
}

/// CPU use of the idle brokers, in % of a core.
fn idle_cpu_percent(beds: &[BrokerTestbed; 2], seconds: u64) -> anyhow::Result<[f64; 2]> {
    std::thread::sleep(Duration::from_secs(3));
    let used = || anyhow::Ok([beds[0].broker.cpu_seconds()?, beds[1].broker.cpu_seconds()?]);
    let before = used()?;
    std::thread::sleep(Duration::from_secs(seconds));
    let after = used()?;
    Ok([0, 1].map(|at| (after[at] - before[at]) / seconds as f64 * 100.0))
}
