//! One consumer of messages in memory, against one stream over the loopback, and against a minimal
//! server that sends the same messages.

use crate::baseline::sender::start_fetch_server;
use crate::baseline::stream::loopback_bytes_per_second;
use crate::rig::bench_env::BenchEnv;
use crate::rig::consumer::poll_at_least;
use crate::rig::cpus::{BUSY_POLL, CpuRole};
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::{BrokerTestbed, current_thread_runtime};
use crate::rig::traffic::{fill_queues, read_all};
use anyhow::Context as _;
use ringmq::{Client, ConsumeFrom, Filter, SeekTo};
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_schema::produce::Flush;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Messages that the client crate fetches ahead of the consumer.
const PREFETCH_MESSAGES: usize = 8192;

#[derive(Debug, clap::Args)]
pub struct TailReadBenchArgs {
    /// Measurements of each side
    #[arg(long, default_value_t = 15)]
    rounds: usize,
    /// Times that everything is read in each
    #[arg(long, default_value_t = 50)]
    times: u32,
    /// MiB that are read: less than the broker's tail cache
    #[arg(long, default_value_t = 48)]
    mib: u64,
    /// Queues of the topic
    #[arg(long, default_value_t = 1)]
    queues: u32,
    /// Most bytes of an answer, KiB
    #[arg(long, default_value_t = 4096)]
    fetch_kib: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(env: &BenchEnv, options: &TailReadBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("tail");
    let bed = BrokerTestbed::start(env, &options.broker)?;
    let mut wire = bed.connect()?;
    let topic = wire.create_topic("tail", options.queues)?;
    let batches = PrebuiltBatch::for_queues(topic, options.queues, 100, options.body);
    let count = (options.mib << 20) / batches[0].bytes.len() as u64;
    let records = count * 100;
    fill_queues(&mut wire, &batches, count, 64, Flush::Sync)?;
    let runtime = current_thread_runtime()?;
    let sender = start_fetch_server(&batches[0], count, BUSY_POLL)?;
    let floor_wire = sender.connect()?;
    let bytes = (u64::from(options.times) * records) as f64 * options.body as f64;
    let mut sides = [(wire, options.queues), (floor_wire, 1)];
    let mut streams = Vec::new();
    let mut floor = Vec::new();
    let mut bare = Vec::new();
    let mut client = Vec::new();
    for _ in 0..options.rounds {
        streams
            .push(loopback_bytes_per_second(CpuRole::Broker, Duration::from_millis(1000))? / 1e9);
        // The speed of a host changes from second to second: interleave the sides, and alternate
        // their order.
        let mut seconds = [0.0; 2];
        for time in 0..options.times as usize {
            for side in [time % 2, 1 - time % 2] {
                let (wire, queues) = &mut sides[side];
                let started = Instant::now();
                read_all(wire, topic, *queues, records, options.fetch_kib << 10)?;
                seconds[side] += started.elapsed().as_secs_f64();
            }
        }
        bare.push(bytes / seconds[0] / 1e9);
        floor.push(bytes / seconds[1] / 1e9);
        client.push(runtime.block_on(client_crate_bytes_per_second(&bed, records, options))? / 1e9);
    }
    for (side, rates) in [("bare client", &bare), ("client crate", &client)] {
        results.add_medians(side, "GB/s", rates, "one stream", &streams);
        results.add_rounds(&format!("{side}, GB/s"), rates);
    }
    results.add_medians("bare client", "GB/s", &bare, "a bare sender", &floor).at_least(0.8);
    drop(sides);
    sender.join()?;
    results.add_rounds("bare sender, GB/s", &floor);
    results.add_rounds("one stream, GB/s", &streams);
    Ok(results)
}

/// Bytes of bodies per second that the client crate reads. No pass goes to the very end: a fetch
/// would wait there for more, and end after the next seek.
async fn client_crate_bytes_per_second(
    bed: &BrokerTestbed,
    records: u64,
    options: &TailReadBenchArgs,
) -> anyhow::Result<f64> {
    let namesrv = bed.namesrv.address("listen")?.to_string();
    let client = Client::builder(&namesrv).name("ringmq-bench").connect().await?;
    let mut builder = client.pull_consumer("bench-tail");
    for queue in client.admin().topic_stats("tail").await? {
        builder = builder.assign(queue.queue, Filter::all());
    }
    let builder = builder.from(ConsumeFrom::First).max_records(PREFETCH_MESSAGES);
    let mut consumer = builder.max_waiting(PREFETCH_MESSAGES).build().await.context("consuming")?;
    let enough = records.saturating_sub(3 * PREFETCH_MESSAGES as u64).max(1);
    let started = Instant::now();
    let mut bodies = 0;
    for _ in 0..options.times {
        for (queue, _) in consumer.positions() {
            consumer.seek(&queue, SeekTo::Offset(0)).await?;
        }
        bodies += poll_at_least(&mut consumer, enough).await?;
    }
    let rate = (bodies * options.body as u64) as f64 / started.elapsed().as_secs_f64();
    consumer.close(TIMEOUT).await?;
    client.shutdown(TIMEOUT).await?;
    Ok(rate)
}
