//! Appending to many queues and fetching from them, against one queue of the same broker.

use crate::rig::bench_env::BenchEnv;
use crate::rig::page_cache;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::server;
use crate::rig::traffic::{fill_queues, read_all};
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_schema::produce::Flush;
use std::time::{Duration, Instant};

/// Number of interleaved bursts of appends per side and round.
const BURSTS_PER_ROUND: u64 = 16;

#[derive(Debug, clap::Args)]
pub struct ManyQueuesBenchArgs {
    /// Queues on the one side; the other has one
    #[arg(long, default_value_t = 10_000)]
    queues: u32,
    /// MiB of records in each round
    #[arg(long, default_value_t = 512)]
    mib: u64,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Batches in flight
    #[arg(long, default_value_t = 64)]
    in_flight: u64,
    /// Most bytes of an answer, KiB
    #[arg(long, default_value_t = 4096)]
    fetch_kib: u32,
}

pub fn run(env: &BenchEnv, options: &ManyQueuesBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("queues");
    let sides = [1, options.queues];
    let mut append = [const { Vec::new() }; 2];
    let mut fetch = [const { Vec::new() }; 2];
    let folder = env.temp_dir()?;
    let broker = server::BrokerLaunchOptions::new(&folder.path().join("data")).start()?;
    let mut wire = broker.connect()?;
    for round in 0..options.rounds {
        let mut topics = Vec::new();
        for (side, queues) in sides.into_iter().enumerate() {
            let topic = wire.create_topic(&format!("bench-{side}-{round}"), queues)?;
            topics.push((topic, queues, batches_for(options, topic, queues)));
        }
        // Bursts are short, because the disk's speed changes from second to second.
        let mut appending = [Duration::ZERO; 2];
        let count = (batches_in_round(options) / BURSTS_PER_ROUND).max(1);
        for burst in 0..BURSTS_PER_ROUND as usize {
            for side in [(round + burst) % 2, (round + burst + 1) % 2] {
                let batches = &mut topics[side].2;
                let started = Instant::now();
                fill_queues(&mut wire, batches, count, options.in_flight, Flush::Default)?;
                appending[side] += started.elapsed();
                let next = count as usize % batches.len();
                batches.rotate_left(next);
            }
        }
        let records = count * BURSTS_PER_ROUND * u64::from(options.batch);
        for side in [round % 2, 1 - round % 2] {
            append[side].push(records as f64 / appending[side].as_secs_f64());
            let (topic, queues, _) = topics[side];
            // Records of both sides lie in the same files: the second side must not find them in
            // memory.
            page_cache::evict_and_settle(folder.path())?;
            let started = Instant::now();
            read_all(&mut wire, topic, queues, records, options.fetch_kib << 10)?;
            fetch[side].push(records as f64 / started.elapsed().as_secs_f64());
        }
    }
    for (what, [one, many]) in [("appending to", &append), ("fetching from", &fetch)] {
        let what = format!("{what} {} queues", options.queues);
        results.add_medians(&what, "messages/s", many, "one queue", one).at_least(0.9);
        results.add_rounds(&format!("{what}, one queue"), one);
        results.add_rounds(&what, many);
    }
    broker.stop()?;
    Ok(results)
}

fn batches_in_round(options: &ManyQueuesBenchArgs) -> u64 {
    let batch = PrebuiltBatch::new(1, 0, options.batch, options.body);
    ((options.mib << 20) / batch.bytes.len() as u64).max(1)
}

/// Batches for the queues in round-robin order. Both sides have the same number of buffers, so that
/// the CPU's caches help them alike.
fn batches_for(options: &ManyQueuesBenchArgs, topic: u32, queues: u32) -> Vec<PrebuiltBatch> {
    let batch = PrebuiltBatch::new(topic, 0, options.batch, options.body);
    let buffers = u64::from(options.queues).min(batches_in_round(options)) as u32;
    let readdressed = |number| {
        let mut batch = batch.clone();
        batch.readdress(topic, number % queues);
        batch
    };
    (0..buffers).map(readdressed).collect()
}
