//! Finds where a log ends that was copied from a master. It is read from the segment on in which it was
//! last known to be durable, or from the first one without an index.
//!
//! The units of such a log say up to where it was durable on the *master's* disk. So this replica's
//! own page decides between a torn tail, which is cut off, and damage. What follows damage stays:
//! the slave copies it again over what is there.
//!
//! In a set that waits for its slaves, what looks torn may be an acknowledged write that is corrupt here. It is
//! kept until a master has started, which may need its intact records.

use super::{find_named, list, scan::Found, scan::Scan};
use crate::config::ShardConfig;
use crate::log::Segment;
use crate::log::error::OpenError;
use crate::log::recovery::Replay;
use crate::log::replica_page::Page;
use crate::position::LogPosition;
use crate::seam::{DamagedRange, LogFiles};
use ringmq_schema::record::{Kind, RecordRef};
use std::collections::VecDeque;

/// What was found.
#[derive(Debug)]
pub(crate) struct Copied {
    pub(crate) segments: VecDeque<Segment>,
    /// Where the copy continues.
    pub(crate) end: u64,
    /// Epoch of the last unit.
    pub(crate) epoch: u32,
    pub(crate) torn_bytes: u64,
    /// A torn or corrupt write lies at `end`. It must be cut off before the log is written.
    pub(crate) has_torn_tail: bool,
    /// A position just inside the last record of a hole that was read; 0: there was none.
    pub(crate) last_hole: u64,
}

/// Takes nothing of what is read, but notes where the last record of a hole is.
struct LastHole(u64);

impl Replay for LastHole {
    fn segment(&mut self, segment: Segment, _: &mut dyn LogFiles) -> Result<u64, OpenError> {
        Ok(segment.base)
    }
    fn record(&mut self, _: Segment, found: &RecordRef<'_>, _: bool) -> Result<(), &'static str> {
        if found.header.prefix.kind == Kind::Hole as u8 {
            self.0 = self.0.max(found.header.position.get() + 1);
        }
        Ok(())
    }
    fn sealed(&mut self, _: Segment, _: u32, _: &mut dyn LogFiles) -> Result<(), OpenError> {
        Ok(())
    }
    fn fenced(&mut self, _: &DamagedRange) {}
}

/// Reads the last segments, and cuts off a torn tail.
pub(crate) fn recover_copy(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    page: &Page,
) -> Result<Copied, OpenError> {
    let replay = &mut LastHole(0);
    let mut segments = list(files)?;
    let mut scan = Scan::new(config, page.durable.0, page.leads);
    let whole = scan.whole_end(files, &segments)?;
    let mut end = segments.front().map_or(page.durable.0, |segment| segment.base);
    let (mut is_behind, mut ends_without_unit) = (false, false);
    // Writes to several segments may have been under way, so a later one says nothing of those before.
    'segments: for segment in &segments {
        end = segment.base;
        // The segments after the last one may be lost, whatever the page says.
        is_behind |= segments.back().is_some_and(|last| last.base == segment.base);
        is_behind |= whole <= segment.end() || files.index_bytes(segment.base)?.is_none();
        if !is_behind {
            continue;
        }
        if end >= whole && !scan.is_unit(files, *segment, end)? {
            break;
        }
        while end < segment.end() {
            match scan.unit(files, *segment, end, end, replay)? {
                Found::Unit { bytes, seal } => {
                    end = if seal { segment.end() } else { end + bytes };
                    ends_without_unit = false;
                }
                // A hole, or damage.
                Found::Nothing(_) if end < whole => {
                    end = scan.next_unit(files, *segment, end)?.min(whole);
                    ends_without_unit = true;
                }
                Found::Nothing(_) => break 'segments,
            }
        }
    }
    // A corrupt last unit does not tell its epoch. With an older one, no election would count this log.
    let last = ends_without_unit.then(|| page.epochs.at(LogPosition(end - 1))).flatten();
    let epoch = scan.epoch.max(last.map_or(0, |epoch| epoch.number));
    let is_torn = scan.durable_end(files, &segments, end)? <= end;
    let has_torn_tail = is_torn && page.waits && scan.has_remains(files, &segments, end)?;
    let is_cut = is_torn && !has_torn_tail;
    let torn_bytes = if is_cut { scan.cut(files, &segments, end)? } else { 0 };
    if let Some(last) = segments.iter().find(|s| s.base <= end && end < s.end()) {
        // After a clean stop as master it covers a part of the segment.
        files.remove_index(last.base)?;
    }
    if is_cut {
        // Segments that were made ahead may have another length at the next master.
        while let Some(surplus) = segments.pop_back_if(|segment| segment.base >= end) {
            files.remove_segment(surplus.base)?;
        }
    }
    files.sync()?;
    Ok(Copied { segments, end, epoch, torn_bytes, has_torn_tail, last_hole: replay.0.min(end) })
}

