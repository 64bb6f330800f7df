//! One consumer reads a log that is not in memory, against bare `sendfile` of the same files to a
//! sink.
//!
//! The speed of disks and hosts changes by more than the difference that matters. So three sides
//! take turns every 128 MiB, and the files leave the page cache before each turn. The first reads
//! the files as one stream, the second in answers to requests without a broker, and the third is
//! the bare client, which only counts what the broker sends. The client crate, which checks every
//! record, reads everything in one piece, because it reads ahead. That separates the costs of
//! requests, broker and client.

use crate::baseline::sendfile::{Answers, Log, Stream};
use crate::rig::cold;
use crate::rig::place::Place;
use crate::rig::requests::Batch;
use crate::rig::server::{self, Server};
use crate::rig::traffic::{Read, Reader, fill_queues};
use crate::rig::wire::Wire;
use anyhow::{Context as _, bail};
use ringmq::{Client, ConsumeFrom, Filter};
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_schema::produce::Flush;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const TOPIC: &str = "bench";
const SILENCE: Duration = Duration::from_secs(10);
/// Bytes that a side reads in a turn: a good tenth of a second, so that all of them see the same
/// host.
const TURN_BYTES: u64 = 128 << 20;

#[derive(Debug, clap::Args)]
pub struct Options {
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

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("catch-up");
    for queues in &options.queues {
        with_queues(place, options, *queues, &mut results)?;
    }
    Ok(results)
}

fn with_queues(
    place: &Place,
    options: &Options,
    queues: u32,
    results: &mut Results,
) -> anyhow::Result<()> {
    let folder = place.folder()?;
    let data = folder.path().join("data");
    let namesrv = server::namesrv()?;
    let mut start = server::Options::new(&data);
    start.namesrv = Some(namesrv.address("listen")?);
    start.flags.clone_from(&options.broker);
    let broker = start.start()?;
    let mut wire = Wire::connect(broker.address("listen")?)?;
    let topic = wire.create_topic(TOPIC, queues)?;
    let records = fill_topic(&mut wire, options, topic, queues)?;
    let log_bytes = broker.settled_metric("ringmq_log_flushed_position")? as u64;
    broker.stop()?;

    let (mut streamed, mut answered, mut counted) = (Vec::new(), Vec::new(), Vec::new());
    let (mut client, mut transferred, mut cpu) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        let broker = fresh(&start, &data)?;
        let found = in_turns(&broker, &data, options, (topic, queues, records))?;
        let [stream, answers, reader] = found.rates;
        streamed.push(stream / 1e9);
        answered.push(answers / 1e9);
        counted.push(reader / 1e9);
        cpu.push(found.cpu_seconds / (found.read_bytes / 1e9));
        let sent = broker.settled_metric("ringmq_transferred_records_bytes_total")?;
        transferred.push(sent / found.read_bytes);
        broker.stop()?;

        if !options.no_client {
            let broker = fresh(&start, &data)?;
            client.push(by_client(namesrv.address("listen")?, records, log_bytes)? / 1e9);
            broker.stop()?;
        }
    }
    let name =
        |side: &str| format!("{side}, {queues} {}", if queues == 1 { "queue" } else { "queues" });
    let mut against_stream = |side: &str, rates: &[f64], goal| {
        results.paired(name(side), "GB/s", (rates, &streamed), "sendfile", goal);
    };
    against_stream("bare client", &counted, Goal::AtLeast(0.6));
    against_stream("bare answers", &answered, Goal::Shown);
    if !options.no_client {
        against_stream("client crate", &client, Goal::Shown);
    }
    results.figure(name("sent by transfer"), "of the bytes", median(&transferred), Goal::Shown);
    results.figure(name("broker CPU"), "s/GB", median(&cpu), Goal::Shown);
    results.note(rounds(&name("sendfile GB/s"), &streamed));
    results.note(rounds(&name("bare answers GB/s"), &answered));
    results.note(rounds(&name("bare client GB/s"), &counted));
    if !options.no_client {
        results.note(rounds(&name("client crate GB/s"), &client));
    }
    Ok(())
}

