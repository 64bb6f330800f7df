//! The disk that is measured, and the turns that the sides take on it.

use anyhow::Context as _;
use clap::Args;
use std::fs::File;
use std::path::PathBuf;

/// The folder for data.
#[derive(Debug, Args)]
pub struct BenchEnv {
    /// Folder on the disk to measure; a temporary one is made in it
    #[arg(long, global = true, default_value = env!("CARGO_TARGET_TMPDIR"))]
    pub dir: PathBuf,
}

impl BenchEnv {
    /// Creates a temporary directory on the measured disk, which is removed on drop.
    pub fn temp_dir(&self) -> anyhow::Result<tempfile::TempDir> {
        let created = tempfile::Builder::new().prefix("ringmq-bench-").tempdir_in(&self.dir);
        created.with_context(|| format!("making a folder in {}", self.dir.display()))
    }

    /// Flushes the measured file system. Call it before each measurement: a disk may accept a burst
    /// above its sustained rate, and the next measurement would pay for the previous one.
    pub fn sync_disk(&self) -> anyhow::Result<()> {
        let dir = File::open(&self.dir).context("opening the folder that is measured")?;
        rustix::fs::syncfs(dir).context("syncing the disk")
    }

    /// Calls `measure(side, round)` for each side in turn. Another side begins each round, and an
    /// additional first round warms up. Returns the values of the rounds, by side and metric.
    pub fn interleave<const SIDES: usize, const METRICS: usize>(
        &self,
        rounds: usize,
        mut measure: impl FnMut(usize, usize) -> anyhow::Result<[f64; METRICS]>,
    ) -> anyhow::Result<[[Vec<f64>; METRICS]; SIDES]> {
        let mut all = [const { [const { Vec::<f64>::new() }; METRICS] }; SIDES];
        for round in 0..=rounds {
            for side in (0..SIDES).map(|turn| (round + turn) % SIDES) {
                self.sync_disk()?;
                let values = measure(side, round)?;
                if round > 0 {
                    all[side].iter_mut().zip(values).for_each(|(all, value)| all.push(value));
                }
            }
        }
        Ok(all)
    }
}
