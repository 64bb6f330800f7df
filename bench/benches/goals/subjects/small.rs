//! Messages of 64 bytes in batches of 1000: producing them, and consuming them from memory.

use crate::baseline::sender::Sender;
use crate::baseline::server::{BareServer, Store};
use crate::rig::bed::{Bed, KEPT_BYTES};
use crate::rig::cpus::BUSY_POLL;
use crate::rig::place::Place;
use crate::rig::raw::Blocks;
use crate::rig::requests::Batch;
use crate::rig::traffic::{fill_queues, read_all};
use crate::rig::wire::Wire;
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_schema::produce::Flush;
use std::time::Instant;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Measurements of each side
    #[arg(long, default_value_t = 11)]
    rounds: usize,
    /// MiB that go in and out in each: less than the broker's tail cache
    #[arg(long, default_value_t = 48)]
    mib: u64,
    /// Times that this is done in each
    #[arg(long, default_value_t = 10)]
    times: u32,
    /// Messages in a batch
    #[arg(long, default_value_t = 1000)]
    batch: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 64)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("small");
    let bed = Bed::start(place, &options.broker)?;
    let mut wire = bed.wire()?;
    let store = Store { bytes: KEPT_BYTES, blocks: Blocks::Fresh, durable: false };
    let server = BareServer::start(place.folder()?, 1, store)?;
    let mut floor_wire = Wire::connect(server.address)?;
    let batch = |topic| Batch::new((topic, 0), options.batch, options.body);
    let durable = wire.create_topic("durable", 1)?;
    let last = [batch(durable)];
    let count = (options.mib << 20) / batch(0).bytes.len() as u64;
    let records = count * u64::from(options.batch);
    let sender = Sender::start(&batch(0), count, BUSY_POLL)?;
    let mut sender_wire = Wire::connect(sender.address)?;
    let (mut went_in, mut came_out) = (Vec::new(), Vec::new());
    let (mut least_in, mut least_out) = (Vec::new(), Vec::new());
    for round in 0..=options.rounds {
        let [mut filling, mut reading, mut least_filling, mut least_reading] = [0.0; 4];
        for time in 0..options.times {
            let topic = wire.create_topic(&format!("small-{round}-{time}"), 1)?;
            let batches = [batch(topic)];
            let fill = |wire: &mut Wire| {
                place.settle()?;
                let begun = Instant::now();
                fill_queues(wire, &batches, count, 64, Flush::Async)?;
                anyhow::Ok(begun.elapsed().as_secs_f64())
            };
            let read = |wire: &mut Wire| {
                let begun = Instant::now();
                read_all(wire, topic, 1, records, 4 << 20)?;
                anyhow::Ok(begun.elapsed().as_secs_f64())
            };
            // Each is first as often as last.
            if time % 2 == 0 {
                least_filling += fill(&mut floor_wire)?;
            }
            filling += fill(&mut wire)?;
            if time % 2 == 1 {
                least_filling += fill(&mut floor_wire)?;
            }
            // Consumers only see durable messages: without this the last sync would count as
            // reading.
            fill_queues(&mut wire, &last, 1, 1, Flush::Sync)?;
            reading += read(&mut wire)?;
            least_reading += read(&mut sender_wire)?;
        }
        if round == 0 {
            // A warm-up: the host had to find memory that was never used before.
            continue;
        }
        let rate = |seconds| (u64::from(options.times) * records) as f64 / seconds / 1e6;
        went_in.push(rate(filling));
        came_out.push(rate(reading));
        least_in.push(rate(least_filling));
        least_out.push(rate(least_reading));
    }
    results.figure("in, ASYNC", "M messages/s", median(&went_in), Goal::Shown);
    results.figure("out", "M messages/s", median(&came_out), Goal::AtLeast(8.0));
    let figures = (median(&went_in), median(&least_in));
    results.ratio("in, ASYNC", "M messages/s", figures, "a bare server", Goal::Shown);
    let figures = (median(&came_out), median(&least_out));
    results.ratio("out", "M messages/s", figures, "a bare sender", Goal::Shown);
    drop((floor_wire, sender_wire));
    server.finish()?;
    sender.finish()?;
    results.note(rounds("in, bare server", &least_in));
    results.note(rounds("out, bare sender", &least_out));
    results.note(rounds("in", &went_in));
    results.note(rounds("out", &came_out));
    Ok(results)
}
