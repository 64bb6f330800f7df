//! One consumer of messages in memory, against one stream over the loopback, and against the least
//! code that sends the same messages.

use crate::baseline::sender::Sender;
use crate::baseline::stream::stream;
use crate::rig::bed::{Bed, runtime};
use crate::rig::cpus::{BUSY_POLL, Side};
use crate::rig::place::Place;
use crate::rig::requests::Batch;
use crate::rig::traffic::{fill_queues, read_all};
use crate::rig::wire::Wire;
use anyhow::{Context as _, bail};
use ringmq::{Client, ConsumeFrom, Filter, SeekTo};
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_schema::produce::Flush;
use std::time::{Duration, Instant};

const SILENCE: Duration = Duration::from_secs(10);
/// Messages that the client crate fetches ahead of the consumer.
const AHEAD: usize = 8192;

#[derive(Debug, clap::Args)]
pub struct Options {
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

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("tail");
    let bed = Bed::start(place, &options.broker)?;
    let mut wire = bed.wire()?;
    let topic = wire.create_topic("tail", options.queues)?;
    let batches = Batch::for_queues(topic, options.queues, 100, options.body);
    let count = (options.mib << 20) / batches[0].bytes.len() as u64;
    let records = count * 100;
    fill_queues(&mut wire, &batches, count, 64, Flush::Sync)?;
    let runtime = runtime()?;
    let sender = Sender::start(&batches[0], count, BUSY_POLL)?;
    let floor_wire = Wire::connect(sender.address)?;
    let bytes = (u64::from(options.times) * records) as f64 * options.body as f64;
    let mut sides = [(wire, options.queues), (floor_wire, 1)];
    let (mut streams, mut floor) = (Vec::new(), Vec::new());
    let (mut bare, mut client) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        streams.push(stream(Side::Broker, Duration::from_millis(1000))? / 1e9);
        // The speed of a host changes from second to second: both take turns, each as often first
        // as last.
        let mut seconds = [0.0; 2];
        for time in 0..options.times as usize {
            for side in [time % 2, 1 - time % 2] {
                let (wire, queues) = &mut sides[side];
                let begun = Instant::now();
                read_all(wire, topic, *queues, records, options.fetch_kib << 10)?;
                seconds[side] += begun.elapsed().as_secs_f64();
            }
        }
        bare.push(bytes / seconds[0] / 1e9);
        floor.push(bytes / seconds[1] / 1e9);
        client.push(runtime.block_on(by_client(&bed, records, options))? / 1e9);
    }
    for (side, figures) in [("bare client", &bare), ("client crate", &client)] {
        let medians = (median(figures), median(&streams));
        results.ratio(side, "GB/s", medians, "one stream", Goal::Shown);
        results.note(rounds(&format!("{side}, GB/s"), figures));
    }
    let figures = (median(&bare), median(&floor));
    results.ratio("bare client", "GB/s", figures, "a bare sender", Goal::AtLeast(0.8));
    drop(sides);
    sender.finish()?;
    results.note(rounds("bare sender, GB/s", &floor));
    results.note(rounds("one stream, GB/s", &streams));
    Ok(results)
}

/// Bytes of bodies per second that the client crate reads. No pass goes to the very end: a fetch
/// would wait there for more, and end after the next seek.
async fn by_client(bed: &Bed, records: u64, options: &Options) -> anyhow::Result<f64> {
    let namesrv = bed.namesrv.address("listen")?.to_string();
    let client = Client::builder(&namesrv).name("ringmq-bench").connect().await?;
    let mut builder = client.pull_consumer("bench-tail");
    for queue in client.admin().topic_stats("tail").await? {
        builder = builder.assign(queue.queue, Filter::all());
    }
    let builder = builder.from(ConsumeFrom::First).max_records(AHEAD);
    let mut consumer = builder.max_waiting(AHEAD).build().await.context("consuming")?;
    let enough = records.saturating_sub(3 * AHEAD as u64).max(1);
    let (begun, mut bodies) = (Instant::now(), 0);
    for _ in 0..options.times {
        for (queue, _) in consumer.positions() {
            consumer.seek(&queue, SeekTo::Offset(0)).await?;
        }
        let mut came = 0;
        while came < enough {
            let polled = consumer.poll(SILENCE).await?;
            if polled.is_empty() {
                bail!("{came} of {records} messages came, then none");
            }
            came += polled.len() as u64;
        }
        bodies += came;
    }
    let rate = (bodies * options.body as u64) as f64 / begun.elapsed().as_secs_f64();
    consumer.close(SILENCE).await?;
    client.shutdown(SILENCE).await?;
    Ok(rate)
}
