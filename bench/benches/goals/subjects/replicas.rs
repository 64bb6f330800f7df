//! A `sync_master` with one slave against a single broker, interleaved. Both brokers of the replica
//! set and the client share the CPUs, and by default the disk.

use crate::rig::bench_env::BenchEnv;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::BrokerTestbed;
use crate::rig::traffic::fill_queues;
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_schema::produce::Flush;
use std::path::PathBuf;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct ReplicasArgs {
    /// Turns of each side
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Milliseconds of single messages in each
    #[arg(long, default_value_t = 1000)]
    slice_ms: u64,
    /// MiB sent in batches in each
    #[arg(long, default_value_t = 200)]
    mib: u64,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Batches in flight
    #[arg(long, default_value_t = 16)]
    in_flight: u64,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Directory for the slave, on another disk [default: that of the master]
    #[arg(long, value_name = "DIR")]
    slave_dir: Option<PathBuf>,
}

const METRICS: [(&str, &str); 4] = [
    ("one durable message in flight, p50", "us"),
    ("one durable message in flight, p99.9", "us"),
    ("batches, SYNC", "MB/s"),
    ("CPU of all brokers, batches", "us/message"),
];

pub fn run(env: &BenchEnv, options: &ReplicasArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("replicas");
    let flags = |flags: &[&str]| flags.iter().map(|flag| (*flag).to_owned()).collect::<Vec<_>>();
    // Three processes share two CPUs, so none has its own.
    let single = BrokerTestbed::start(env, &flags(&["--pin=false"]))?;
    let master = BrokerTestbed::start(env, &flags(&["--pin=false", "--role=sync_master"]))?;
    let master_flag = format!("--master={}", master.broker.address("listen")?);
    let slave = ["--pin=false", "--role=slave", "--broker-id=1", &master_flag];
    let other = options.slave_dir.clone().map(|dir| BenchEnv { dir });
    let slave = BrokerTestbed::start(other.as_ref().unwrap_or(env), &flags(&slave))?;
    while master.broker.metric_after_refresh("ringmq_in_sync_replicas")? < 2.0 {}
    let sides = [vec![&master, &slave], vec![&single]];
    let all: [_; 2] =
        env.interleave(options.rounds, |side, round| measure(&sides[side], round, options))?;
    let [set, single] = &all;
    for ((what, unit), (set, single)) in METRICS.into_iter().zip(set.iter().zip(single)) {
        results.add_paired(what, unit, set, "a single broker", single);
    }
    Ok(results)
}

/// Measures the [`METRICS`]. The client connects to the first of `brokers`.
fn measure(
    brokers: &[&BrokerTestbed],
    round: usize,
    options: &ReplicasArgs,
) -> anyhow::Result<[f64; 4]> {
    let mut wire = brokers[0].connect()?;
    let single = wire.create_topic(&format!("single-{round}"), 1)?;
    let message = PrebuiltBatch::new(single, 0, 1, options.body);
    let slice = Duration::from_millis(options.slice_ms);
    let times = wire.measure_serial_sends(&message, Flush::Sync, slice)?;
    let topic = wire.create_topic(&format!("batches-{round}"), 1)?;
    let batch = PrebuiltBatch::new(topic, 0, options.batch, options.body);
    let bytes = batch.bytes.len() as u64;
    let batches = (options.mib << 20) / bytes;
    let used = || brokers.iter().map(|bed| bed.broker.cpu_seconds()).sum::<anyhow::Result<f64>>();
    let before = used()?;
    let started = Instant::now();
    fill_queues(&mut wire, &[batch], batches, options.in_flight, Flush::Sync)?;
    let seconds = started.elapsed().as_secs_f64();
    let messages = (batches * u64::from(options.batch)) as f64;
    Ok([
        times.percentile_us(50.0),
        times.percentile_us(99.9),
        (batches * bytes) as f64 / 1e6 / seconds,
        (used()? - before) * 1e6 / messages,
    ])
}
