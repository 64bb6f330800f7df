//! The share of padding in the log while single durable messages are in flight.

use crate::rig::bench_env::BenchEnv;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::server;
use crate::rig::traffic::fill_queues;
use ringmq_bench::goals::{GoalBenchmarkResults, median};
use ringmq_schema::produce::Flush;
use std::time::Instant;

#[derive(Debug, clap::Args)]
pub struct LogPaddingBenchArgs {
    /// Messages of each round
    #[arg(long, default_value_t = 50_000)]
    messages: u64,
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Messages in flight, on one connection
    #[arg(long, default_value_t = 64)]
    in_flight: u64,
}

pub fn run(env: &BenchEnv, options: &LogPaddingBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("padding");
    let folder = env.temp_dir()?;
    let broker = server::BrokerLaunchOptions::new(&folder.path().join("data")).start()?;
    let mut wire = broker.connect()?;
    let topic = wire.create_topic("bench", 1)?;
    let message = [PrebuiltBatch::new(topic, 0, 1, options.body)];
    let names = ["ringmq_padding_bytes_total", "ringmq_unit_bytes_total"];
    let mut shares = Vec::new();
    let mut rates = Vec::new();
    fill_queues(&mut wire, &message, 1000, options.in_flight, Flush::Sync)?;
    for _ in 0..options.rounds {
        let before = [broker.metric_after_refresh(names[0])?, broker.metric(names[1])?];
        let started = Instant::now();
        fill_queues(&mut wire, &message, options.messages, options.in_flight, Flush::Sync)?;
        rates.push(options.messages as f64 / started.elapsed().as_secs_f64());
        let after = [broker.metric_after_refresh(names[0])?, broker.metric(names[1])?];
        shares.push((after[0] - before[0]) / (after[1] - before[1]));
    }
    let what = format!("{} single messages in flight", options.in_flight);
    results.add(what, "of the log", median(&shares)).at_most(0.25);
    results.add("acknowledged", "messages/s", median(&rates));
    results.add_rounds("padding", &shares);
    broker.stop()?;
    Ok(results)
}
