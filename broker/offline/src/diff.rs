//! Compares the logs of two brokers of a replica set, unit by unit.
//!
//! Data that only one side retains is not compared: segments that the other has deleted, and holes.

use std::path::Path;

use ringmq_core::{BLOCK_BYTES, SegmentFile};
use ringmq_schema::record::UnitHeader;
use serde::Serialize;

use crate::directory::{LogDirectory, ShardDirectory, read_error};
use crate::error::OfflineError;
use crate::segment_reader::SegmentReader;

/// How two logs of one shard compare.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ShardDiff {
    /// The number of the shard.
    pub shard: u32,
    /// The end of the first log.
    pub first_end: u64,
    /// The end of the second log.
    pub second_end: u64,
    /// Bytes that both have, and that are equal.
    pub compared_bytes: u64,
    /// Bytes that only the second has, below the ends of both: holes or corruption.
    pub first_lacks_bytes: u64,
    /// The same for bytes that only the first has.
    pub second_lacks_bytes: u64,
    /// First position at which the logs differ.
    pub differs_at: Option<u64>,
    /// How they differ, if they do.
    pub why: Option<String>,
}

/// Compares each shard of two directories.
pub fn diff_directories(
    a: &LogDirectory,
    b: &LogDirectory,
) -> Result<Vec<ShardDiff>, OfflineError> {
    if a.shards.len() != b.shards.len() {
        let message = format!("{} shards are compared with {}", a.shards.len(), b.shards.len());
        return Err(OfflineError::usage(
            message,
            "name the data directories of two brokers of a replica set",
        ));
    }
    a.shards.iter().zip(&b.shards).map(|(a, b)| diff_shard(a, b)).collect()
}

fn diff_shard(a: &ShardDirectory, b: &ShardDirectory) -> Result<ShardDiff, OfflineError> {
    let mut diff = ShardDiff { shard: a.shard, ..ShardDiff::default() };
    if a.log_identity != b.log_identity {
        diff.why = Some("they are copies of different logs".to_owned());
        return Ok(diff);
    }
    for (file, path) in &a.segments {
        let Some((other, other_path)) =
            b.segments.iter().find(|(other, _)| other.base == file.base)
        else {
            continue;
        };
        let segment_a = ReplicaSegment::open(a, *file, path)?;
        let segment_b = ReplicaSegment::open(b, *other, other_path)?;
        let log_id = a.log_identity.map(|log| log.id);
        if diff.why.is_none() {
            compare_segment(log_id, &segment_a, &segment_b, &mut diff)?;
        }
    }
    Ok(diff)
}

/// One replica's file of a segment.
struct ReplicaSegment {
    file: SegmentFile,
    path: std::path::PathBuf,
    reader: SegmentReader,
}

impl ReplicaSegment {
    fn open(
        shard_dir: &ShardDirectory,
        file: SegmentFile,
        path: &Path,
    ) -> Result<ReplicaSegment, OfflineError> {
        let open = SegmentReader::open(path, file.base, &shard_dir.staging_ring_units)
            .map_err(|error| read_error(path, &error))?;
        Ok(ReplicaSegment { file, path: path.to_owned(), reader: open })
    }

    /// Reads bytes of the log. Returns `None` if the file ends before them.
    fn read(&self, position: u64, bytes: usize) -> Result<Option<Vec<u8>>, OfflineError> {
        let mut out = vec![0; bytes];
        match self.reader.read(position, &mut out) {
            Ok(()) => Ok(Some(out)),
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(read_error(&self.path, &error)),
        }
    }

    /// Reads the write unit that starts at a position.
    fn read_unit(
        &self,
        log_id: Option<u64>,
        position: u64,
    ) -> Result<Option<Vec<u8>>, OfflineError> {
        let block = self.read(position, BLOCK_BYTES)?;
        let Some(header) = block.as_deref().and_then(UnitHeader::read) else { return Ok(None) };
        let length = header.unit_bytes.get() as usize;
        let is_ours = log_id.is_none_or(|id| header.log_id.get() == id);
        let fits = length > 0 && length.is_multiple_of(BLOCK_BYTES);
        match is_ours && fits && header.position.get() == position {
            true => self.read(position, length),
            false => Ok(None),
        }
    }
}

/// Compares a segment that both have, up to the first difference.
fn compare_segment(
    log_id: Option<u64>,
    a: &ReplicaSegment,
    b: &ReplicaSegment,
    diff: &mut ShardDiff,
) -> Result<(), OfflineError> {
    let end = a.file.base + a.file.bytes.min(b.file.bytes);
    let mut position = a.file.base;
    // Bytes that only one side had since the other's last unit.
    let mut only_first = 0;
    let mut only_second = 0;
    while position < end {
        let units = (a.read_unit(log_id, position)?, b.read_unit(log_id, position)?);
        let length = match &units {
            (Some(a), Some(b)) => {
                if a != b {
                    let epoch = |unit: &[u8]| UnitHeader::read(unit).map_or(0, |h| h.epoch.get());
                    diff.differs_at = Some(position);
                    diff.why = Some(format!("epoch {} and epoch {}", epoch(a), epoch(b)));
                    return Ok(());
                }
                diff.compared_bytes += a.len() as u64;
                a.len()
            }
            // The other side has a hole there, or ends before.
            (Some(unit), None) | (None, Some(unit)) => unit.len(),
            (None, None) => BLOCK_BYTES,
        } as u64;
        if units.0.is_some() {
            diff.first_end = position + length;
            diff.first_lacks_bytes += std::mem::take(&mut only_second);
            only_first += if units.1.is_none() { length } else { 0 };
        }
        if units.1.is_some() {
            diff.second_end = position + length;
            diff.second_lacks_bytes += std::mem::take(&mut only_first);
            only_second += if units.0.is_none() { length } else { 0 };
        }
        position += length;
    }
    Ok(())
}
