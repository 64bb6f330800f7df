//! Reads a segment as a restart would find it: with the units that only the staging ring has.
//!
//! Invariant: the ring is read before the segments. What a running broker overwrites in it is in the
//! log by then.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use ringmq_broker::file_names::{STAGING_RING, index_name};
use ringmq_core::StagedUnits;
use ringmq_terminal::failure::Failure;

/// Reads the staging ring in a shard's folder, if there is one.
pub(super) fn staged_units(
    folder: &Path,
    log_id: Option<u64>,
) -> Result<Arc<StagedUnits>, Failure> {
    let path = folder.join(STAGING_RING);
    match fs::read(&path) {
        Ok(file) => StagedUnits::read(&file, log_id).map(Arc::new).map_err(|error| {
            Failure::new(format!("{}: {error}", folder.display()), "then repeat the command")
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Arc::default()),
        Err(error) => Err(super::directory::failure(&path, &error)),
    }
}

/// A segment's file, read together with the staged units that belong in it.
pub(super) struct SegmentReader {
    pub(super) file: File,
    base: u64,
    staged: Arc<StagedUnits>,
}

impl SegmentReader {
    pub(super) fn open(
        path: &Path,
        base: u64,
        staged: &Arc<StagedUnits>,
    ) -> io::Result<SegmentReader> {
        // A segment with an index is durable, and may have holes where the units were.
        let is_indexed = path.with_file_name(index_name(base)).exists();
        let staged = if is_indexed { Arc::default() } else { Arc::clone(staged) };
        Ok(SegmentReader { file: File::open(path)?, base, staged })
    }

    /// Fills `out` from a position of the log on.
    pub(super) fn read(&self, position: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, position - self.base)?;
        self.staged.overlay(position, out);
        Ok(())
    }
}
