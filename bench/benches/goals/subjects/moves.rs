//! A queue moves back and forth between two brokers while a producer sends to it. Another topic of
//! the first broker gets single durable messages, during each move and for as long without one.

use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::unpin;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::server;
use crate::rig::testbed::{BrokerTestbed, current_thread_runtime};
use crate::rig::traffic::{fill_queues, repeat_during};
use anyhow::ensure;
use ringmq::{Client, Message, Producer, Queue};
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound, median};
use ringmq_load::record::LatencyHistogram;
use ringmq_schema::produce::Flush;
use std::time::{Duration, Instant};

const TOPIC: &str = "moving";
const BODY: usize = 1024;
/// Time between two sends to the moving queue.
const SEND_INTERVAL: Duration = Duration::from_millis(10);
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
pub struct MovesArgs {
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

pub fn run(env: &BenchEnv, options: &MovesArgs) -> anyhow::Result<GoalBenchmarkResults> {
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
    let bed = BrokerTestbed::start(env, &flags("a"))?;
    let folder = env.temp_dir()?;
    unpin()?;
    let namesrv = bed.namesrv.address("listen")?;
    let second = server::BrokerLaunchOptions {
        namesrv: Some(namesrv),
        flags: flags("b"),
        ..server::BrokerLaunchOptions::new(folder.path())
    };
    let _second = second.start()?;
    let mut wire = bed.connect()?;
    let batch = PrebuiltBatch::new(wire.create_topic(TOPIC, 1)?, 0, 100, BODY);
    let batches = (options.mib << 20) / batch.bytes.len() as u64;
    fill_queues(&mut wire, &[batch], batches, 16, Flush::Sync)?;
    let message = PrebuiltBatch::new(wire.create_topic("other", 1)?, 0, 1, BODY);
    let runtime = current_thread_runtime()?;
    let client = runtime.block_on(Client::connect(namesrv.to_string()))?;
    let producer = runtime.block_on(client.producer("bench").build())?;
    let mut rates = Vec::new();
    let mut pauses = Vec::new();
    // By the role of the first broker, with and without a move.
    let mut latencies: [[LatencyHistogram; 2]; 2] = Default::default();
    for round in 0..options.rounds {
        let to = ["b", "a"][round % 2];
        let [with, without] = &mut latencies[round % 2];
        env.sync_disk()?;
        let (took, pause) = measure_latency_during(&mut wire, &message, with, || {
            runtime.block_on(time_move_and_longest_send(&client, &producer, to))
        })?;
        rates.push(options.mib as f64 / took.as_secs_f64());
        pauses.push(pause.as_secs_f64() * 1e3);
        while !runtime.block_on(client.admin().moves())?.is_empty() {
            std::thread::sleep(10 * SEND_INTERVAL);
        }
        env.sync_disk()?;
        measure_latency_during(&mut wire, &message, without, || {
            runtime.block_on(max_send_latency_until(&producer, |_, elapsed| elapsed >= took))
        })?;
    }
    let mut results = GoalBenchmarkResults::new("moves");
    results
        .add("from the plan to the switch", "MiB/s", median(&rates))
        .against("the rate limit", options.rate as f64)
        .at_least(0.8);
    let longest = pauses.iter().copied().fold(0.0, f64::max);
    results.add("longest send to the queue that moves", "ms", longest).at_most(1000.0);
    for (role, sides) in ["source", "target"].into_iter().zip(&latencies) {
        for (percent, goal) in [(50.0, GoalBound::Shown), (99.0, GoalBound::AtMost(2.0))] {
            let us = |side: usize| sides[side].percentile_us(percent);
            let what = format!("p{percent} of another topic on the {role}");
            results.add(what, "us", us(0)).against("no move", us(1)).set_goal(goal);
        }
    }
    results.add_rounds("MiB/s", &rates);
    results.add_rounds("longest send, ms", &pauses);
    Ok(results)
}

/// Returns the time until the target has stored a new message, and that of the longest send.
async fn time_move_and_longest_send(
    client: &Client,
    producer: &Producer,
    to: &str,
) -> anyhow::Result<(Duration, Duration)> {
    let admin = client.admin();
    let started = Instant::now();
    let plan = admin.plan_moves(&[Queue::new(TOPIC, "a", 0)], to).await?;
    admin.begin_moves(&plan).await?;
    let longest = max_send_latency_until(producer, |host, _| host == to).await?;
    Ok((started.elapsed(), longest))
}

/// Sends until `is_done` is true for the queue's broker and the elapsed time. Returns the highest
/// send latency.
async fn max_send_latency_until(
    producer: &Producer,
    is_done: impl Fn(&str, Duration) -> bool,
) -> anyhow::Result<Duration> {
    let started = Instant::now();
    let mut longest = Duration::ZERO;
    let queue = Queue::new(TOPIC, "a", 0);
    loop {
        let sent_at = Instant::now();
        let sent = producer.send(Message::new(TOPIC, vec![0; BODY]).queue(queue.clone())).await?;
        longest = longest.max(sent_at.elapsed());
        if is_done(sent.queue.host(), started.elapsed()) {
            return Ok(longest);
        }
        ensure!(started.elapsed() < MOVE_TIMEOUT, "the move does not end");
        tokio::time::sleep(SEND_INTERVAL).await;
    }
}

/// Sends single messages during `work`, and records them in `latencies`.
fn measure_latency_during<T>(
    wire: &mut BareClient,
    message: &PrebuiltBatch,
    latencies: &mut LatencyHistogram,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let send = || {
        latencies.merge(&wire.measure_serial_sends(message, Flush::Sync, 5 * SEND_INTERVAL)?);
        anyhow::Ok(())
    };
    repeat_during(send, work)
}
