//! The staging ring of a shard: a file in the page cache, which outlives the process.
//!
//! Invariants:
//! - a unit counts as staged only while both the ring and the unit's segment have their names;
//! - after a failed copy, the ring takes no more;
//! - a copy runs on the executor, and the kernel can make it wait for the disk. So a broker with
//!   several disks has no rings: one that hangs would stop the others.

use super::Disk;
use super::file_check::{LOOK_EVERY, leads_to};
use super::memory::LogBlock;
use super::names::{STAGING_RING, failed};
use super::removal::remove;
use super::segment::create_allocated;
use ringmq_core::{DiskError, RingLayout, StagedUnit};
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
    layout: RingLayout,
    /// When the file was last found under its name.
    found: Instant,
}

impl StagingRing {
    /// This blocks. The name needs no sync: after a power loss, the ring promises nothing.
    fn create(path: PathBuf, layout: RingLayout) -> Result<StagingRing, DiskError> {
        let new = path.with_added_extension("new");
        let create = || -> io::Result<File> {
            let file = create_allocated(&new, layout.file_bytes())?;
            file.write_all_at(&layout.header(), 0)?;
            file.sync_data()?;
            fs::rename(&new, &path)?;
            Ok(file)
        };
        let file = create().map_err(|error| {
            // If this fails too, the next start removes it.
            let _ = remove(&new);
            failed(format!("create {}", path.display()), error)
        })?;
        Ok(StagingRing { path, file, layout, found: Instant::now() })
    }

    fn copy(&mut self, unit: &StagedUnit<LogBlock>) -> Result<(), DiskError> {
        let copied = self.layout.place(unit, |at, pieces| -> io::Result<()> {
            let written = rustix::io::pwritev(&self.file, &pieces.map(IoSlice::new), at)?;
            match written == pieces[0].len() + pieces[1].len() {
                true => Ok(()),
                false => Err(io::Error::other(format!("only {written} bytes were written"))),
            }
        });
        copied.map_err(|error| failed(format!("write {}", self.path.display()), error))?;
        if self.found.elapsed() >= LOOK_EVERY {
            leads_to(&self.path, &self.file)?;
            self.found = Instant::now();
        }
        Ok(())
    }
}

/// Removes the ring of a shard's folder, durably. This blocks.
pub(super) fn remove_ring(folder: &Path) -> Result<(), DiskError> {
    let path = folder.join(STAGING_RING);
    let removed = remove(&path).and_then(|()| File::open(folder)?.sync_all());
    removed.map_err(|error| failed(format!("remove {}", path.display()), error))
}

impl Disk {
    /// Creates an empty ring, in place of an older one.
    pub(crate) async fn open_ring(&self, layout: RingLayout) -> Result<(), DiskError> {
        let path = self.folder().join(STAGING_RING);
        // Closed while it has its name: the last close of a removed file waits for the disk.
        self.ring.take();
        let ring = self.runtime.blocking(move || StagingRing::create(path, layout)).await?;
        self.ring.replace(Some(ring));
        Ok(())
    }

    /// Copies a unit to the ring.
    pub(crate) fn stage(&self, unit: &StagedUnit<LogBlock>) -> Result<(), DiskError> {
        let (Some(mut ring), Some(segment)) = (self.ring.take(), self.segments.at(unit.position))
        else {
            let operation = format!("stage position {}", unit.position);
            return Err(failed(operation, "the ring or the segment is not open"));
        };
        crate::sys::end_copies_past_caches();
        ring.copy(unit)?;
        segment.check_name()?;
        self.ring.replace(Some(ring));
        Ok(())
    }

    /// Removes the ring of a log that is durable to its end. This blocks.
    pub(crate) fn discard_ring(&self) {
        // One that has failed is closed, but has messages too.
        if (self.ring.take().is_some() || self.folder().join(STAGING_RING).exists())
            && let Err(error) = remove_ring(&self.folder())
        {
            tracing::warn!("{error}; the next start removes it");
        }
    }
}
