//! One durable message in flight beside a noisy client, which sends batches at full speed to
//! another topic. The same load on another broker of the host is the baseline.

use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::BrokerTestbed;
use anyhow::anyhow;
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound};
use ringmq_load::record::LatencyHistogram;
use ringmq_schema::produce::Flush;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub struct NoisyNeighborArgs {
    /// Measurements of each side
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 1500)]
    slice_ms: u64,
    /// Messages in a batch of the noisy client
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Its batches in flight
    #[arg(long, default_value_t = 64)]
    in_flight: u64,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the brokers
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(env: &BenchEnv, options: &NoisyNeighborArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("noise");
    let beds =
        [BrokerTestbed::start(env, &options.broker)?, BrokerTestbed::start(env, &options.broker)?];
    let mut quiet = beds[0].connect()?;
    let message = PrebuiltBatch::new(quiet.create_topic("quiet", 1)?, 0, 1, options.body);
    let mut noisy = Vec::new();
    for bed in &beds {
        let mut wire = bed.connect()?;
        let topic = wire.create_topic("noisy", 1)?;
        noisy.push((wire, PrebuiltBatch::new(topic, 0, options.batch, options.body)));
    }
    let mut latencies: [LatencyHistogram; 2] = Default::default();
    // The first round only warms up.
    for round in 0..=options.rounds {
        // Alternate the order of the sides, to avoid bias.
        for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            env.sync_disk()?;
            let (wire, batch) = &mut noisy[side];
            let measured = measure_with_noise(wire, batch, &mut quiet, &message, options)?;
            if round > 0 {
                latencies[side].merge(&measured);
            }
        }
    }
    for (name, percent, goal) in [
        ("p50", 50.0, GoalBound::Shown),
        ("p99", 99.0, GoalBound::AtMost(2.0)),
        ("p99.9", 99.9, GoalBound::Shown),
    ] {
        let us = |side: usize| latencies[side].percentile_us(percent);
        let what = format!("{name} beside a noisy client");
        results.add(what, "us", us(0)).against("the noise on another broker", us(1)).set_goal(goal);
    }
    Ok(results)
}

/// Sends single messages while the noisy client sends, and returns how long each took.
fn measure_with_noise(
    noisy: &mut BareClient,
    batch: &PrebuiltBatch,
    quiet: &mut BareClient,
    message: &PrebuiltBatch,
    options: &NoisyNeighborArgs,
) -> anyhow::Result<LatencyHistogram> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let noise = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let count = 2 * options.in_flight;
                noisy.send_pipelined(count, options.in_flight, |wire, _| {
                    wire.produce(batch, Flush::Default)
                })?;
            }
            anyhow::Ok(())
        });
        let measured = quiet.measure_serial_sends(
            message,
            Flush::Sync,
            Duration::from_millis(options.slice_ms),
        );
        is_done.store(true, Ordering::Relaxed);
        noise.join().map_err(|_| anyhow!("the noisy client panicked"))??;
        measured
    })
}
