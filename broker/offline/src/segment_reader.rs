//! Reads a segment as a restart would find it: with the units that only the staging ring has.
//!
//! Invariant: the ring is read before the segments. What a running broker overwrites in it is in the
//! log by then.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ringmq_broker::file_names::STAGING_RING;
use ringmq_core::{RecoveredRingUnits, SegmentFile};

use crate::error::OfflineError;

/// Reads the staging ring in a shard's directory, if there is one.
pub(crate) fn read_staged_units(
    shard_dir: &Path,
    log_id: Option<u64>,
) -> Result<RecoveredRingUnits, OfflineError> {
    let path = shard_dir.join(STAGING_RING);
    match fs::read(&path) {
        Ok(file) => RecoveredRingUnits::read(&file, log_id).map_err(|error| {
            OfflineError::new(
                format!("{}: {error}", shard_dir.display()),
                "then repeat the command",
            )
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(RecoveredRingUnits::default()),
        Err(error) => Err(crate::directory::read_error(&path, &error)),
    }
}

/// The staged units that a broker would replay into these segments.
pub(crate) fn replayable_units(
    mut staged: RecoveredRingUnits,
    segments: &[(SegmentFile, PathBuf)],
) -> Arc<RecoveredRingUnits> {
    let ranges = Vec::from_iter(segments.iter().map(|(range, _)| *range));
    let mut open: Option<(usize, io::Result<File>)> = None;
    let Ok(_) = staged.retain_units_continuing_log(&ranges, |index, position, out| {
        let (range, path) = &segments[index];
        open.take_if(|(opened, _)| *opened != index);
        let (_, file) = open.get_or_insert_with(|| (index, File::open(path)));
        // The walk over the segments reports what is unreadable.
        if !file.as_ref().is_ok_and(|file| file.read_exact_at(out, position - range.base).is_ok()) {
            out.fill(0);
        }
        Ok::<(), Infallible>(())
    });
    Arc::new(staged)
}

/// A segment's file, read together with the staged units that belong in it.
pub(crate) struct SegmentReader {
    pub(crate) file: File,
    base: u64,
    staged: Arc<RecoveredRingUnits>,
}

impl SegmentReader {
    pub(crate) fn open(
        path: &Path,
        base: u64,
        staged: &Arc<RecoveredRingUnits>,
    ) -> io::Result<SegmentReader> {
        Ok(SegmentReader { file: File::open(path)?, base, staged: Arc::clone(staged) })
    }

    /// Fills `out`, starting at a log position.
    pub(crate) fn read(&self, position: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, position - self.base)?;
        self.staged.overlay_on_log_bytes(position, out);
        Ok(())
    }
}
