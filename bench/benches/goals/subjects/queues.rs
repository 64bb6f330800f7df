//! Appending to many queues and fetching from them, against one queue of the same broker.

use crate::rig::cold;
use crate::rig::place::Place;
use crate::rig::requests::Batch;
use crate::rig::server;
use crate::rig::traffic::{fill_queues, read_all};
use crate::rig::wire::Wire;
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_schema::produce::Flush;
use std::time::{Duration, Instant};

/// Turns in which each side appends in a round.
const TURNS: u64 = 16;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Queues on the one side; the other has one
    #[arg(long, default_value_t = 10_000)]
    queues: u32,
    /// MiB of records in each round
    #[arg(long, default_value_t = 512)]
    mib: u64,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Batches in flight
    #[arg(long, default_value_t = 64)]
    in_flight: u64,
    /// Most bytes of an answer, KiB
    #[arg(long, default_value_t = 4096)]
    fetch_kib: u32,
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("queues");
    let sides = [1, options.queues];
    let mut append = [const { Vec::new() }; 2];
    let mut fetch = [const { Vec::new() }; 2];
    let folder = place.folder()?;
    let broker = server::Options::new(&folder.path().join("data")).start()?;
    let mut wire = Wire::connect(broker.address("listen")?)?;
    for round in 0..options.rounds {
        let mut topics = Vec::new();
        for (side, queues) in sides.into_iter().enumerate() {
            let topic = wire.create_topic(&format!("bench-{side}-{round}"), queues)?;
            topics.push((topic, queues, batches_for(options, topic, queues)));
        }
        // Turns are short, because the disk's speed changes from second to second.
        let mut appending = [Duration::ZERO; 2];
        let count = (batches_in_round(options) / TURNS).max(1);
        for turn in 0..TURNS as usize {
            for side in [(round + turn) % 2, (round + turn + 1) % 2] {
                let batches = &mut topics[side].2;
                let begun = Instant::now();
                fill_queues(&mut wire, batches, count, options.in_flight, Flush::Default)?;
                appending[side] += begun.elapsed();
                let next = count as usize % batches.len();
                batches.rotate_left(next);
            }
        }
        let records = count * TURNS * u64::from(options.batch);
        for side in [round % 2, 1 - round % 2] {
            append[side].push(records as f64 / appending[side].as_secs_f64());
            let (topic, queues, _) = topics[side];
            // Records of both sides lie in the same files: the second side must not find them in
            // memory.
            cold::make(folder.path())?;
            let begun = Instant::now();
            read_all(&mut wire, topic, queues, records, options.fetch_kib << 10)?;
            fetch[side].push(records as f64 / begun.elapsed().as_secs_f64());
        }
    }
    for (what, [one, many]) in [("appending to", &append), ("fetching from", &fetch)] {
        let what = format!("{what} {} queues", options.queues);
        let figures = (median(many), median(one));
        results.ratio(&what, "messages/s", figures, "one queue", Goal::AtLeast(0.9));
        results.note(rounds(&format!("{what}, one queue"), one));
        results.note(rounds(&what, many));
    }
    broker.stop()?;
    Ok(results)
}

fn batches_in_round(options: &Options) -> u64 {
    let batch = Batch::new((1, 0), options.batch, options.body);
    ((options.mib << 20) / batch.bytes.len() as u64).max(1)
}

/// Batches for the queues in turn. Both sides have the same number of buffers, so that the CPU's
/// caches help them alike.
fn batches_for(options: &Options, topic: u32, queues: u32) -> Vec<Batch> {
    let batch = Batch::new((topic, 0), options.batch, options.body);
    let buffers = u64::from(options.queues).min(batches_in_round(options)) as u32;
    let readdressed = |number| {
        let mut batch = batch.clone();
        batch.readdress(topic, number % queues);
        batch
    };
    (0..buffers).map(readdressed).collect()
}
