//! Tracks each disk's free space above the configured minimum, less what is reserved for files
//! being created.
//!
//! Invariant: a full-size segment is created only if the minimum free space remains, even when
//! several executors reserve space concurrently.

use super::names::disk_error;
use crate::config::BrokerConfig;
use ringmq_core::DiskError;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// Tracks the free space of all disks that hold a broker's shards.
#[derive(Debug)]
pub(crate) struct FreeSpaceByDisk {
    disks: Vec<FreeSpaceTracker>,
    /// For each shard, the index of its disk.
    disk_of_shard: Vec<usize>,
}

impl FreeSpaceByDisk {
    /// `shards` yields the directory of each shard and the device ID of its disk.
    pub(crate) fn new(
        config: &BrokerConfig,
        shards: impl Iterator<Item = (PathBuf, u64)>,
    ) -> FreeSpaceByDisk {
        let mut disks = Vec::new();
        let mut indexes = BTreeMap::new();
        let of_shard = shards.map(|(dir, disk)| {
            *indexes.entry(disk).or_insert_with(|| {
                disks.push(FreeSpaceTracker::new(config, dir));
                disks.len() - 1
            })
        });
        FreeSpaceByDisk { disk_of_shard: of_shard.collect(), disks }
    }

    /// Returns the tracker of a shard's disk.
    pub(crate) fn for_shard(&self, shard: u16) -> &FreeSpaceTracker {
        &self.disks[self.disk_of_shard[usize::from(shard)]]
    }

    pub(crate) fn all(&self) -> &[FreeSpaceTracker] {
        &self.disks
    }

    /// Returns the size and the number of shards of the disk that has the least space per shard. A
    /// disk of unknown size counts as large.
    pub(crate) fn smallest_disk_per_shard(&self) -> Option<(u64, u16)> {
        let sizes = self.with_shard_counts().filter_map(|(space, shards)| {
            Some((space.measure().ok().filter(|found| found.total > 0)?.total, shards))
        });
        sizes.min_by_key(|(total, shards)| total / u64::from(*shards))
    }

    /// Returns the bytes that can be written until a disk reaches its minimum free space, if all
    /// shards grow equally.
    pub(crate) fn usable_bytes(&self) -> u64 {
        let per_shard = self.with_shard_counts().map(|(space, shards)| {
            let SpaceSample { free, min_free, .. } = space.last_sample();
            free.saturating_sub(min_free) / u64::from(shards)
        });
        per_shard.min().unwrap_or(0).saturating_mul(self.disk_of_shard.len() as u64)
    }

    /// Each disk with the number of its shards.
    fn with_shard_counts(&self) -> impl Iterator<Item = (&FreeSpaceTracker, u16)> {
        let count = |index| self.disk_of_shard.iter().filter(|disk| **disk == index).count() as u16;
        self.disks.iter().enumerate().map(move |(index, space)| (space, count(index)))
    }
}

/// Tracks the free space of one disk, and reservations against it.
#[derive(Debug)]
pub(crate) struct FreeSpaceTracker {
    /// A directory on the disk.
    pub(crate) path: PathBuf,
    /// The result of the last [`FreeSpaceTracker::refresh`].
    last_sample: Mutex<SpaceSample>,
    min_free_bytes: AtomicU64,
    min_free_percent: AtomicU64,
    /// Bytes reserved for files being created, which the file system may not count yet.
    reserved: AtomicU64,
    /// A segment could not be created for lack of space, so no spares are kept.
    has_shortage: AtomicBool,
}

/// One measurement of a disk's space, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SpaceSample {
    pub(crate) total: u64,
    pub(crate) free: u64,
    /// The minimum free space.
    pub(crate) min_free: u64,
}

impl SpaceSample {
    pub(crate) fn has_space(&self) -> bool {
        self.free >= self.min_free
    }
}

/// Reserves disk space while a file is being created.
#[derive(Debug)]
pub(crate) struct SpaceReservation<'a> {
    space: &'a FreeSpaceTracker,
    bytes: u64,
}

