//! Lets the core's recovery read a shard's files, and drops all that it would write.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use ringmq_broker::file_names::index_name;
use ringmq_core::SegmentFile;
use ringmq_core::interface::{DiskError, LogFiles};

use super::directory::ShardDirectory;
use super::segment_reader::SegmentReader;

/// The files of one shard, which are never changed.
pub(super) struct ReadOnlyLogFiles {
    directory: ShardDirectory,
    /// The segment that was read last, by its base.
    open: Option<(u64, SegmentReader)>,
}

impl ReadOnlyLogFiles {
    pub(super) fn new(directory: ShardDirectory) -> ReadOnlyLogFiles {
        ReadOnlyLogFiles { directory, open: None }
    }

    fn index_path(&self, base: u64) -> PathBuf {
        self.directory.path.join(index_name(base))
    }

    fn read_segment(&mut self, position: u64, out: &mut [u8]) -> io::Result<()> {
        let ShardDirectory { segments, staging_ring_units, .. } = &self.directory;
        let earlier = &segments[..segments.partition_point(|(it, _)| it.base <= position)];
        let (SegmentFile { base, .. }, path) = earlier.last().ok_or(io::ErrorKind::NotFound)?;
        let reader = match self.open.take().filter(|(open, _)| open == base) {
            Some((_, reader)) => reader,
            None => SegmentReader::open(path, *base, staging_ring_units)?,
        };
        self.open.insert((*base, reader)).1.read(position, out)
    }

    fn failure(&self, at: u64, error: &io::Error) -> DiskError {
        let operation = format!("reading {} at {at}", self.directory.path.display());
        DiskError { operation, reason: error.to_string() }
    }
}

impl LogFiles for ReadOnlyLogFiles {
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError> {
        Ok(self.directory.segments.iter().map(|(file, _)| *file).collect())
    }

    fn read(&mut self, position: u64, out: &mut [u8]) -> Result<(), DiskError> {
        self.read_segment(position, out).map_err(|error| self.failure(position, &error))
    }

    fn index_bytes(&mut self, base: u64) -> Result<Option<u64>, DiskError> {
        Ok(self.index_path(base).metadata().ok().map(|it| it.len()))
    }

    fn read_index(&mut self, base: u64, at: u64, out: &mut [u8]) -> Result<(), DiskError> {
        let read = File::open(self.index_path(base)).and_then(|file| file.read_exact_at(out, at));
        read.map_err(|error| self.failure(base, &error))
    }

    fn replica_page(&mut self) -> Result<Vec<u8>, DiskError> {
        Ok(Vec::new())
    }

    fn write_zeros(&mut self, _: u64, _: u64) -> Result<(), DiskError> {
        Ok(())
    }

    fn write_repair(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn write_index(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn remove_index(&mut self, _: u64) -> Result<(), DiskError> {
        Ok(())
    }

    fn remove_segment(&mut self, _: u64) -> Result<(), DiskError> {
        Ok(())
    }

    fn write_replica_page(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
}
