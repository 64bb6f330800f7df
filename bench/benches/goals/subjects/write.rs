//! The log alone, a shard and its disk without sockets, against raw sequential writes.
//!
//! Both sides use the same file system, kind of blocks, write size and queue depth, and are
//! interleaved on the same CPU, because a disk's speed may double within seconds. Time counts until
//! everything is durable. SYNC: each write is durable by itself, on both sides. ASYNC: both sync
//! every 500 ms, after each full segment, and at the end. The raw side writes one file that was
//! made before. The log creates its segments, indexes and snapshots as it always does.

use crate::rig::allocator;
use crate::rig::bench_env::BenchEnv;
use crate::rig::raw_disk::{self, FileBlockState, RawDiskWriter, WritePattern};
use crate::rig::requests::{PrebuiltBatch, create_topic_frame};
use anyhow::ensure;
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_broker::config::ByteSize;
use ringmq_broker::log_bench::{self, BenchShard};
use ringmq_broker::{BrokerConfig, FlushMode};
use ringmq_schema::produce::Flush;
use std::time::{Duration, Instant};

/// Bytes of a unit besides its records: its header, and the rest of its last block.
const UNIT_EXTRA_BYTES: usize = 8 << 10;
/// The index of the last full segment is written within this time.
const INDEX_TIME: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub struct LogWriteBenchArgs {
    /// MiB written in each turn
    #[arg(long, default_value_t = 1024)]
    mib: u64,
    /// Turns of each side
    #[arg(long, default_value_t = 4)]
    rounds: usize,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// KiB of a write
    #[arg(long, default_value_t = 1024)]
    unit_kib: usize,
    /// Writes in flight, on both sides
    #[arg(long, default_value_t = 8)]
    depth: usize,
    /// Only `fresh` or `recycled` blocks
    #[arg(long)]
    blocks: Option<String>,
    /// Only `sync` or `async`
    #[arg(long)]
    flush: Option<String>,
}

pub fn run(env: &BenchEnv, options: &LogWriteBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    allocator::use_broker_allocator();
    let mut results = GoalBenchmarkResults::new("write");
    for (blocks, blocks_name) in
        [(FileBlockState::Fresh, "fresh"), (FileBlockState::Recycled, "recycled")]
    {
        for (flush, flush_name) in [(FlushMode::Async, "async"), (FlushMode::Sync, "sync")] {
            let is_selected =
                |only: &Option<String>, name| only.as_deref().is_none_or(|o| o == name);
            if !is_selected(&options.blocks, blocks_name)
                || !is_selected(&options.flush, flush_name)
            {
                continue;
            }
            let (log, disk) = log_and_raw_disk_gb_per_second(env, options, blocks, flush)?;
            let what = format!("{flush_name}, {blocks_name} blocks");
            results.add_medians(&what, "GB/s", &log, "the raw disk", &disk).at_least(0.9);
            results.add_rounds(&format!("{what}, GB/s"), &log);
            results.add_rounds(&format!("{what}, raw, GB/s"), &disk);
        }
    }
    Ok(results)
}

/// GB/s of the log and of the raw disk, for each round.
fn log_and_raw_disk_gb_per_second(
    env: &BenchEnv,
    options: &LogWriteBenchArgs,
    blocks: FileBlockState,
    flush: FlushMode,
) -> anyhow::Result<(Vec<f64>, Vec<f64>)> {
    let folder = env.temp_dir()?;
    let config = BrokerConfig {
        data_dir: folder.path().join("log"),
        shards: Some(1),
        flush,
        unit_bytes: ByteSize((options.unit_kib as u64) << 10),
        units_in_flight: options.depth,
        // Only old segments are recycled: so little is kept, and snapshots are frequent.
        retention_bytes: ByteSize(if blocks == FileBlockState::Recycled { 256 << 20 } else { 0 }),
        snapshot_bytes: ByteSize::mib(if blocks == FileBlockState::Recycled { 128 } else { 512 }),
        snapshot_pause: Duration::from_secs(if blocks == FileBlockState::Recycled {
            0
        } else {
            10
        }),
        ..BrokerConfig::default()
    };
    let bytes = options.mib << 20;
    let path = folder.path().join("raw");
    let turns = if blocks == FileBlockState::Fresh { options.rounds as u64 } else { 1 };
    raw_disk::create_file(&path, bytes * turns, blocks)?;
    let write_bytes = options.unit_kib << 10;
    let durable = flush == FlushMode::Sync;
    let plan = WritePattern { write_bytes, queue_depth: options.depth, durable };
    let mut batch =
        PrebuiltBatch::with_max_bytes(0, 0, write_bytes - UNIT_EXTRA_BYTES, options.body);
    log_bench::run(config, async move |shard: &BenchShard| {
        batch.readdress(shard.create_topic(&create_topic_frame("bench", 1)).await, 0);
        // Warm-up: what the first requests create is not measured.
        measure_append_bytes_per_second(shard, &batch, 64 << 20).await;
        let mut fed = 0;
        while blocks == FileBlockState::Recycled && shard.recycled_segments() < 3 && fed < 40 {
            measure_append_bytes_per_second(shard, &batch, 256 << 20).await;
            fed += 1;
        }
        let mut raw = RawDiskWriter::open(&path, plan).await?;
        let mut log = Vec::new();
        let mut disk = Vec::new();
        for _ in 0..options.rounds {
            wait_until_idle(shard).await;
            disk.push(raw.measure_write_bytes_per_second(bytes).await? / 1e9);
            log.push(measure_append_bytes_per_second(shard, &batch, bytes).await / 1e9);
        }
        raw.close().await?;
        let refused = shard.stats().rejected;
        ensure!(refused == 0, "{refused} batches were refused");
        Ok((log, disk))
    })?
}

/// Waits until the log writes nothing that would slow down the other side.
async fn wait_until_idle(shard: &BenchShard) {
    shard.wait_until(|f| f.flushed == f.appended).await;
    glommio::timer::sleep(INDEX_TIME).await;
}

/// Appends copies of a batch, `bytes` in total, and waits until all are durable. Returns bytes per
/// second.
async fn measure_append_bytes_per_second(
    shard: &BenchShard,
    batch: &PrebuiltBatch,
    bytes: u64,
) -> f64 {
    let started = Instant::now();
    let before = shard.stats().unit_bytes;
    let usual = batch.produce_frame(Flush::Default, 2);
    let last = batch.produce_frame(Flush::Sync, 2);
    for left in (0..bytes / batch.bytes.len() as u64).rev() {
        shard.wait_for_capacity().await;
        // Everything before a durable batch becomes durable with it, at once.
        shard.request(if left == 0 { &last } else { &usual });
    }
    let goal = shard.stats().appended;
    shard.wait_until(|f| f.flushed >= goal).await;
    (shard.stats().unit_bytes - before) as f64 / started.elapsed().as_secs_f64()
}
