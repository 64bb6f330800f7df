//! `log copy` for one shard.
//!
//! Meanwhile the broker may write, punch holes and retire segments:
//! - a segment is copied while it is checked, so the copy gets exactly the bytes that were checked;
//! - units of the staging ring go into their segments, so the copy needs no ring;
//! - units that are written while they are read look damaged, and are read again;
//! - a hole is recorded in the log before it is punched, and the end of the log is read last, so
//!   the copy has the record of each hole;
//! - a segment's file loses its name before it is used again. If the name is gone after reading,
//!   the segment does not count, and the copy begins after it, as the original does.

use std::fs::{self, File};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::ProgressBar;
use ringmq_broker::file_names::{file_name, index_name};
use ringmq_core::SegmentFile;
use ringmq_core::offline::{Check, Event, Survey, Verdict, Walk};
use ringmq_schema::record::{UNIT_HEADER_BYTES, UnitHeader};
use ringmq_terminal::failure::Failure;
use rustix::fs::FallocateFlags;

use super::copy::{cannot_write, sync};
use super::directory::{ShardFolder, failure};
use super::scan::Scanned;
use super::segment_reader::SegmentReader;

/// Blocks of this many zeros are left out of the copy's files.
const ZEROS: usize = 64 << 10;
static ZERO_BLOCK: [u8; ZEROS] = [0; ZEROS];
/// Number of times that the end of a log is read while units in it are not whole. A write takes
/// milliseconds.
const TRIES: u32 = 10;
const PAUSE: Duration = Duration::from_millis(50);
/// Number of times that the last segment is read while the broker begins others.
const ROUNDS: u32 = 20;

/// A shard that is being copied.
pub(super) struct ShardCopy {
    from: ShardFolder,
    to: PathBuf,
    /// Whether a broker writes to the original.
    in_use: bool,
    walk: Walk,
    survey: Survey,
    copied: Vec<SegmentFile>,
    /// Where the next segment begins.
    next: u64,
    /// Where the copy begins: the broker needs nothing before this position.
    start: u64,
}

/// The result of an attempt to copy a segment.
enum Copied {
    Whole,
    /// A part of the segment is damaged.
    Damaged,
    /// The broker has retired the segment.
    Gone,
}

impl ShardCopy {
    pub(super) fn begin(from: &ShardFolder, to: &Path, in_use: bool) -> Result<ShardCopy, Failure> {
        fs::create_dir(to).map_err(|error| cannot_write(to, &error))?;
        Ok(ShardCopy {
            from: from.clone(),
            to: to.to_owned(),
            in_use,
            walk: Walk::new(from.log, Check::Everything),
            survey: Survey::default(),
            copied: Vec::new(),
            next: 0,
            start: 0,
        })
    }

    /// Copies the full segments.
    pub(super) fn copy_left(&mut self, bar: &ProgressBar) -> Result<(), Failure> {
        let ShardFolder { segments, staged, .. } = self.from.look_again()?;
        self.from.staged = staged;
        let last = self.last_begun(&segments);
        for (file, path) in segments.iter().take(last) {
            self.copy(*file, path, bar)?;
        }
        Ok(())
    }

