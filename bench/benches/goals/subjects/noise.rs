//! One durable message in flight beside a noisy client, which sends batches at full speed to another
//! topic. The same load on another broker of the host is what it is compared with.

use crate::rig::bed::Bed;
use crate::rig::place::Place;
use crate::rig::requests::Batch;
use crate::rig::wire::Wire;
use anyhow::anyhow;
use ringmq_bench::goals::{Goal, Results};
use ringmq_load::record::Latencies;
use ringmq_schema::produce::Flush;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Measurements of each side
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 1500)]
    slice_ms: u64,
    /// Messages in a batch of the noisy client
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Its batches in flight
    #[arg(long, default_value_t = 64)]
    in_flight: u64,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the brokers
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("noise");
    let beds = [Bed::start(place, &options.broker)?, Bed::start(place, &options.broker)?];
    let mut quiet = beds[0].wire()?;
    let message = Batch::new((quiet.create_topic("quiet", 1)?, 0), 1, options.body);
    let mut noisy = Vec::new();
    for bed in &beds {
        let mut wire = bed.wire()?;
        let topic = wire.create_topic("noisy", 1)?;
        noisy.push((wire, Batch::new((topic, 0), options.batch, options.body)));
    }
    let mut latencies: [Latencies; 2] = Default::default();
    // The first round only warms up.
    for round in 0..=options.rounds {
        // Each is first as often as last.
        for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            place.settle()?;
            let (wire, batch) = &mut noisy[side];
            let seen = beside((wire, batch), (&mut quiet, &message), options)?;
            if round > 0 {
                latencies[side].merge(&seen);
            }
        }
    }
    for (name, percent, goal) in
        [("p50", 50.0, Goal::Shown), ("p99", 99.0, Goal::AtMost(2.0)), ("p99.9", 99.9, Goal::Shown)]
    {
        let us = |side: usize| latencies[side].at_ns(percent) as f64 / 1e3;
        let what = format!("{name} beside a noisy client");
        results.ratio(what, "us", (us(0), us(1)), "the noise on another broker", goal);
    }
    Ok(results)
}

/// Sends single messages while the noisy client sends, and returns how long each took.
fn beside(
    (noisy, batch): (&mut Wire, &Batch),
    (quiet, message): (&mut Wire, &Batch),
    options: &Options,
) -> anyhow::Result<Latencies> {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let noise = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                let count = 2 * options.in_flight;
                noisy.windowed(count, options.in_flight, |wire, _| {
                    wire.produce(batch, Flush::Default)
                })?;
            }
            anyhow::Ok(())
        });
        let seen = quiet.one_by_one(message, Flush::Sync, Duration::from_millis(options.slice_ms));
        is_over.store(true, Ordering::Relaxed);
        noise.join().map_err(|_| anyhow!("the noisy client panicked"))??;
        seen
    })
}
