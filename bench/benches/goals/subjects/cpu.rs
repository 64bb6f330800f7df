//! CPU of the broker for each message, in and out once.
//!
//! An executor polls for a while before it sleeps (`busy_poll_us`), which costs CPU whenever it
//! waits for the disk. The goal is for a broker as it is. That broker and one without busy polling
//! are each compared with a bare server and a bare sender that poll as long.

use crate::baseline::sender::Sender;
use crate::baseline::server::{BareServer, Store};
use crate::rig::bed::{Bed, KEPT_BYTES};
use crate::rig::cpus::BUSY_POLL;
use crate::rig::place::Place;
use crate::rig::raw::Blocks;
use crate::rig::requests::Batch;
use crate::rig::traffic::{fill_queues, read_all};
use crate::rig::wire::Wire;
use ringmq_bench::goals::{Goal, Results};
use ringmq_schema::produce::Flush;
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// MiB that go in and out at a time: less than the broker's tail cache
    #[arg(long, default_value_t = 48)]
    mib: u64,
    /// Measurements of each side
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Times that this is done in each
    #[arg(long, default_value_t = 8)]
    times: u32,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

/// CPU seconds, in and out.
#[derive(Debug, Default, Clone, Copy)]
struct Used {
    into: f64,
    out: f64,
}

impl Used {
    fn parts(self) -> [f64; 3] {
        [self.into + self.out, self.into, self.out]
    }
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("cpu");
    let batch = |topic| Batch::new((topic, 0), options.batch, options.body);
    let count = (options.mib << 20) / batch(0).bytes.len() as u64;
    let records = count * u64::from(options.batch);
    let read = |wire: &mut Wire, topic| read_all(wire, topic, 1, records, 4 << 20);
    let sleeping = [options.broker.as_slice(), &["--busy-poll-us=0".to_owned()]].concat();
    let beds = [&options.broker, &sleeping].map(|flags| Bed::start(place, flags));
    let [polling, sleeping] = beds;
    let (polling, sleeping) = (polling?, sleeping?);
    let mut brokers = [(&polling, polling.wire()?), (&sleeping, sleeping.wire()?)];
    let [polling, sleeping] =
        [BUSY_POLL, Duration::ZERO].map(|busy_poll| Sender::start(&batch(0), count, busy_poll));
    let senders = [polling?, sleeping?];
    let mut sender_wires = [Wire::connect(senders[0].address)?, Wire::connect(senders[1].address)?];
    for (name, flush) in [("SYNC", Flush::Sync), ("ASYNC", Flush::Async)] {
        let durable = flush == Flush::Sync;
        let store = Store { bytes: KEPT_BYTES, blocks: Blocks::Fresh, durable };
        let server = |busy_poll| BareServer::polling(place.folder()?, 1, store, busy_poll);
        let [polling, sleeping] = [BUSY_POLL, Duration::ZERO].map(server);
        let (polling, sleeping) = (polling?, sleeping?);
        let connect = |server: &BareServer| Wire::connect(server.address);
        let mut servers = [(&polling, connect(&polling)?), (&sleeping, connect(&sleeping)?)];
        let (mut used, mut least) = ([Used::default(); 2], [Used::default(); 2]);
        let mut rounds = Vec::new();
        for time in 0..=options.rounds * options.times {
            for ((bed, wire), used) in brokers.iter_mut().zip(&mut used) {
                let topic = wire.create_topic(&format!("cpu-{name}-{time}"), 1)?;
                let batches = [batch(topic)];
                let before = bed.broker.cpu_seconds()?;
                fill_queues(wire, &batches, count - 1, 64, flush)?;
                // Consumers only see durable messages: otherwise the sync would count as reading.
                fill_queues(wire, &batches, 1, 1, Flush::Sync)?;
                let between = bed.broker.cpu_seconds()?;
                read(wire, topic)?;
                used.out += bed.broker.cpu_seconds()? - between;
                used.into += between - before;
            }
            for ((server, wire), least) in servers.iter_mut().zip(&mut least) {
                let before = server.cpu_seconds()?;
                fill_queues(wire, &[batch(0)], count, 64, flush)?;
                least.into += server.cpu_seconds()? - before;
            }
            for ((sender, wire), least) in senders.iter().zip(&mut sender_wires).zip(&mut least) {
                let before = sender.cpu_seconds()?;
                read(wire, 0)?;
                least.out += sender.cpu_seconds()? - before;
            }
            if time.is_multiple_of(options.times) {
                let round = [std::mem::take(&mut used), std::mem::take(&mut least)];
                // The first time is not counted: the broker clears memory then that it keeps.
                rounds.extend((time > 0).then_some(round));
            }
        }
        drop(servers);
        polling.finish()?;
        sleeping.finish()?;
        let us = |seconds: f64| seconds * 1e6 / (u64::from(options.times) * records) as f64;
        for (kind, how) in ["", ", without busy polling"].into_iter().enumerate() {
            for (part, what) in ["in and out once", "in", "out"].into_iter().enumerate() {
                let of = |side: usize| {
                    Vec::from_iter(
                        rounds
                            .iter()
                            .map(|round: &[[Used; 2]; 2]| us(round[side][kind].parts()[part])),
                    )
                };
                let what = format!("{name}, {what}{how}");
                let with = "the bare server and sender";
                results.paired(what, "us/message", (&of(0), &of(1)), with, Goal::Shown);
            }
        }
    }
    drop(sender_wires);
    senders.into_iter().try_for_each(Sender::finish)?;
    Ok(results)
}