impl Drop for SpaceReservation<'_> {
    fn drop(&mut self) {
        self.space.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl FreeSpaceTracker {
    fn new(config: &BrokerConfig, path: PathBuf) -> FreeSpaceTracker {
        FreeSpaceTracker {
            path,
            last_sample: Mutex::default(),
            min_free_bytes: AtomicU64::new(config.disk_free_bytes.0),
            min_free_percent: AtomicU64::new(config.disk_free_percent.into()),
            reserved: AtomicU64::new(0),
            has_shortage: AtomicBool::new(false),
        }
    }

    /// Updates the minimum free space from the settings.
    pub(crate) fn set_min_free(&self, config: &BrokerConfig) {
        self.min_free_bytes.store(config.disk_free_bytes.0, Ordering::Relaxed);
        self.min_free_percent.store(config.disk_free_percent.into(), Ordering::Relaxed);
    }

    /// Measures the free space for [`FreeSpaceTracker::last_sample`], and logs if it has crossed the
    /// minimum.
    pub(crate) fn refresh(&self) -> std::io::Result<SpaceSample> {
        let sample = self.measure()?;
        let before = std::mem::replace(
            &mut *self.last_sample.lock().unwrap_or_else(PoisonError::into_inner),
            sample,
        );
        if before.has_space() != sample.has_space() {
            tracing::warn!(
                free_mib = sample.free >> 20,
                watermark_mib = sample.min_free >> 20,
                room = sample.has_space(),
                disk_of = %self.path.display(),
                "free disk space crossed the configured minimum"
            );
        }
        Ok(sample)
    }

    /// Returns the last measurement, without a system call.
    pub(crate) fn last_sample(&self) -> SpaceSample {
        *self.last_sample.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether retired segments may be kept as spares.
    pub(crate) fn can_keep_spares(&self) -> bool {
        self.last_sample().has_space() && !self.has_shortage()
    }

    fn measure(&self) -> std::io::Result<SpaceSample> {
        let stat = rustix::fs::statvfs(&self.path)?;
        let total = stat.f_blocks.saturating_mul(stat.f_frsize);
        let percent = total / 100 * self.min_free_percent.load(Ordering::Relaxed);
        let free = match stat.f_blocks {
            // This file system does not count its blocks, like ramfs.
            0 => u64::MAX / 2,
            _ => stat.f_bavail.saturating_mul(stat.f_frsize),
        };
        Ok(SpaceSample {
            total,
            free,
            min_free: self.min_free_bytes.load(Ordering::Relaxed).min(percent),
        })
    }

    /// Reserves space for a file of this many bytes. Returns an error if the free space would fall
    /// below the minimum.
    pub(crate) fn reserve_required(&self, bytes: u64) -> Result<SpaceReservation<'_>, DiskError> {
        self.reserve(bytes, || self.has_shortage.store(true, Ordering::Relaxed))
    }

    fn reserve(
        &self,
        bytes: u64,
        if_full: impl FnOnce(),
    ) -> Result<SpaceReservation<'_>, DiskError> {
        let before = self.reserved.fetch_add(bytes, Ordering::Relaxed);
        let reservation = SpaceReservation { space: self, bytes };
        let operation = || format!("reserving space for a file of {} MiB", bytes >> 20);
        let SpaceSample { free, min_free, .. } =
            self.measure().map_err(|error| disk_error(operation(), error))?;
        if free < min_free.saturating_add(before).saturating_add(bytes) {
            if_full();
            let free = free >> 20;
            let min_free = min_free >> 20;
            let reason =
                format!("{free} MiB are free, and the minimum free space is {min_free} MiB");
            return Err(disk_error(operation(), reason));
        }
        Ok(reservation)
    }

    /// As [`FreeSpaceTracker::reserve_required`], for a file that the broker can do without: it leaves as much again for segments.
    pub(crate) fn reserve_optional(&self, bytes: u64) -> Result<SpaceReservation<'_>, DiskError> {
        self.reserve(2 * bytes, || ())
    }

    /// Whether a shard waits for space to create a segment.
    pub(crate) fn has_shortage(&self) -> bool {
        self.has_shortage.load(Ordering::Relaxed)
    }

    /// Clears the shortage after a full-size segment was created.
    pub(crate) fn clear_shortage(&self) {
        self.has_shortage.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ByteSize;

    #[test]
    fn the_disk_with_the_least_space_for_each_shard_limits_the_broker() {
        let shards = [0, 0, 1].into_iter().map(|disk| (PathBuf::new(), disk));
        let spaces = FreeSpaceByDisk::new(&BrokerConfig::default(), shards);
        for (space, free) in spaces.all().iter().zip([110, 80]) {
            *space.last_sample.lock().unwrap() = SpaceSample { total: 200, free, min_free: 10 };
        }
        assert_eq!(spaces.usable_bytes(), 150);
    }

    #[test]
    fn space_is_not_reserved_below_the_minimum_or_twice() {
        let dir = tempfile::tempdir().unwrap();
        let config = BrokerConfig { disk_free_bytes: ByteSize(4096), ..BrokerConfig::default() };
        let space = FreeSpaceTracker::new(&config, dir.path().to_owned());
        let found = space.measure().unwrap();
        assert_eq!(found.min_free, 4096);
        let large = found.free / 4 * 3;
        let first = space.reserve_required(large).unwrap();
        let error = space.reserve_required(large).unwrap_err().to_string();
        assert!(error.contains("the minimum free space is") && space.has_shortage(), "{error}");
        drop(first);
        drop(space.reserve_required(large).unwrap());
        assert_eq!(space.reserved.load(Ordering::Relaxed), 0);
        let strict = FreeSpaceTracker {
            min_free_bytes: u64::MAX.into(),
            min_free_percent: 99.into(),
            ..space
        };
        assert!(strict.reserve_required(found.free / 10).is_err());
    }
}
