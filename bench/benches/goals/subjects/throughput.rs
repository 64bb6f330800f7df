//! How fast one client consumes stored messages: pop against push, with the same messages.

use crate::rig::bench_env::BenchEnv;
use crate::rig::consumer::{
    BenchConsumer, ConsumeMode, create_idle_group_at_start, wait_until_all_received,
};
use crate::rig::testbed::{BrokerTestbed, closed_loop_args, current_thread_runtime};
use ringmq_bench::args::FlushMode;
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_load::check::DeliveryChecker;
use ringmq_load::generator::LoadGenerator;
use ringmq_load::run::LoadRun;
use ringmq_load::session::BenchSession;
use std::sync::Arc;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct PopVsPushBenchArgs {
    /// Thousands of messages
    #[arg(long, default_value_t = 1000)]
    thousands: u64,
    /// Measurements of each side
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Queues of the topic
    #[arg(long, default_value_t = 8)]
    queues: u32,
    /// Receiving loops of the simple consumer
    #[arg(long, default_value_t = 64)]
    loops: usize,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
}

pub fn run(env: &BenchEnv, options: &PopVsPushBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    current_thread_runtime()?.block_on(measure(env, options))
}

async fn measure(
    env: &BenchEnv,
    options: &PopVsPushBenchArgs,
) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("throughput");
    let bed = BrokerTestbed::start(env, &[])?;
    let load = closed_loop_args(16, 100, options.body, FlushMode::Async);
    let mut pushed = Vec::new();
    let mut popped = Vec::new();
    for _ in 0..options.rounds {
        let session = BenchSession::open(&bed.session_target_args(options.queues)?, true).await?;
        let producers = session.producers(&load).await?;
        let before = session.queue_stats().await?;
        create_idle_group_at_start(session.client(0), session.topic(), session.topic()).await?;
        let count = options.thousands * 1000;
        let run = Arc::new(LoadRun::start(0, |id| DeliveryChecker::new(id, None)));
        let mut sending =
            LoadGenerator::new(&run, &producers, session.topic(), &load, count, Duration::ZERO);
        sending.send_for(Duration::from_secs(3600)).await?;
        session.wait_for_messages(&before, count).await?;
        let both = [
            (ConsumeMode::Push, &mut pushed),
            (ConsumeMode::Pop { receive_loops: options.loops }, &mut popped),
        ];
        for (mode, rates) in both {
            // The same messages again, for another group.
            let replay = Arc::new(LoadRun::start(0, |_| {
                let mut checker = DeliveryChecker::new(run.id, None);
                (0..count).for_each(|sequence| checker.acknowledge(0, sequence));
                checker
            }));
            let started = Instant::now();
            let consumer = BenchConsumer::start(mode, &session, &replay).await?;
            wait_until_all_received(&replay).await?;
            rates.push(count as f64 / started.elapsed().as_secs_f64());
            consumer.close().await?;
        }
        drop(producers);
        session.close().await?;
    }
    results.add_paired("pop", "messages/s", &popped, "push", &pushed);
    Ok(results)
}
