//! How fast one client consumes stored messages: pop against push, with the same messages.

use crate::rig::bench_env::BenchEnv;
use crate::rig::consumer::{BenchConsumer, ConsumeMode, receive_all, subscribe};
use crate::rig::testbed::{BrokerTestbed, closed_loop, runtime};
use ringmq_bench::args::FlushMode;
use ringmq_bench::goals::{GoalBound, PairedRounds, SubjectResults};
use ringmq_load::check::DeliveryChecker;
use ringmq_load::generator::LoadGenerator;
use ringmq_load::run::LoadRun;
use ringmq_load::session::BenchSession;
use std::sync::Arc;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct ThroughputArgs {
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

pub fn run(place: &BenchEnv, options: &ThroughputArgs) -> anyhow::Result<SubjectResults> {
    runtime()?.block_on(measure(place, options))
}

async fn measure(place: &BenchEnv, options: &ThroughputArgs) -> anyhow::Result<SubjectResults> {
    let mut results = SubjectResults::new("throughput");
    let bed = BrokerTestbed::start(place, &[])?;
    let load = closed_loop(16, 100, options.body, FlushMode::Async);
    let mut pushed = Vec::new();
    let mut popped = Vec::new();
    for _ in 0..options.rounds {
        let session = BenchSession::open(&bed.target(options.queues)?, true).await?;
        let producers = session.producers(&load).await?;
        let before = session.queue_stats().await?;
        subscribe(session.client(0), session.topic(), session.topic()).await?;
        let count = options.thousands * 1000;
        let run = Arc::new(LoadRun::start(0, |id| DeliveryChecker::new(id, None)));
        let mut sending =
            LoadGenerator::new(&run, &producers, session.topic(), &load, count, Duration::ZERO);
        sending.send_for(Duration::from_secs(3600)).await?;
        session.wait_for_messages(&before, count).await?;
        let both = [
            (ConsumeMode::Push, &mut pushed),
            (ConsumeMode::Pop { loops: options.loops }, &mut popped),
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
            receive_all(&replay).await?;
            rates.push(count as f64 / started.elapsed().as_secs_f64());
            consumer.close().await?;
        }
        drop(producers);
        session.close().await?;
    }
    results.add_paired(
        "pop",
        "messages/s",
        PairedRounds { ours: &popped, theirs: &pushed },
        "push",
        GoalBound::Shown,
    );
    Ok(results)
}
