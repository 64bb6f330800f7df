//! The raw disk, through the same path as the broker's log: O_DIRECT and io_uring by glommio.
//!
//! All blocks of a probe file are written before it is measured: extending a file costs a journal
//! commit for each write, which is not part of the measurement. glommio also classifies a device by
//! the first file that is opened on it, and gets it wrong with an empty one. Files are removed with
//! their probe, also after errors.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use glommio::io::{DmaFile, OpenOptions};
use glommio::{LocalExecutorBuilder, Placement};

use super::loopback::{connect_sink, nanoseconds};
use super::probe_thread::{ProbeThread, ProbeThreadChannels};
use super::results::Throughput;
use crate::record::LatencyHistogram;

const DURABLE_WRITE_BYTES: usize = 4 << 10;
const DURABLE_FILE_BYTES: u64 = 64 << 20;
const SEQUENTIAL_WRITE_BYTES: usize = 1 << 20;
const SEQUENTIAL_FILE_BYTES: u64 = 256 << 20;
const SEQUENTIAL_DEPTH: usize = 4;
const TRANSFER_FILE_BYTES: u64 = 128 << 20;
/// Bytes of one call, as in the broker's transfer threads.
const TRANSFER_BYTES: usize = 1 << 20;

/// A file that is removed when this is dropped.
#[derive(Debug)]
struct ProbeFile {
    path: PathBuf,
}

impl ProbeFile {
    /// Writes every block of a new file of `bytes` in `directory`.
    fn create(directory: &Path, name: &str, bytes: u64) -> anyhow::Result<ProbeFile> {
        fs::create_dir_all(directory)
            .with_context(|| format!("making the directory {}", directory.display()))?;
        let path = directory.join(format!(".ringmq-bench-{name}-{}", std::process::id()));
        let probe = ProbeFile { path };
        let failed = || format!("writing the probe file {}", probe.path.display());
        let mut file = File::create_new(&probe.path).with_context(failed)?;
        let chunk = vec![0x5a; 1 << 20];
        for _ in 0..bytes / chunk.len() as u64 {
            file.write_all(&chunk).with_context(failed)?;
        }
        file.sync_all().with_context(failed)?;
        Ok(probe)
    }
}

impl Drop for ProbeFile {
    fn drop(&mut self) {
        // Nothing can be done about a failure here; the file's name identifies its owner.
        let _ = fs::remove_file(&self.path);
    }
}

/// 4 KiB durable writes over written blocks, one at a time, on a thread of their own.
#[derive(Debug)]
pub struct DurableWriteProbe(ProbeThread<LatencyHistogram>);

impl DurableWriteProbe {
    /// Creates and opens the probe file.
    pub fn start(directory: &Path) -> anyhow::Result<DurableWriteProbe> {
        let probe = ProbeFile::create(directory, "durable", DURABLE_FILE_BYTES)?;
        let writes = measure_file(probe, libc::O_DSYNC, async |file, requests| {
            durable_writes(file, requests).await
        })?;
        Ok(DurableWriteProbe(writes))
    }

    /// Writes for `duration`.
    pub fn measure(&mut self, duration: Duration) -> anyhow::Result<()> {
        self.0.measure(duration)
    }

    /// Removes the file and returns all samples.
    pub fn finish(self) -> anyhow::Result<LatencyHistogram> {
        self.0.finish()
    }
}

const DISK_UNUSABLE: &str = "the raw disk cannot be measured: io_uring or O_DIRECT is refused here (a \
    container's seccomp profile, kernel.io_uring_disabled, or tmpfs); give another --dir or allow it";

async fn durable_writes(
    file: &DmaFile,
    requests: &ProbeThreadChannels,
) -> anyhow::Result<LatencyHistogram> {
    let mut latencies = LatencyHistogram::default();
    let mut position = 0;
    // The executor has nothing else to do, so it may block here between slices.
    while let Some(duration) = requests.next_slice_duration() {
        let mut sent = Instant::now();
        let end = sent + duration;
        while sent < end {
            let mut buffer = file.alloc_dma_buffer(DURABLE_WRITE_BYTES);
            buffer.as_bytes_mut().fill(position as u8);
            file.write_at(buffer, position)
                .await
                .map_err(|error| anyhow!("writing 4 KiB durably: {error}"))?;
            let done = Instant::now();
            latencies.add(nanoseconds(done - sent), 1);
            sent = done;
            position = (position + DURABLE_WRITE_BYTES as u64) % DURABLE_FILE_BYTES;
        }
        requests.report_slice_done();
    }
    Ok(latencies)
}

/// 1 MiB writes over written blocks, four in flight, on a thread of their own.
#[derive(Debug)]
pub(super) struct SequentialWriteProbe(ProbeThread<Throughput>);

impl SequentialWriteProbe {
    /// Creates and opens the probe file.
    pub(super) fn start(directory: &Path) -> anyhow::Result<SequentialWriteProbe> {
        let probe = ProbeFile::create(directory, "sequential", SEQUENTIAL_FILE_BYTES)?;
        let writes = measure_file(probe, 0, async |file, requests| {
            let mut throughput = Throughput::default();
            // The executor has nothing else to do, so it may block here between slices.
            while let Some(duration) = requests.next_slice_duration() {
                sequential_writes(file, duration, &mut throughput).await?;
                requests.report_slice_done();
            }
            Ok(throughput)
        })?;
        Ok(SequentialWriteProbe(writes))
    }

    /// Writes for `duration`.
    pub(super) fn measure(&mut self, duration: Duration) -> anyhow::Result<()> {
        self.0.measure(duration)
    }

