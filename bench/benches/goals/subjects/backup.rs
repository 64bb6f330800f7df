//! `ringmq log copy --every` beside single durable sends, with a short log and a ten times longer one.
//! Turns without a backup are interleaved: its process is stopped during them.

use crate::rig::place::Place;
use crate::rig::process::{Owned, memory_mib};
use crate::rig::requests::Batch;
use crate::rig::server;
use crate::rig::traffic::fill_queues;
use crate::rig::wire::Wire;
use anyhow::{Context as _, ensure};
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_load::record::Latencies;
use ringmq_schema::produce::Flush;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Deserializer, Value};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

/// How much more time and memory a round may take with ten times the log.
const FLAT: f64 = 1.25;

#[derive(Debug, clap::Args)]
pub struct Options {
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

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("backup");
    let folder = place.folder()?;
    let store = tempfile::tempdir_in(options.store.as_deref().unwrap_or(folder.path()))?;
    let data = folder.path().join("data");
    let broker = server::Options::new(&data).start()?;
    let connect = || Wire::connect(broker.address("listen")?);
    let queue = (connect()?.create_topic("bench", 1)?, 0);
    let batches = [Batch::new(queue, 100, 1024)];
    let message = Batch::new(queue, 1, 1024);
    let turn = Duration::from_secs(options.seconds);
    let mut sides: [Latencies; 2] = Default::default();
    let mut times = Vec::new();
    let mut peaks = Vec::new();
    let mut worst: f64 = 0.0;
    for added_mib in [options.mib / 10, options.mib - options.mib / 10] {
        let count = (added_mib << 20) / batches[0].bytes.len() as u64;
        fill_queues(&mut connect()?, &batches, count, 16, Flush::Sync)?;
        let mut command = Command::new(server::binary(server::CLI)?);
        command.args(["-q", "-o", "json", "log", "copy"]).arg(&data);
        command.arg(format!("file://{}", store.path().display()));
        ensure!(command.output()?.status.success(), "the first backup has failed");
        place.settle()?;
        // A round is overdue when the process continues, and no second one is due in that turn.
        command.arg(format!("--every={}ms", options.seconds * 1500)).stdout(Stdio::piped());
        let mut backup = Owned(command.spawn()?);
        let stdout = backup.0.stdout.take().context("a pipe")?;
        let mut points = Deserializer::from_reader(stdout).into_iter::<Value>();
        let mut next_point = || {
            let point = points.next().context("the backup has ended")??;
            let number = |key: &str| point["restore_point"][key].as_f64().unwrap_or(f64::NAN);
            anyhow::Ok(["log_bytes", "uploaded_bytes", "elapsed_ms"].map(number))
        };
        let [mut before, ..] = next_point()?;
        let mut wire = connect()?;
        wire.one_by_one(&message, Flush::Sync, turn)?;
        let mut ms_per_mib = Vec::new();
        for _ in 0..options.rounds {
            for (side, signal) in sides.iter_mut().zip([Signal::STOP, Signal::CONT]) {
                kill_process(Pid::from_child(&backup.0), signal)?;
                side.merge(&wire.one_by_one(&message, Flush::Sync, turn)?);
            }
            let [log_bytes, uploaded, ms] = next_point()?;
            worst = worst.max(uploaded / (log_bytes - before));
            ms_per_mib.push(ms * f64::from(1 << 20) / (log_bytes - before));
            before = log_bytes;
        }
        results.note(rounds("ms for each new MiB", &ms_per_mib));
        times.push(median(&ms_per_mib));
        peaks.push(memory_mib(&backup.0.id().to_string(), "VmHWM")?);
    }
    results.figure("uploaded for each new byte of log", "bytes", worst, Goal::AtMost(1.2));
    for (what, unit, both) in [("time of a round", "ms/MiB", times), ("peak memory", "MiB", peaks)]
    {
        results.ratio(what, unit, (both[1], both[0]), "a tenth of the log", Goal::AtMost(FLAT));
    }
    let [without, with] = sides.map(|side| side.at_ns(99.0) as f64 / 1e3);
    results.ratio("p99 of durable sends", "us", (with, without), "no backup", Goal::AtMost(1.5));
    Ok(results)
}
