//! Finds the end of a log that was replicated from a master. Reading starts at the segment in which
//! it was last known to be durable, or at the first one without an index.
//!
//! The units of such a log record up to where it was durable on the *master's* disk. So the local
//! replica page decides between a torn tail, which is truncated, and corruption. What follows
//! corruption is kept: the slave replicates it again and overwrites it.
//!
//! With synchronous replication, what looks torn may be an acknowledged write that is corrupt here.
//! It is kept until a master has started, which may need its intact records.

use super::{find_referenced_snapshot, list_segments, scan::ScannedUnit, scan::UnitScanner};
use crate::config::ShardConfig;
use crate::interface::{CorruptRange, LogFiles};
use crate::log::Segment;
use crate::log::epochs::EpochKey;
use crate::log::error::OpenError;
use crate::log::recovery::ReplayVisitor;
use crate::log::recovery::record_visitor::RecordVisitor;
use crate::log::replica_page::ReplicaPage;
use crate::position::LogPosition;
use ringmq_schema::record::{RecordKind, RecordRef};
use std::collections::VecDeque;

/// The result of recovering a slave's log.
#[derive(Debug)]
pub(crate) struct RecoveredSlaveLog {
    pub(crate) segments: VecDeque<Segment>,
    /// Where replication continues.
    pub(crate) end: u64,
    /// Epoch of the last unit.
    pub(crate) epoch: u32,
    /// The same with its id, if that unit is intact.
    pub(crate) epoch_key: Option<EpochKey>,
    pub(crate) torn_bytes: u64,
    /// A torn or corrupt write lies at `end`. It must be truncated before the log is written.
    pub(crate) has_torn_tail: bool,
    /// Nothing that was ever written follows `end`.
    pub(crate) has_clean_end: bool,
    /// A position just inside the last hole record that was read; 0: there was none.
    pub(crate) last_hole_record: u64,
}

/// Reads the last segments, and truncates a torn tail.
pub(crate) fn recover_slave_log(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    page: &ReplicaPage,
) -> Result<RecoveredSlaveLog, OpenError> {
    let mut last_hole_record = 0;
    let replay = &mut RecordVisitor(&mut |found: &RecordRef<'_>| {
        if found.header.prefix.kind == RecordKind::Hole as u8 {
            last_hole_record = last_hole_record.max(found.header.position.get() + 1);
        }
    });
    let mut segments = list_segments(files)?;
    let mut scan = UnitScanner::new(config, page.durable.0, page.is_master);
    let durable_end = scan.known_durable_end(files, &segments)?;
    let mut end = segments.front().map_or(page.durable.0, |segment| segment.base);
    let mut must_scan = false;
    let mut ends_without_unit = false;
    // Writes to several segments may have been in flight, so a later one says nothing of those
    // before.
    'segments: for segment in &segments {
        end = segment.base;
        // The segments after the last one may be lost, whatever the page says.
        must_scan |= segments.back().is_some_and(|last| last.base == segment.base);
        must_scan |= durable_end <= segment.end() || files.index_bytes(segment.base)?.is_none();
        if !must_scan {
            continue;
        }
        if end >= durable_end && !scan.has_valid_unit(files, *segment, end)? {
            break;
        }
        while end < segment.end() {
            match scan.replay_unit(files, *segment, end, end, replay)? {
                ScannedUnit::Valid { bytes, is_last_in_segment: seal } => {
                    end = if seal { segment.end() } else { end + bytes };
                    ends_without_unit = false;
                }
                // A hole, or corruption.
                ScannedUnit::Invalid(_) if end < durable_end => {
                    end = scan.next_intact_unit_position(files, *segment, end)?.min(durable_end);
                    ends_without_unit = true;
                }
                ScannedUnit::Invalid(_) => break 'segments,
            }
        }
    }
    // A corrupt last unit does not tell its epoch. With an older one, no election would count this log.
    let last = ends_without_unit.then(|| page.epochs.at(LogPosition(end - 1))).flatten();
    let epoch = scan.epoch.max(last.map_or(0, |epoch| epoch.number));
    let is_torn = scan.durable_end_from_later_units(files, &segments, end)? <= end;
    let has_torn_tail =
        is_torn && page.sync_replication && scan.has_data_after(files, &segments, end)?;
    let truncates = is_torn && !has_torn_tail;
    let torn_bytes = if truncates { scan.truncate_tail(files, &segments, end)? } else { 0 };
    if let Some(last) = segments.iter().find(|s| s.base <= end && end < s.end()) {
        // After a clean stop as master, the index covers only a part of the segment.
        files.remove_index(last.base)?;
    }
    if truncates {
        // Preallocated segments may have another length at the next master.
        while let Some(surplus) = segments.pop_back_if(|segment| segment.base >= end) {
            files.remove_segment(surplus.base)?;
        }
    }
    files.sync()?;
    Ok(RecoveredSlaveLog {
        segments,
        end,
        epoch,
        epoch_key: (!ends_without_unit).then_some(scan.last_epoch_key),
        torn_bytes,
        has_torn_tail,
        has_clean_end: truncates,
        last_hole_record: last_hole_record.min(end),
    })
}

