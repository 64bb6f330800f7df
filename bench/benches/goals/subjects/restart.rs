//! From start to ready with a full log that is not in memory: after `kill -9`, and after a clean
//! stop.

use crate::rig::bench_env::BenchEnv;
use crate::rig::page_cache;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::server::{self, ServerProcess};
use crate::rig::traffic::{fill_queues, read_all};
use ringmq_bench::goals::{GoalBenchmarkResults, median};
use ringmq_schema::produce::Flush;
use std::time::Instant;

const IN_FLIGHT: u64 = 32;

#[derive(Debug, clap::Args)]
pub struct RestartArgs {
    /// MiB in the log
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Queues of the topic
    #[arg(long, default_value_t = 8)]
    queues: u32,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
}

pub fn run(env: &BenchEnv, options: &RestartArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("restart");
    let folder = env.temp_dir()?;
    let data = folder.path().join("data");
    let start = || server::BrokerLaunchOptions::new(&data).start();
    let mut broker = start()?;
    let mut wire = broker.connect()?;
    let topic = wire.create_topic("bench", options.queues)?;
    let batches = PrebuiltBatch::for_queues(topic, options.queues, options.batch, options.body);
    let batch_bytes = batches[0].bytes.len() as u64;
    let started = Instant::now();
    fill_queues(&mut wire, &batches, (options.mib << 20) / batch_bytes, IN_FLIGHT, Flush::Default)?;
    let rate = (options.mib << 20) as f64 / started.elapsed().as_secs_f64();
    results.add("filled over the wire", "MB/s", rate / 1e6);

    let mut killed = Vec::new();
    let mut stopped = Vec::new();
    let mut replayed = Vec::new();
    let mut stopping = Vec::new();
    for round in 0..options.rounds {
        // Append the maximum that can follow a snapshot, so that each round replays as much as the
        // first.
        if round > 0 {
            let mut wire = broker.connect()?;
            fill_queues(&mut wire, &batches, (768 << 20) / batch_bytes, IN_FLIGHT, Flush::Default)?;
        }
        broker.kill()?;
        page_cache::evict_and_settle(&data)?;
        broker = start()?;
        killed.push(broker.time_to_ready.as_secs_f64() * 1e3);
        replayed.push(broker.metric_after_refresh("ringmq_replayed_records_total")?);
        check_readable(&broker, topic, options)?;
        stopping.push(broker.stop()?.as_secs_f64() * 1e3);
        page_cache::evict_and_settle(&data)?;
        broker = start()?;
        stopped.push(broker.time_to_ready.as_secs_f64() * 1e3);
        check_readable(&broker, topic, options)?;
    }
    broker.stop()?;
    let gib = options.mib as f64 / 1024.0;
    let what = format!("ready after kill -9, {gib:.1} GiB of log");
    results.add(&what, "ms", median(&killed)).at_most(2000.0);
    results.add_rounds(&what, &killed);
    let what = format!("ready after a clean stop, {gib:.1} GiB of log");
    results.add(&what, "ms", median(&stopped)).at_most(200.0);
    results.add_rounds(&what, &stopped);
    results.add_rounds("records replayed after kill -9", &replayed);
    results.add_rounds("ms to stop", &stopping);
    Ok(results)
}

/// Checks that the first messages can be read.
fn check_readable(broker: &ServerProcess, topic: u32, options: &RestartArgs) -> anyhow::Result<()> {
    let mut wire = broker.connect()?;
    read_all(&mut wire, topic, options.queues, u64::from(options.batch), 64 << 10)?;
    Ok(())
}
