//! Free space above each disk's watermark, less what is promised to files that are being made.
//!
//! Invariant: a whole segment is made only if the free space then stays above the watermark, also
//! when several executors ask at the same time.

use super::names::failed;
use crate::config::BrokerConfig;
use ringmq_core::DiskError;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// The disks of a broker's shards.
#[derive(Debug)]
pub(crate) struct Rooms {
    disks: Vec<Room>,
    /// For each shard, the index of its disk.
    of_shard: Vec<usize>,
}

impl Rooms {
    /// Takes the folder of each shard, with the system's number of its disk.
    pub(crate) fn new(
        config: &BrokerConfig,
        shards: impl Iterator<Item = (PathBuf, u64)>,
    ) -> Rooms {
        let (mut disks, mut indexes) = (Vec::new(), BTreeMap::new());
        let of_shard = shards.map(|(folder, disk)| {
            *indexes.entry(disk).or_insert_with(|| {
                disks.push(Room::new(config, folder));
                disks.len() - 1
            })
        });
        Rooms { of_shard: of_shard.collect(), disks }
    }

    /// Returns the disk of a shard.
    pub(crate) fn of(&self, shard: u16) -> &Room {
        &self.disks[self.of_shard[usize::from(shard)]]
    }

    pub(crate) fn all(&self) -> &[Room] {
        &self.disks
    }

    /// Returns the size and the number of shards of the disk that has the least space for each.
    /// A disk of unknown size counts as large.
    pub(crate) fn tightest(&self) -> Option<(u64, u16)> {
        let sizes = self.with_shards().filter_map(|(room, shards)| {
            Some((room.look().ok().filter(|found| found.total > 0)?.total, shards))
        });
        sizes.min_by_key(|(total, shards)| total / u64::from(*shards))
    }

    /// Returns the bytes that fit until a disk is at its watermark, if all shards get the same.
    pub(crate) fn usable_bytes(&self) -> u64 {
        let of_a_shard = self.with_shards().map(|(room, shards)| {
            let Found { free, wanted, .. } = room.noted();
            free.saturating_sub(wanted) / u64::from(shards)
        });
        of_a_shard.min().unwrap_or(0).saturating_mul(self.of_shard.len() as u64)
    }

    /// Each disk with the number of its shards.
    fn with_shards(&self) -> impl Iterator<Item = (&Room, u16)> {
        let count = |index| self.of_shard.iter().filter(|of| **of == index).count() as u16;
        self.disks.iter().enumerate().map(move |(index, room)| (room, count(index)))
    }
}

/// The free space of one disk.
#[derive(Debug)]
pub(crate) struct Room {
    /// A folder on the disk.
    pub(crate) path: PathBuf,
    /// What [`Room::note`] found last.
    noted: Mutex<Found>,
    free_bytes: AtomicU64,
    free_percent: AtomicU64,
    /// Bytes of files that are being made, which the system may not count yet.
    promised: AtomicU64,
    /// A segment could not be made for lack of space, so nothing is kept for later.
    is_wanted: AtomicBool,
}

/// Space on the disk, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) total: u64,
    pub(crate) free: u64,
    /// The watermark: this much is to stay free.
    pub(crate) wanted: u64,
}

impl Found {
    pub(crate) fn has_room(&self) -> bool {
        self.free >= self.wanted
    }
}

/// Held while a file is being made.
#[derive(Debug)]
pub(crate) struct Promise<'a> {
    room: &'a Room,
    bytes: u64,
}

