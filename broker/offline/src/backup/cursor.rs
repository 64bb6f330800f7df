//! Reads a segment that its broker may be writing.
//!
//! Reads bypass the page cache: the broker's direct writes would have to evict each page first.
//!
//! Invariant: a failed read is an error. It would otherwise pass for a gap, a truncation or the end
//! of the log.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use ringmq_broker::file_names::file_name;
use ringmq_core::hole::PunchedLogHoles;
use ringmq_core::offline::{LogIdentity, LogWalker, UnitOrRawBlock, VerifyLevel};
use ringmq_core::{BLOCK_BYTES, SegmentFile};
use ringmq_schema::record::UnitHeader;

use crate::directory::{ShardDirectory, read_error};
use crate::error::OfflineError;
use crate::segment_reader::SegmentReader;

/// The longest read. A durable write of the broker waits on the disk behind it.
const READ_BYTES_MAX: usize = 128 << 10;

pub(super) struct SegmentCursor {
    file: DirectIoSegmentFile,
    walker: LogWalker,
    base_position: u64,
    end_position: u64,
}

struct DirectIoSegmentFile {
    reader: SegmentReader,
    buffer: Vec<u8>,
    path: PathBuf,
    failure: Option<io::Error>,
}

impl SegmentCursor {
    /// Opens a segment. Returns `None` if the broker has removed it.
    pub(super) fn open(
        shard_dir: &ShardDirectory,
        segment: SegmentFile,
    ) -> Result<Option<SegmentCursor>, OfflineError> {
        let path = shard_dir.path.join(file_name(segment.base));
        let reader = match SegmentReader::open(&path, segment.base, &shard_dir.staging_ring_units) {
            Ok(reader) => reader,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(read_error(&path, &error)),
        };
        // Not every file system has direct I/O.
        let _ = rustix::fs::fcntl_setfl(&reader.file, rustix::fs::OFlags::DIRECT);
        Ok(Some(SegmentCursor {
            file: DirectIoSegmentFile {
                reader,
                buffer: vec![0; READ_BYTES_MAX + BLOCK_BYTES],
                path,
                failure: None,
            },
            walker: LogWalker::new(shard_dir.log_identity, VerifyLevel::Everything),
            base_position: segment.base,
            end_position: segment_range(segment).end,
        }))
    }

    pub(super) fn read_unit_or_block(
        &mut self,
        position: u64,
        holes: &mut PunchedLogHoles,
    ) -> Result<UnitOrRawBlock<'_>, OfflineError> {
        let piece = self.walker.read_unit_or_block(
            position,
            self.end_position,
            &mut |at, out| self.file.read(at, out),
            holes,
        );
        self.file.take_failure()?;
        Ok(piece)
    }

    /// Discards the read-ahead buffer.
    pub(super) fn discard_read_ahead(&mut self) {
        self.walker = LogWalker::new(self.walker.log(), VerifyLevel::Everything);
    }

    /// The header of the first valid unit in a range that matches `predicate`.
    pub(super) fn find_unit(
        &mut self,
        mut range: Range<u64>,
        predicate: impl Fn(&UnitHeader) -> bool,
    ) -> Result<Option<UnitHeader>, OfflineError> {
        while range.start < range.end.min(self.end_position) {
            let piece = self.read_unit_or_block(range.start, &mut PunchedLogHoles::default())?;
            if piece.header.as_ref().is_some_and(&predicate) {
                return Ok(piece.header);
            }
            range.start = piece.next;
        }
        Ok(None)
    }

    /// Whether a valid unit begins in a range of the segment. A punched range is not read.
    pub(super) fn has_unit(&mut self, mut range: Range<u64>) -> Result<bool, OfflineError> {
        let next_data = rustix::fs::SeekFrom::Data(range.start - self.base_position);
        match rustix::fs::seek(&self.file.reader.file, next_data) {
            Ok(offset) => {
                range.start =
                    self.base_position.saturating_add(offset - offset % BLOCK_BYTES as u64);
            }
            Err(rustix::io::Errno::NXIO) => return Ok(false),
            Err(_) => {}
        }
        Ok(self.find_unit(range, |_| true)?.is_some())
    }

    /// Reads only the header of the unit at a position.
    pub(super) fn read_header(
        &mut self,
        position: u64,
    ) -> Result<Option<UnitHeader>, OfflineError> {
        let mut block = [0; BLOCK_BYTES];
        let is_read = self.file.read(position, &mut block);
        self.file.take_failure()?;
        let Some(&header) = UnitHeader::read(&block).filter(|_| is_read) else { return Ok(None) };
        let log = LogIdentity { id: header.log_id.get(), shard: header.shard.get() };
        Ok((header.position.get() == position && Some(log) == self.walker.log()).then_some(header))
    }
}

impl DirectIoSegmentFile {
    fn read(&mut self, position: u64, out: &mut [u8]) -> bool {
        let start = self.buffer.as_ptr().align_offset(BLOCK_BYTES);
        let positions = (position..).step_by(READ_BYTES_MAX);
        out.chunks_mut(READ_BYTES_MAX).zip(positions).all(|(part, position)| {
            let aligned = &mut self.buffer[start..][..part.len()];
            let read = self.reader.read(position, aligned).map(|()| part.copy_from_slice(aligned));
            read.map_err(|error| self.failure = Some(error)).is_ok()
        })
    }

    /// Returns the error of the last read that failed, unless the file was merely too short. Direct
    /// I/O rejects a read of a file's incomplete last block as invalid.
    fn take_failure(&mut self) -> Result<(), OfflineError> {
        use io::ErrorKind::{InvalidInput, UnexpectedEof};
        match self.failure.take() {
            Some(error) if !matches!(error.kind(), UnexpectedEof | InvalidInput) => {
                Err(read_error(&self.path, &error))
            }
            _ => Ok(()),
        }
    }
}

/// The log positions of a segment. The end saturates, because a file's name may have any number.
pub(super) fn segment_range(segment: SegmentFile) -> Range<u64> {
    segment.base..segment.base.saturating_add(segment.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_read_is_an_error_and_not_a_gap() {
        // Each read of a directory fails.
        let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
        let reader = SegmentReader::open(&path, 0, &Default::default()).unwrap();
        let buffer = vec![0; READ_BYTES_MAX + BLOCK_BYTES];
        let mut cursor = SegmentCursor {
            file: DirectIoSegmentFile { reader, buffer, path, failure: None },
            walker: LogWalker::new(None, VerifyLevel::Everything),
            base_position: 0,
            end_position: 8192,
        };
        assert!(cursor.read_header(0).is_err());
        assert!(cursor.find_unit(0..8192, |_| true).is_err());
    }
}
