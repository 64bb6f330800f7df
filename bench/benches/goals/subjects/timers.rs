//! Delayed messages: how late they are delivered, and the broker's memory while all of them wait.
//!
//! Lateness is the store time minus the scheduled delivery time, both from the delivered record.

use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::requests::{PrebuiltBatch, body};
use crate::rig::server;
use anyhow::{Context as _, bail, ensure};
use hdrhistogram::Histogram;
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_load::environment::since_epoch_ms;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::frame;
use ringmq_schema::placement::mix_bits;
use ringmq_schema::produce::Flush;
use ringmq_schema::record;
use std::time::{Duration, Instant};

const BATCH: u32 = 100;
const IN_FLIGHT: u64 = 64;
const FETCH_BYTES: u32 = 4 << 20;

#[derive(Debug, clap::Args)]
pub struct TimersArgs {
    /// Thousands of delayed messages
    #[arg(long, default_value_t = 100)]
    thousands: u64,
    /// Seconds until the first is due: all must be stored by then
    #[arg(long, default_value_t = 10)]
    lead: u64,
    /// Seconds over which they are due
    #[arg(long, default_value_t = 20)]
    spread: u64,
    /// Bytes of a body
    #[arg(long, default_value_t = 256)]
    body: usize,
}

fn now_ms() -> i64 {
    since_epoch_ms() as i64
}

pub fn run(env: &BenchEnv, options: &TimersArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("timers");
    let folder = env.temp_dir()?;
    let broker = server::BrokerLaunchOptions::new(&folder.path().join("data")).start()?;
    let mut wire = broker.connect()?;
    let topic = wire.create_topic("bench", 1)?;
    let count = options.thousands * 1000;
    let empty = broker.resident_mib()?;
    let first_ms = now_ms() + options.lead as i64 * 1000;

    let started = Instant::now();
    let due = |number: u64| first_ms + (mix_bits(number + 1) % (options.spread * 1000)) as i64;
    wire.send_pipelined(count / u64::from(BATCH), IN_FLIGHT, |wire, number| {
        let batch = delayed_batch(topic, 0, number * u64::from(BATCH), options.body, due);
        wire.produce(&batch, Flush::Default)
    })?;
    let filled = started.elapsed();
    results.add("stored", "k msg/s", count as f64 / 1e3 / filled.as_secs_f64());
    if filled > Duration::from_secs(options.lead) {
        bail!("storing took {filled:?}, longer than --lead: the first messages were due before");
    }
    let pending = broker.metric_after_refresh("ringmq_timers_pending")?;
    results.add("pending", "k", pending / 1e3);
    let full = broker.resident_mib()?;
    let what = "memory with all pending, over an empty broker";
    results.add(what, "MiB", full - empty);

    let cpu = broker.cpu_seconds()?;
    let end_ms = first_ms + options.spread as i64 * 1000 + 2000;
    std::thread::sleep(Duration::from_millis((end_ms - now_ms()).max(0) as u64));
    let cpu = (broker.cpu_seconds()? - cpu) / options.spread as f64;
    results.add("CPU while they are delivered", "% of a core", cpu * 100.0);
    let lateness = measure_delivery_lateness_ms(&mut wire, topic, count)?;
    let at = |quantile: f64| lateness.value_at_quantile(quantile) as f64;
    results.add("lateness, p50", "ms", at(0.5));
    results.add("lateness, p99", "ms", at(0.99)).at_most(100.0);
    results.add("lateness, p99.9", "ms", at(0.999));
    results.add("lateness, max", "ms", lateness.max() as f64);
    let rate = count as f64 / options.spread as f64;
    results.add_note(format!("{count} messages due over {} s, {rate:.0} a second", options.spread));
    broker.stop()?;
    Ok(results)
}

/// A batch of delayed messages from number `first` on.
fn delayed_batch(
    topic: u32,
    queue: u32,
    first: u64,
    body_bytes: usize,
    due: impl Fn(u64) -> i64,
) -> PrebuiltBatch {
    let mut batch = PrebuiltBatch::empty(topic, queue);
    let mut builder = RecordBuilder::new();
    let body = body(body_bytes);
    for number in first..first + u64::from(BATCH) {
        let deliver_ms = due(number);
        let message_id = u128::from(number).to_be_bytes();
        let spec = MessageSpec { body: &body, deliver_ms, message_id, ..MessageSpec::default() };
        batch.add(&mut builder, &spec);
    }
    batch
}

/// Reads the delivered messages. Returns a histogram of their lateness in ms.
fn measure_delivery_lateness_ms(
    wire: &mut BareClient,
    topic: u32,
    count: u64,
) -> anyhow::Result<Histogram<u64>> {
    let mut lateness = Histogram::new(3)?;
    let mut next = 0;
    let deadline = Instant::now() + Duration::from_secs(60);
    while next < count {
        ensure!(Instant::now() < deadline, "only {next} of {count} messages were delivered");
        wire.fetch(&[FetchQueue::new(topic, 0, next, 0, 0, 0)], FETCH_BYTES)?;
        let head = wire.read_response_head()?;
        let response = frame::read_table::<FetchAnswer<'_>>(&head.table)?;
        if let Some(fetched) = response.queues().and_then(|queues| queues.iter().next()) {
            ensure!(fetched.status() == 0, "the queue answers {}", fetched.status());
            next = fetched.next_offset();
        }
        for found in record::records(&wire.read(head.records_bytes)?) {
            let header = found?.header;
            let ms = header.store_ms.get() - header.deliver_ms.get();
            lateness.record(u64::try_from(ms).context("a message was delivered early")?)?;
        }
    }
    Ok(lateness)
}