/// What [`replay_copy`] read.
#[derive(Debug)]
pub(crate) struct Replayed {
    /// Those that begin before `end`.
    pub(crate) segments: VecDeque<Segment>,
    /// Where the next unit begins.
    pub(crate) end: u64,
    /// End of the last unit. After a full segment, the next one begins later.
    pub(crate) content_end: u64,
    pub(crate) epoch: u32,
    pub(crate) records: u64,
    /// Where the snapshot begins that was used; `None`: there was none.
    pub(crate) snapshot: Option<u64>,
    /// Ranges without units: holes, or damage.
    pub(crate) fenced: Vec<DamagedRange>,
}

/// Gives a copy's records up to `until` to `replay`, as recovery of a master does with the whole log.
/// What has an index is read in any case. The log itself is not changed.
pub(crate) fn replay_copy(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    page: &Page,
    until: u64,
    replay: &mut dyn Replay,
) -> Result<Replayed, OpenError> {
    let mut segments = list(files)?;
    let start = segments.front().map_or(0, |segment| segment.base);
    let mut until = until.min(page.durable.0);
    for segment in segments.iter().filter(|segment| segment.end() <= page.durable.0) {
        if files.index_bytes(segment.base)?.is_some() {
            until = until.max(segment.end());
        }
    }
    segments.retain(|segment| segment.base < until);
    let mut scan = Scan::new(config, page.durable.0, page.leads);
    // The first units of segments are enough: after their snapshot there is little more to read.
    let snapshot = match find_named(config, &mut scan, files, &segments, true)? {
        Some(named) => Some(named),
        None => find_named(config, &mut scan, files, &segments, false)?,
    };
    let snapshot = snapshot.filter(|begin| *begin < until);
    // A first copy has no state before its first snapshot.
    let from = snapshot.unwrap_or(if start == 0 { 0 } else { u64::MAX });
    let (mut end, mut content_end, mut fenced) = (start, start, Vec::new());
    for segment in &segments {
        let known = replay.segment(*segment, files)?;
        if segment.end() <= from && known >= segment.end() {
            (end, content_end) = (segment.end(), segment.end());
            continue;
        }
        end = if segment.base < from && known >= from { from } else { segment.base };
        while end < segment.end().min(until) {
            match scan.unit(files, *segment, end, from, replay)? {
                Found::Unit { bytes, seal } => {
                    content_end = end + bytes;
                    end = if seal { segment.end() } else { content_end };
                }
                Found::Nothing(what) => {
                    let to = scan.next_unit(files, *segment, end)?;
                    let range = DamagedRange { from: end, to, what };
                    replay.fenced(&range);
                    fenced.push(range);
                    end = to;
                }
            }
        }
        if segment.end() < until {
            replay.sealed(*segment, scan.epoch, files)?;
        }
    }
    let Scan { epoch, records, .. } = scan;
    Ok(Replayed { segments, end, content_end, epoch, records, snapshot, fenced })
}
