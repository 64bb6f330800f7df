//! The log alone, a shard and its disk without sockets, against raw sequential writes.
//!
//! Both sides use the same file system, kind of blocks, write size and queue depth, and take turns
//! on the same CPU, because a disk's speed may double within seconds. Time counts until everything
//! is durable. SYNC: each write is durable by itself, on both sides. ASYNC: both sync every 500 ms,
//! after each full segment, and at the end. The raw side writes one file that was made before. The
//! log creates its segments, indexes and snapshots as it always does.

use crate::rig::allocator;
use crate::rig::place::Place;
use crate::rig::raw::{self, Blocks, Plan, Writer};
use crate::rig::requests::{Batch, topic_frame};
use anyhow::ensure;
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_broker::alone::{self, Alone};
use ringmq_broker::config::Bytes;
use ringmq_broker::{BrokerConfig, FlushMode};
use ringmq_schema::produce::Flush;
use std::time::{Duration, Instant};

/// Bytes of a unit besides its records: its header, and the rest of its last block.
const UNIT_EXTRA_BYTES: usize = 8 << 10;
/// The index of the last full segment is written within this time.
const INDEX_TIME: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub struct Options {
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

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    allocator::use_brokers();
    let mut results = Results::new("write");
    for (blocks, blocks_name) in [(Blocks::Fresh, "fresh"), (Blocks::Recycled, "recycled")] {
        for (flush, flush_name) in [(FlushMode::Async, "async"), (FlushMode::Sync, "sync")] {
            let is_wanted = |only: &Option<String>, name| only.as_deref().is_none_or(|o| o == name);
            if !is_wanted(&options.blocks, blocks_name) || !is_wanted(&options.flush, flush_name) {
                continue;
            }
            let (log, disk) = in_turns(place, options, blocks, flush)?;
            let what = format!("{flush_name}, {blocks_name} blocks");
            results.ratio(
                &what,
                "GB/s",
                (median(&log), median(&disk)),
                "the raw disk",
                Goal::AtLeast(0.9),
            );
            results.note(rounds(&format!("{what}, GB/s"), &log));
            results.note(rounds(&format!("{what}, raw, GB/s"), &disk));
        }
    }
    Ok(results)
}

/// GB/s of the log and of the raw disk, turn by turn.
fn in_turns(
    place: &Place,
    options: &Options,
    blocks: Blocks,
    flush: FlushMode,
) -> anyhow::Result<(Vec<f64>, Vec<f64>)> {
    let folder = place.folder()?;
    let config = BrokerConfig {
        data_dir: folder.path().join("log"),
        shards: Some(1),
        flush,
        unit_bytes: Bytes((options.unit_kib as u64) << 10),
        units_in_flight: options.depth,
        // Only old segments are recycled: so little is kept, and snapshots are frequent.
        retention_bytes: Bytes(if blocks == Blocks::Recycled { 256 << 20 } else { 0 }),
        snapshot_bytes: Bytes::mib(if blocks == Blocks::Recycled { 128 } else { 512 }),
        snapshot_pause: Duration::from_secs(if blocks == Blocks::Recycled { 0 } else { 10 }),
        ..BrokerConfig::default()
    };
    let bytes = options.mib << 20;
    let path = folder.path().join("raw");
    let turns = if blocks == Blocks::Fresh { options.rounds as u64 } else { 1 };
    raw::make(&path, bytes * turns, blocks)?;
    let write_bytes = options.unit_kib << 10;
    let durable = flush == FlushMode::Sync;
    let plan = Plan { write_bytes, depth: options.depth, durable };
    let mut batch = Batch::within((0, 0), write_bytes - UNIT_EXTRA_BYTES, options.body);
    alone::run(config, async move |shard: &Alone| {
        batch.readdress(shard.create_topic(&topic_frame("bench", 1)).await, 0);
        // What the first requests create is in no figure.
        feed(shard, &batch, 64 << 20).await;
        let mut fed = 0;
        while blocks == Blocks::Recycled && shard.recycled() < 3 && fed < 40 {
            feed(shard, &batch, 256 << 20).await;
            fed += 1;
        }
        let mut raw = Writer::open(&path, plan).await?;
        let (mut log, mut disk) = (Vec::new(), Vec::new());
        for _ in 0..options.rounds {
            settled(shard).await;
            disk.push(raw.write(bytes).await? / 1e9);
            log.push(feed(shard, &batch, bytes).await / 1e9);
        }
        raw.close().await?;
        let refused = shard.figures().refused;
        ensure!(refused == 0, "{refused} batches were refused");
        Ok((log, disk))
    })?
}

/// Waits until the log writes nothing that would slow down the other side.
async fn settled(shard: &Alone) {
    shard.until(|f| f.flushed == f.appended).await;
    glommio::timer::sleep(INDEX_TIME).await;
}

/// Feeds copies of a batch, `bytes` together, and waits until all are durable. Returns bytes per
/// second.
async fn feed(shard: &Alone, batch: &Batch, bytes: u64) -> f64 {
    let (begun, before) = (Instant::now(), shard.figures().unit_bytes);
    let (usual, last) = (batch.frame(Flush::Default, 2), batch.frame(Flush::Sync, 2));
    for left in (0..bytes / batch.bytes.len() as u64).rev() {
        shard.room().await;
        // Everything before a durable batch becomes durable with it, at once.
        shard.request(if left == 0 { &last } else { &usual });
    }
    let goal = shard.figures().appended;
    shard.until(|f| f.flushed >= goal).await;
    (shard.figures().unit_bytes - before) as f64 / begun.elapsed().as_secs_f64()
}
