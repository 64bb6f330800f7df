//! Single durable messages on many connections, against an echo of the same frames by the same
//! runtime.
//!
//! Before anything is measured, both logs are filled. From then on they write over blocks of their
//! own, as a broker does that has run for longer than its retention. The raw disk, with long
//! durable writes, is measured too: where it takes less than half of the echo's rate, no broker can
//! hold the goal.

use crate::baseline::echo::Echo;
use crate::baseline::log::{BLOCK_BYTES, WRITES_IN_FLIGHT};
use crate::baseline::server::{BareServer, Store};
use crate::rig::bed::{Bed, FILLED_BYTES, KEPT_BYTES, runtime};
use crate::rig::cpus::{BUSY_POLL, executor};
use crate::rig::lanes::Lane;
use crate::rig::place::Place;
use crate::rig::raw::{self, Blocks, Plan, Writer};
use crate::rig::requests::Batch;
use anyhow::Context as _;
use futures_util::future::try_join_all;
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_schema::produce::Flush;
use std::path::Path;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Measurements of each side
    #[arg(long, default_value_t = 7)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 1500)]
    slice_ms: u64,
    /// Connections
    #[arg(long, default_value_t = 16)]
    connections: usize,
    /// Messages in flight on each
    #[arg(long, default_value_t = 256)]
    in_flight: usize,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

/// Each measurement of the disk writes this much, over the same blocks.
const DISK_BYTES: u64 = 512 << 20;

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("singles");
    let bed = Bed::start(place, &options.broker)?;
    let topic = bed.wire()?.create_topic("bare", options.connections as u32)?;
    let echo = Echo::start(options.connections)?;
    let runtime = runtime()?;
    let _inside = runtime.enter();
    let store = Store { bytes: KEPT_BYTES, blocks: Blocks::Fresh, durable: true };
    let server = BareServer::start(place.folder()?, options.connections, store)?;
    let folder = place.folder()?;
    let disk = folder.path().join("raw");
    raw::make(&disk, DISK_BYTES, Blocks::Recycled)?;
    let mut record_bytes = 0;
    let (mut lanes, mut echoes, mut floors) = (Vec::new(), Vec::new(), Vec::new());
    for queue in 0..options.connections {
        let target = (topic, queue as u32);
        let message = Batch::new(target, 1, options.body);
        record_bytes = message.bytes.len();
        let frame = |number| message.frame(Flush::Sync, number);
        let frame_bytes = frame(0).len();
        let frames: Vec<u8> = (0..options.in_flight as u64).flat_map(frame).collect();
        lanes.push((Lane::greet(bed.broker.address("listen")?)?, frames.clone(), frame_bytes));
        floors.push((Lane::greet(server.address)?, frames.clone(), frame_bytes));
        echoes.push((Lane::to_echo(echo.address)?, frames, frame_bytes));
    }
    let (mut stored, mut echoed, mut floor) = (Vec::new(), Vec::new(), Vec::new());
    let mut taken = Vec::new();
    for lanes in [&mut floors, &mut lanes] {
        let frame_bytes = lanes.first().map_or(1, |(.., bytes)| *bytes);
        let mut filled = 0.0;
        while filled < FILLED_BYTES as f64 {
            let slice = options.slice_ms as f64 / 1e3;
            filled += runtime.block_on(rate(lanes, options))? * slice * frame_bytes as f64;
        }
    }
    for round in 0..options.rounds {
        echoed.push(runtime.block_on(rate(&mut echoes, options))?);
        let mut servers = [(&mut floors, &mut floor), (&mut lanes, &mut stored)];
        // Each is first as often as last.
        servers.rotate_left(round % 2);
        for (lanes, rates) in servers {
            place.settle()?;
            rates.push(runtime.block_on(rate(lanes, options))?);
        }
        place.settle()?;
        taken.push(disk_rate(&disk)? / record_bytes as f64);
    }
    drop((echoes, floors));
    echo.finish()?;
    server.finish()?;
    let what = format!("{} connections x {} in flight", options.connections, options.in_flight);
    for (rates, with, goal) in [
        (&echoed, "an echo", Goal::Shown),
        (&floor, "a bare server", Goal::AtLeast(0.8)),
        (&taken, "the raw disk", Goal::Shown),
    ] {
        let figures = (median(&stored), median(rates));
        results.ratio(&what, "messages/s", figures, with, goal);
    }
    results.note(rounds("bare server", &floor));
    results.note(rounds("raw disk", &taken));
    results.note(rounds("stored", &stored));
    results.note(rounds("echoed", &echoed));
    Ok(results)
}

/// Frames answered per second.
async fn rate(lanes: &mut [(Lane, Vec<u8>, usize)], options: &Options) -> anyhow::Result<f64> {
    let begun = Instant::now();
    let until = begun + Duration::from_millis(options.slice_ms);
    let loops =
        lanes.iter_mut().map(|(lane, frames, bytes)| lane.closed_loop(frames, *bytes, until));
    let answered: u64 = try_join_all(loops).await?.into_iter().sum();
    Ok(answered as f64 / begun.elapsed().as_secs_f64())
}

/// Bytes per second that the disk takes in durable writes. They are as long as the log's longest,
/// and as many are in flight.
fn disk_rate(path: &Path) -> anyhow::Result<f64> {
    let path = path.to_owned();
    let writes = std::thread::spawn(move || {
        executor(BUSY_POLL)?.run(async move {
            let plan = Plan { write_bytes: BLOCK_BYTES, depth: WRITES_IN_FLIGHT, durable: true };
            let mut writer = Writer::open(&path, plan).await?;
            let rate = writer.write(DISK_BYTES).await;
            writer.close().await?;
            rate
        })
    });
    writes.join().ok().context("writing to the raw disk panicked")?
}
