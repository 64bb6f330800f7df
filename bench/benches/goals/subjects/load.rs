//! Tail latency under load: most of the broker's full speed, while a consumer catches up and the
//! log starts a new segment each second.
//!
//! Beside it a bare server has the same load, with a bare `sendfile` of the same files and an index
//! that is written each second.

use crate::baseline::sendfile::send_files;
use crate::baseline::server::{BareLogConfig, start_produce_server};
use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::unpin;
use crate::rig::open_loop::{IdleStrategy, open_loop};
use crate::rig::page_cache;
use crate::rig::pipelined::PipelinedConnection;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::{BrokerTestbed, current_thread_runtime};
use crate::rig::traffic::{BareTopicReader, FetchTotals, fill_queues};
use anyhow::Context as _;
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound};
use ringmq_load::limits::connect_sink;
use ringmq_load::record::LatencyHistogram;
use ringmq_schema::produce::Flush;
use std::fs::OpenOptions;
use std::io::{Seek as _, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A p50 above this means that the server could not sustain the load.
const OVERLOAD_P50_US: f64 = 500_000.0;
const MIB: u64 = 1 << 20;
/// Bytes of a segment's index for each record, as the benchmark `memory` measures them.
const INDEX_BYTES_PER_RECORD: u64 = 45;
/// Priorities of the broker's threads for transfers and for indexes, which have no CPU of their
/// own.
const TRANSFER_NICE: i32 = 7;
const INDEX_NICE: i32 = 5;

#[derive(Debug, clap::Args)]
pub struct LoadBenchArgs {
    /// Slices of each kind
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    /// Milliseconds of a slice
    #[arg(long, default_value_t = 4000)]
    slice_ms: u64,
    /// Load in percent of full speed
    #[arg(long, default_value_t = 70)]
    percent: u64,
    /// Load in messages a second instead: to compare brokers
    #[arg(long)]
    rate: Option<u64>,
    /// MiB that the consumer has to catch up with
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: u32,
    /// Batches in flight at full speed
    #[arg(long, default_value_t = 64)]
    in_flight: usize,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

const SCENARIOS: [&str; 4] =
    ["load alone", "beside a consumer", "bare server beside bare sendfile", "bare server alone"];

/// Results of one scenario, over all rounds.
#[derive(Default)]
struct ScenarioResults {
    latencies: LatencyHistogram,
    max_latency_ms_by_round: Vec<f64>,
    /// GB/s that the consumer got.
    consumer_gb_per_second: Vec<f64>,
}

pub fn run(env: &BenchEnv, options: &LoadBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("load");
    let runtime = current_thread_runtime()?;
    let batch_bytes = PrebuiltBatch::new(1, 0, options.batch, options.body).bytes.len() as u64;
    // Full speed is measured beside a consumer too.
    let rate = if let Some(rate) = options.rate {
        rate / u64::from(options.batch)
    } else {
        let host = BacklogTestbed::start(env, options, &options.broker)?;
        let stop = Arc::new(AtomicBool::new(false));
        let background = host.reader.start(host.files.clone(), &stop);
        let max_rate = runtime.block_on(sustained_batches_per_second(
            host.reader.address,
            host.load_topic,
            options,
        ));
        stop.store(true, Ordering::Relaxed);
        join_thread(background)?;
        (max_rate? * options.percent as f64 / 100.0) as u64
    };
    let segment = (rate * batch_bytes / MIB).max(1) * MIB;
    let mut flags = options.broker.clone();
    flags.push(format!("--segment-bytes={}MiB", segment / MIB));
    let BacklogTestbed { testbed: _testbed, load_topic, reader, files } =
        BacklogTestbed::start(env, options, &flags)?;
    let address = reader.address;
    let store = BareLogConfig::fresh(true);
    let server = start_produce_server(env, 2 * (options.rounds + 1), store)?;
    let indexes = env.temp_dir()?;
    let index_bytes = rate * u64::from(options.batch) * INDEX_BYTES_PER_RECORD;

    let mut measured: [ScenarioResults; SCENARIOS.len()] = Default::default();
    // The first round is not counted: on a virtual machine everything waits then until the host has
    // found memory for the page cache.
    for round in 0..=options.rounds {
        for (scenario, measured) in measured.iter_mut().enumerate() {
            page_cache::evict_files(&files)?;
            let stop = Arc::new(AtomicBool::new(false));
            let is_bare = scenario > 1;
            let reading = match scenario {
                1 => Some(reader.start(files.clone(), &stop)),
                2 => Some(spawn_sendfile_loop(files.clone(), &stop)),
                _ => None,
            };
            let index = indexes.path().join("index");
            let indexing = is_bare.then(|| spawn_index_writer(index, index_bytes, &stop));
            let to = if is_bare { server.address } else { address };
            let stream = BareClient::connect(to)?.stream;
            let message = PrebuiltBatch::new(load_topic, 0, options.batch, options.body);
            let frame = move |number| message.produce_frame(Flush::Sync, number);
            let duration = Duration::from_millis(options.slice_ms);
            let (latencies, _) = open_loop(&[stream], rate, duration, IdleStrategy::Sleep, frame)?;
            stop.store(true, Ordering::Relaxed);
            let read = reading.map(join_thread).transpose()?;
            indexing.map(join_thread).transpose()?;
            if round > 0 {
                measured.consumer_gb_per_second.extend(read);
                measured.max_latency_ms_by_round.push(latencies.percentile_ns(100.0) as f64 / 1e6);
                measured.latencies.merge(&latencies);
            }
        }
    }
    server.join()?;
    let at = |scenario: usize, percent| measured[scenario].latencies.percentile_us(percent);
    // If a server never catches up, latencies only say how long the load lasted.
    let kept_up = |scenario: usize| at(scenario, 50.0) < OVERLOAD_P50_US;
    for (scenario, name) in SCENARIOS.into_iter().enumerate() {
        results
            .add(format!("p99.9, {name}"), "us", at(scenario, 99.9))
            .against("its p50", at(scenario, 50.0));
    }
    let goal = if kept_up(1) { GoalBound::AtMost(1.0) } else { GoalBound::Shown };
    results
        .add(format!("p99.9, {}", SCENARIOS[1]), "us", at(1, 99.9))
        .against("the bare server's", at(2, 99.9))
        .set_goal(goal);
    for (scenario, name) in
        SCENARIOS.into_iter().enumerate().filter(|(scenario, _)| !kept_up(*scenario))
    {
        let p50_seconds = at(scenario, 50.0) / 1e6;
        results.add_note(format!(
            "{name}: the load was not kept up, p50 is {p50_seconds:.1} s; tails are not judged"
        ));
    }
    results.add("load", "messages/s", (rate * u64::from(options.batch)) as f64);
    results.add("segments", "MiB", (segment / MIB) as f64);
    for (name, measured) in SCENARIOS.into_iter().zip(&measured) {
        results.add_rounds(&format!("longest, {name}, ms"), &measured.max_latency_ms_by_round);
    }
    for (name, measured) in SCENARIOS
        .into_iter()
        .zip(&measured)
        .filter(|(_, measured)| !measured.consumer_gb_per_second.is_empty())
    {
        results
            .add_rounds(&format!("read meanwhile, {name}, GB/s"), &measured.consumer_gb_per_second);
    }
    Ok(results)
}

/// Batches per second that the broker sustains: the worst of ten seconds, because a disk may accept
/// bursts above its sustained rate.
async fn sustained_batches_per_second(
    address: SocketAddr,
    topic: u32,
    options: &LoadBenchArgs,
) -> anyhow::Result<f64> {
    let frame =
        PrebuiltBatch::new(topic, 0, options.batch, options.body).produce_frame(Flush::Sync, 1);
    let window = frame.repeat(options.in_flight);
    let mut connection = PipelinedConnection::connect(address)?;
    let mut worst = f64::INFINITY;
    for _ in 0..10 {
        let begun = Instant::now();
        let until = begun + Duration::from_millis(1000);
        let completed = connection.closed_loop(&window, frame.len(), until).await?;
        worst = worst.min(completed as f64 / begun.elapsed().as_secs_f64());
    }
    Ok(worst)
}

/// A broker with messages that a consumer has to catch up with.
struct BacklogTestbed {
    testbed: BrokerTestbed,
    /// The topic that takes the load.
    load_topic: u32,
    reader: BacklogReader,
    files: Vec<PathBuf>,
}

impl BacklogTestbed {
    fn start(
        env: &BenchEnv,
        options: &LoadBenchArgs,
        flags: &[String],
    ) -> anyhow::Result<BacklogTestbed> {
        let testbed = BrokerTestbed::start(env, flags)?;
        let mut client = testbed.connect()?;
        let backlog_topic = client.create_topic("old", 1)?;
        let load_topic = client.create_topic("new", 1)?;
        let batch = PrebuiltBatch::new(backlog_topic, 0, options.batch, options.body);
        let batches = options.mib * MIB / batch.bytes.len() as u64;
        fill_queues(&mut client, &[batch], batches, 64, Flush::Sync)?;
        let address = testbed.broker.address("listen")?;
        let reader = BacklogReader {
            address,
            topic: backlog_topic,
            records: batches * u64::from(options.batch),
        };
        let files = page_cache::list_files(testbed.dir(), ".log")?;
        Ok(BacklogTestbed { testbed, load_topic, reader, files })
    }
}

/// A thread that runs beside the load.
type BackgroundThread<T> = std::thread::JoinHandle<anyhow::Result<T>>;

fn join_thread<T>(background: BackgroundThread<T>) -> anyhow::Result<T> {
    background.join().ok().context("what runs beside the load panicked")?
}

fn gb_per_second(bytes: u64, begun: Instant) -> f64 {
    bytes as f64 / begun.elapsed().as_secs_f64() / 1e9
}

/// A consumer that keeps rereading a topic's backlog from disk.
#[derive(Debug, Clone, Copy)]
struct BacklogReader {
    address: SocketAddr,
    topic: u32,
    records: u64,
}

impl BacklogReader {
    /// Starts the reader's thread, which returns the GB/s that it received.
    fn start(self, files: Vec<PathBuf>, stop: &Arc<AtomicBool>) -> BackgroundThread<f64> {
        let stop = Arc::clone(stop);
        std::thread::spawn(move || {
            lower_thread_priority()?;
            let begun = Instant::now();
            let mut bytes = 0;
            while !stop.load(Ordering::Relaxed) {
                let mut client = BareClient::connect(self.address)?;
                let deadline = Some(Instant::now() + Duration::from_millis(500));
                let mut reader = BareTopicReader::new(self.topic, 1);
                let has_all = |read: &FetchTotals| read.records >= self.records;
                reader.read_until(&mut client, 4 << 20, deadline, has_all)?;
                bytes += reader.totals.bytes;
                page_cache::evict_files(&files)?;
            }
            Ok(gb_per_second(bytes, begun))
        })
    }
}

/// Lowers this thread's priority below that of the load generator, which measures on the same CPU.
/// In production consumers have machines of their own.
fn lower_thread_priority() -> anyhow::Result<()> {
    set_nice(10)
}

fn set_nice(nice: i32) -> anyhow::Result<()> {
    rustix::process::setpriority_process(None, nice).context("lowering a priority")
}

/// Sends the files continuously, from a thread with the priority of the broker's transfer threads.
/// It returns the GB/s received.
fn spawn_sendfile_loop(files: Vec<PathBuf>, stop: &Arc<AtomicBool>) -> BackgroundThread<f64> {
    let stop = Arc::clone(stop);
    std::thread::spawn(move || {
        let consumer =
            std::thread::spawn(|| lower_thread_priority().and_then(|()| Ok(connect_sink()?)));
        let (socket, sink) = consumer.join().ok().context("the consumer panicked")??;
        unpin()?;
        set_nice(TRANSFER_NICE)?;
        let begun = Instant::now();
        for file in files.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
            send_files(&socket, std::slice::from_ref(file))?;
            page_cache::evict_files(std::slice::from_ref(file))?;
        }
        drop(socket);
        Ok(gb_per_second(sink.join().ok().context("the sink panicked")??, begun))
    })
}

/// Writes an index each second, as a log does that starts a new segment each second.
fn spawn_index_writer(path: PathBuf, bytes: u64, stop: &Arc<AtomicBool>) -> BackgroundThread<()> {
    let stop = Arc::clone(stop);
    std::thread::spawn(move || {
        unpin()?;
        set_nice(INDEX_NICE)?;
        let rows = vec![0x5a; bytes as usize];
        // Overwrite existing blocks, as the broker does.
        let mut index = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        while !stop.load(Ordering::Relaxed) {
            index.rewind()?;
            index.write_all(&rows)?;
            index.sync_data()?;
            std::thread::sleep(Duration::from_secs(1));
        }
        Ok(())
    })
}
