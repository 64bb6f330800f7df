//! A thousand connections of producers against one connection, with the same total load; and the
//! same with a bare server.

use crate::baseline::server::{BareServer, Store};
use crate::rig::bed::{Bed, KEPT_BYTES, runtime};
use crate::rig::lanes::Lane;
use crate::rig::open_loop::{Between, open_loop};
use crate::rig::place::Place;
use crate::rig::raw::Blocks;
use crate::rig::requests::Batch;
use crate::rig::wire::Wire;
use futures_util::future::try_join_all;
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_load::record::Latencies;
use ringmq_schema::produce::Flush;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Measurements of each side
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 1000)]
    slice_ms: u64,
    /// Connections on the one side; the other has one
    #[arg(long, default_value_t = 1000)]
    connections: usize,
    /// Durable messages a second, in both
    #[arg(long, default_value_t = 10_000)]
    rate: u64,
    /// Batches in flight at full speed, in both
    #[arg(long, default_value_t = 64)]
    in_flight: usize,
    /// Messages in a batch at full speed
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

/// What many connections are compared with.
const ONE: &str = "one connection";

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("connections");
    let bed = Bed::start(place, &options.broker)?;
    let topic = bed.wire()?.create_topic("bare", 1)?;
    let address = bed.broker.address("listen")?;
    let store = Store { bytes: KEPT_BYTES, blocks: Blocks::Fresh, durable: true };
    let served = options.rounds * (1 + options.connections);
    let server = BareServer::start(place.folder()?, served, store)?;
    let runtime = runtime()?;
    let mut latencies: [Vec<Latencies>; 2] = Default::default();
    let (mut kept, mut full, mut floor) =
        ([const { Vec::new() }; 2], [const { Vec::new() }; 2], [const { Vec::new() }; 2]);
    for round in 0..options.rounds {
        for (side, connections) in [1, options.connections].into_iter().enumerate() {
            let (seen, rate) = at_a_rate(address, topic, connections, options)?;
            latencies[side].push(seen);
            kept[side].push(rate);
            let mut servers = [(address, &mut full), (server.address, &mut floor)];
            // Each is first as often as last.
            servers.rotate_left(round % 2);
            for (to, rates) in servers {
                place.settle()?;
                let rate = runtime.block_on(full_speed(to, topic, connections, options))?;
                rates[side].push(rate);
            }
        }
    }
    server.finish()?;
    let many = options.connections;
    for (name, percent) in [("p50", 50.0), ("p99", 99.0), ("p99.9", 99.9)] {
        let us = |side: usize| {
            Vec::from_iter(latencies[side].iter().map(|round| round.at_ns(percent) as f64 / 1e3))
        };
        let what = format!("{name} at {} messages/s, {many} connections", options.rate);
        results.paired(what, "us", (&us(1), &us(0)), ONE, Goal::Shown);
    }
    let what = format!("rate when {} messages/s are due, {many} connections", options.rate);
    let figures = (median(&kept[1]), median(&kept[0]));
    results.ratio(what, "messages/s", figures, ONE, Goal::AtLeast(0.9));
    let what = format!("full speed, {many} connections");
    let figures = (median(&full[1]), median(&full[0]));
    results.ratio(&what, "messages/s", figures, ONE, Goal::AtLeast(0.9));
    let figures = (median(&floor[1]), median(&floor[0]));
    results.ratio(format!("{what} of a bare server"), "messages/s", figures, ONE, Goal::Shown);
    let figures = (median(&full[1]), median(&floor[1]));
    results.ratio(&what, "messages/s", figures, "a bare server", Goal::Shown);
    results.note(rounds("full speed, one connection", &full[0]));
    results.note(rounds(&what, &full[1]));
    Ok(results)
}

/// Single messages when they are due, on the connections in turn.
fn at_a_rate(
    address: SocketAddr,
    topic: u32,
    connections: usize,
    options: &Options,
) -> anyhow::Result<(Latencies, f64)> {
    let streams = (0..connections).map(|_| Ok(Wire::connect(address)?.stream));
    let streams = streams.collect::<anyhow::Result<Vec<_>>>()?;
    let message = Batch::new((topic, 0), 1, options.body);
    let frame = move |number| message.frame(Flush::Sync, number);
    open_loop(&streams, options.rate, Duration::from_millis(options.slice_ms), Between::Spin, frame)
}

/// Batches at full speed, `in_flight` of them on all connections together. Returns messages per
/// second.
async fn full_speed(
    address: SocketAddr,
    topic: u32,
    connections: usize,
    options: &Options,
) -> anyhow::Result<f64> {
    let run = Batch::new((topic, 0), options.batch, options.body);
    let frame = run.frame(Flush::Sync, 1);
    let workers = options.in_flight.min(connections);
    // A worker keeps its share in flight, on its connections in turn.
    let window = frame.repeat(options.in_flight / workers);
    let mut lanes: Vec<Vec<Lane>> = (0..workers).map(|_| Vec::new()).collect();
    for number in 0..connections {
        lanes[number % workers].push(Lane::greet(address)?);
    }
    let begun = Instant::now();
    let until = begun + Duration::from_millis(options.slice_ms);
    let loops = lanes.into_iter().map(|mut lanes| {
        let (window, frame_bytes) = (&window, frame.len());
        async move {
            let mut answered = 0;
            for at in (0..lanes.len()).cycle() {
                // A worker with several connections sends once on each and goes to the next.
                let end = if lanes.len() > 1 { begun } else { until };
                answered += lanes[at].closed_loop(window, frame_bytes, end).await?;
                if Instant::now() >= until {
                    break;
                }
            }
            anyhow::Ok(answered)
        }
    });
    let batches: u64 = try_join_all(loops).await?.into_iter().sum();
    Ok((batches * u64::from(options.batch)) as f64 / begun.elapsed().as_secs_f64())
}
