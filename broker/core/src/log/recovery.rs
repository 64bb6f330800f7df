//! Recovery finds where the log ends, and replays the records that tables and indexes are built
//! from.
//!
//! The newest units reference the newest snapshot, and every record after its start is replayed.
//! For sealed segments before it the index is enough; a segment without an index is read for its
//! messages. After a clean stop, the last segment has an index that covers a part of it. It records
//! the last snapshot and the end of the log, and is removed before anything is written again.
//!
//! Let W be the highest `flushed` in any valid unit, or the end of the last index if that is
//! higher: an index is written only of what is durable, and must never outlive its records. The
//! first corruption at or above W is a torn tail, and the log is truncated there. Corruption below
//! W lies inside the log: nothing is truncated, the log continues at the next valid unit, and the
//! range between is marked corrupt; its intact records are replayed. After truncation, units and
//! records that survive in the torn tail are wiped. Then everything is synced, and the log continues in an epoch
//! above every one seen. A unit of a lower epoch is never accepted after a higher one, so torn or
//! recycled bytes never join the log (promise: prefix).

mod learner;
mod promotion;
mod record_visitor;
mod ring;
mod scan;
mod slave;

pub(crate) use learner::LearnerLog;
pub(crate) use promotion::replay_known_tail;
pub(crate) use ring::replay_staging_ring;
pub(crate) use scan::check_first_block;
pub(crate) use slave::{RecoveredSlaveLog, ReplayedSlaveLog, recover_slave_log, replay_slave_log};

use crate::config::ShardConfig;
use crate::index::{IndexHeader, PAGE_BYTES};
use crate::interface::{BLOCK_BYTES, CorruptRange, LogFiles};
use crate::log::error::OpenError;
use crate::log::recovery::scan::{ScannedUnit, UnitScanner};
use crate::log::replica_page::ReplicaPage;
use crate::log::{Segment, header_matches};
use ringmq_schema::record::{RecordRef, UnitHeader};
use std::collections::VecDeque;

/// The result of log recovery.
#[derive(Debug)]
pub(crate) struct RecoveredLog {
    pub(crate) segments: VecDeque<Segment>,
    /// Where the log continues.
    pub(crate) end: u64,
    /// The new epoch.
    pub(crate) epoch: u32,
    /// Start of the snapshot that was loaded; 0: there was none.
    pub(crate) snapshot: u64,
    /// The newest snapshot that a unit header references.
    pub(crate) referenced_snapshot: u64,
    pub(crate) records: u64,
    /// Bytes of units that were truncated.
    pub(crate) torn_bytes: u64,
    /// Nothing confirms that the log ended at `end`.
    pub(crate) is_end_guessed: bool,
    /// A torn or corrupt write lies at `end`, and was not truncated.
    pub(crate) has_torn_tail: bool,
    pub(crate) corrupt_ranges: Vec<CorruptRange>,
}

/// What recovery does with the remains of a write after the last valid unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TornTailPolicy {
    Truncate,
    /// The log must be recovered again, with `Truncate`, before it is written.
    Keep,
}

/// Receives the segments and records that recovery reads.
pub(crate) trait ReplayVisitor {
    /// A segment is about to be read. Returns up to where its messages are already known.
    fn begin_segment(
        &mut self,
        segment: Segment,
        files: &mut dyn LogFiles,
    ) -> Result<u64, OpenError>;
    /// Called for each record but control records. `apply_state`: it lies after the start of the
    /// snapshot, so it changes the tables. An error means that the record is impossible, and the
    /// log is not opened.
    fn replay_record(
        &mut self,
        segment: Segment,
        record: &RecordRef<'_>,
        apply_state: bool,
    ) -> Result<(), &'static str>;
    /// A segment was read to its end, and the log continues after it.
    fn finish_segment(
        &mut self,
        segment: Segment,
        epoch: u32,
        files: &mut dyn LogFiles,
    ) -> Result<(), OpenError>;
    /// Called for a corrupt range. The next records lie after it.
    fn corrupt_range(&mut self, corrupt_ranges: &CorruptRange);
}

