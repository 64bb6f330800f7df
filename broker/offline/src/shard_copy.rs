//! Copies one shard of a data directory.
//!
//! Meanwhile the broker may write, punch holes and retire segments:
//! - a segment is copied while it is checked, so the copy gets exactly the bytes that were checked;
//! - units of the staging ring go into their segments, so the copy needs no ring;
//! - units that are written while they are read look corrupt, and are read again;
//! - a hole is recorded in the log before it is punched, and the end of the log is read last, so
//!   the copy has the record of each hole;
//! - a segment's file loses its name before it is recycled. If the name is gone after reading, the
//!   segment is dropped, and the copy begins after it, as the original does.

use std::fs::{self, File};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::ProgressBar;
use ringmq_broker::file_names::{file_name, index_name};
use ringmq_core::SegmentFile;
use ringmq_core::offline::{CorruptionClass, LogVerifier, LogWalker, VerifyLevel, WalkEvent};
use ringmq_schema::record::{UNIT_HEADER_BYTES, UnitHeader};
use rustix::fs::FallocateFlags;

use crate::copy::{sync, write_error};
use crate::directory::{ShardDirectory, read_error};
use crate::error::OfflineError;
use crate::scan::ShardScan;
use crate::segment_reader::SegmentReader;

/// Blocks of this many zeros are not written, so the copy's files are sparse.
const ZERO_BLOCK_BYTES: usize = 64 << 10;
static ZERO_BLOCK: [u8; ZERO_BLOCK_BYTES] = [0; ZERO_BLOCK_BYTES];
/// Maximum number of reads of the log's tail while it has incomplete units. A write takes
/// milliseconds.
const TAIL_ATTEMPTS_MAX: u32 = 10;
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum number of times that the last segment is copied while the broker keeps starting new
/// ones.
const LAST_SEGMENT_ROUNDS_MAX: u32 = 20;

/// A shard that is being copied.
pub(crate) struct ShardCopy {
    from: ShardDirectory,
    to: PathBuf,
    /// Whether a broker writes to the original.
    is_source_live: bool,
    walker: LogWalker,
    verifier: LogVerifier,
    copied: Vec<SegmentFile>,
    /// Base position of the next segment to copy.
    next_base: u64,
    /// Where the copy begins: the broker needs nothing before this position.
    start_position: u64,
}

/// The result of an attempt to copy a segment.
enum SegmentCopyOutcome {
    Intact,
    /// A part of the segment is corrupt.
    Corrupt,
    /// The broker has retired the segment.
    RemovedByBroker,
}

impl ShardCopy {
    pub(crate) fn begin(
        from: &ShardDirectory,
        to: &Path,
        in_use: bool,
    ) -> Result<ShardCopy, OfflineError> {
        fs::create_dir(to).map_err(|error| write_error(to, &error))?;
        Ok(ShardCopy {
            from: from.clone(),
            to: to.to_owned(),
            is_source_live: in_use,
            walker: LogWalker::new(from.log_identity, VerifyLevel::Everything),
            verifier: LogVerifier::default(),
            copied: Vec::new(),
            next_base: 0,
            start_position: 0,
        })
    }

    /// Copies the full segments.
    pub(crate) fn copy_full_segments(&mut self, bar: &ProgressBar) -> Result<(), OfflineError> {
        let ShardDirectory { segments, staging_ring_units: staged, .. } = self.from.reload()?;
        self.from.staging_ring_units = staged;
        let last = self.active_segment_index(&segments);
        for (file, path) in segments.iter().take(last) {
            self.copy_segment(*file, path, bar)?;
        }
        Ok(())
    }

