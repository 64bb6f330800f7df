//! From when a message was due until its consumer has it, at a steady rate.

use crate::rig::bed::{Bed, closed_loop, runtime};
use crate::rig::consumer::{Consumer, Mode, receive_all};
use crate::rig::place::Place;
use ringmq::ConsumeFrom;
use ringmq_bench::args::{FlushMode, Load, Rate};
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_load::check::Checker;
use ringmq_load::limits::{Ends, RoundTrips};
use ringmq_load::run::Run;
use ringmq_load::sending::Sending;
use ringmq_load::session::Session;
use std::sync::Arc;
use std::time::Duration;

/// p50 from due to received may exceed the producer's by this many round trips.
const ROUND_TRIPS: f64 = 1.2;
const WARM_UP: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Messages a second
    #[arg(long, default_value_t = 10_000)]
    rate: u64,
    /// Seconds of each measurement
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Measurements of each side
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Queues of the topic
    #[arg(long, default_value_t = 8)]
    queues: u32,
    /// Receiving loops of the simple consumer
    #[arg(long, default_value_t = 4)]
    loops: usize,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
}

/// Percentiles in µs.
struct Measured {
    produce: [f64; 3],
    end_to_end: [f64; 3],
}

const PERCENTILES: [f64; 3] = [50.0, 99.0, 99.9];

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    runtime()?.block_on(measure_both(place, options))
}

async fn measure_both(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("latency");
    let mut trips = RoundTrips::start(Ends::OnTwoCpus)?;
    let bed = Bed::start(place, &[])?;
    let modes = [("push", Mode::Push), ("pop", Mode::Pop(options.loops))];
    let mut found: [Vec<Measured>; 2] = Default::default();
    for _ in 0..options.rounds {
        trips.measure(Duration::from_millis(500))?;
        for ((_, mode), into) in modes.into_iter().zip(&mut found) {
            into.push(measure(&bed, options, mode).await?);
        }
    }
    let trip = trips.finish()?.at_ns(50.0) as f64 / 1000.0;
    results.figure("loopback round trip, two CPUs, p50", "us", trip, Goal::Shown);
    for ((name, _), rows) in modes.into_iter().zip(&found) {
        let of =
            |figures: &dyn Fn(&Measured) -> f64| rows.iter().map(figures).collect::<Vec<f64>>();
        for (at, percentile) in PERCENTILES.iter().enumerate() {
            let produce = median(&of(&|m| m.produce[at]));
            let end_to_end = of(&|m| m.end_to_end[at]);
            let (what, figures) =
                (format!("{name}, p{percentile}"), (median(&end_to_end), produce));
            results.ratio(&what, "us", figures, "producing", Goal::Shown);
            results.note(rounds(&what, &end_to_end));
        }
        let over = of(&|m| m.end_to_end[0] - m.produce[0]);
        let what = format!("{name}, p50 beyond that of producing");
        results.figure(what, "round trips", median(&over) / trip, Goal::AtMost(ROUND_TRIPS));
    }
    Ok(results)
}

async fn measure(bed: &Bed, options: &Options, mode: Mode) -> anyhow::Result<Measured> {
    let rate = Rate::PerSecond(options.rate);
    let load = Load { rate, ..closed_loop(1, 1, options.body, FlushMode::Sync) };
    let session = Session::open(&bed.target(options.queues)?, true).await?;
    let producers = session.producers(&load).await?;
    let warm_up_ns = WARM_UP.as_nanos() as u64;
    let run = Arc::new(Run::start(warm_up_ns, |id| Checker::new(id, None)));
    let queues = session.queues().await?;
    for queue in &queues {
        run.checker().starts_at(&queue.queue.broker, queue.queue.id, queue.max_offset);
    }
    let consumer = Consumer::start(mode, &session, &run, ConsumeFrom::Last, queues.len()).await?;
    let messages = u64::MAX;
    let mut sending = Sending::new(&run, &producers, session.topic(), &load, messages, WARM_UP);
    sending.slice(WARM_UP + Duration::from_secs(options.seconds)).await?;
    receive_all(&run).await?;
    consumer.close().await?;
    let us = |ns: u64| ns as f64 / 1000.0;
    let measured = Measured {
        produce: PERCENTILES.map(|p| us(run.produced().response.at_ns(p))),
        end_to_end: PERCENTILES.map(|p| us(run.received().response.at_ns(p))),
    };
    drop(producers);
    session.close().await?;
    Ok(measured)
}
