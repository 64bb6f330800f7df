//! Batches at full speed: bodies per second against one stream over the loopback, and the cost of
//! durability.
//!
//! Before anything is measured, both logs are filled once. From then on they write over blocks of
//! their own, as a broker does that has run for longer than its retention.

use crate::baseline::server::{BareServer, Store};
use crate::baseline::stream::stream;
use crate::rig::bed::{Bed, FILLED_BYTES, KEPT_BYTES, closed_loop, runtime};
use crate::rig::cpus::Side;
use crate::rig::place::Place;
use crate::rig::raw::Blocks;
use crate::rig::requests::Batch;
use crate::rig::wire::Wire;
use anyhow::ensure;
use ringmq_bench::args::{FlushMode, Target};
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_load::check::Checker;
use ringmq_load::run::Run;
use ringmq_load::sending::Sending;
use ringmq_load::session::Session;
use ringmq_schema::produce::Flush;
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Measurements of each side
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 1500)]
    slice_ms: u64,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Batches in flight
    #[arg(long, default_value_t = 64)]
    in_flight: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Queues of the topic
    #[arg(long, default_value_t = 8)]
    queues: u32,
    /// Only ASYNC or only SYNC, as `async` or `sync`
    #[arg(long)]
    flush: Option<String>,
    /// Only one side: `floor` (the bare server), `bare` or `client` (the two clients of the broker)
    #[arg(long)]
    only: Option<String>,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

const MODES: [(&str, Flush, FlushMode); 2] =
    [("ASYNC", Flush::Async, FlushMode::Async), ("SYNC", Flush::Sync, FlushMode::Sync)];

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("produce");
    let bed = Bed::start(place, &options.broker)?;
    let runtime = runtime()?;
    let slice = Duration::from_millis(options.slice_ms);
    let mut wire = bed.wire()?;
    let topic = wire.create_topic("bare", options.queues)?;
    let batches = Batch::for_queues(topic, options.queues, options.batch, options.body);
    // Fresh blocks, as the broker's log has at first.
    let servers = [false, true].map(|durable| {
        let store = Store { bytes: KEPT_BYTES, blocks: Blocks::Fresh, durable };
        BareServer::start(place.folder()?, 1, store)
    });
    let [one, other] = servers;
    let servers = [one?, other?];
    let mut wires = [Wire::connect(servers[0].address)?, Wire::connect(servers[1].address)?];
    let is_wanted = |side| options.only.as_deref().is_none_or(|only| only == side);
    fill_once(&mut wire, &batches, options)?;
    if is_wanted("floor") {
        for wire in &mut wires {
            fill_once(wire, &batches, options)?;
        }
    }
    // Into the same topic: with two, whose messages expire at different times, no segment would be
    // recycled.
    let target = Target { topic: Some("bare".to_owned()), ..bed.target(options.queues)? };
    let session = runtime.block_on(Session::open(&target, true))?;
    let mut streams = Vec::new();
    let (mut bare, mut client, mut floor) =
        ([const { Vec::new() }; 2], [const { Vec::new() }; 2], [const { Vec::new() }; 2]);
    // Each is first as often as last.
    let mut sides = ["floor", "bare", "client"];
    for _ in 0..options.rounds {
        sides.rotate_left(1);
        streams.push(stream(Side::Client, slice)? / 1e9);
        for (mode, (name, flush, mode_of_client)) in MODES.into_iter().enumerate() {
            if options.flush.as_ref().is_some_and(|only| !only.eq_ignore_ascii_case(name)) {
                continue;
            }
            for side in sides.into_iter().filter(|side| is_wanted(side)) {
                place.settle()?;
                let (into, sent) = match side {
                    "floor" => (&mut floor, sent_bare(&mut wires[mode], &batches, options, flush)?),
                    "bare" => (&mut bare, sent_bare(&mut wire, &batches, options, flush)?),
                    _ => {
                        let sent = sent_by_client(&session, options, mode_of_client);
                        (&mut client, runtime.block_on(sent)?)
                    }
                };
                into[mode].push(sent / 1e9);
            }
        }
    }
    runtime.block_on(session.close())?;
    drop(wires);
    for server in servers {
        server.finish()?;
    }
    for (mode, (name, ..)) in MODES.into_iter().enumerate() {
        let figures = (median(&bare[mode]), median(&floor[mode]));
        let what = format!("{name}, bare client");
        results.ratio(what, "GB/s", figures, "a bare server", Goal::AtLeast(0.8));
        results.note(rounds(&format!("{name}, bare server, GB/s"), &floor[mode]));
    }
    for (side, figures) in [("bare client", &bare), ("client crate", &client)] {
        for (mode, (name, ..)) in MODES.into_iter().enumerate() {
            let what = format!("{name}, {side}");
            let medians = (median(&figures[mode]), median(&streams));
            results.ratio(&what, "GB/s", medians, "one stream", Goal::Shown);
            results.note(rounds(&format!("{what}, GB/s"), &figures[mode]));
        }
    }
    results.note(rounds("one stream, GB/s", &streams));
    Ok(results)
}

/// Sends until a log writes over its own blocks.
fn fill_once(wire: &mut Wire, batches: &[Batch], options: &Options) -> anyhow::Result<()> {
    let (mut filled, slice) = (0.0, options.slice_ms as f64 / 1e3);
    while filled < FILLED_BYTES as f64 {
        filled += sent_bare(wire, batches, options, Flush::Async)? * slice;
    }
    Ok(())
}

/// Bytes of bodies per second that the bare client sends.
fn sent_bare(
    wire: &mut Wire,
    batches: &[Batch],
    options: &Options,
    flush: Flush,
) -> anyhow::Result<f64> {
    // Frames are made before, as the bytes of the stream are.
    let frames: Vec<Vec<u8>> = batches.iter().map(|batch| batch.frame(flush, 1)).collect();
    let (mut sent, mut answered) = (0u64, 0u64);
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_millis(options.slice_ms) {
        if sent - answered >= u64::from(options.in_flight) {
            wire.answers(1)?;
            answered += 1;
        }
        wire.stream.write_all(&frames[(sent % frames.len() as u64) as usize])?;
        sent += 1;
    }
    wire.answers((sent - answered) as usize)?;
    let bytes = sent * u64::from(options.batch) * options.body as u64;
    Ok(bytes as f64 / begun.elapsed().as_secs_f64())
}

/// The same of the client crate.
async fn sent_by_client(
    session: &Session,
    options: &Options,
    flush: FlushMode,
) -> anyhow::Result<f64> {
    let load = closed_loop(options.in_flight, options.batch, options.body, flush);
    let producers = session.producers(&load).await?;
    let run = Arc::new(Run::start(0, |id| Checker::new(id, None)));
    let mut sending =
        Sending::new(&run, &producers, session.topic(), &load, u64::MAX, Duration::ZERO);
    sending.slice(Duration::from_millis(options.slice_ms)).await?;
    let progress = run.progress();
    ensure!(progress.failed == 0, "{} messages failed", progress.failed);
    let bytes = progress.acknowledged * options.body as u64;
    Ok(bytes as f64 * 1e9 / sending.measured_ns() as f64)
}
