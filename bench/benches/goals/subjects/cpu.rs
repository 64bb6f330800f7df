//! The broker's CPU time per message that is produced and consumed once.
//!
//! An executor polls for a while before it sleeps (`busy_poll_us`), which costs CPU whenever it
//! waits for the disk. The goal is for a broker with default settings. That broker and one without
//! busy polling are each compared with a bare server and a bare sender that poll as long.

use crate::baseline::sender::start_fetch_server;
use crate::baseline::server::{BareLogConfig, start_produce_server};
use crate::baseline::thread::BaselineServer;
use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::BUSY_POLL;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::BrokerTestbed;
use crate::rig::traffic::{fill_queues, read_all};
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_schema::produce::Flush;
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub struct CpuBenchArgs {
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

/// CPU seconds spent on producing and on consuming.
#[derive(Debug, Default, Clone, Copy)]
struct CpuSeconds {
    produce: f64,
    consume: f64,
}

impl CpuSeconds {
    fn total_and_parts(self) -> [f64; 3] {
        [self.produce + self.consume, self.produce, self.consume]
    }
}

pub fn run(env: &BenchEnv, options: &CpuBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("cpu");
    let batch = |topic| PrebuiltBatch::new(topic, 0, options.batch, options.body);
    let count = (options.mib << 20) / batch(0).bytes.len() as u64;
    let records = count * u64::from(options.batch);
    let read = |client: &mut BareClient, topic| read_all(client, topic, 1, records, 4 << 20);
    let sleeping = [options.broker.as_slice(), &["--busy-poll-us=0".to_owned()]].concat();
    let polling = BrokerTestbed::start(env, &options.broker)?;
    let sleeping = BrokerTestbed::start(env, &sleeping)?;
    let mut brokers = [(&polling, polling.connect()?), (&sleeping, sleeping.connect()?)];
    let sender = |busy_poll| start_fetch_server(&batch(0), count, busy_poll);
    let senders = [sender(BUSY_POLL)?, sender(Duration::ZERO)?];
    let mut sender_clients = [senders[0].connect()?, senders[1].connect()?];
    for (name, flush) in [("SYNC", Flush::Sync), ("ASYNC", Flush::Async)] {
        let store = BareLogConfig::fresh(flush == Flush::Sync);
        let server = |busy_poll| start_produce_server(env, 1, BareLogConfig { busy_poll, ..store });
        let polling = server(BUSY_POLL)?;
        let sleeping = server(Duration::ZERO)?;
        let mut servers = [(&polling, polling.connect()?), (&sleeping, sleeping.connect()?)];
        let mut used = [CpuSeconds::default(); 2];
        let mut baseline = [CpuSeconds::default(); 2];
        let mut rounds = Vec::new();
        for iteration in 0..=options.rounds * options.times {
            for ((testbed, client), used) in brokers.iter_mut().zip(&mut used) {
                let topic = client.create_topic(&format!("cpu-{name}-{iteration}"), 1)?;
                let batches = [batch(topic)];
                let before = testbed.broker.cpu_seconds()?;
                fill_queues(client, &batches, count - 1, 64, flush)?;
                // Consumers only see durable messages: otherwise the sync would count as reading.
                fill_queues(client, &batches, 1, 1, Flush::Sync)?;
                let between = testbed.broker.cpu_seconds()?;
                read(client, topic)?;
                used.consume += testbed.broker.cpu_seconds()? - between;
                used.produce += between - before;
            }
            for ((server, client), baseline) in servers.iter_mut().zip(&mut baseline) {
                let before = server.cpu_seconds()?;
                fill_queues(client, &[batch(0)], count, 64, flush)?;
                baseline.produce += server.cpu_seconds()? - before;
            }
            for ((sender, client), baseline) in
                senders.iter().zip(&mut sender_clients).zip(&mut baseline)
            {
                let before = sender.cpu_seconds()?;
                read(client, 0)?;
                baseline.consume += sender.cpu_seconds()? - before;
            }
            if iteration.is_multiple_of(options.times) {
                let round = [std::mem::take(&mut used), std::mem::take(&mut baseline)];
                // The first iteration is a warm-up: the broker zeroes memory that it then keeps.
                rounds.extend((iteration > 0).then_some(round));
            }
        }
        drop(servers);
        polling.join()?;
        sleeping.join()?;
        let us = |seconds: f64| seconds * 1e6 / (u64::from(options.times) * records) as f64;
        for (kind, how) in ["", ", without busy polling"].into_iter().enumerate() {
            for (part, what) in ["in and out once", "in", "out"].into_iter().enumerate() {
                let samples = |side: usize| {
                    Vec::from_iter(rounds.iter().map(|round: &[[CpuSeconds; 2]; 2]| {
                        us(round[side][kind].total_and_parts()[part])
                    }))
                };
                let what = format!("{name}, {what}{how}");
                let with = "the bare server and sender";
                results.add_paired(what, "us/message", &samples(0), with, &samples(1));
            }
        }
    }
    drop(sender_clients);
    senders.into_iter().try_for_each(BaselineServer::join)?;
    Ok(results)
}