/// The segments of a log, which must be contiguous.
pub(crate) fn list_segments(files: &mut dyn LogFiles) -> Result<VecDeque<Segment>, OpenError> {
    let segments: VecDeque<Segment> = files
        .segments()?
        .into_iter()
        .zip(0..)
        .map(|(file, number)| Segment {
            number,
            base: file.base,
            bytes: file.bytes,
            is_created: true,
            is_creation_requested: true,
            index: None,
        })
        .collect();
    check_segments(&segments)?;
    Ok(segments)
}

/// Recovers the log of a master. `page` has what this replica knows in addition to the log.
pub(crate) fn recover(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    page: &ReplicaPage,
    tail: TornTailPolicy,
    replay: &mut dyn ReplayVisitor,
) -> Result<RecoveredLog, OpenError> {
    let segments = list_segments(files)?;
    let start = segments.front().map_or(0, |s| s.base);
    let mut scan = UnitScanner::new(config, page.durable.0, page.is_master);
    let last_index = last_index(config, files, &segments)?;
    let indexed_end = last_index.as_ref().map_or(0, |header| header.end);
    let clean = last_index.filter(is_clean_stop_index);
    let stop_snapshot = find_clean_stop_snapshot(&mut scan, files, &segments, clean.as_ref())?;
    let referenced_snapshot =
        find_referenced_snapshot(config, &mut scan, files, &segments, stop_snapshot.is_some())?;
    let snapshot = match stop_snapshot.or(referenced_snapshot) {
        Some(snapshot) => snapshot,
        None if start == 0 => 0,
        None => return Err(OpenError::NoSnapshot { start }),
    };
    let from = snapshot.max(start);
    let mut corrupt_ranges = Vec::new();
    let mut end = start;
    let mut torn = false;
    'segments: for segment in &segments {
        let indexed_to = replay.begin_segment(*segment, files)?;
        // For a segment before the snapshot, a complete index is enough.
        if segment.end() <= from && indexed_to >= segment.end() {
            end = segment.end();
            continue;
        }
        end = if segment.base < from && indexed_to >= from { from } else { segment.base };
        while end < segment.end() {
            match scan.replay_unit(files, *segment, end, from, replay)? {
                ScannedUnit::Valid { bytes, is_last_in_segment: seal } => {
                    end = if seal { segment.end() } else { end + bytes }
                }
                ScannedUnit::Invalid(_) if clean.as_ref().is_some_and(|clean| clean.end == end) => {
                    break 'segments;
                }
                ScannedUnit::Invalid(reason) => {
                    // Everything below the snapshot was durable, so a gap there is corruption.
                    if end >= from.max(indexed_end)
                        && scan.durable_end_from_later_units(files, &segments, end)? <= end
                    {
                        torn = true;
                        break 'segments;
                    }
                    let to = scan.next_intact_unit_position(files, *segment, end)?;
                    // After a clean stop it is known where the log ends.
                    let to =
                        if clean.is_some() && end < indexed_end { to.min(indexed_end) } else { to };
                    let range = CorruptRange { from: end, to, reason };
                    replay.corrupt_range(&range);
                    scan.replay_intact_records(files, *segment, &range, from, replay)?;
                    // Records may be lost after the intact ones, too.
                    replay.corrupt_range(&range);
                    corrupt_ranges.push(range);
                    end = to;
                }
            }
        }
        if segment.number + 1 < segments.len() as u32 {
            replay.finish_segment(*segment, scan.epoch, files)?;
        }
    }
    let has_torn_tail =
        torn && tail == TornTailPolicy::Keep && scan.has_data_after(files, &segments, end)?;
    let torn_bytes =
        if torn && !has_torn_tail { scan.truncate_tail(files, &segments, end)? } else { 0 };
    files.sync()?;
    let UnitScanner { epoch, records, .. } = scan;
    let referenced_snapshot = referenced_snapshot.unwrap_or(0);
    Ok(RecoveredLog {
        segments,
        end,
        epoch: epoch + 1,
        snapshot,
        referenced_snapshot,
        records,
        torn_bytes,
        is_end_guessed: torn,
        has_torn_tail,
        corrupt_ranges,
    })
}

/// Removes the index of a clean stop. This comes after the last [`recover`], and before the log is written.
pub(crate) fn remove_clean_stop_index(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    segments: &VecDeque<Segment>,
) -> Result<(), OpenError> {
    if let Some(clean) = last_index(config, files, segments)?.filter(is_clean_stop_index) {
        files.remove_index(clean.base)?;
    }
    Ok(())
}

