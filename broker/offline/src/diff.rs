//! `log diff`: compares the logs of two brokers of a replica set, unit by unit.
//!
//! Data that only one side retains is not compared: segments that the other has deleted, and holes.

use std::path::Path;

use ringmq_args::GlobalOptions;
use ringmq_core::{BLOCK_BYTES, SegmentFile};
use ringmq_schema::record::UnitHeader;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, ListColumn, bytes};
use serde::Serialize;

use super::directory::{LogDirectory, ShardDirectory, read_error};
use super::segment_reader::SegmentReader;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
struct ShardDiffRow {
    shard: u32,
    /// The ends of both logs.
    first_end: u64,
    second_end: u64,
    compared_bytes: u64,
    /// Bytes that only the other side has, below the ends of both: holes or corruption.
    first_lacks_bytes: u64,
    second_lacks_bytes: u64,
    /// First position at which the logs differ.
    differs_at: Option<u64>,
    why: Option<String>,
}

const COLUMNS: &[ListColumn<ShardDiffRow>] = &[
    ListColumn::number("SHARD", |row: &ShardDiffRow| row.shard.to_string()),
    ListColumn::number("END OF FIRST", |row: &ShardDiffRow| row.first_end.to_string()),
    ListColumn::number("END OF SECOND", |row: &ShardDiffRow| row.second_end.to_string()),
    ListColumn::number("COMPARED", |row: &ShardDiffRow| bytes(row.compared_bytes)),
    ListColumn::text("STATE", |row: &ShardDiffRow| match (&row.why, row.differs_at) {
        (Some(why), Some(at)) => format!("differs at {at}: {why}"),
        (Some(why), None) => why.clone(),
        _ if row.first_lacks_bytes + row.second_lacks_bytes > 0 => format!(
            "equal where both have it; {} in one only: `ringmq log verify` shows whether that is \
             corruption",
            bytes(row.first_lacks_bytes + row.second_lacks_bytes)
        ),
        _ if row.first_end == row.second_end => "equal".to_owned(),
        _ if row.first_end < row.second_end => "equal, the second is longer".to_owned(),
        _ => "equal, the first is longer".to_owned(),
    }),
];

pub(super) fn run(first: &Path, second: &Path, global: &GlobalOptions) -> Result<(), CommandError> {
    let a = LogDirectory::open(first, global)?;
    let b = LogDirectory::open(second, global)?;
    if a.shards.len() != b.shards.len() {
        let message = format!("{} shards are compared with {}", a.shards.len(), b.shards.len());
        return Err(CommandError::usage(
            message,
            "name the data directories of two brokers of a replica set",
        ));
    }
    let rows = a.shards.iter().zip(&b.shards).map(|(a, b)| diff_shard(a, b));
    let rows = rows.collect::<Result<Vec<ShardDiffRow>, CommandError>>()?;
    output::list(global.output, "shards", &rows, COLUMNS)?;
    match rows.iter().filter(|row| row.why.is_some()).count() {
        0 => Ok(()),
        count => Err(CommandError::new(
            format!("the logs of {} differ", output::count(count as u64, "shard")),
            "the slave truncates its log when it next replicates from the master",
        )),
    }
}

fn diff_shard(a: &ShardDirectory, b: &ShardDirectory) -> Result<ShardDiffRow, CommandError> {
    let mut row = ShardDiffRow { shard: a.shard, ..ShardDiffRow::default() };
    if a.log_identity != b.log_identity {
        row.why = Some("they are copies of different logs".to_owned());
        return Ok(row);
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
        if row.why.is_none() {
            compare_segment(log_id, &segment_a, &segment_b, &mut row);
        }
    }
    Ok(row)
}

/// One replica's file of a segment.
struct ReplicaSegment {
    file: SegmentFile,
    reader: SegmentReader,
}

impl ReplicaSegment {
    fn open(
        shard_dir: &ShardDirectory,
        file: SegmentFile,
        path: &Path,
    ) -> Result<ReplicaSegment, CommandError> {
        let open = SegmentReader::open(path, file.base, &shard_dir.staging_ring_units)
            .map_err(|error| read_error(path, &error))?;
        Ok(ReplicaSegment { file, reader: open })
    }

    /// Reads bytes of the log. Returns `None` if they cannot be read.
    fn read(&self, position: u64, bytes: usize) -> Option<Vec<u8>> {
        let mut out = vec![0; bytes];
        self.reader.read(position, &mut out).ok()?;
        Some(out)
    }

    /// Reads the write unit that starts at a position.
    fn read_unit(&self, log_id: Option<u64>, position: u64) -> Option<Vec<u8>> {
        let block = self.read(position, BLOCK_BYTES)?;
        let header = UnitHeader::read(&block)?;
        let length = header.unit_bytes.get() as usize;
        let is_ours = log_id.is_none_or(|id| header.log_id.get() == id);
        let fits = length > 0 && length.is_multiple_of(BLOCK_BYTES);
        (is_ours && fits && header.position.get() == position)
            .then(|| self.read(position, length))
            .flatten()
    }
}

/// Compares a segment that both have, up to the first difference.
fn compare_segment(
    log_id: Option<u64>,
    a: &ReplicaSegment,
    b: &ReplicaSegment,
    row: &mut ShardDiffRow,
) {
    let end = a.file.base + a.file.bytes.min(b.file.bytes);
    let mut position = a.file.base;
    // Bytes that only one side had since the other's last unit.
    let mut only_first = 0;
    let mut only_second = 0;
    while position < end {
        let units = (a.read_unit(log_id, position), b.read_unit(log_id, position));
        let length = match &units {
            (Some(a), Some(b)) => {
                if a != b {
                    let epoch = |unit: &[u8]| UnitHeader::read(unit).map_or(0, |h| h.epoch.get());
                    row.differs_at = Some(position);
                    row.why = Some(format!("epoch {} and epoch {}", epoch(a), epoch(b)));
                    return;
                }
                row.compared_bytes += a.len() as u64;
                a.len()
            }
            // The other side has a hole there, or ends before.
            (Some(unit), None) | (None, Some(unit)) => unit.len(),
            (None, None) => BLOCK_BYTES,
        } as u64;
        if units.0.is_some() {
            row.first_end = position + length;
            row.first_lacks_bytes += std::mem::take(&mut only_second);
            only_first += if units.1.is_none() { length } else { 0 };
        }
        if units.1.is_some() {
            row.second_end = position + length;
            row.second_lacks_bytes += std::mem::take(&mut only_first);
            only_second += if units.0.is_none() { length } else { 0 };
        }
        position += length;
    }
}
