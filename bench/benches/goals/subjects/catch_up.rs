//! One consumer reads a log that is not in memory, against bare `sendfile` of the same files to a
//! sink.
//!
//! The speed of disks and hosts changes by more than the difference that matters. So three readers
//! alternate every 128 MiB, and the files leave the page cache before each turn. The first reads
//! the files as one stream, the second in responses to requests without a broker, and the third is
//! the bare client, which only counts what the broker sends. The client crate, which checks every
//! record, reads everything in one piece, because it reads ahead. That separates the costs of
//! requests, broker and client.

use crate::baseline::sendfile::{SegmentFiles, SendfileFetchBaseline, SendfileStreamBaseline};
use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::consumer::poll_at_least;
use crate::rig::page_cache;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::server::{self, ServerProcess};
use crate::rig::testbed::current_thread_runtime;
use crate::rig::traffic::{BareTopicReader, FetchTotals, fill_queues};
use anyhow::{Context as _, bail};
use ringmq::{Client, ConsumeFrom, Filter};
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound, median};
use ringmq_schema::produce::Flush;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const TOPIC: &str = "bench";
const TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes that each reader reads before the next one runs: just over a tenth of a second, so that
/// all see the same host conditions.
const INTERLEAVE_BYTES: u64 = 128 << 20;

