//! Distinguishes the host's stalls from RingMQ's: single messages, interleaved with a bare write
//! loop.
//!
//! A host that limits a virtual machine with a CPU quota also charges it for the threads of its
//! virtual disk, and for CPUs that poll before they sleep. It stops the machine when the quota is
//! spent, at the same point of each period. The bare loop runs on each CPU in turn: on the one that
//! does not get the disk's interrupts, it keeps both awake, as a broker and its client do. A thread
//! that only sleeps briefly in a loop shows whether the machine stalls at the same time as RingMQ.

use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::{CpuRole, pin_to};
use crate::rig::raw_disk::{self, FileBlockState};
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::BrokerTestbed;
use anyhow::anyhow;
use ringmq_bench::goals::GoalBenchmarkResults;
use ringmq_load::record::LatencyHistogram;
use ringmq_schema::produce::Flush;
use std::fs::File;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::time::{Duration, Instant};

const STALL_THRESHOLD: Duration = Duration::from_millis(2);
/// The default period of Linux's CPU quotas.
const QUOTA_PERIOD_MS: u128 = 100;
/// Stalls that end within a window of this length in each quota period count as periodic. By
/// chance, a tenth would.
const PERIODIC_STALL_WINDOW_MS: u128 = 10;
/// Sleep that makes the bare loop write about as often as RingMQ.
const SHORT_SLEEP: Duration = Duration::from_micros(40);
const FILE_BYTES: u64 = 64 << 20;

#[derive(Debug, clap::Args)]
pub struct StallsArgs {
    /// Turns of each side
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Seconds of each
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
}

#[repr(align(4096))]
struct AlignedPage([u8; 4096]);

/// Latencies and stalls of a loop's iterations.
#[derive(Default)]
struct StallRecorder {
    latencies: LatencyHistogram,
    stall_end_times: Vec<Instant>,
    elapsed: Duration,
}

impl StallRecorder {
    fn time_iterations(
        &mut self,
        duration: Duration,
        mut step: impl FnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        let mut last = started;
        while last < started + duration {
            step()?;
            let now = Instant::now();
            self.latencies.add((now - last).as_nanos() as u64, 1);
            self.stall_end_times.extend((now - last > STALL_THRESHOLD).then_some(now));
            last = now;
        }
        self.elapsed += last - started;
        Ok(())
    }

    /// Records the stalls of a thread that only sleeps on the client's CPU, while this thread runs
    /// `work`.
    fn measure_sleeper_during(
        &mut self,
        duration: Duration,
        work: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        std::thread::scope(|scope| {
            let napping = scope.spawn(|| {
                pin_to(CpuRole::Client).and_then(|()| self.time_iterations(duration, sleep_briefly))
            });
            work()?;
            napping.join().map_err(|_| anyhow!("the napping thread panicked"))?
        })
    }

    fn report(&self, what: &str, results: &mut GoalBenchmarkResults) {
        let ends =
            self.stall_end_times.iter().map(|end| (*end - self.stall_end_times[0]).as_millis());
        let shifted = |by| {
            ends.clone().filter(|ms| (ms + by) % QUOTA_PERIOD_MS < PERIODIC_STALL_WINDOW_MS).count()
        };
        let on_grid = (0..QUOTA_PERIOD_MS).map(shifted).max().unwrap_or(0);
        let mut show = |name, unit, value| {
            results.add(format!("{what}, {name}"), unit, value);
        };
        show("p99.9", "us", self.latencies.percentile_us(99.9));
        show("stalls", "1/s", ends.len() as f64 / self.elapsed.as_secs_f64());
        show("stalls on a grid of 100 ms", "1/s", on_grid as f64 / self.elapsed.as_secs_f64());
    }
}

fn sleep_briefly() -> anyhow::Result<()> {
    std::thread::sleep(SHORT_SLEEP);
    Ok(())
}

pub fn run(env: &BenchEnv, options: &StallsArgs) -> anyhow::Result<GoalBenchmarkResults> {
    // The broker polls as briefly as an unpinned broker, because the client joins it on its CPU.
    let bed = BrokerTestbed::start(env, &["--busy-poll-us=25".to_owned()])?;
    let duration = Duration::from_secs(options.seconds);
    let mut wire = bed.connect()?;
    let message = PrebuiltBatch::new(wire.create_topic("lone", 1)?, 0, 1, 1024);
    wire.measure_serial_sends(&message, Flush::Async, duration)?;
    let mut send = || wire.produce(&message, Flush::Async).and_then(|()| wire.discard_responses(1));

    let path = bed.dir().join("raw");
    raw_disk::create_file(&path, FILE_BYTES, FileBlockState::Recycled)?;
    let file = File::options().write(true).custom_flags(libc::O_DIRECT).open(path)?;
    let page = Box::new(AlignedPage([1; _]));
    let mut at = 0;
    let mut write = || {
        file.write_all_at(&page.0, at)?;
        at = (at + page.0.len() as u64) % FILE_BYTES;
        sleep_briefly()
    };

    let [mut ours, mut napping, mut ours_alone, mut bare_first, mut bare_second] =
        <[StallRecorder; 5]>::default();
    for _ in 0..options.rounds {
        pin_to(CpuRole::Client)?;
        env.sync_disk()?;
        napping.measure_sleeper_during(duration, || ours.time_iterations(duration, &mut send))?;
        pin_to(CpuRole::Broker)?;
        ours_alone.time_iterations(duration, &mut send)?;
        env.sync_disk()?;
        bare_first.time_iterations(duration, &mut write)?;
        pin_to(CpuRole::Client)?;
        env.sync_disk()?;
        bare_second.time_iterations(duration, &mut write)?;
    }
    let mut results = GoalBenchmarkResults::new("stalls");
    ours.report("ASYNC messages, two CPUs", &mut results);
    napping.report("a napping thread beside them", &mut results);
    ours_alone.report("ASYNC messages, first CPU", &mut results);
    bare_first.report("bare writes, first CPU", &mut results);
    bare_second.report("bare writes, second CPU", &mut results);
    Ok(results)
}