    /// Removes the file and returns the throughput.
    pub(super) fn finish(self) -> anyhow::Result<Throughput> {
        self.0.finish()
    }
}

async fn sequential_writes(
    file: &DmaFile,
    duration: Duration,
    throughput: &mut Throughput,
) -> anyhow::Result<()> {
    let mut in_flight = FuturesUnordered::new();
    let mut position = 0;
    let mut written = 0u64;
    let start = Instant::now();
    loop {
        // At least one write: on a busy machine a short slice may be over before it begins.
        while in_flight.len() < SEQUENTIAL_DEPTH && (position == 0 || start.elapsed() < duration) {
            // In huge pages, like the broker's blocks.
            let mut buffer = glommio::allocate_dma_buffer_global(SEQUENTIAL_WRITE_BYTES);
            buffer.as_bytes_mut()[0] = position as u8;
            in_flight.push(file.write_at(buffer, position));
            position = (position + SEQUENTIAL_WRITE_BYTES as u64) % SEQUENTIAL_FILE_BYTES;
        }
        let Some(result) = in_flight.next().await else { break };
        written += result.map_err(|error| anyhow!("writing 1 MiB: {error}"))? as u64;
    }
    throughput.add(written, start.elapsed());
    Ok(())
}

/// Measures `sendfile` from an uncached file to a socket: the upper bound for catch-up reads from
/// disk.
#[derive(Debug)]
pub(super) struct SendfileProbe {
    probe: ProbeFile,
    throughput: Throughput,
}

impl SendfileProbe {
    /// Creates the probe file.
    pub(super) fn start(directory: &Path) -> anyhow::Result<SendfileProbe> {
        let probe = ProbeFile::create(directory, "transfer", TRANSFER_FILE_BYTES)?;
        Ok(SendfileProbe { probe, throughput: Throughput::default() })
    }

    /// Sends the file repeatedly for `duration`.
    pub(super) fn measure(&mut self, duration: Duration) -> anyhow::Result<()> {
        let (near, sink) = connect_sink().context("starting a sink")?;
        let file = File::open(&self.probe.path).context("opening the probe file")?;
        let until = Instant::now() + duration;
        let mut sent = 0;
        let mut elapsed = Duration::ZERO;
        // At least one call: on a busy machine a short slice may be over before it begins.
        while sent == 0 || Instant::now() < until {
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)
                .context("dropping the probe file from memory")?;
            // Taking the file out of the cache does not count.
            let start = Instant::now();
            let mut offset = 0;
            while offset < TRANSFER_FILE_BYTES && (offset == 0 || Instant::now() < until) {
                let bytes = rustix::fs::sendfile(&near, &file, Some(&mut offset), TRANSFER_BYTES);
                match bytes.context("sendfile")? {
                    0 => bail!("the probe file is shorter than it was written"),
                    bytes => sent += bytes as u64,
                }
            }
            elapsed += start.elapsed();
        }
        drop(near);
        sink.join().map_err(|_| anyhow!("the sink panicked"))??;
        self.throughput.add(sent, elapsed);
        Ok(())
    }

    /// Removes the file and returns the throughput.
    pub(super) fn finish(self) -> Throughput {
        self.throughput
    }
}

async fn open(path: &Path, flags: i32) -> anyhow::Result<DmaFile> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(flags)
        .dma_open(path)
        .await
        .map_err(|error| anyhow!("opening the probe file {}: {error}", path.display()))
}

/// Measures a file in another thread, with its own executor. glommio panics if io_uring is refused;
/// the panic becomes an error of that thread.
fn measure_file<T: Send + 'static>(
    probe: ProbeFile,
    flags: i32,
    work: impl AsyncFnOnce(&DmaFile, &ProbeThreadChannels) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<ProbeThread<T>> {
    let slices = ProbeThread::start("raw-disk", DISK_UNUSABLE, move |requests| {
        let executor = LocalExecutorBuilder::new(Placement::Unbound)
            .make()
            .map_err(|error| anyhow!("{DISK_UNUSABLE} ({error})"))?;
        executor.run(async move {
            let file = open(&probe.path, flags).await?;
            let result = work(&file, &requests).await;
            file.close().await.map_err(|error| anyhow!("closing the probe file: {error}"))?;
            drop(probe);
            result
        })
    })?;
    Ok(slices)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durable_writes_are_measured_in_slices_and_leave_nothing() {
        // The build directory is on a real disk; /tmp need not be.
        let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let mut probe = DurableWriteProbe::start(directory.path()).unwrap();
        probe.measure(Duration::from_millis(20)).unwrap();
        probe.measure(Duration::from_millis(20)).unwrap();
        let latencies = probe.finish().unwrap();
        assert!(latencies.count() >= 2, "one in each slice, however busy the machine");
        assert!(latencies.percentile_ns(50.0) > 1_000);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn sequential_writes_and_transfers_give_rates() {
        let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let mut writes = SequentialWriteProbe::start(directory.path()).unwrap();
        writes.measure(Duration::from_millis(20)).unwrap();
        writes.measure(Duration::from_millis(20)).unwrap();
        assert!(writes.finish().unwrap().bytes_per_second() > 1e6);
        let mut transfers = SendfileProbe::start(directory.path()).unwrap();
        transfers.measure(Duration::from_millis(20)).unwrap();
        assert!(transfers.finish().bytes_per_second() > 1e6);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_directory_that_cannot_be_written_is_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = DurableWriteProbe::start(file.path()).unwrap_err();
        assert!(format!("{error:#}").contains(&file.path().display().to_string()), "{error:#}");
    }
}
