//! One durable message in flight, against a raw durable write and a round trip.

use crate::baseline::server::{BareServer, Store};
use crate::rig::bed::{Bed, closed_loop, runtime};
use crate::rig::cpus::{Side, stay_on};
use crate::rig::place::Place;
use crate::rig::raw::Blocks;
use crate::rig::requests::Batch;
use crate::rig::wire::Wire;
use anyhow::ensure;
use ringmq_bench::args::FlushMode;
use ringmq_bench::goals::{Goal, Results, rounds};
use ringmq_load::check::Checker;
use ringmq_load::limits::{DurableWrites, Ends, RoundTrips};
use ringmq_load::record::Latencies;
use ringmq_load::run::Run;
use ringmq_load::sending::Sending;
use ringmq_load::session::Session;
use ringmq_schema::produce::Flush;
use std::sync::Arc;
use std::time::Duration;

/// By then the broker has written blocks ahead, and the client knows the route.
const WARM_UP: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Turns of each side
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 1000)]
    slice_ms: u64,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("one");
    let slice = Duration::from_millis(options.slice_ms);
    let mut trips = RoundTrips::start(Ends::OnTwoCpus)?;
    // On the broker's CPU: a write takes longer on a CPU that the disk does not interrupt.
    stay_on(Side::Broker)?;
    let mut writes = DurableWrites::start(&place.dir)?;
    let bed = Bed::start(place, &options.broker)?;
    let runtime = runtime()?;
    let mut wire = bed.wire()?;
    let topic = wire.create_topic("bare", 1)?;
    let message = Batch::new((topic, 0), 1, options.body);
    let store = Store { bytes: 256 << 20, blocks: Blocks::Recycled, durable: true };
    let server = BareServer::start(place.folder()?, 1, store)?;
    let mut floor_wire = Wire::connect(server.address)?;
    let (mut bare, mut floor) = (Latencies::default(), Latencies::default());
    let one_by_one = |wire: &mut Wire, into: &mut Latencies| {
        let latencies = wire.one_by_one(&message, Flush::Sync, slice)?;
        into.merge(&latencies);
        anyhow::Ok(latencies.at_ns(50.0) as f64 / 1e3)
    };
    let load = closed_loop(1, 1, options.body, FlushMode::Sync);
    let (session, producers) = runtime.block_on(async {
        let session = Session::open(&bed.target(1)?, true).await?;
        let producers = session.producers(&load).await?;
        anyhow::Ok((session, producers))
    })?;
    let run = Arc::new(Run::start(WARM_UP.as_nanos() as u64, |id| Checker::new(id, None)));
    let mut sending =
        Sending::new(&run, &producers, session.topic(), &load, u64::MAX, Duration::ZERO);
    runtime.block_on(sending.slice(WARM_UP))?;
    wire.one_by_one(&message, Flush::Sync, WARM_UP)?;
    let (mut medians, mut floors) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        writes.measure(slice)?;
        trips.measure(slice / 2)?;
        floors.push(one_by_one(&mut floor_wire, &mut floor)?);
        medians.push(one_by_one(&mut wire, &mut bare)?);
        runtime.block_on(sending.slice(slice))?;
    }
    ensure!(run.progress().failed == 0, "{} messages failed", run.progress().failed);
    runtime.block_on(async {
        drop(producers);
        session.close().await
    })?;
    drop(floor_wire);
    server.finish()?;
    let (raw, trip) = (writes.finish()?, trips.finish()?);
    let produced = run.produced();
    let client = &produced.response;
    let us = |latencies: &Latencies, percentile| latencies.at_ns(percentile) as f64 / 1e3;
    let sum = us(&raw, 50.0) + us(&trip, 50.0);
    let limit = Goal::AtMost(1.25);
    for (side, latencies, goal) in [
        ("bare client", &bare, limit),
        ("client crate", client, limit),
        ("bare client of a bare server", &floor, Goal::Shown),
    ] {
        let (p50, tail) = ((us(latencies, 50.0), sum), (us(latencies, 99.9), us(&raw, 99.9)));
        let both = "a raw durable write and a round trip";
        results.ratio(format!("p50, {side}"), "us", p50, both, goal);
        results.ratio(format!("p99.9, {side}"), "us", tail, "a raw durable write", Goal::Shown);
    }
    for (side, latencies) in [("bare client", &bare), ("client crate", client)] {
        let p50 = (us(latencies, 50.0), us(&floor, 50.0));
        results.ratio(format!("p50, {side}"), "us", p50, "a bare server", Goal::Shown);
    }
    results.figure("raw 4 KiB O_DSYNC write, p50", "us", us(&raw, 50.0), Goal::Shown);
    results.figure("loopback round trip, p50", "us", us(&trip, 50.0), Goal::Shown);
    results.note(rounds("p50, bare client, us", &medians));
    results.note(rounds("p50, bare server, us", &floors));
    Ok(results)
}