    /// Copies the remaining segments, which completes the copy of the log.
    pub(crate) fn finish(mut self, bar: &ProgressBar) -> Result<ShardScan, OfflineError> {
        let mut rounds = LAST_SEGMENT_ROUNDS_MAX;
        loop {
            rounds -= 1;
            let ShardDirectory { segments, staging_ring_units: staged, .. } = self.from.reload()?;
            self.from.staging_ring_units = staged;
            let last = self.active_segment_index(&segments);
            if let Some((first, _)) = segments.first() {
                self.start_position = self.start_position.max(first.base);
            }
            for (file, path) in segments.iter().take(last) {
                self.copy_segment(*file, path, bar)?;
            }
            let Some((file, path)) = segments.get(last) else { break };
            let next = self.next_base;
            let copied = self.copied.len();
            let before = (self.walker.clone(), self.verifier.clone());
            self.copy_segment(*file, path, bar)?;
            // If the broker has begun another segment, that one may record a hole in this one.
            if !self.is_source_live || rounds == 0 || !self.has_next_segment_begun(*file) {
                break;
            }
            (self.walker, self.verifier) = before;
            self.next_base = next;
            self.copied.truncate(copied);
        }
        let flushed = self.walker.flushed();
        let log = self.walker.log();
        let mut report = std::mem::take(&mut self.verifier).finish(flushed);
        report.segments.retain(|segment| segment.base >= self.start_position);
        report.losses.retain(|loss| {
            loss.class == CorruptionClass::Interior && loss.corruption.from >= self.start_position
        });
        let (before, kept): (Vec<_>, Vec<_>) =
            self.copied.iter().partition(|segment| segment.base < self.start_position);
        let end = report.end;
        let write = || -> io::Result<()> {
            for SegmentFile { base, .. } in before {
                fs::remove_file(self.to.join(file_name(base)))?;
            }
            for (at, &file) in kept.iter().enumerate() {
                let SegmentFile { base, bytes } = file;
                // The last segment gets no index: it would say where the log ended at a clean stop.
                if at + 1 < kept.len() && segment_end(file) <= end {
                    self.copy_index(base)?;
                } else {
                    zero_and_preallocate_tail(
                        &self.to.join(file_name(base)),
                        end.saturating_sub(base),
                        bytes,
                    )?;
                }
            }
            sync(&self.to)
        };
        write().map_err(|error| write_error(&self.to, &error))?;
        let missing = self.from.missing;
        Ok(ShardScan { shard: self.from.shard, log_id: log.map(|log| log.id), report, missing })
    }

    /// Index of the segment that the broker writes to: the last one that has a unit of this log.
    fn active_segment_index(&self, segments: &[(SegmentFile, PathBuf)]) -> usize {
        let has_begun = |(file, path): &(SegmentFile, PathBuf)| {
            starts_with_own_unit(path, file.base, &self.from)
        };
        segments.iter().rposition(has_begun).unwrap_or(0)
    }

    /// Copies a segment, unless it has been copied.
    fn copy_segment(
        &mut self,
        file: SegmentFile,
        path: &Path,
        bar: &ProgressBar,
    ) -> Result<(), OfflineError> {
        if file.base < self.next_base {
            return Ok(());
        }
        // The broker may be writing to the last segment and to the one before.
        let near_end = self.is_source_live && !self.has_segment_after_next_begun(file);
        let mut tries = if near_end { TAIL_ATTEMPTS_MAX } else { 1 };
        loop {
            tries -= 1;
            let before = (tries > 0).then(|| (self.walker.clone(), self.verifier.clone()));
            let copied = self.try_copy_segment(file, path, bar)?;
            match (copied, before) {
                (SegmentCopyOutcome::Corrupt, Some((walk, survey))) => {
                    (self.walker, self.verifier) = (walk, survey);
                    std::thread::sleep(RETRY_BACKOFF);
                }
                (SegmentCopyOutcome::RemovedByBroker, _) => {
                    self.start_position = segment_end(file);
                    break;
                }
                _ => break,
            }
        }
        self.copied.push(file);
        self.next_base = segment_end(file);
        Ok(())
    }

    /// Whether the log has reached the next segment.
    fn has_next_segment_begun(&self, file: SegmentFile) -> bool {
        let next = segment_end(file);
        starts_with_own_unit(&self.from.path.join(file_name(next)), next, &self.from)
    }

    /// Whether the log has reached the segment after the next.
    fn has_segment_after_next_begun(&self, file: SegmentFile) -> bool {
        let next = segment_end(file);
        let Ok(metadata) = fs::metadata(self.from.path.join(file_name(next))) else { return false };
        let after = next.saturating_add(metadata.len());
        starts_with_own_unit(&self.from.path.join(file_name(after)), after, &self.from)
    }

    fn try_copy_segment(
        &mut self,
        file: SegmentFile,
        path: &Path,
        bar: &ProgressBar,
    ) -> Result<SegmentCopyOutcome, OfflineError> {
        let target = self.to.join(file_name(file.base));
        let mut out =
            SparseFileWriter::create(&target).map_err(|error| write_error(&target, &error))?;
        let from = match SegmentReader::open(path, file.base, &self.from.staging_ring_units) {
            Ok(from) => from,
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.is_source_live => {
                return Ok(SegmentCopyOutcome::RemovedByBroker);
            }
            Err(error) => return Err(read_error(path, &error)),
        };
        let bar_start = bar.position();
        let mut failed = None;
        let mut read = |position: u64, bytes: &mut [u8]| {
            let at = position - file.base;
            if let Err(error) = from.read(position, bytes) {
                tracing::warn!("{}: at {position}: {error}", path.display());
                return false;
            }
            bar.set_position(bar_start + at);
            if failed.is_none() {
                failed = out.write(at, bytes).err();
            }
            true
        };
        let survey = &mut self.verifier;
        let mut corrupt_positions = Vec::new();
        let _ = self.walker.walk_segment(file, &mut read, &mut |event| {
            if let WalkEvent::Corruption(corruption) = event {
                corrupt_positions.push(corruption.from);
            }
            survey.handle_event(&event);
            ControlFlow::Continue(())
        });
        let written = match failed {
            Some(error) => Err(error),
            None => out.finish(file.bytes),
        };
        written.map_err(|error| write_error(&target, &error))?;
        bar.set_position(bar_start + file.bytes);
        if self.is_source_live && !is_same_file(&from.file, path) {
            return Ok(SegmentCopyOutcome::RemovedByBroker);
        }
        // Data above the durable end was never acknowledged, so corruption there is ignored.
        let is_corrupt = corrupt_positions.iter().any(|from| *from < self.walker.flushed());
        Ok(if is_corrupt { SegmentCopyOutcome::Corrupt } else { SegmentCopyOutcome::Intact })
    }

