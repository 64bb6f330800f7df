//! How long this name server's disk takes for a durable write.
//!
//! An idle controller writes nothing, so a probe measures it. A slow disk is then known before a
//! failover depends on it. Only a disk that is slow in all recent probes counts as slow.

use super::node::Controller;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of probes that are remembered.
const RECENT_PROBES: usize = 4;
/// A probe that has lasted this long is reported before it ends.
const HANG_TIME: Duration = Duration::from_secs(10);
/// A voter waits for two writes of the winner, and the shortest wait is half of the timeout.
const WRITES_PER_TIMEOUT: u32 = 4;

/// The results of the recent probes.
#[derive(Debug, Default)]
pub(super) struct DiskLatency {
    recent: [Duration; RECENT_PROBES],
    /// When the probe in flight began.
    started: Option<Instant>,
    error: Option<String>,
}

impl DiskLatency {
    fn record(&mut self, result: io::Result<Duration>) {
        self.started = None;
        self.error = result.as_ref().err().map(io::Error::to_string);
        self.recent.rotate_left(1);
        self.recent[RECENT_PROBES - 1] = result.unwrap_or_default();
    }

    fn write_time(&self) -> Duration {
        self.recent.into_iter().min().unwrap_or_default()
    }

    /// Returns the timeout that an election needs with this disk.
    pub(super) fn needed_timeout(&self) -> Duration {
        self.write_time() * WRITES_PER_TIMEOUT
    }

    /// What is wrong with the disk.
    pub(super) fn warning(&self, election_timeout: Duration) -> Option<String> {
        if let Some(error) = &self.error {
            return Some(format!("it cannot write to its disk: {error}"));
        }
        let hung = self.started.map(|at| at.elapsed()).filter(|waited| *waited > HANG_TIME);
        let write_time = hung.unwrap_or_else(|| self.write_time());
        (write_time >= election_timeout / 3).then(|| {
            format!(
                "its disk takes {} ms for a write, which slows failovers",
                write_time.as_millis()
            )
        })
    }
}

/// Overwrites one byte. Like a write to the log, that changes no size.
fn time_durable_write(directory: &Path) -> io::Result<Duration> {
    let path = directory.join("probe");
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    let started = Instant::now();
    file.write_all(b"\n")?;
    file.sync_data()?;
    Ok(started.elapsed())
}

impl Controller {
    /// Probes the disk of this data directory continuously.
    pub(super) async fn watch_disk(self: Arc<Controller>, directory: PathBuf) {
        loop {
            sleep(PROBE_INTERVAL).await;
            self.health().disk.started = Some(Instant::now());
            let directory = directory.clone();
            let probe = spawn_blocking(move || time_durable_write(&directory)).await;
            self.health().disk.record(probe.unwrap_or_else(|error| Err(io::Error::other(error))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(600);

    fn after_probes(times_ms: &[u64]) -> DiskLatency {
        let mut disk = DiskLatency::default();
        times_ms.iter().for_each(|ms| disk.record(Ok(Duration::from_millis(*ms))));
        disk
    }

    #[test]
    fn a_disk_that_stays_slow_is_named_and_lengthens_the_timeout() {
        let disk = after_probes(&[1, 400, 900, 400, 500]);
        assert!(disk.warning(TIMEOUT).unwrap().contains("its disk takes 400 ms"));
        assert_eq!(disk.needed_timeout(), Duration::from_millis(1_600));
    }

    #[test]
    fn a_disk_that_stalls_or_has_recovered_is_not_slow() {
        for times_ms in [&[5_000, 5_000, 5_000][..], &[400, 400, 400, 400, 1]] {
            let disk = after_probes(times_ms);
            assert_eq!(disk.warning(TIMEOUT), None);
            assert!(disk.needed_timeout() < TIMEOUT);
        }
    }

    #[test]
    fn a_failed_probe_is_named_until_one_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk = DiskLatency::default();
        disk.record(time_durable_write(&dir.path().join("missing")));
        assert!(disk.warning(TIMEOUT).unwrap().contains("cannot write to its disk"));
        disk.record(time_durable_write(dir.path()));
        assert_eq!(disk.warning(TIMEOUT), None);
    }
}
