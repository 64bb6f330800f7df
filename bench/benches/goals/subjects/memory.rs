//! Memory that a shard needs for many messages in many queues.

use crate::rig::allocator::{self, allocated_mib};
use crate::rig::process::memory_mib;
use crate::rig::requests::{PrebuiltBatch, create_topic_frame};
use crate::rig::shard::InProcessShard;
use anyhow::{Context as _, ensure};
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_core::ShardConfig;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use std::time::Instant;

const TOPIC: u32 = 1;
const MIB: f64 = 1_048_576.0;
/// Batches that a busy broker handles in one iteration of its event loop.
const BATCHES_PER_ITERATION: u64 = 64;

#[derive(Debug, clap::Args)]
pub struct MemoryArgs {
    /// Millions of messages; the goal is for 100
    #[arg(long, default_value_t = 10)]
    millions: u64,
    /// Queues
    #[arg(long, default_value_t = 10_000)]
    queues: u32,
    /// Messages in a batch
    #[arg(long, default_value_t = 10)]
    batch: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 64)]
    body: usize,
    /// Give each message a key
    #[arg(long)]
    keys: bool,
}

pub fn run(options: &MemoryArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("memory");
    allocator::use_broker_allocator();
    let mut shard = InProcessShard::open(ShardConfig::new(0, 1, 77))?;
    shard.submit_ignoring_response(&create_topic_frame("bench", options.queues))?;
    shard.end_turn();
    let key = |number| options.keys.then(|| format!("key-{number}"));
    let mut batch = PrebuiltBatch::keyed(TOPIC, 0, options.batch, options.body, key);
    let mut frames = FrameBuilder::new();
    let mut request = Vec::with_capacity(batch.bytes.len() + 4096);
    reset_peak_rss()?;
    let empty = memory_mib("self", "VmRSS")?;
    let allocated_empty = allocated_mib();
    let batches = options.millions * 1_000_000 / u64::from(options.batch);
    let started = Instant::now();
    let mut allocated_max = 0.0;
    for number in 0..batches {
        batch.readdress(TOPIC, (number % u64::from(options.queues)) as u32);
        request.clear();
        frames.request(&mut request, Opcode::Produce, 0, number, &batch.bytes, |fbb| {
            batch.produce_table(fbb, Flush::Async)
        });
        shard.submit_ignoring_response(&request)?;
        if number % BATCHES_PER_ITERATION == BATCHES_PER_ITERATION - 1 {
            shard.end_turn();
        }
        if number % 4096 == 0 {
            shard.tick();
            allocated_max = f64::max(allocated_max, allocated_mib());
        }
    }
    shard.end_turn();
    let elapsed = started.elapsed();
    let metrics = shard.metrics();
    ensure!(metrics.rejected == 0, "{} requests were refused", metrics.rejected);
    ensure!(metrics.messages_in == batches * u64::from(options.batch), "messages are missing");
    let peak = memory_mib("self", "VmHWM")? - empty;
    let resident = memory_mib("self", "VmRSS")? - empty;
    let tail = metrics.tail_bytes as f64 / MIB;
    let allocated_max = allocated_max.max(shard.index_stats.allocated_mib_max) - allocated_empty;
    let allocated = allocated_mib() - allocated_empty;
    results.add("peak without the tail cache, resident", "MiB", peak - tail).at_most(256.0);
    results
        .add("peak without the tail cache, allocated", "MiB", allocated_max - tail)
        .at_most(256.0);
    results.add("at the end, resident", "MiB", resident - tail);
    results.add("at the end, allocated", "MiB", allocated - tail);
    results.add("tail cache", "MiB", tail);
    let messages = metrics.messages_in as f64;
    results.add("log", "GiB", metrics.appended as f64 / MIB / 1024.0);
    results.add("CPU", "us/message", elapsed.as_secs_f64() * 1e6 / messages);
    results.add("indexes", "bytes/message", shard.index_stats.bytes as f64 / messages);
    let largest = shard.index_stats.largest_bytes as f64 / MIB;
    results.add("largest index", "MiB", largest);
    let share = shard.index_stats.encode_time.as_secs_f64() / elapsed.as_secs_f64();
    results.add_note(format!(
        "{} messages in {} queues, {} segments indexed, {} snapshots; encoding indexes took {:.0} % of the time",
        metrics.messages_in,
        metrics.queues,
        metrics.segments_indexed,
        metrics.snapshots,
        share * 100.0
    ));
    Ok(results)
}

/// Resets VmHWM, the peak resident memory of this process.
fn reset_peak_rss() -> anyhow::Result<()> {
    std::fs::write("/proc/self/clear_refs", "5").context("resetting the peak of memory")
}
