//! A queue moves back and forth between two brokers while a producer sends to it. Another topic of
//! the first broker gets single durable messages, during each move and for as long without one.

use crate::rig::bed::{Bed, runtime};
use crate::rig::cpus::run_anywhere;
use crate::rig::place::Place;
use crate::rig::requests::Batch;
use crate::rig::server;
use crate::rig::traffic::fill_queues;
use crate::rig::wire::Wire;
use anyhow::{anyhow, ensure};
use ringmq::{Client, Message, Producer, Queue};
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_load::record::Latencies;
use ringmq_schema::produce::Flush;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const TOPIC: &str = "moving";
const BODY: usize = 1024;
/// Between two sends to the queue that moves.
const PAUSE: Duration = Duration::from_millis(10);
const PATIENCE: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Moves
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    /// MiB in the queue
    #[arg(long, default_value_t = 500)]
    mib: u64,
    /// The brokers' `move_rate`, in MiB/s
    #[arg(long, default_value_t = 100)]
    rate: u64,
    /// Flags for the brokers
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    ensure!(options.rounds >= 2, "--rounds must be at least 2: one move in each direction");
    let flags = |name: &str| {
        // Three processes share two CPUs, so none has its own.
        let own = [
            format!("--broker={name}"),
            format!("--move-rate={}MiB", options.rate),
            "--pin=false".to_owned(),
        ];
        [&own[..], &options.broker].concat()
    };
    let (bed, folder) = (Bed::start(place, &flags("a"))?, place.folder()?);
    run_anywhere()?;
    let namesrv = bed.namesrv.address("listen")?;
    let second = server::Options {
        namesrv: Some(namesrv),
        flags: flags("b"),
        ..server::Options::new(folder.path())
    };
    let _second = second.start()?;
    let mut wire = bed.wire()?;
    let batch = Batch::new((wire.create_topic(TOPIC, 1)?, 0), 100, BODY);
    let batches = (options.mib << 20) / batch.bytes.len() as u64;
    fill_queues(&mut wire, &[batch], batches, 16, Flush::Sync)?;
    let message = Batch::new((wire.create_topic("other", 1)?, 0), 1, BODY);
    let runtime = runtime()?;
    let client = runtime.block_on(Client::connect(namesrv.to_string()))?;
    let producer = runtime.block_on(client.producer("bench").build())?;
    let (mut rates, mut pauses) = (Vec::new(), Vec::new());
    // By the role of the first broker, with and without a move.
    let mut latencies: [[Latencies; 2]; 2] = Default::default();
    for round in 0..options.rounds {
        let (to, [with, without]) = (["b", "a"][round % 2], &mut latencies[round % 2]);
        place.settle()?;
        let (took, pause) = beside((&mut wire, &message), with, || {
            runtime.block_on(move_to(&client, &producer, to))
        })?;
        rates.push(options.mib as f64 / took.as_secs_f64());
        pauses.push(pause.as_secs_f64() * 1e3);
        while !runtime.block_on(client.admin().moves())?.is_empty() {
            std::thread::sleep(10 * PAUSE);
        }
        place.settle()?;
        beside((&mut wire, &message), without, || {
            runtime.block_on(send_until(&producer, |_, elapsed| elapsed >= took))
        })?;
    }
    let mut results = Results::new("moves");
    let rate = (median(&rates), options.rate as f64);
    results.ratio(
        "from the plan to the switch",
        "MiB/s",
        rate,
        "the rate limit",
        Goal::AtLeast(0.8),
    );
    let longest = pauses.iter().copied().fold(0.0, f64::max);
    results.figure("longest send to the queue that moves", "ms", longest, Goal::AtMost(1000.0));
    for (role, sides) in ["source", "target"].into_iter().zip(&latencies) {
        for (percent, goal) in [(50.0, Goal::Shown), (99.0, Goal::AtMost(2.0))] {
            let us = |side: usize| sides[side].at_ns(percent) as f64 / 1e3;
            let what = format!("p{percent} of another topic on the {role}");
            results.ratio(what, "us", (us(0), us(1)), "no move", goal);
        }
    }
    results.note(rounds("MiB/s", &rates));
    results.note(rounds("longest send, ms", &pauses));
    Ok(results)
}

/// Returns the time until the target has stored a new message, and that of the longest send.
async fn move_to(
    client: &Client,
    producer: &Producer,
    to: &str,
) -> anyhow::Result<(Duration, Duration)> {
    let (admin, begun) = (client.admin(), Instant::now());
    let mut plan = admin.plan_moves(&[Queue::new(TOPIC, "a", 0)], to).await?;
    // The bare client names no features, so it counts as an old one.
    plan.obstacles.retain(|it| !it.can_be_forced);
    admin.begin_moves(&plan).await?;
    let longest = send_until(producer, |host, _| host == to).await?;
    Ok((begun.elapsed(), longest))
}

/// Sends until `is_over` with the queue's broker and the time so far. Returns the longest send.
async fn send_until(
    producer: &Producer,
    is_over: impl Fn(&str, Duration) -> bool,
) -> anyhow::Result<Duration> {
    let (begun, mut longest, queue) = (Instant::now(), Duration::ZERO, Queue::new(TOPIC, "a", 0));
    loop {
        let sent_at = Instant::now();
        let sent = producer.send(Message::new(TOPIC, vec![0; BODY]).queue(queue.clone())).await?;
        longest = longest.max(sent_at.elapsed());
        if is_over(sent.queue.host(), begun.elapsed()) {
            return Ok(longest);
        }
        ensure!(begun.elapsed() < PATIENCE, "the move does not end");
        tokio::time::sleep(PAUSE).await;
    }
}

/// Sends single messages during `work`, and adds how long each took to `seen`.
fn beside<T>(
    (wire, message): (&mut Wire, &Batch),
    seen: &mut Latencies,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let sender = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                seen.merge(&wire.one_by_one(message, Flush::Sync, 5 * PAUSE)?);
            }
            anyhow::Ok(())
        });
        let result = work();
        is_over.store(true, Ordering::Relaxed);
        sender.join().map_err(|_| anyhow!("the sender panicked"))??;
        result
    })
}