/// Whether an index covers only a part of its segment: the shard stopped cleanly, and nothing was
/// written since.
fn is_clean_stop_index(header: &IndexHeader) -> bool {
    header.end < header.base + header.bytes
}

/// The header of the last index, if it is valid. An unreadable one is an error: it may say where
/// the log ends, and that of a clean stop must not outlast the next write.
fn last_index(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    segments: &VecDeque<Segment>,
) -> Result<Option<IndexHeader>, OpenError> {
    let mut page = [0; PAGE_BYTES];
    for segment in segments.iter().rev() {
        let Some(bytes) = files.index_bytes(segment.base)? else { continue };
        if bytes < page.len() as u64 {
            return Ok(None);
        }
        if let Err(mut error) = files.read_index(segment.base, 0, &mut page) {
            error.reason.push_str(
                ". Check the disk. If this index stays unreadable, delete it: the broker rebuilds \
                 it from its segment",
            );
            return Err(error.into());
        }
        return Ok(IndexHeader::read(&page, segment.base).ok().filter(|header| {
            header.check_log_and_shard(config.log_id, config.shard).is_ok()
                && header.bytes == segment.bytes
        }));
    }
    Ok(None)
}

/// The snapshot that the shard wrote when it stopped.
fn find_clean_stop_snapshot(
    scan: &mut UnitScanner,
    files: &mut dyn LogFiles,
    segments: &VecDeque<Segment>,
    clean: Option<&IndexHeader>,
) -> Result<Option<u64>, OpenError> {
    let Some(begin) = clean.map(|clean| clean.snapshot).filter(|begin| *begin > 0) else {
        return Ok(None);
    };
    let Some(within) = segments.iter().find(|s| s.base <= begin && begin < s.end()) else {
        return Ok(None);
    };
    Ok(scan.has_valid_unit(files, *within, begin)?.then_some(begin))
}

/// The newest snapshot that a unit references and the log still has. After a clean stop, the first
/// unit of each segment is enough (`first_only`). Otherwise all units are read, so that only the
/// newest two snapshots are used: below these, segments may be gone or have holes.
fn find_referenced_snapshot(
    config: &ShardConfig,
    scan: &mut UnitScanner,
    files: &mut dyn LogFiles,
    segments: &VecDeque<Segment>,
    first_only: bool,
) -> Result<Option<u64>, OpenError> {
    for segment in segments.iter().rev() {
        let block = scan.window.get(files, *segment, segment.base, BLOCK_BYTES)?;
        let Some(header) = UnitHeader::read(block).copied() else { continue };
        if !header_matches(&header, config.log_id, u32::from(config.shard), segment.base) {
            continue;
        }
        let snapshots = match first_only {
            true => vec![header.snapshot_position.get()],
            false => scan.referenced_snapshots(files, *segment)?,
        };
        // If the first unit of a snapshot is corrupt, an older snapshot is used.
        for snapshot in snapshots.into_iter().rev().filter(|snapshot| *snapshot > 0) {
            let within = segments.iter().find(|s| s.base <= snapshot && snapshot < s.end());
            if let Some(within) = within
                && scan.has_valid_unit(files, *within, snapshot)?
            {
                return Ok(Some(snapshot));
            }
        }
        if header.snapshot_position.get() == 0 {
            break;
        }
    }
    Ok(None)
}

fn check_segments(segments: &VecDeque<Segment>) -> Result<(), OpenError> {
    let foreign = |base, reason: String| Err(OpenError::ForeignSegment { base, what: reason });
    let mut expected = segments.front().map_or(0, |s| s.base);
    for segment in segments {
        if segment.base != expected {
            return foreign(segment.base, format!("a segment at {expected} should come before it"));
        }
        if segment.bytes == 0
            || !segment.bytes.is_multiple_of(BLOCK_BYTES as u64)
            || !segment.base.is_multiple_of(BLOCK_BYTES as u64)
        {
            return foreign(segment.base, format!("{} bytes are not whole blocks", segment.bytes));
        }
        expected = segment.end();
    }
    Ok(())
}
