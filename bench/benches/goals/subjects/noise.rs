//! One durable message in flight beside a noisy client, which sends batches at full speed to
//! another topic. The same load on another broker of the host is the baseline.

use crate::rig::bench_env::BenchEnv;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::BrokerTestbed;
use crate::rig::traffic::{fill_queues, repeat_during};
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound};
use ringmq_load::record::LatencyHistogram;
use ringmq_schema::produce::Flush;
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
    let slice = Duration::from_millis(options.slice_ms);
    let mut latencies: [LatencyHistogram; 2] = Default::default();
    // The first round only warms up.
    for round in 0..=options.rounds {
        // Alternate the order of the sides, to avoid bias.
        for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            env.sync_disk()?;
            let (wire, batch) = &mut noisy[side];
            let (batches, count) = (std::slice::from_ref(&*batch), 2 * options.in_flight);
            let measured = repeat_during(
                || fill_queues(wire, batches, count, options.in_flight, Flush::Default),
                || quiet.measure_serial_sends(&message, Flush::Sync, slice),
            )?;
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
