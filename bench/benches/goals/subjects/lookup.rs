//! Latency of lookups by key in a large log that is not cached.
//!
//! Every message has a unique key. The files are evicted from the page cache before each lookup.
//! The broker's index cache has its minimum size first, then its default size.

use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::page_cache;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::server;
use crate::rig::testbed::current_thread_runtime;
use anyhow::{Context as _, ensure};
use ringmq::Client;
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound};
use ringmq_load::record::LatencyHistogram;
use ringmq_schema::produce::Flush;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

const TOPIC: &str = "bench";
const QUEUES: u32 = 8;
const IN_FLIGHT: u64 = 32;
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub struct LookupArgs {
    /// MiB in the log
    #[arg(long, default_value_t = 1024)]
    mib: u64,
    /// Look-ups of each kind
    #[arg(long, default_value_t = 300)]
    lookups: u64,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
}

pub fn run(env: &BenchEnv, options: &LookupArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("lookup");
    let folder = env.temp_dir()?;
    let data = folder.path().join("data");
    let namesrv = server::start_namesrv(&[])?;
    let mut start = server::BrokerLaunchOptions::new(&data);
    start.namesrv = Some(namesrv.address("listen")?);
    let broker = start.start()?;
    let mut wire = broker.connect()?;
    let messages = fill_keyed(&mut wire, options)?;
    drop(wire);
    broker.stop()?;
    for (cache, name) in [("512 KiB", "cold"), ("16 MiB", "default index cache")] {
        let mut start = start.clone();
        start.flags.push(format!("--index-cache-bytes={cache}"));
        let broker = start.start()?;
        let namesrv = namesrv.address("listen")?;
        let (present, absent) =
            measure_hit_and_miss_latency(namesrv, &data, messages, options.lookups)?;
        for (what, latencies) in [("found", present), ("not found", absent)] {
            let goal = |percent| match (percent, cache) {
                (99.0, "512 KiB") => GoalBound::AtMost(5.0),
                _ => GoalBound::Shown,
            };
            for (percent, title) in [(50.0, "p50"), (99.0, "p99")] {
                let ms = latencies.percentile_ns(percent) as f64 / 1e6;
                results.add(format!("{what}, {name}, {title}"), "ms", ms).set_goal(goal(percent));
            }
        }
        broker.stop()?;
    }
    let gib = options.mib as f64 / 1024.0;
    results.add_note(format!("{messages} messages with a key each in {gib:.1} GiB"));
    Ok(results)
}

fn key(number: u64) -> String {
    format!("order-{number}")
}

/// Fills the log with messages that have unique keys. Returns their number.
fn fill_keyed(wire: &mut BareClient, options: &LookupArgs) -> anyhow::Result<u64> {
    let topic = wire.create_topic(TOPIC, QUEUES)?;
    let size = u64::from(options.batch);
    let batch = |number: u64| {
        let queue = (number % u64::from(QUEUES)) as u32;
        let key_of = |at: u32| Some(key(number * size + u64::from(at)));
        PrebuiltBatch::keyed(topic, queue, options.batch, options.body, key_of)
    };
    let batches = (options.mib << 20) / batch(0).bytes.len() as u64;
    let produce = |wire: &mut BareClient, number| wire.produce(&batch(number), Flush::Default);
    wire.send_pipelined(batches, IN_FLIGHT, produce)?;
    Ok(batches * size)
}

/// Latencies of keys that exist, and of keys that do not.
fn measure_hit_and_miss_latency(
    namesrv: SocketAddr,
    data: &Path,
    messages: u64,
    lookups: u64,
) -> anyhow::Result<(LatencyHistogram, LatencyHistogram)> {
    let runtime = current_thread_runtime()?;
    let files = page_cache::list_files(data, "")?;
    runtime.block_on(async {
        let client = Client::builder(namesrv.to_string()).name("bench").connect().await?;
        let admin = client.admin();
        let started = Instant::now();
        while admin.find_messages(TOPIC, key(0).as_str()).await.is_err() {
            ensure!(started.elapsed() < TIMEOUT, "the broker does not find a message");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let mut present = LatencyHistogram::default();
        let mut absent = LatencyHistogram::default();
        for number in 0..lookups {
            // Keys far apart, in pseudo-random order.
            let key_number = (number * 0x9E37_79B9) % messages;
            for (key, latencies, count) in
                [(key(key_number), &mut present, 1), (key(messages + key_number), &mut absent, 0)]
            {
                page_cache::evict_files(&files)?;
                let started = Instant::now();
                let found = admin.find_messages(TOPIC, key.as_str()).await?;
                latencies.add(started.elapsed().as_nanos() as u64, 1);
                ensure!(found.records.len() == count, "{} messages {key}", found.records.len());
            }
        }
        client.shutdown(TIMEOUT).await.context("closing the client")?;
        Ok((present, absent))
    })
}
