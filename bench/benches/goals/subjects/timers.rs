//! Delayed messages: how late they are delivered, and the broker's memory while all of them wait.
//!
//! A message is late by its store time less its delivery time, both from its record in its queue.

use crate::rig::place::Place;
use crate::rig::requests::{Batch, body};
use crate::rig::server;
use crate::rig::wire::Wire;
use anyhow::{Context as _, bail, ensure};
use hdrhistogram::Histogram;
use ringmq_bench::goals::{Goal, Results};
use ringmq_load::environment::since_epoch_ms;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::frame;
use ringmq_schema::placement::mix;
use ringmq_schema::produce::Flush;
use ringmq_schema::record;
use std::time::{Duration, Instant};

const BATCH: u32 = 100;
const IN_FLIGHT: u64 = 64;
const FETCH_BYTES: u32 = 4 << 20;

#[derive(Debug, clap::Args)]
pub struct Options {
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

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("timers");
    let folder = place.folder()?;
    let broker = server::Options::new(&folder.path().join("data")).start()?;
    let mut wire = Wire::connect(broker.address("listen")?)?;
    let topic = wire.create_topic("bench", 1)?;
    let count = options.thousands * 1000;
    let empty = broker.resident_mib()?;
    let first_ms = now_ms() + options.lead as i64 * 1000;

    let begun = Instant::now();
    let due = |number: u64| first_ms + (mix(number + 1) % (options.spread * 1000)) as i64;
    wire.windowed(count / u64::from(BATCH), IN_FLIGHT, |wire, number| {
        let batch = delayed((topic, 0), number * u64::from(BATCH), options.body, due);
        wire.produce(&batch, Flush::Default)
    })?;
    let filled = begun.elapsed();
    results.figure("stored", "k msg/s", count as f64 / 1e3 / filled.as_secs_f64(), Goal::Shown);
    if filled > Duration::from_secs(options.lead) {
        bail!("storing took {filled:?}, longer than --lead: the first messages were due before");
    }
    let pending = broker.settled_metric("ringmq_timers_pending")?;
    results.figure("pending", "k", pending / 1e3, Goal::Shown);
    let full = broker.resident_mib()?;
    let what = "memory with all pending, over an empty broker";
    results.figure(what, "MiB", full - empty, Goal::Shown);

    let cpu = broker.cpu_seconds()?;
    let end_ms = first_ms + options.spread as i64 * 1000 + 2000;
    std::thread::sleep(Duration::from_millis((end_ms - now_ms()).max(0) as u64));
    let cpu = (broker.cpu_seconds()? - cpu) / options.spread as f64;
    results.figure("CPU while they are delivered", "% of a core", cpu * 100.0, Goal::Shown);
    let late = read_all(&mut wire, topic, count)?;
    let at = |quantile: f64| late.value_at_quantile(quantile) as f64;
    results.figure("lateness, p50", "ms", at(0.5), Goal::Shown);
    results.figure("lateness, p99", "ms", at(0.99), Goal::AtMost(100.0));
    results.figure("lateness, p99.9", "ms", at(0.999), Goal::Shown);
    results.figure("lateness, max", "ms", late.max() as f64, Goal::Shown);
    let rate = count as f64 / options.spread as f64;
    results.note(format!("{count} messages due over {} s, {rate:.0} a second", options.spread));
    broker.stop()?;
    Ok(results)
}

/// A batch of delayed messages from number `first` on.
fn delayed(target: (u32, u32), first: u64, body_bytes: usize, due: impl Fn(u64) -> i64) -> Batch {
    let (mut batch, mut builder) = (Batch::empty(target), RecordBuilder::new());
    let body = body(body_bytes);
    for number in first..first + u64::from(BATCH) {
        let deliver_ms = due(number);
        let message_id = u128::from(number).to_be_bytes();
        let spec = MessageSpec { body: &body, deliver_ms, message_id, ..MessageSpec::default() };
        batch.add(&mut builder, &spec);
    }
    batch
}

/// Reads the messages; how late each was, in ms.
fn read_all(wire: &mut Wire, topic: u32, count: u64) -> anyhow::Result<Histogram<u64>> {
    let mut late = Histogram::new(3)?;
    let (mut next, deadline) = (0, Instant::now() + Duration::from_secs(60));
    while next < count {
        ensure!(Instant::now() < deadline, "only {next} of {count} messages were delivered");
        wire.fetch(&[FetchQueue::new(topic, 0, next, 0, 0, 0)], FETCH_BYTES)?;
        let head = wire.head()?;
        let answer = frame::read_table::<FetchAnswer<'_>>(&head.table)?;
        if let Some(fetched) = answer.queues().and_then(|queues| queues.iter().next()) {
            ensure!(fetched.status() == 0, "the queue answers {}", fetched.status());
            next = fetched.next_offset();
        }
        for found in record::records(&wire.read(head.records_bytes)?) {
            let header = found?.header;
            let ms = header.store_ms.get() - header.deliver_ms.get();
            late.record(u64::try_from(ms).context("a message was delivered early")?)?;
        }
    }
    Ok(late)
}
