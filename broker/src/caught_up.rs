//! The file `caught-up`: up to when each shard's log has all that its replica set has acknowledged.
//!
//! A log alone does not tell an idle replica from one that is stopped or cut off, and a backup reads
//! only files. There is one line for each shard, with milliseconds since 1970; 0 means unknown.
//!
//! Invariants:
//! - no executor waits for the file, and nothing syncs it: a time that is lost was later than the
//!   one that stays;
//! - the broker never reads it.

use ringmq_core::ShardMetrics;
use ringmq_core::replicate::view::ShardReplicationView;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};

pub(crate) const FILE_NAME: &str = "caught-up";
const LINE_BYTES: usize = 21;
/// A master's time is this far ahead, so that it holds until the next one, a second later.
const MASTER_LEAD_MS: i64 = 1_500;

/// Writes the file, on a thread that ends when this is dropped.
#[derive(Debug)]
pub(crate) struct CaughtUpWriter(SyncSender<(u16, i64)>);

impl CaughtUpWriter {
    /// A broker works without the file, as on a full disk: its backups then seem older.
    pub(crate) fn start(data_dir: &Path, shards: u16) -> CaughtUpWriter {
        let (sender, times) = sync_channel::<(u16, i64)>(shards.into());
        let path = data_dir.join(FILE_NAME);
        let write = move || {
            let mut file = None;
            for (shard, time_ms) in times {
                let open = || File::options().write(true).create(true).truncate(false).open(&path);
                file = file.or_else(|| open().ok());
                let line = format!("{:020}\n", time_ms.max(0));
                let at = (usize::from(shard) * LINE_BYTES) as u64;
                let _ = file.as_ref().map(|file| file.write_all_at(line.as_bytes(), at));
            }
        };
        if let Err(error) = std::thread::Builder::new().name("ringmq-caught-up".into()).spawn(write)
        {
            tracing::warn!("backups cannot tell how old their data is: no thread: {error}");
        }
        CaughtUpWriter(sender)
    }

    /// Records the state of a shard. Executors call this each second.
    pub(crate) fn record(&self, shard: u16, view: &ShardReplicationView, metrics: &ShardMetrics) {
        if let Some(time_ms) = caught_up_ms(view, metrics, crate::control::wall_ms()) {
            // The queue is full while the disk hangs.
            let _ = self.0.try_send((shard, time_ms));
        }
    }
}

/// `None`: the previous time stays.
fn caught_up_ms(view: &ShardReplicationView, metrics: &ShardMetrics, now_ms: i64) -> Option<i64> {
    if view.is_master {
        return (!view.is_lease_expired).then_some(now_ms + MASTER_LEAD_MS);
    }
    // Its log may have been truncated since the previous time.
    if !view.has_caught_up {
        return Some(0);
    }
    (!metrics.is_in_doubt).then(|| now_ms.saturating_sub_unsigned(metrics.replica_lag_ms))
}

/// Reads the time of each shard; 0, or no entry, means unknown.
pub fn read_caught_up_ms(data_dir: &Path) -> Vec<u64> {
    let read = || -> Vec<u64> {
        let file = fs::read(data_dir.join(FILE_NAME)).unwrap_or_default();
        let parse = |line| std::str::from_utf8(line).ok()?.trim().parse().ok();
        file.as_chunks::<LINE_BYTES>().0.iter().map(|line| parse(line).unwrap_or(0)).collect()
    };
    // A read during a write can mix the digits of two times.
    read().into_iter().zip(read()).map(|(first, second)| first.min(second)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_master_with_a_lease_and_a_slave_that_has_caught_up_advance_their_time() {
        let master = ShardReplicationView { is_master: true, ..Default::default() };
        let cut_off = ShardReplicationView { is_lease_expired: true, ..master.clone() };
        let slave = ShardReplicationView { has_caught_up: true, ..Default::default() };
        let lagging = ShardMetrics { replica_lag_ms: 4_000, ..Default::default() };
        let paused = ShardMetrics { is_in_doubt: true, ..Default::default() };
        assert_eq!(caught_up_ms(&master, &lagging, 9_000), Some(9_000 + MASTER_LEAD_MS));
        assert_eq!(caught_up_ms(&cut_off, &lagging, 9_000), None);
        assert_eq!(caught_up_ms(&slave, &lagging, 9_000), Some(5_000));
        assert_eq!(caught_up_ms(&slave, &paused, 9_000), None);
        assert_eq!(caught_up_ms(&Default::default(), &lagging, 9_000), Some(0));
    }
}