    /// Copies a segment's index, which the broker would otherwise have to rebuild. Omits it if it
    /// changes meanwhile.
    fn copy_index(&self, base: u64) -> io::Result<()> {
        let name = index_name(base);
        let from = self.from.path.join(&name);
        let to = self.to.join(&name);
        let Ok(mut index) = File::open(&from) else { return Ok(()) };
        let mut out = File::create(&to)?;
        io::copy(&mut index, &mut out)?;
        out.sync_all()?;
        if is_same_file(&index, &from) { Ok(()) } else { fs::remove_file(&to) }
    }
}

/// The end of a segment. The sum saturates, because a file's name may have any number.
fn segment_end(file: SegmentFile) -> u64 {
    file.base.saturating_add(file.bytes)
}

/// Whether a segment's file begins with a unit of this log and position. A preallocated file does
/// not. One that cannot be read may.
fn starts_with_own_unit(path: &Path, base: u64, shard_dir: &ShardDirectory) -> bool {
    let mut block = [0; UNIT_HEADER_BYTES];
    let read = SegmentReader::open(path, base, &shard_dir.staging_ring_units)
        .and_then(|it| it.read(base, &mut block));
    let is_absent = |kind| matches!(kind, io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof);
    if read.as_ref().is_err_and(|error| !is_absent(error.kind())) {
        return true;
    }
    let header = read.ok().and_then(|()| UnitHeader::read(&block));
    header.is_some_and(|header| {
        header.position.get() == base
            && shard_dir.log_identity.is_none_or(|log| log.id == header.log_id.get())
    })
}

/// Whether the path still names this file.
fn is_same_file(file: &File, path: &Path) -> bool {
    let (Ok(open), Ok(named)) = (file.metadata(), fs::metadata(path)) else { return false };
    (open.dev(), open.ino()) == (named.dev(), named.ino())
}

/// Removes everything after the end of the log from its last segment, and reserves the space for
/// later writes.
pub(crate) fn zero_and_preallocate_tail(path: &Path, end: u64, bytes: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let end = end.min(bytes);
    file.set_len(end)?;
    file.set_len(bytes)?;
    if end < bytes {
        match rustix::fs::fallocate(&file, FallocateFlags::empty(), end, bytes - end) {
            // The broker then reserves space as it writes.
            Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    file.sync_all()
}

/// Writes a file of the copy, and skips blocks of zeros.
pub(crate) struct SparseFileWriter {
    file: File,
    /// End of the last write.
    end: u64,
}

impl SparseFileWriter {
    pub(crate) fn create(path: &Path) -> io::Result<SparseFileWriter> {
        Ok(SparseFileWriter { file: File::create(path)?, end: 0 })
    }

    /// Opens a file that may have content already.
    pub(crate) fn open(path: &Path) -> io::Result<SparseFileWriter> {
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        Ok(SparseFileWriter { end: file.metadata()?.len(), file })
    }

    /// `None`: the file is shorter, or was not opened with [`SparseFileWriter::open`].
    pub(crate) fn read(&self, at: u64, bytes: u64) -> Option<Vec<u8>> {
        let mut content = (at + bytes <= self.end).then(|| vec![0; bytes as usize])?;
        self.file.read_exact_at(&mut content, at).ok().map(|()| content)
    }

    pub(crate) fn write(&mut self, at: u64, bytes: &[u8]) -> io::Result<()> {
        for (part, at) in bytes.chunks(ZERO_BLOCK_BYTES).zip((at..).step_by(ZERO_BLOCK_BYTES)) {
            // Beyond the last write the file reads as zeros and needs no disk space.
            let is_there = || self.read(at, part.len() as u64).is_some_and(|it| it == part);
            if ZERO_BLOCK.starts_with(part) && (at >= self.end || is_there()) {
                continue;
            }
            self.file.write_all_at(part, at)?;
            self.end = self.end.max(at + part.len() as u64);
        }
        Ok(())
    }

    pub(crate) fn finish(self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)?;
        self.file.sync_all()
    }
}
