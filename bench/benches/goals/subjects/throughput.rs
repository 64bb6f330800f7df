//! How fast one client consumes stored messages: pop against push, with the same messages.

use crate::rig::bed::{Bed, closed_loop, runtime};
use crate::rig::consumer::{Consumer, Mode, receive_all, subscribe};
use crate::rig::place::Place;
use ringmq_bench::args::FlushMode;
use ringmq_bench::goals::{Goal, Results};
use ringmq_load::check::Checker;
use ringmq_load::run::Run;
use ringmq_load::sending::Sending;
use ringmq_load::session::Session;
use std::sync::Arc;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct Options {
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

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    runtime()?.block_on(measure(place, options))
}

async fn measure(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("throughput");
    let bed = Bed::start(place, &[])?;
    let load = closed_loop(16, 100, options.body, FlushMode::Async);
    let (mut pushed, mut popped) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        let session = Session::open(&bed.target(options.queues)?, true).await?;
        let producers = session.producers(&load).await?;
        let before = session.queues().await?;
        subscribe(session.client(0), session.topic(), session.topic()).await?;
        let count = options.thousands * 1000;
        let run = Arc::new(Run::start(0, |id| Checker::new(id, None)));
        let mut sending =
            Sending::new(&run, &producers, session.topic(), &load, count, Duration::ZERO);
        sending.slice(Duration::from_secs(3600)).await?;
        session.queues_after(&before, count).await?;
        let both = [(Mode::Push, &mut pushed), (Mode::Pop(options.loops), &mut popped)];
        for (mode, rates) in both {
            // The same messages again, for another group.
            let again = Arc::new(Run::start(0, |_| {
                let mut checker = Checker::new(run.id, None);
                (0..count).for_each(|sequence| checker.acknowledge(0, sequence));
                checker
            }));
            let begun = Instant::now();
            let consumer = Consumer::start(mode, &session, &again).await?;
            receive_all(&again).await?;
            rates.push(count as f64 / begun.elapsed().as_secs_f64());
            consumer.close().await?;
        }
        drop(producers);
        session.close().await?;
    }
    results.paired("pop", "messages/s", (&popped, &pushed), "push", Goal::Shown);
    Ok(results)
}
