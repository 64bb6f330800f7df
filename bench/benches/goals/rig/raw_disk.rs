//! The raw disk: sequential O_DIRECT writes by io_uring, as the broker's log.

use super::cpus::executor_on_broker_cpu;
use anyhow::{Context as _, anyhow};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use glommio::io::{DmaBuffer, DmaFile, OpenOptions};
use std::collections::VecDeque;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Writes that are not durable by themselves are synced as often as the broker's log: after this
/// time, and after this many bytes, which are a segment.
pub const SYNC_INTERVAL: Duration = Duration::from_millis(500);
const SYNC_BYTES: usize = 256 << 20;

/// Size of the buffers that writes rotate through, besides those in flight: as much as the broker's
/// tail cache.
const BUFFER_POOL_BYTES: usize = 64 << 20;

/// The state of a file's disk blocks before the measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileBlockState {
    /// Allocated, never written.
    Fresh,
    /// Written before.
    Recycled,
}

/// How a file is written.
#[derive(Debug, Clone, Copy)]
pub struct WritePattern {
    pub write_bytes: usize,
    pub queue_depth: usize,
    pub durable: bool,
}

/// Creates a file, preallocated to its full length.
pub fn create_file(path: &Path, bytes: u64, blocks: FileBlockState) -> anyhow::Result<()> {
    let mut file = File::create(path).with_context(|| format!("making {}", path.display()))?;
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)
        .context("allocating the file")?;
    if blocks == FileBlockState::Recycled {
        let chunk = vec![0x5a; 1 << 20];
        for _ in 0..bytes >> 20 {
            file.write_all(&chunk).context("writing the file's blocks")?;
        }
    }
    file.sync_all().context("syncing the file")?;
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    Ok(())
}

/// Opens a file that [`create_file`] created.
pub async fn open(path: &Path, durable: bool) -> anyhow::Result<DmaFile> {
    prime_glommio_device_probe(path).await?;
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    if durable {
        options.custom_flags(libc::O_DSYNC);
    }
    options.dma_open(path).await.map_err(|error| anyhow!("opening {}: {error}", path.display()))
}

/// Opens a written file first: glommio detects the capabilities of a device by the first file
/// opened on it, and misjudges a file without written blocks.
async fn prime_glommio_device_probe(beside: &Path) -> anyhow::Result<()> {
    let path = beside.with_extension("probe");
    std::fs::write(&path, [1; 4096])?;
    let opened = OpenOptions::new().read(true).write(true).dma_open(&path).await;
    let file = opened.map_err(|error| anyhow!("opening the probe file: {error}"))?;
    file.close().await.map_err(|error| anyhow!("closing the probe file: {error}"))?;
    Ok(std::fs::remove_file(&path)?)
}

/// Writes `bytes` to a file that [`create_file`] created, on the broker's CPU. Returns bytes per
/// second.
pub fn measure_on_broker_cpu(
    path: PathBuf,
    bytes: u64,
    pattern: WritePattern,
    busy_poll: Duration,
) -> anyhow::Result<f64> {
    // An executor pins its thread.
    let writing = std::thread::spawn(move || {
        executor_on_broker_cpu(busy_poll)?.run(async {
            let mut writer = RawDiskWriter::open(&path, pattern).await?;
            let rate = writer.measure_write_bytes_per_second(bytes).await?;
            writer.close().await.map(|()| rate)
        })
    });
    writing.join().ok().context("writing to the raw disk panicked")?
}

/// Writes a file sequentially, wrapping around at its end.
pub struct RawDiskWriter {
    file: Rc<DmaFile>,
    file_bytes: u64,
    position: u64,
    pattern: WritePattern,
    spare_buffers: VecDeque<Rc<DmaBuffer>>,
}

impl RawDiskWriter {
    /// Opens a file that [`create_file`] created.
    pub async fn open(path: &Path, pattern: WritePattern) -> anyhow::Result<RawDiskWriter> {
        let file = Rc::new(open(path, pattern.durable).await?);
        // Rotate through more buffers than fit into the CPU caches: a broker does not write the
        // same bytes twice, and a disk emulated in software reads them.
        let buffers = pattern.queue_depth + BUFFER_POOL_BYTES / pattern.write_bytes;
        let buffer = |number| {
            let mut buffer = glommio::allocate_dma_buffer_global(pattern.write_bytes);
            buffer.as_bytes_mut().fill(number as u8);
            Rc::new(buffer)
        };
        let bytes = std::fs::metadata(path)?.len();
        Ok(RawDiskWriter {
            file,
            file_bytes: bytes,
            position: 0,
            pattern,
            spare_buffers: (0..buffers).map(buffer).collect(),
        })
    }

    /// Writes the next `bytes`. Returns bytes per second until all of them were durable.
    pub async fn measure_write_bytes_per_second(&mut self, bytes: u64) -> anyhow::Result<f64> {
        let mut in_flight = FuturesUnordered::new();
        let mut left = bytes / self.pattern.write_bytes as u64;
        let begun = Instant::now();
        let mut is_syncing = false;
        let mut unsynced = 0;
        let mut synced = begun;
        while left > 0 || !in_flight.is_empty() {
            while left > 0
                && in_flight.len() < self.pattern.queue_depth + usize::from(is_syncing)
                && let Some(buffer) = self.spare_buffers.pop_front()
            {
                left -= 1;
                in_flight.push(write_or_sync(&self.file, Some(buffer), self.position));
                self.position = (self.position + self.pattern.write_bytes as u64) % self.file_bytes;
            }
            let is_due =
                unsynced >= SYNC_BYTES || unsynced > 0 && synced.elapsed() >= SYNC_INTERVAL;
            if is_due && !is_syncing {
                in_flight.push(write_or_sync(&self.file, None, 0));
                (is_syncing, unsynced) = (true, 0);
            }
            match in_flight.next().await.transpose()?.flatten() {
                Some(buffer) => {
                    self.spare_buffers.push_back(buffer);
                    unsynced += if self.pattern.durable { 0 } else { self.pattern.write_bytes };
                }
                None => (is_syncing, synced) = (false, Instant::now()),
            }
        }
        if unsynced > 0 {
            write_or_sync(&self.file, None, 0).await?;
        }
        Ok(bytes as f64 / begun.elapsed().as_secs_f64())
    }

    pub async fn close(self) -> anyhow::Result<()> {
        let closed = self.file.close_rc().await;
        closed.map(|_| ()).map_err(|error| anyhow!("closing the raw file: {error}"))
    }
}

/// Writes a buffer and returns it, or syncs.
async fn write_or_sync(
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