    /// Copies the rest, which makes the copy a whole log.
    pub(super) fn finish(mut self, bar: &ProgressBar) -> Result<Scanned, Failure> {
        let mut rounds = ROUNDS;
        loop {
            rounds -= 1;
            let ShardFolder { segments, staged, .. } = self.from.look_again()?;
            self.from.staged = staged;
            let last = self.last_begun(&segments);
            if let Some((first, _)) = segments.first() {
                self.start = self.start.max(first.base);
            }
            for (file, path) in segments.iter().take(last) {
                self.copy(*file, path, bar)?;
            }
            let Some((file, path)) = segments.get(last) else { break };
            let (next, copied) = (self.next, self.copied.len());
            let before = (self.walk.clone(), self.survey.clone());
            self.copy(*file, path, bar)?;
            // If the broker has begun another segment, that one may record a hole in this one.
            if !self.in_use || rounds == 0 || !self.has_next(*file) {
                break;
            }
            (self.walk, self.survey) = before;
            self.next = next;
            self.copied.truncate(copied);
        }
        let (flushed, log) = (self.walk.flushed(), self.walk.log());
        let mut report = std::mem::take(&mut self.survey).finish(flushed);
        report.segments.retain(|segment| segment.base >= self.start);
        report
            .losses
            .retain(|loss| loss.verdict == Verdict::Interior && loss.damage.from >= self.start);
        let (before, kept): (Vec<_>, Vec<_>) =
            self.copied.iter().partition(|segment| segment.base < self.start);
        let end = report.end;
        let write = || -> io::Result<()> {
            for SegmentFile { base, .. } in before {
                fs::remove_file(self.to.join(file_name(base)))?;
            }
            for (at, &file) in kept.iter().enumerate() {
                let SegmentFile { base, bytes } = file;
                // The last segment gets no index: it would say where the log ended at a clean stop.
                if at + 1 < kept.len() && end_of(file) <= end {
                    self.copy_index(base)?;
                } else {
                    cut(&self.to.join(file_name(base)), end.saturating_sub(base), bytes)?;
                }
            }
            sync(&self.to)
        };
        write().map_err(|error| cannot_write(&self.to, &error))?;
        let missing = self.from.missing;
        Ok(Scanned { shard: self.from.shard, log_id: log.map(|log| log.id), report, missing })
    }

    /// Index of the segment that the broker writes to: the last one that has a unit of this log.
    fn last_begun(&self, segments: &[(SegmentFile, PathBuf)]) -> usize {
        let has_begun = |(file, path): &(SegmentFile, PathBuf)| begins(path, file.base, &self.from);
        segments.iter().rposition(has_begun).unwrap_or(0)
    }

    /// Copies a segment, unless it has been copied.
    fn copy(&mut self, file: SegmentFile, path: &Path, bar: &ProgressBar) -> Result<(), Failure> {
        if file.base < self.next {
            return Ok(());
        }
        // The broker may be writing to the last segment and to the one before.
        let near_end = self.in_use && !self.is_two_behind(file);
        let mut tries = if near_end { TRIES } else { 1 };
        loop {
            tries -= 1;
            let before = (tries > 0).then(|| (self.walk.clone(), self.survey.clone()));
            let copied = self.try_copy(file, path, bar)?;
            match (copied, before) {
                (Copied::Damaged, Some((walk, survey))) => {
                    (self.walk, self.survey) = (walk, survey);
                    std::thread::sleep(PAUSE);
                }
                (Copied::Gone, _) => {
                    self.start = end_of(file);
                    break;
                }
                _ => break,
            }
        }
        self.copied.push(file);
        self.next = end_of(file);
        Ok(())
    }

    /// Whether the log has reached the next segment.
    fn has_next(&self, file: SegmentFile) -> bool {
        let next = end_of(file);
        begins(&self.from.path.join(file_name(next)), next, &self.from)
    }

    /// Whether the log has reached the segment after the next.
    fn is_two_behind(&self, file: SegmentFile) -> bool {
        let next = end_of(file);
        let Ok(metadata) = fs::metadata(self.from.path.join(file_name(next))) else { return false };
        let after = next.saturating_add(metadata.len());
        begins(&self.from.path.join(file_name(after)), after, &self.from)
    }

