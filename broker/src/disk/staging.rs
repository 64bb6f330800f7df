//! The staging ring of a shard: a file in the page cache, which outlives the process.
//!
//! Invariants:
//! - a unit counts as staged only while both the ring and the unit's segment exist at their paths;
//! - after a failed copy, the ring accepts no more units;
//! - a copy runs on the executor, and the kernel can make it wait for the disk. So a broker with
//!   several disks has no rings: one that hangs would stop the others.

use super::ShardDisk;
use super::file_check::{CHECK_INTERVAL, check_same_file};
use super::names::{STAGING_RING, disk_error};
use super::removal::remove_if_exists;
use super::segment::create_allocated;
use ringmq_core::{DiskError, StagedUnit, StagingRingLayout};
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The open file of a shard's ring.
#[derive(Debug)]
pub(super) struct StagingRing {
    path: PathBuf,
    file: File,
    layout: StagingRingLayout,
    /// When the file was last verified to exist at its path.
    checked_at: Instant,
}

impl StagingRing {
    /// Creates the ring file, blocking. The directory needs no sync: the ring guarantees nothing
    /// after a power loss.
    fn create(path: PathBuf, layout: StagingRingLayout) -> Result<StagingRing, DiskError> {
        let temp_path = path.with_added_extension("new");
        let create = || -> io::Result<File> {
            let file = create_allocated(&temp_path, layout.file_bytes())?;
            file.write_all_at(&layout.header(), 0)?;
            file.sync_data()?;
            fs::rename(&temp_path, &path)?;
            Ok(file)
        };
        let file = create().map_err(|error| {
            // If this fails too, the next start removes it.
            let _ = remove_if_exists(&temp_path);
            disk_error(format!("create {}", path.display()), error)
        })?;
        Ok(StagingRing { path, file, layout, checked_at: Instant::now() })
    }

    fn write_unit(&mut self, unit: &StagedUnit) -> Result<(), DiskError> {
        let copied = self.layout.write_unit(unit, |at, pieces| -> io::Result<()> {
            let written = rustix::io::pwritev(&self.file, &pieces.map(IoSlice::new), at)?;
            match written == pieces[0].len() + pieces[1].len() {
                true => Ok(()),
                false => Err(io::Error::other(format!("only {written} bytes were written"))),
            }
        });
        copied.map_err(|error| disk_error(format!("write {}", self.path.display()), error))?;
        if self.checked_at.elapsed() >= CHECK_INTERVAL {
            check_same_file(&self.path, &self.file)?;
            self.checked_at = Instant::now();
        }
        Ok(())
    }
}

/// Removes the ring of a shard's directory, durably. This blocks.
pub(super) fn remove_ring(dir: &Path) -> Result<(), DiskError> {
    let path = dir.join(STAGING_RING);
    let removed = remove_if_exists(&path).and_then(|()| File::open(dir)?.sync_all());
    removed.map_err(|error| disk_error(format!("remove {}", path.display()), error))
}

impl ShardDisk {
    /// Creates an empty ring, in place of an older one.
    pub(crate) async fn open_ring(&self, layout: StagingRingLayout) -> Result<(), DiskError> {
        let path = self.dir().join(STAGING_RING);
        // Close the old ring before it is replaced: the last close of a removed file waits for the
        // disk.
        self.staging_ring.take();
        let ring = self.runtime.blocking(move || StagingRing::create(path, layout)).await?;
        self.staging_ring.replace(Some(ring));
        Ok(())
    }

    /// Copies a unit to the ring.
    pub(crate) fn copy_to_staging_ring(&self, unit: &StagedUnit) -> Result<(), DiskError> {
        let (Some(mut ring), Some(segment)) =
            (self.staging_ring.take(), self.segments.containing(unit.position))
        else {
            let operation = format!("stage position {}", unit.position);
            return Err(disk_error(operation, "the ring or the segment is not open"));
        };
        ring.write_unit(unit)?;
        segment.check_path()?;
        self.staging_ring.replace(Some(ring));
        Ok(())
    }

    /// Removes the ring of a log that is durable to its end. This blocks.
    pub(crate) fn discard_ring(&self) {
        // A failed ring is already closed, but its file has messages too.
        if (self.staging_ring.take().is_some() || self.dir().join(STAGING_RING).exists())
            && let Err(error) = remove_ring(&self.dir())
        {
            tracing::warn!("{error}; the next start removes it");
        }
    }
}