/// Returns the number of records.
fn fill_topic(wire: &mut Wire, options: &Options, topic: u32, queues: u32) -> anyhow::Result<u64> {
    let batches = Batch::for_queues(topic, queues, options.batch, options.body);
    let count = (options.mib << 20) / batches[0].bytes.len() as u64;
    fill_queues(wire, &batches, count, 64, Flush::Default)?;
    Ok(count * u64::from(options.batch))
}

/// A new broker. Of its files only what its start read is in memory.
fn fresh(start: &server::Options, data: &Path) -> anyhow::Result<Server> {
    let broker = start.start()?;
    cold::make(data)?;
    Ok(broker)
}

/// Figures of one round, in which each side reads the log.
struct Turns {
    /// Bytes per second: the stream, the bare answers, the broker.
    rates: [f64; 3],
    /// Of the broker.
    cpu_seconds: f64,
    read_bytes: f64,
}

/// Lets the sides read the log, a part of it in each turn.
fn in_turns(
    broker: &Server,
    data: &Path,
    options: &Options,
    (topic, queues, records): (u32, u32, u64),
) -> anyhow::Result<Turns> {
    let log = Arc::new(Log::open(data)?);
    let files = cold::files(data, ".log")?;
    let max_bytes = options.fetch_kib << 10;
    let mut stream = Stream::start(&log)?;
    let mut answers = Answers::start(&log, u64::from(max_bytes))?;
    let mut wire = Wire::connect(broker.address("listen")?)?;
    let mut reader = Reader::new(topic, queues);
    let (mut took, mut bytes, mut cpu_seconds) = ([Duration::ZERO; 3], [0; 3], 0.0);
    let is_enough = |read: &Read, end| read.bytes >= end || read.records >= records;
    for part in 0..(options.mib << 20) / TURN_BYTES {
        let range = part * TURN_BYTES..(part + 1) * TURN_BYTES;
        for turn in 0..3 {
            // Each side is first as often as the others.
            let side = ((part + turn) % 3) as usize;
            cold::forget(&files)?;
            let (read, cpu) = (reader.read.bytes, broker.cpu_seconds()?);
            let begun = Instant::now();
            match side {
                0 => stream.read(range.clone())?,
                1 => answers.read(range.clone())?,
                _ => {
                    let is_enough = |read: &Read| is_enough(read, range.end);
                    reader.read_until(&mut wire, max_bytes, None, is_enough)?;
                }
            }
            took[side] += begun.elapsed();
            bytes[side] += if side == 2 { reader.read.bytes - read } else { TURN_BYTES };
            cpu_seconds += broker.cpu_seconds()? - cpu;
        }
    }
    let rates = [0, 1, 2].map(|side| bytes[side] as f64 / took[side].as_secs_f64());
    Ok(Turns { rates, cpu_seconds, read_bytes: reader.read.bytes as f64 })
}

/// Bytes of the log per second that the client crate reads.
fn by_client(namesrv: SocketAddr, records: u64, log_bytes: u64) -> anyhow::Result<f64> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let client = Client::builder(namesrv.to_string()).name("bench").connect().await?;
        let mut builder = client.pull_consumer("bench-catch-up");
        let begun = Instant::now();
        let stats = loop {
            match client.admin().topic_stats(TOPIC).await {
                Ok(stats) if !stats.is_empty() => break stats,
                result if begun.elapsed() > SILENCE => bail!("no route: {result:?}"),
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
        let (begun, mut came) = (Instant::now(), 0);
        while came < records {
            let polled = consumer.poll(SILENCE).await?;
            if polled.is_empty() {
                bail!("{came} of {records} messages came, then none");
            }
            came += polled.len() as u64;
        }
        let took = begun.elapsed();
        consumer.close(SILENCE).await?;
        client.shutdown(SILENCE).await?;
        Ok(log_bytes as f64 / took.as_secs_f64())
    })
}