impl Drop for Promise<'_> {
    fn drop(&mut self) {
        self.room.promised.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Room {
    fn new(config: &BrokerConfig, path: PathBuf) -> Room {
        Room {
            path,
            noted: Mutex::default(),
            free_bytes: AtomicU64::new(config.disk_free_bytes.0),
            free_percent: AtomicU64::new(config.disk_free_percent.into()),
            promised: AtomicU64::new(0),
            is_wanted: AtomicBool::new(false),
        }
    }

    /// Moves the watermark.
    pub(crate) fn set(&self, config: &BrokerConfig) {
        self.free_bytes.store(config.disk_free_bytes.0, Ordering::Relaxed);
        self.free_percent.store(config.disk_free_percent.into(), Ordering::Relaxed);
    }

    /// Reads the free space for [`Room::noted`], and logs if it has crossed the watermark.
    pub(crate) fn note(&self) -> std::io::Result<Found> {
        let found = self.look()?;
        let before = std::mem::replace(
            &mut *self.noted.lock().unwrap_or_else(PoisonError::into_inner),
            found,
        );
        if before.has_room() != found.has_room() {
            tracing::warn!(
                free_mib = found.free >> 20,
                watermark_mib = found.wanted >> 20,
                room = found.has_room(),
                disk_of = %self.path.display(),
                "free disk space crossed the configured minimum"
            );
        }
        Ok(found)
    }

    /// Returns the space without asking the disk.
    pub(crate) fn noted(&self) -> Found {
        *self.noted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether retired segments may be kept for later.
    pub(crate) fn is_plenty(&self) -> bool {
        self.noted().has_room() && !self.is_wanted()
    }

    fn look(&self) -> std::io::Result<Found> {
        let found = rustix::fs::statvfs(&self.path)?;
        let total = found.f_blocks.saturating_mul(found.f_frsize);
        let percent = total / 100 * self.free_percent.load(Ordering::Relaxed);
        let free = match found.f_blocks {
            // This file system does not count its blocks, like ramfs.
            0 => u64::MAX / 2,
            _ => found.f_bavail.saturating_mul(found.f_frsize),
        };
        Ok(Found { total, free, wanted: self.free_bytes.load(Ordering::Relaxed).min(percent) })
    }

    /// Reserves space for a file of this many bytes. Returns an error if the free space would fall
    /// below the watermark.
    pub(crate) fn promise(&self, bytes: u64) -> Result<Promise<'_>, DiskError> {
        self.reserve(bytes, || self.is_wanted.store(true, Ordering::Relaxed))
    }

    fn reserve(&self, bytes: u64, if_full: impl FnOnce()) -> Result<Promise<'_>, DiskError> {
        let before = self.promised.fetch_add(bytes, Ordering::Relaxed);
        let promise = Promise { room: self, bytes };
        let operation = || format!("reserving space for a file of {} MiB", bytes >> 20);
        let Found { free, wanted, .. } = self.look().map_err(|error| failed(operation(), error))?;
        if free < wanted.saturating_add(before).saturating_add(bytes) {
            if_full();
            let (free, wanted) = (free >> 20, wanted >> 20);
            let reason = format!("{free} MiB are free, and the minimum free space is {wanted} MiB");
            return Err(failed(operation(), reason));
        }
        Ok(promise)
    }

    /// As [`Room::promise`], for a file that the broker can do without: it leaves as much again for segments.
    pub(crate) fn promise_optional(&self, bytes: u64) -> Result<Promise<'_>, DiskError> {
        self.reserve(2 * bytes, || ())
    }

    /// Whether a shard waits for space to make a segment.
    pub(crate) fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Relaxed)
    }

    /// A whole segment was made.
    pub(crate) fn was_found(&self) {
        self.is_wanted.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Bytes;

    #[test]
    fn the_disk_with_the_least_space_for_each_shard_limits_the_broker() {
        let shards = [0, 0, 1].into_iter().map(|disk| (PathBuf::new(), disk));
        let rooms = Rooms::new(&BrokerConfig::default(), shards);
        for (room, free) in rooms.all().iter().zip([110, 80]) {
            *room.noted.lock().unwrap() = Found { total: 200, free, wanted: 10 };
        }
        assert_eq!(rooms.usable_bytes(), 150);
    }

    #[test]
    fn nothing_is_promised_below_the_watermark_or_twice() {
        let folder = tempfile::tempdir().unwrap();
        let config = BrokerConfig { disk_free_bytes: Bytes(4096), ..BrokerConfig::default() };
        let room = Room::new(&config, folder.path().to_owned());
        let found = room.look().unwrap();
        assert_eq!(found.wanted, 4096);
        let most = found.free / 4 * 3;
        let first = room.promise(most).unwrap();
        let error = room.promise(most).unwrap_err().to_string();
        assert!(error.contains("the minimum free space is") && room.is_wanted(), "{error}");
        drop(first);
        drop(room.promise(most).unwrap());
        assert_eq!(room.promised.load(Ordering::Relaxed), 0);
        let strict = Room { free_bytes: u64::MAX.into(), free_percent: 99.into(), ..room };
        assert!(strict.promise(found.free / 10).is_err());
    }
}
