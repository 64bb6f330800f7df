//! A thousand connections of producers against one connection, with the same total load; and the
//! same with a bare server.

use crate::baseline::server::{BareLogConfig, start_produce_server};
use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::open_loop::{IdleStrategy, open_loop};
use crate::rig::pipelined::PipelinedConnection;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::{BrokerTestbed, current_thread_runtime};
use futures_util::future::try_join_all;
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_load::record::LatencyHistogram;
use ringmq_schema::produce::Flush;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct ConnectionsBenchArgs {
    /// Measurements of each side
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 1000)]
    slice_ms: u64,
    /// Connections on the one side; the other has one
    #[arg(long, default_value_t = 1000)]
    connections: usize,
    /// Durable messages a second, in both
    #[arg(long, default_value_t = 10_000)]
    rate: u64,
    /// Batches in flight at full speed, in both
    #[arg(long, default_value_t = 64)]
    in_flight: usize,
    /// Messages in a batch at full speed
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

/// Label of the baseline that many connections are compared with.
const BASELINE: &str = "one connection";

pub fn run(env: &BenchEnv, options: &ConnectionsBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("connections");
    let testbed = BrokerTestbed::start(env, &options.broker)?;
    let topic = testbed.connect()?.create_topic("bare", 1)?;
    let address = testbed.broker.address("listen")?;
    let store = BareLogConfig::fresh(true);
    let served = options.rounds * (1 + options.connections);
    let server = start_produce_server(env, served, store)?;
    let runtime = current_thread_runtime()?;
    let mut latencies: [Vec<LatencyHistogram>; 2] = Default::default();
    let mut achieved = [const { Vec::new() }; 2];
    let mut full = [const { Vec::new() }; 2];
    let mut bare = [const { Vec::new() }; 2];
    for round in 0..options.rounds {
        for (side, connections) in [1, options.connections].into_iter().enumerate() {
            let (measured, rate) = measure_fixed_rate(address, topic, connections, options)?;
            latencies[side].push(measured);
            achieved[side].push(rate);
            let mut servers = [(address, &mut full), (server.address, &mut bare)];
            // Alternate the order, so that each server runs first equally often.
            servers.rotate_left(round % 2);
            for (to, rates) in servers {
                env.sync_disk()?;
                let rate =
                    runtime.block_on(max_messages_per_second(to, topic, connections, options))?;
                rates[side].push(rate);
            }
        }
    }
    server.join()?;
    let many = options.connections;
    for (name, percent) in [("p50", 50.0), ("p99", 99.0), ("p99.9", 99.9)] {
        let us = |side: usize| {
            Vec::from_iter(latencies[side].iter().map(|round| round.percentile_us(percent)))
        };
        let what = format!("{name} at {} messages/s, {many} connections", options.rate);
        results.add_paired(what, "us", &us(1), BASELINE, &us(0));
    }
    let what = format!("rate when {} messages/s are due, {many} connections", options.rate);
    results.add_medians(what, "messages/s", &achieved[1], BASELINE, &achieved[0]).at_least(0.9);
    let what = format!("full speed, {many} connections");
    results.add_medians(&what, "messages/s", &full[1], BASELINE, &full[0]).at_least(0.9);
    results.add_medians(
        format!("{what} of a bare server"),
        "messages/s",
        &bare[1],
        BASELINE,
        &bare[0],
    );
    results.add_medians(&what, "messages/s", &full[1], "a bare server", &bare[1]);
    results.add_rounds("full speed, one connection", &full[0]);
    results.add_rounds(&what, &full[1]);
    Ok(results)
}

/// Sends single messages at a fixed rate, round-robin over the connections.
fn measure_fixed_rate(
    address: SocketAddr,
    topic: u32,
    connections: usize,
    options: &ConnectionsBenchArgs,
) -> anyhow::Result<(LatencyHistogram, f64)> {
    let streams = BareClient::open_streams(address, connections)?;
    let message = PrebuiltBatch::new(topic, 0, 1, options.body);
    let frame = move |number| message.produce_frame(Flush::Sync, number);
    open_loop(
        &streams,
        options.rate,
        Duration::from_millis(options.slice_ms),
        IdleStrategy::Spin,
        frame,
    )
}

/// Batches at full speed, `in_flight` of them on all connections together. Returns messages per
/// second.
async fn max_messages_per_second(
    address: SocketAddr,
    topic: u32,
    connections: usize,
    options: &ConnectionsBenchArgs,
) -> anyhow::Result<f64> {
    let batch = PrebuiltBatch::new(topic, 0, options.batch, options.body);
    let frame = batch.produce_frame(Flush::Sync, 1);
    let workers = options.in_flight.min(connections);
    // A worker keeps its share in flight, round-robin over its connections.
    let window = frame.repeat(options.in_flight / workers);
    let mut pipelines: Vec<Vec<PipelinedConnection>> = (0..workers).map(|_| Vec::new()).collect();
    for number in 0..connections {
        pipelines[number % workers].push(PipelinedConnection::connect(address)?);
    }
    let begun = Instant::now();
    let until = begun + Duration::from_millis(options.slice_ms);
    let loops = pipelines.into_iter().map(|mut pipelines| {
        let window = &window;
        let frame_bytes = frame.len();
        async move {
            let mut completed = 0;
            for at in (0..pipelines.len()).cycle() {
                // A worker with several connections sends once on each and goes to the next.
                let end = if pipelines.len() > 1 { begun } else { until };
                completed += pipelines[at].closed_loop(window, frame_bytes, end).await?;
                if Instant::now() >= until {
                    break;
                }
            }
            anyhow::Ok(completed)
        }
    });
    let batches: u64 = try_join_all(loops).await?.into_iter().sum();
    Ok((batches * u64::from(options.batch)) as f64 / begun.elapsed().as_secs_f64())
}