#[derive(Debug, clap::Args)]
pub struct CatchUpBenchArgs {
    /// MiB in the log
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    /// Measurements of each side
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Numbers of queues to measure, separated by commas; their batches are interleaved
    #[arg(long, default_value = "1,64", value_delimiter = ',')]
    queues: Vec<u32>,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Most bytes of an answer, KiB
    #[arg(long, default_value_t = 4096)]
    fetch_kib: u32,
    /// Leave the client crate out
    #[arg(long)]
    no_client: bool,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(env: &BenchEnv, options: &CatchUpBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("catch-up");
    for queues in &options.queues {
        measure_with_queues(env, options, *queues, &mut results)?;
    }
    Ok(results)
}

fn measure_with_queues(
    env: &BenchEnv,
    options: &CatchUpBenchArgs,
    queues: u32,
    results: &mut GoalBenchmarkResults,
) -> anyhow::Result<()> {
    let dir = env.temp_dir()?;
    let data = dir.path().join("data");
    let namesrv = server::start_namesrv(&[])?;
    let mut launch = server::BrokerLaunchOptions::new(&data);
    launch.namesrv = Some(namesrv.address("listen")?);
    launch.flags.clone_from(&options.broker);
    let broker = launch.start()?;
    let mut wire = broker.connect()?;
    let topic = wire.create_topic(TOPIC, queues)?;
    let records = fill_topic(&mut wire, options, topic, queues)?;
    let log_bytes = broker.metric_after_refresh("ringmq_log_flushed_position")? as u64;
    broker.stop()?;

    let mut streamed = Vec::new();
    let mut served = Vec::new();
    let mut counted = Vec::new();
    let mut client = Vec::new();
    let mut transferred = Vec::new();
    let mut read_ahead = Vec::new();
    let mut cpu = Vec::new();
    for _ in 0..options.rounds {
        let broker = start_cold_broker(&launch, &data)?;
        let round = measure_interleaved(&broker, &data, options, topic, queues, records)?;
        let [stream, baseline, reader] = round.bytes_per_second_by_reader;
        streamed.push(stream / 1e9);
        served.push(baseline / 1e9);
        counted.push(reader / 1e9);
        cpu.push(round.broker_cpu_seconds / (round.read_bytes / 1e9));
        let sent = broker.metric_after_refresh("ringmq_transferred_records_bytes_total")?;
        transferred.push(sent / round.read_bytes);
        let sent = broker.metric("ringmq_read_ahead_records_bytes_total")?;
        read_ahead.push(sent / round.read_bytes);
        broker.stop()?;

        if !options.no_client {
            let broker = start_cold_broker(&launch, &data)?;
            client.push(
                client_crate_bytes_per_second(namesrv.address("listen")?, records, log_bytes)?
                    / 1e9,
            );
            broker.stop()?;
        }
    }
    let name =
        |side: &str| format!("{side}, {queues} {}", if queues == 1 { "queue" } else { "queues" });
    let mut against_stream = |side: &str, rates: &[f64], goal| {
        results.add_paired(name(side), "GB/s", rates, "sendfile", &streamed).set_goal(goal);
    };
    against_stream("bare client", &counted, GoalBound::AtLeast(0.6));
    against_stream("bare answers", &served, GoalBound::Shown);
    if !options.no_client {
        against_stream("client crate", &client, GoalBound::Shown);
    }
    results.add(name("sent by transfer"), "of the bytes", median(&transferred));
    results.add(name("read ahead"), "of the bytes", median(&read_ahead));
    results.add(name("broker CPU"), "s/GB", median(&cpu));
    results.add_rounds(&name("sendfile GB/s"), &streamed);
    results.add_rounds(&name("bare answers GB/s"), &served);
    results.add_rounds(&name("bare client GB/s"), &counted);
    if !options.no_client {
        results.add_rounds(&name("client crate GB/s"), &client);
    }
    Ok(())
}

/// Fills the topic to the configured size, and returns the number of records.
fn fill_topic(
    wire: &mut BareClient,
    options: &CatchUpBenchArgs,
    topic: u32,
    queues: u32,
) -> anyhow::Result<u64> {
    let batches = PrebuiltBatch::for_queues(topic, queues, options.batch, options.body);
    let count = (options.mib << 20) / batches[0].bytes.len() as u64;
    fill_queues(wire, &batches, count, 64, Flush::Default)?;
    Ok(count * u64::from(options.batch))
}

/// Starts a broker and evicts its files from the page cache. Only what it read at startup is in
/// memory.
fn start_cold_broker(
    launch: &server::BrokerLaunchOptions,
    data: &Path,
) -> anyhow::Result<ServerProcess> {
    let broker = launch.start()?;
    page_cache::evict_and_settle(data)?;
    Ok(broker)
}

/// Results of one round, in which each reader reads the log.
struct CatchUpRound {
    /// Bytes per second of the `sendfile` stream, the `sendfile` server and the broker.
    bytes_per_second_by_reader: [f64; 3],
    /// CPU time of the broker.
    broker_cpu_seconds: f64,
    read_bytes: f64,
}

/// Reads the log with all three readers, interleaved part by part.
fn measure_interleaved(
    broker: &ServerProcess,
    data: &Path,
    options: &CatchUpBenchArgs,
    topic: u32,
    queues: u32,
    records: u64,
) -> anyhow::Result<CatchUpRound> {
    let log = Arc::new(SegmentFiles::open(data)?);
    let files = page_cache::list_files(data, ".log")?;
    let max_bytes = options.fetch_kib << 10;
    let mut stream = SendfileStreamBaseline::start(&log)?;
    let mut baseline = SendfileFetchBaseline::start(&log, u64::from(max_bytes))?;
    let mut wire = broker.connect()?;
    let mut reader = BareTopicReader::new(topic, queues);
    let mut took = [Duration::ZERO; 3];
    let mut bytes = [0; 3];
    let mut cpu_seconds = 0.0;
    let is_done = |read: &FetchTotals, end| read.bytes >= end || read.records >= records;
    for part in 0..(options.mib << 20) / INTERLEAVE_BYTES {
        let range = part * INTERLEAVE_BYTES..(part + 1) * INTERLEAVE_BYTES;
        for turn in 0..3 {
            // Rotate the order, so that each reader runs first equally often.
            let side = ((part + turn) % 3) as usize;
            page_cache::evict_files(&files)?;
            let read = reader.totals.bytes;
            let cpu = broker.cpu_seconds()?;
            let begun = Instant::now();
            match side {
                0 => stream.read(range.clone())?,
                1 => baseline.read(range.clone())?,
                _ => {
                    let is_done = |read: &FetchTotals| is_done(read, range.end);
                    reader.read_until(&mut wire, max_bytes, None, is_done)?;
                }
            }
            took[side] += begun.elapsed();
            bytes[side] += if side == 2 { reader.totals.bytes - read } else { INTERLEAVE_BYTES };
            cpu_seconds += broker.cpu_seconds()? - cpu;
        }
    }
    let rates = [0, 1, 2].map(|side| bytes[side] as f64 / took[side].as_secs_f64());
    Ok(CatchUpRound {
        bytes_per_second_by_reader: rates,
        broker_cpu_seconds: cpu_seconds,
        read_bytes: reader.totals.bytes as f64,
    })
}

/// Bytes of the log per second that the client crate reads.
fn client_crate_bytes_per_second(
    namesrv: SocketAddr,
    records: u64,
    log_bytes: u64,
) -> anyhow::Result<f64> {
    let runtime = current_thread_runtime()?;
    runtime.block_on(async {
        let client = Client::builder(namesrv.to_string()).name("bench").connect().await?;
        let mut builder = client.pull_consumer("bench-catch-up");
        let begun = Instant::now();
        let stats = loop {
            match client.admin().topic_stats(TOPIC).await {
                Ok(stats) if !stats.is_empty() => break stats,
                result if begun.elapsed() > TIMEOUT => bail!("no route: {result:?}"),
                _ => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        };
        for queue in stats {
            builder = builder.assign(queue.queue, Filter::all());
        }
        let mut consumer = builder.from(ConsumeFrom::First).build().await.context("consuming")?;
        for (queue, _) in consumer.positions() {
            consumer.seek(&queue, ringmq::SeekTo::Offset(0)).await?;
        }
        let begun = Instant::now();
        poll_at_least(&mut consumer, records).await?;
        let took = begun.elapsed();
        consumer.close(TIMEOUT).await?;
        client.shutdown(TIMEOUT).await?;
        Ok(log_bytes as f64 / took.as_secs_f64())
    })
}
