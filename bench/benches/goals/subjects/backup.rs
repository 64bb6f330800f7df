//! `ringmq log copy --every` beside single durable sends, with a short log and a ten times longer
//! one. Intervals without a backup are interleaved: its process is stopped during them.

use crate::rig::bench_env::BenchEnv;
use crate::rig::process::{ChildGuard, memory_mib};
use crate::rig::requests::PrebuiltBatch;
use crate::rig::server;
use crate::rig::traffic::fill_queues;
use anyhow::{Context as _, ensure};
use ringmq_bench::goals::{GoalBenchmarkResults, median};
use ringmq_load::record::LatencyHistogram;
use ringmq_schema::produce::Flush;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Deserializer, Value};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

/// How much more time and memory a round may take with ten times the log.
const GROWTH_MAX: f64 = 1.25;

#[derive(Debug, clap::Args)]
pub struct BackupBenchArgs {
    /// MiB in the longer log; the store needs as much
    #[arg(long, default_value_t = 10240)]
    mib: u64,
    /// Turns of each side
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Length of a turn; one with a backup has one round of it
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Directory for the store; by default it shares the broker's disk
    #[arg(long)]
    store: Option<PathBuf>,
}

pub fn run(env: &BenchEnv, options: &BackupBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("backup");
    let dir = env.temp_dir()?;
    let store = tempfile::tempdir_in(options.store.as_deref().unwrap_or(dir.path()))?;
    let data = dir.path().join("data");
    let broker = server::BrokerLaunchOptions::new(&data).start()?;
    let connect = || broker.connect();
    let topic = connect()?.create_topic("bench", 1)?;
    let batches = [PrebuiltBatch::new(topic, 0, 100, 1024)];
    let message = PrebuiltBatch::new(topic, 0, 1, 1024);
    let interval = Duration::from_secs(options.seconds);
    let mut sides: [LatencyHistogram; 2] = Default::default();
    let mut times = Vec::new();
    let mut peaks = Vec::new();
    let mut worst: f64 = 0.0;
    for added_mib in [options.mib / 10, options.mib - options.mib / 10] {
        let count = (added_mib << 20) / batches[0].bytes.len() as u64;
        fill_queues(&mut connect()?, &batches, count, 16, Flush::Sync)?;
        let mut command = Command::new(server::build_and_locate_binary(server::CLI)?);
        command.args(["-q", "-o", "json", "log", "copy"]).arg(&data);
        command.arg(format!("file://{}", store.path().display()));
        ensure!(command.output()?.status.success(), "the first backup has failed");
        env.sync_disk()?;
        // With this period, a backup round is overdue when the process resumes, and no second one
        // is due in that interval.
        command.arg(format!("--every={}ms", options.seconds * 1500)).stdout(Stdio::piped());
        let mut backup = ChildGuard(command.spawn()?);
        let stdout = backup.0.stdout.take().context("a pipe")?;
        let mut points = Deserializer::from_reader(stdout).into_iter::<Value>();
        let mut next_point = || {
            let point = points.next().context("the backup has ended")??;
            let number = |key: &str| point["restore_point"][key].as_f64().unwrap_or(f64::NAN);
            anyhow::Ok(["log_bytes", "uploaded_bytes", "elapsed_ms"].map(number))
        };
        let [mut before, ..] = next_point()?;
        let mut client = connect()?;
        client.measure_serial_sends(&message, Flush::Sync, interval)?;
        let mut ms_per_mib = Vec::new();
        for _ in 0..options.rounds {
            for (side, signal) in sides.iter_mut().zip([Signal::STOP, Signal::CONT]) {
                kill_process(Pid::from_child(&backup.0), signal)?;
                side.merge(&client.measure_serial_sends(&message, Flush::Sync, interval)?);
            }
            let [log_bytes, uploaded, ms] = next_point()?;
            worst = worst.max(uploaded / (log_bytes - before));
            ms_per_mib.push(ms * f64::from(1 << 20) / (log_bytes - before));
            before = log_bytes;
        }
        results.add_rounds("ms for each new MiB", &ms_per_mib);
        times.push(median(&ms_per_mib));
        peaks.push(memory_mib(&backup.0.id().to_string(), "VmHWM")?);
    }
    results.add("uploaded for each new byte of log", "bytes", worst).at_most(1.2);
    for (what, unit, both) in [("time of a round", "ms/MiB", times), ("peak memory", "MiB", peaks)]
    {
        results.add(what, unit, both[1]).against("a tenth of the log", both[0]).at_most(GROWTH_MAX);
    }
    let [without, with] = sides.map(|side| side.percentile_us(99.0));
    results.add("p99 of durable sends", "us", with).against("no backup", without).at_most(1.5);
    Ok(results)
}
