//! Batches at full speed: bodies per second against one stream over the loopback, and the cost of
//! durability.
//!
//! Before anything is measured, both logs are filled once. From then on they overwrite recycled
//! blocks, like a broker that has run for longer than its retention.

use crate::baseline::server::{BareLogConfig, start_produce_server};
use crate::baseline::stream::loopback_bytes_per_second;
use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::CpuRole;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::{
    BrokerTestbed, RECYCLE_AFTER_BYTES, closed_loop_args, current_thread_runtime,
};
use anyhow::ensure;
use ringmq_bench::args::{FlushMode, TargetArgs};
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_load::check::DeliveryChecker;
use ringmq_load::generator::LoadGenerator;
use ringmq_load::run::LoadRun;
use ringmq_load::session::BenchSession;
use ringmq_schema::produce::Flush;
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct ProduceArgs {
    /// Measurements of each side
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 1500)]
    slice_ms: u64,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Batches in flight
    #[arg(long, default_value_t = 64)]
    in_flight: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Queues of the topic
    #[arg(long, default_value_t = 8)]
    queues: u32,
    /// Only ASYNC or only SYNC, as `async` or `sync`
    #[arg(long)]
    flush: Option<String>,
    /// Only one side: `floor` (the bare server), `bare` or `client` (the two clients of the broker)
    #[arg(long)]
    only: Option<String>,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

const MODES: [(&str, Flush, FlushMode); 2] =
    [("ASYNC", Flush::Async, FlushMode::Async), ("SYNC", Flush::Sync, FlushMode::Sync)];

pub fn run(env: &BenchEnv, options: &ProduceArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("produce");
    let bed = BrokerTestbed::start(env, &options.broker)?;
    let runtime = current_thread_runtime()?;
    let slice = Duration::from_millis(options.slice_ms);
    let mut wire = bed.connect()?;
    let topic = wire.create_topic("bare", options.queues)?;
    let batches = PrebuiltBatch::for_queues(topic, options.queues, options.batch, options.body);
    // Fresh blocks, as the broker's log has at first.
    let server = |durable| start_produce_server(env, 1, BareLogConfig::fresh(durable));
    let servers = [server(false)?, server(true)?];
    let mut wires = [servers[0].connect()?, servers[1].connect()?];
    let is_selected = |side| options.only.as_deref().is_none_or(|only| only == side);
    prefill_log(&mut wire, &batches, options)?;
    if is_selected("floor") {
        for wire in &mut wires {
            prefill_log(wire, &batches, options)?;
        }
    }
    // Into the same topic: with two, whose messages expire at different times, no segment would be
    // recycled.
    let target =
        TargetArgs { topic: Some("bare".to_owned()), ..bed.session_target_args(options.queues)? };
    let session = runtime.block_on(BenchSession::open(&target, true))?;
    let mut streams = Vec::new();
    let mut bare = [const { Vec::new() }; 2];
    let mut client = [const { Vec::new() }; 2];
    let mut floor = [const { Vec::new() }; 2];
    // Rotate the order of the sides, to avoid bias.
    let mut sides = ["floor", "bare", "client"];
    for _ in 0..options.rounds {
        sides.rotate_left(1);
        streams.push(loopback_bytes_per_second(CpuRole::Client, slice)? / 1e9);
        for (mode, (name, flush, mode_of_client)) in MODES.into_iter().enumerate() {
            if options.flush.as_ref().is_some_and(|only| !only.eq_ignore_ascii_case(name)) {
                continue;
            }
            for side in sides.into_iter().filter(|side| is_selected(side)) {
                env.sync_disk()?;
                let (into, sent) = match side {
                    "floor" => (
                        &mut floor,
                        bare_client_bytes_per_second(&mut wires[mode], &batches, options, flush)?,
                    ),
                    "bare" => (
                        &mut bare,
                        bare_client_bytes_per_second(&mut wire, &batches, options, flush)?,
                    ),
                    _ => {
                        let sent = client_crate_bytes_per_second(&session, options, mode_of_client);
                        (&mut client, runtime.block_on(sent)?)
                    }
                };
                into[mode].push(sent / 1e9);
            }
        }
    }
    runtime.block_on(session.close())?;
    drop(wires);
    for server in servers {
        server.join()?;
    }
    for (mode, (name, ..)) in MODES.into_iter().enumerate() {
        let what = format!("{name}, bare client");
        results.add_medians(what, "GB/s", &bare[mode], "a bare server", &floor[mode]).at_least(0.8);
        results.add_rounds(&format!("{name}, bare server, GB/s"), &floor[mode]);
    }
    for (side, values) in [("bare client", &bare), ("client crate", &client)] {
        for (mode, (name, ..)) in MODES.into_iter().enumerate() {
            let what = format!("{name}, {side}");
            results.add_medians(&what, "GB/s", &values[mode], "one stream", &streams);
            results.add_rounds(&format!("{what}, GB/s"), &values[mode]);
        }
    }
    results.add_rounds("one stream, GB/s", &streams);
    Ok(results)
}

/// Sends until the log recycles its blocks.
fn prefill_log(
    wire: &mut BareClient,
    batches: &[PrebuiltBatch],
    options: &ProduceArgs,
) -> anyhow::Result<()> {
    let mut filled = 0.0;
    let slice = options.slice_ms as f64 / 1e3;
    while filled < RECYCLE_AFTER_BYTES as f64 {
        filled += bare_client_bytes_per_second(wire, batches, options, Flush::Async)? * slice;
    }
    Ok(())
}

/// Bytes of bodies per second that the bare client sends.
fn bare_client_bytes_per_second(
    wire: &mut BareClient,
    batches: &[PrebuiltBatch],
    options: &ProduceArgs,
    flush: Flush,
) -> anyhow::Result<f64> {
    // Frames are built in advance, like the bytes of the baseline TCP stream.
    let frames: Vec<Vec<u8>> = batches.iter().map(|batch| batch.produce_frame(flush, 1)).collect();
    let mut sent = 0u64;
    let mut acked = 0u64;
    let started = Instant::now();
    while started.elapsed() < Duration::from_millis(options.slice_ms) {
        if sent - acked >= u64::from(options.in_flight) {
            wire.discard_responses(1)?;
            acked += 1;
        }
        wire.stream.write_all(&frames[(sent % frames.len() as u64) as usize])?;
        sent += 1;
    }
    wire.discard_responses((sent - acked) as usize)?;
    let bytes = sent * u64::from(options.batch) * options.body as u64;
    Ok(bytes as f64 / started.elapsed().as_secs_f64())
}

/// Bytes of bodies per second that the client crate sends.
async fn client_crate_bytes_per_second(
    session: &BenchSession,
    options: &ProduceArgs,
    flush: FlushMode,
) -> anyhow::Result<f64> {
    let load = closed_loop_args(options.in_flight, options.batch, options.body, flush);
    let producers = session.producers(&load).await?;
    let run = Arc::new(LoadRun::start(0, |id| DeliveryChecker::new(id, None)));
    let mut sending =
        LoadGenerator::new(&run, &producers, session.topic(), &load, u64::MAX, Duration::ZERO);
    sending.send_for(Duration::from_millis(options.slice_ms)).await?;
    let progress = run.progress();
    ensure!(progress.failed == 0, "{} messages failed", progress.failed);
    let bytes = progress.acknowledged * options.body as u64;
    Ok(bytes as f64 * 1e9 / sending.measured_ns() as f64)
}