/// What [`replay_slave_log`] read.
#[derive(Debug)]
pub(crate) struct ReplayedSlaveLog {
    /// The segments that begin before `end`.
    pub(crate) segments: VecDeque<Segment>,
    /// Where the next unit begins.
    pub(crate) end: u64,
    /// End of the last unit. After a full segment, the next one begins later.
    pub(crate) content_end: u64,
    pub(crate) epoch: u32,
    pub(crate) records: u64,
    /// Start of the snapshot that was loaded, if any.
    pub(crate) snapshot: Option<u64>,
    /// Ranges without units: holes, or corruption.
    pub(crate) corrupt_ranges: Vec<CorruptRange>,
}

/// Passes a slave's records up to `until` to `replay`, as recovery of a master does with the whole
/// log. Indexed segments are read in any case. The log itself is not changed.
pub(crate) fn replay_slave_log(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    page: &ReplicaPage,
    until: u64,
    replay: &mut dyn ReplayVisitor,
) -> Result<ReplayedSlaveLog, OpenError> {
    let mut segments = list_segments(files)?;
    let start = segments.front().map_or(0, |segment| segment.base);
    let mut until = until.min(page.durable.0);
    for segment in segments.iter().filter(|segment| segment.end() <= page.durable.0) {
        if files.index_bytes(segment.base)?.is_some() {
            until = until.max(segment.end());
        }
    }
    segments.retain(|segment| segment.base < until);
    let mut scan = UnitScanner::new(config, page.durable.0, page.is_master);
    // The first units of segments are enough: after their snapshot there is little more to read.
    let snapshot = match find_referenced_snapshot(config, &mut scan, files, &segments, true)? {
        Some(referenced) => Some(referenced),
        None => find_referenced_snapshot(config, &mut scan, files, &segments, false)?,
    };
    let snapshot = snapshot.filter(|begin| *begin < until);
    // A newly synced slave has no state before its first snapshot.
    let from = snapshot.unwrap_or(if start == 0 { 0 } else { u64::MAX });
    let mut end = start;
    let mut content_end = start;
    let mut corrupt_ranges = Vec::new();
    for segment in &segments {
        let indexed_to = replay.begin_segment(*segment, files)?;
        if segment.end() <= from && indexed_to >= segment.end() {
            (end, content_end) = (segment.end(), segment.end());
            continue;
        }
        end = if segment.base < from && indexed_to >= from { from } else { segment.base };
        while end < segment.end().min(until) {
            match scan.replay_unit(files, *segment, end, from, replay)? {
                ScannedUnit::Valid { bytes, is_last_in_segment: seal } => {
                    content_end = end + bytes;
                    end = if seal { segment.end() } else { content_end };
                }
                ScannedUnit::Invalid(reason) => {
                    let to = scan.next_intact_unit_position(files, *segment, end)?;
                    let range = CorruptRange { from: end, to, reason };
                    replay.corrupt_range(&range);
                    corrupt_ranges.push(range);
                    end = to;
                }
            }
        }
        if segment.end() < until {
            replay.finish_segment(*segment, scan.epoch, files)?;
        }
    }
    let UnitScanner { epoch, records, .. } = scan;
    Ok(ReplayedSlaveLog { segments, end, content_end, epoch, records, snapshot, corrupt_ranges })
}
