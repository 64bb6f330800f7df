//! The disk that is measured.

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
}
