//! Tells the host's stalls from RingMQ's: lone messages, in turns with a bare loop of writes.
//!
//! A host that limits a virtual machine with a CPU quota also charges it for the threads of its
//! virtual disk, and for CPUs that poll before they sleep. It stops the machine when the quota is
//! spent, at the same point of each period. The bare loop runs on each CPU in turn: on the one
//! that does not get the disk's interrupts, it keeps both awake, as a broker and its client do. A
//! thread that only naps shows whether the machine stalls at the same time as RingMQ.

use crate::rig::bed::Bed;
use crate::rig::cpus::{Side, stay_on};
use crate::rig::place::Place;
use crate::rig::raw::{self, Blocks};
use crate::rig::requests::Batch;
use anyhow::anyhow;
use ringmq_bench::goals::{Goal, Results};
use ringmq_load::record::Latencies;
use ringmq_schema::produce::Flush;
use std::fs::File;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::time::{Duration, Instant};

const STALL: Duration = Duration::from_millis(2);
/// The default period of Linux's CPU quotas.
const PERIOD_MS: u128 = 100;
/// Stalls that end within this part of the period are on its grid. By chance, a tenth would be.
const GRID_MS: u128 = 10;
/// With it, the bare loop writes about as often as RingMQ.
const NAP: Duration = Duration::from_micros(40);
const FILE_BYTES: u64 = 64 << 20;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Turns of each side
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Seconds of each
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
}

#[repr(align(4096))]
struct Page([u8; 4096]);

/// How long the steps of a loop took.
#[derive(Default)]
struct Watch {
    latencies: Latencies,
    stalls_ended: Vec<Instant>,
    watched: Duration,
}

impl Watch {
    fn repeat(
        &mut self,
        turn: Duration,
        mut step: impl FnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let begun = Instant::now();
        let mut last = begun;
        while last < begun + turn {
            step()?;
            let now = Instant::now();
            self.latencies.add((now - last).as_nanos() as u64, 1);
            self.stalls_ended.extend((now - last > STALL).then_some(now));
            last = now;
        }
        self.watched += last - begun;
        Ok(())
    }

    /// Watches a thread that only naps on the client's CPU, while this one works.
    fn nap_beside(
        &mut self,
        turn: Duration,
        work: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        std::thread::scope(|scope| {
            let napping =
                scope.spawn(|| stay_on(Side::Client).and_then(|()| self.repeat(turn, nap)));
            work()?;
            napping.join().map_err(|_| anyhow!("the napping thread panicked"))?
        })
    }

    fn report(&self, what: &str, results: &mut Results) {
        let ends = self.stalls_ended.iter().map(|end| (*end - self.stalls_ended[0]).as_millis());
        let shifted = |by| ends.clone().filter(|ms| (ms + by) % PERIOD_MS < GRID_MS).count();
        let on_grid = (0..PERIOD_MS).map(shifted).max().unwrap_or(0);
        let mut show =
            |name, unit, value| results.figure(format!("{what}, {name}"), unit, value, Goal::Shown);
        show("p99.9", "us", self.latencies.at_ns(99.9) as f64 / 1e3);
        show("stalls", "1/s", ends.len() as f64 / self.watched.as_secs_f64());
        show("stalls on a grid of 100 ms", "1/s", on_grid as f64 / self.watched.as_secs_f64());
    }
}

fn nap() -> anyhow::Result<()> {
    std::thread::sleep(NAP);
    Ok(())
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    // It polls as briefly as an unpinned broker, because the client joins it on its CPU.
    let bed = Bed::start(place, &["--busy-poll-us=25".to_owned()])?;
    let turn = Duration::from_secs(options.seconds);
    let mut wire = bed.wire()?;
    let message = Batch::new((wire.create_topic("lone", 1)?, 0), 1, 1024);
    wire.one_by_one(&message, Flush::Async, turn)?;
    let mut send = || wire.produce(&message, Flush::Async).and_then(|()| wire.answers(1));

    let path = bed.folder().join("raw");
    raw::make(&path, FILE_BYTES, Blocks::Recycled)?;
    let file = File::options().write(true).custom_flags(libc::O_DIRECT).open(path)?;
    let (page, mut at) = (Box::new(Page([1; _])), 0);
    let mut write = || {
        file.write_all_at(&page.0, at)?;
        at = (at + page.0.len() as u64) % FILE_BYTES;
        nap()
    };

    let [mut ours, mut napping, mut ours_alone, mut bare_first, mut bare_second] =
        <[Watch; 5]>::default();
    for _ in 0..options.rounds {
        stay_on(Side::Client)?;
        place.settle()?;
        napping.nap_beside(turn, || ours.repeat(turn, &mut send))?;
        stay_on(Side::Broker)?;
        ours_alone.repeat(turn, &mut send)?;
        place.settle()?;
        bare_first.repeat(turn, &mut write)?;
        stay_on(Side::Client)?;
        place.settle()?;
        bare_second.repeat(turn, &mut write)?;
    }
    let mut results = Results::new("stalls");
    ours.report("ASYNC messages, two CPUs", &mut results);
    napping.report("a napping thread beside them", &mut results);
    ours_alone.report("ASYNC messages, first CPU", &mut results);
    bare_first.report("bare writes, first CPU", &mut results);
    bare_second.report("bare writes, second CPU", &mut results);
    Ok(results)
}