    fn try_copy(
        &mut self,
        file: SegmentFile,
        path: &Path,
        bar: &ProgressBar,
    ) -> Result<Copied, Failure> {
        let target = self.to.join(file_name(file.base));
        let mut out = Target::create(&target).map_err(|error| cannot_write(&target, &error))?;
        let from = match SegmentReader::open(path, file.base, &self.from.staged) {
            Ok(from) => from,
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.in_use => {
                return Ok(Copied::Gone);
            }
            Err(error) => return Err(failure(path, &error)),
        };
        let begun = bar.position();
        let mut failed = None;
        let mut read = |position: u64, bytes: &mut [u8]| {
            let at = position - file.base;
            if let Err(error) = from.read(position, bytes) {
                tracing::warn!("{}: at {position}: {error}", path.display());
                return false;
            }
            bar.set_position(begun + at);
            if failed.is_none() {
                failed = out.write(at, bytes).err();
            }
            true
        };
        let (survey, mut damages) = (&mut self.survey, Vec::new());
        let _ = self.walk.segment(file, &mut read, &mut |event| {
            if let Event::Damage(damage) = event {
                damages.push(damage.from);
            }
            survey.take(&event);
            ControlFlow::Continue(())
        });
        let written = match failed {
            Some(error) => Err(error),
            None => out.finish(file.bytes),
        };
        written.map_err(|error| cannot_write(&target, &error))?;
        bar.set_position(begun + file.bytes);
        if self.in_use && !is_still(&from.file, path) {
            return Ok(Copied::Gone);
        }
        // Data above the durable end was never acknowledged, so damage there does not count.
        let is_damaged = damages.iter().any(|from| *from < self.walk.flushed());
        Ok(if is_damaged { Copied::Damaged } else { Copied::Whole })
    }

    /// Copies a segment's index, which the broker would otherwise have to make again. Leaves it out
    /// if it changes meanwhile.
    fn copy_index(&self, base: u64) -> io::Result<()> {
        let name = index_name(base);
        let (from, to) = (self.from.path.join(&name), self.to.join(&name));
        let Ok(mut index) = File::open(&from) else { return Ok(()) };
        let mut out = File::create(&to)?;
        io::copy(&mut index, &mut out)?;
        out.sync_all()?;
        if is_still(&index, &from) { Ok(()) } else { fs::remove_file(&to) }
    }
}

/// The end of a segment. The sum saturates, because a file's name may have any number.
fn end_of(file: SegmentFile) -> u64 {
    file.base.saturating_add(file.bytes)
}

/// Whether a segment's file begins with a unit of this log and position. A file that was prepared
/// for later does not.
fn begins(path: &Path, base: u64, folder: &ShardFolder) -> bool {
    let mut block = [0; UNIT_HEADER_BYTES];
    let read =
        SegmentReader::open(path, base, &folder.staged).and_then(|it| it.read(base, &mut block));
    let header = read.ok().and_then(|()| UnitHeader::read(&block));
    header.is_some_and(|header| {
        header.position.get() == base && folder.log.is_none_or(|log| log.id == header.log_id.get())
    })
}

/// Whether the path still names this file.
fn is_still(file: &File, path: &Path) -> bool {
    let (Ok(open), Ok(named)) = (file.metadata(), fs::metadata(path)) else { return false };
    (open.dev(), open.ino()) == (named.dev(), named.ino())
}

/// Removes everything after the end of the log from its last segment, and reserves the space for
/// later writes.
pub(super) fn cut(path: &Path, end: u64, bytes: u64) -> io::Result<()> {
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

/// A file of the copy.
pub(super) struct Target {
    file: File,
    /// End of the last write.
    end: u64,
}

impl Target {
    pub(super) fn create(path: &Path) -> io::Result<Target> {
        Ok(Target { file: File::create(path)?, end: 0 })
    }

    pub(super) fn write(&mut self, at: u64, bytes: &[u8]) -> io::Result<()> {
        for (part, at) in bytes.chunks(ZEROS).zip((at..).step_by(ZEROS)) {
            // Beyond the last write the file reads as zeros and needs no disk space.
            if at >= self.end && ZERO_BLOCK.starts_with(part) {
                continue;
            }
            self.file.write_all_at(part, at)?;
            self.end = self.end.max(at + part.len() as u64);
        }
        Ok(())
    }

    pub(super) fn finish(self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)?;
        self.file.sync_all()
    }
}
