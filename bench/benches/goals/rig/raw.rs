//! The raw disk: sequential O_DIRECT writes by io_uring, as the broker's log.

use anyhow::{Context as _, anyhow};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use glommio::io::{DmaBuffer, DmaFile, OpenOptions};
use std::collections::VecDeque;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Writes that are not durable by themselves are synced as often as the broker's log: after this
/// time, and after this many bytes, which are a segment.
pub const SYNC_TIME: Duration = Duration::from_millis(500);
const SYNC_BYTES: usize = 256 << 20;

/// Memory that writes take turns in, besides those in flight: as much as the broker's tail cache.
const MEMORY_BYTES: usize = 64 << 20;

/// The blocks of a file before it is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocks {
    /// Allocated, never written.
    Fresh,
    /// Written before.
    Recycled,
}

/// How a file is written.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    pub write_bytes: usize,
    pub depth: usize,
    pub durable: bool,
}

/// Makes a file of its whole length.
pub fn make(path: &Path, bytes: u64, blocks: Blocks) -> anyhow::Result<()> {
    let mut file = File::create(path).with_context(|| format!("making {}", path.display()))?;
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)
        .context("allocating the file")?;
    if blocks == Blocks::Recycled {
        let chunk = vec![0x5a; 1 << 20];
        for _ in 0..bytes >> 20 {
            file.write_all(&chunk).context("writing the file's blocks")?;
        }
    }
    file.sync_all().context("syncing the file")?;
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    Ok(())
}

/// Opens a file that [`make`] made.
pub async fn open(path: &Path, durable: bool) -> anyhow::Result<DmaFile> {
    judge_by_written_file(path).await?;
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    if durable {
        options.custom_flags(libc::O_DSYNC);
    }
    options.dma_open(path).await.map_err(|error| anyhow!("opening {}: {error}", path.display()))
}

/// glommio judges a device by the first file opened on it, and misjudges a file without written
/// blocks.
async fn judge_by_written_file(beside: &Path) -> anyhow::Result<()> {
    let path = beside.with_extension("probe");
    std::fs::write(&path, [1; 4096])?;
    let opened = OpenOptions::new().read(true).write(true).dma_open(&path).await;
    let file = opened.map_err(|error| anyhow!("opening the probe file: {error}"))?;
    file.close().await.map_err(|error| anyhow!("closing the probe file: {error}"))?;
    Ok(std::fs::remove_file(&path)?)
}

/// Writes a file from front to back, again and again.
pub struct Writer {
    file: Rc<DmaFile>,
    bytes: u64,
    position: u64,
    plan: Plan,
    spare: VecDeque<Rc<DmaBuffer>>,
}

impl Writer {
    /// Opens a file that [`make`] made.
    pub async fn open(path: &Path, plan: Plan) -> anyhow::Result<Writer> {
        let file = Rc::new(open(path, plan.durable).await?);
        // More buffers than fit into the caches, in turn: a broker does not write the same bytes
        // twice, and a disk that is a program reads them.
        let buffers = plan.depth + MEMORY_BYTES / plan.write_bytes;
        let buffer = |number| {
            let mut buffer = glommio::allocate_dma_buffer_global(plan.write_bytes);
            buffer.as_bytes_mut().fill(number as u8);
            Rc::new(buffer)
        };
        let bytes = std::fs::metadata(path)?.len();
        Ok(Writer { file, bytes, position: 0, plan, spare: (0..buffers).map(buffer).collect() })
    }

    /// Writes the next `bytes`. Returns bytes per second until all of them were durable.
    pub async fn write(&mut self, bytes: u64) -> anyhow::Result<f64> {
        let mut in_flight = FuturesUnordered::new();
        let mut left = bytes / self.plan.write_bytes as u64;
        let begun = Instant::now();
        let (mut is_syncing, mut unsynced, mut synced) = (false, 0, begun);
        while left > 0 || !in_flight.is_empty() {
            while left > 0
                && in_flight.len() < self.plan.depth + usize::from(is_syncing)
                && let Some(buffer) = self.spare.pop_front()
            {
                left -= 1;
                in_flight.push(run(&self.file, Some(buffer), self.position));
                self.position = (self.position + self.plan.write_bytes as u64) % self.bytes;
            }
            let is_due = unsynced >= SYNC_BYTES || unsynced > 0 && synced.elapsed() >= SYNC_TIME;
            if is_due && !is_syncing {
                in_flight.push(run(&self.file, None, 0));
                (is_syncing, unsynced) = (true, 0);
            }
            match in_flight.next().await.transpose()?.flatten() {
                Some(buffer) => {
                    self.spare.push_back(buffer);
                    unsynced += if self.plan.durable { 0 } else { self.plan.write_bytes };
                }
                None => (is_syncing, synced) = (false, Instant::now()),
            }
        }
        if unsynced > 0 {
            run(&self.file, None, 0).await?;
        }
        Ok(bytes as f64 / begun.elapsed().as_secs_f64())
    }

    pub async fn close(self) -> anyhow::Result<()> {
        let closed = self.file.close_rc().await;
        closed.map(|_| ()).map_err(|error| anyhow!("closing the raw file: {error}"))
    }
}

/// Writes a buffer and returns it, or syncs.
async fn run(
    file: &Rc<DmaFile>,
    buffer: Option<Rc<DmaBuffer>>,
    at: u64,
) -> anyhow::Result<Option<Rc<DmaBuffer>>> {
    match &buffer {
        Some(buffer) => file.write_rc_at(Rc::clone(buffer), at).await.map(drop),
        None => file.fdatasync().await,
    }
    .map_err(|error| anyhow!("the raw file: {error}"))?;
    Ok(buffer)
}
