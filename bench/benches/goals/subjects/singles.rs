//! Single durable messages on many connections, against an echo of the same frames by the same
//! runtime.
//!
//! Before anything is measured, both logs are filled. From then on they overwrite recycled blocks,
//! like a broker that has run for longer than its retention. The raw disk, with long durable
//! writes, is measured too: where it reaches less than half of the echo's rate, no broker can meet
//! the goal.

use crate::baseline::echo::start_echo_server;
use crate::baseline::log::{BLOCK_BYTES, WRITES_IN_FLIGHT};
use crate::baseline::server::{BareLogConfig, start_produce_server};
use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::BUSY_POLL;
use crate::rig::pipelined::PipelinedConnection;
use crate::rig::raw_disk::{self, FileBlockState, WritePattern};
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::{BrokerTestbed, RECYCLE_AFTER_BYTES, current_thread_runtime};
use futures_util::future::try_join_all;
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound};
use ringmq_schema::produce::Flush;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct SingleSendsBenchArgs {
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
/// Durable writes with the log's max write size and queue depth.
const DISK_WRITES: WritePattern =
    WritePattern { write_bytes: BLOCK_BYTES, queue_depth: WRITES_IN_FLIGHT, durable: true };

pub fn run(env: &BenchEnv, options: &SingleSendsBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("singles");
    let bed = BrokerTestbed::start(env, &options.broker)?;
    let topic = bed.connect()?.create_topic("bare", options.connections as u32)?;
    let echo = start_echo_server(options.connections)?;
    let runtime = current_thread_runtime()?;
    let _guard = runtime.enter();
    let store = BareLogConfig::fresh(true);
    let server = start_produce_server(env, options.connections, store)?;
    let folder = env.temp_dir()?;
    let disk = folder.path().join("raw");
    raw_disk::create_file(&disk, DISK_BYTES, FileBlockState::Recycled)?;
    let mut record_bytes = 0;
    let mut lanes = Vec::new();
    let mut echoes = Vec::new();
    let mut floors = Vec::new();
    for queue in 0..options.connections {
        let message = PrebuiltBatch::new(topic, queue as u32, 1, options.body);
        record_bytes = message.bytes.len();
        let frame = |number| message.produce_frame(Flush::Sync, number);
        let frame_bytes = frame(0).len();
        let frames: Vec<u8> = (0..options.in_flight as u64).flat_map(frame).collect();
        lanes.push((
            PipelinedConnection::connect(bed.broker.address("listen")?)?,
            frames.clone(),
            frame_bytes,
        ));
        floors.push((PipelinedConnection::connect(server.address)?, frames.clone(), frame_bytes));
        echoes.push((PipelinedConnection::connect_to_echo(echo.address)?, frames, frame_bytes));
    }
    let mut stored = Vec::new();
    let mut echoed = Vec::new();
    let mut floor = Vec::new();
    let mut disk_rates = Vec::new();
    for lanes in [&mut floors, &mut lanes] {
        let frame_bytes = lanes.first().map_or(1, |(.., bytes)| *bytes);
        let mut filled = 0.0;
        while filled < RECYCLE_AFTER_BYTES as f64 {
            let slice = options.slice_ms as f64 / 1e3;
            filled += runtime.block_on(measure_responses_per_second(lanes, options))?
                * slice
                * frame_bytes as f64;
        }
    }
    for round in 0..options.rounds {
        echoed.push(runtime.block_on(measure_responses_per_second(&mut echoes, options))?);
        let mut servers = [(&mut floors, &mut floor), (&mut lanes, &mut stored)];
        // Alternate the order of the servers, to avoid bias.
        servers.rotate_left(round % 2);
        for (lanes, rates) in servers {
            env.sync_disk()?;
            rates.push(runtime.block_on(measure_responses_per_second(lanes, options))?);
        }
        env.sync_disk()?;
        let rate =
            raw_disk::measure_on_broker_cpu(disk.clone(), DISK_BYTES, DISK_WRITES, BUSY_POLL)?;
        disk_rates.push(rate / record_bytes as f64);
    }
    drop((echoes, floors));
    echo.join()?;
    server.join()?;
    let what = format!("{} connections x {} in flight", options.connections, options.in_flight);
    for (rates, with, goal) in [
        (&echoed, "an echo", GoalBound::Shown),
        (&floor, "a bare server", GoalBound::AtLeast(0.8)),
        (&disk_rates, "the raw disk", GoalBound::Shown),
    ] {
        results.add_medians(&what, "messages/s", &stored, with, rates).set_goal(goal);
    }
    results.add_rounds("bare server", &floor);
    results.add_rounds("raw disk", &disk_rates);
    results.add_rounds("stored", &stored);
    results.add_rounds("echoed", &echoed);
    Ok(results)
}

/// Returns responses per second over all connections.
async fn measure_responses_per_second(
    lanes: &mut [(PipelinedConnection, Vec<u8>, usize)],
    options: &SingleSendsBenchArgs,
) -> anyhow::Result<f64> {
    let started = Instant::now();
    let until = started + Duration::from_millis(options.slice_ms);
    let loops =
        lanes.iter_mut().map(|(lane, frames, bytes)| lane.closed_loop(frames, *bytes, until));
    let responses: u64 = try_join_all(loops).await?.into_iter().sum();
    Ok(responses as f64 / started.elapsed().as_secs_f64())
}
