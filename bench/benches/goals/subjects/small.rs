//! Messages of 64 bytes in batches of 1000: producing them, and consuming them from memory.

use crate::baseline::sender::start_fetch_server;
use crate::baseline::server::{BareLogConfig, start_produce_server};
use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::BUSY_POLL;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::BrokerTestbed;
use crate::rig::traffic::{fill_queues, read_all};
use ringmq_bench::goals::{GoalBenchmarkResults, median};
use ringmq_schema::produce::Flush;
use std::time::Instant;

#[derive(Debug, clap::Args)]
pub struct SmallMessagesArgs {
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

pub fn run(env: &BenchEnv, options: &SmallMessagesArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("small");
    let bed = BrokerTestbed::start(env, &options.broker)?;
    let mut wire = bed.connect()?;
    let store = BareLogConfig::fresh(false);
    let server = start_produce_server(env, 1, store)?;
    let mut floor_wire = server.connect()?;
    let batch = |topic| PrebuiltBatch::new(topic, 0, options.batch, options.body);
    let durable = wire.create_topic("durable", 1)?;
    let last = [batch(durable)];
    let count = (options.mib << 20) / batch(0).bytes.len() as u64;
    let records = count * u64::from(options.batch);
    let sender = start_fetch_server(&batch(0), count, BUSY_POLL)?;
    let mut sender_wire = sender.connect()?;
    let mut produce_rates = Vec::new();
    let mut consume_rates = Vec::new();
    let mut bare_in = Vec::new();
    let mut bare_out = Vec::new();
    for round in 0..=options.rounds {
        let [mut filling, mut reading, mut bare_filling, mut bare_reading] = [0.0; 4];
        for time in 0..options.times {
            let topic = wire.create_topic(&format!("small-{round}-{time}"), 1)?;
            let batches = [batch(topic)];
            let fill = |wire: &mut BareClient| {
                env.sync_disk()?;
                let started = Instant::now();
                fill_queues(wire, &batches, count, 64, Flush::Async)?;
                anyhow::Ok(started.elapsed().as_secs_f64())
            };
            let read = |wire: &mut BareClient| {
                let started = Instant::now();
                read_all(wire, topic, 1, records, 4 << 20)?;
                anyhow::Ok(started.elapsed().as_secs_f64())
            };
            // Alternate the order of the servers, to avoid bias.
            if time % 2 == 0 {
                bare_filling += fill(&mut floor_wire)?;
            }
            filling += fill(&mut wire)?;
            if time % 2 == 1 {
                bare_filling += fill(&mut floor_wire)?;
            }
            // Consumers only see durable messages: without this the last sync would count as
            // reading.
            fill_queues(&mut wire, &last, 1, 1, Flush::Sync)?;
            reading += read(&mut wire)?;
            bare_reading += read(&mut sender_wire)?;
        }
        if round == 0 {
            // A warm-up: the host had to find memory that was never used before.
            continue;
        }
        let rate = |seconds| (u64::from(options.times) * records) as f64 / seconds / 1e6;
        produce_rates.push(rate(filling));
        consume_rates.push(rate(reading));
        bare_in.push(rate(bare_filling));
        bare_out.push(rate(bare_reading));
    }
    results.add("in, ASYNC", "M messages/s", median(&produce_rates));
    results.add("out", "M messages/s", median(&consume_rates)).at_least(8.0);
    results.add_medians("in, ASYNC", "M messages/s", &produce_rates, "a bare server", &bare_in);
    results.add_medians("out", "M messages/s", &consume_rates, "a bare sender", &bare_out);
    drop((floor_wire, sender_wire));
    server.join()?;
    sender.join()?;
    results.add_rounds("in, bare server", &bare_in);
    results.add_rounds("out, bare sender", &bare_out);
    results.add_rounds("in", &produce_rates);
    results.add_rounds("out", &consume_rates);
    Ok(results)
}
