//! Recovery finds where the log ends, and hands on the records that tables and indexes are made of.
//!
//! The newest units name the newest snapshot, and every record after its beginning is handed on.
//! For sealed segments before it the index is enough; a segment without an index is read for its
//! messages. After a clean stop, the last segment has an index that covers a part of it. It names
//! the last snapshot and the end of the log, and is removed before anything is written again.
//!
//! Let W be the highest `flushed` in any valid unit, or the end of the last index if that is higher:
//! an index is written only of what is durable, and must never outlive its records. The first damage at or above W is a torn tail,
//! and the log is cut there. Damage below W lies inside the log: nothing is cut, the log continues
//! at the next valid unit, and the range between is fenced; its intact records count. After a cut, units that survive in the
//! torn tail are wiped. Then everything is synced, and the log continues in an epoch above every
//! one seen. A unit of a lower epoch is never accepted after a higher one, so torn or recycled
//! bytes never join the log (promise: prefix).

mod copied;
mod ring;
mod scan;

pub(crate) use copied::{Copied, Replayed, recover_copy, replay_copy};
pub(crate) use ring::replay_ring;
pub(crate) use scan::check_first_block;

use crate::config::ShardConfig;
use crate::index::{Header, PAGE_BYTES};
use crate::log::error::OpenError;
use crate::log::recovery::scan::{Found, Scan};
use crate::log::replica_page::Page;
use crate::log::{Segment, is_of};
use crate::seam::{BLOCK_BYTES, DamagedRange, LogFiles};
use ringmq_schema::record::{RecordRef, UnitHeader};
use std::collections::VecDeque;

/// What recovery found.
#[derive(Debug)]
pub(crate) struct Recovered {
    pub(crate) segments: VecDeque<Segment>,
    /// Where the log continues.
    pub(crate) end: u64,
    /// The new epoch.
    pub(crate) epoch: u32,
    /// Where the snapshot begins that was used; 0: there was none.
    pub(crate) snapshot: u64,
    /// The newest snapshot that a unit names.
    pub(crate) named: u64,
    pub(crate) records: u64,
    /// Bytes of units that were cut off.
    pub(crate) torn_bytes: u64,
    /// Nothing confirms that the log ended there.
    pub(crate) is_end_guessed: bool,
    /// A torn or corrupt write lies there, and was not cut off.
    pub(crate) has_torn_tail: bool,
    /// Ranges of the log that are damaged.
    pub(crate) fenced: Vec<DamagedRange>,
}

/// What recovery does with the remains of a write behind the last valid unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TornTail {
    Cut,
    /// The log must be recovered again, with `Cut`, before it is written.
    Keep,
}

/// Takes what recovery reads.
pub(crate) trait Replay {
    /// A segment is about to be read. Returns up to where its messages are already known.
    fn segment(&mut self, segment: Segment, files: &mut dyn LogFiles) -> Result<u64, OpenError>;
    /// A record, except control records. `state`: it lies after the beginning of the snapshot, so
    /// it changes the tables. An error means that the record is impossible, and the log is not
    /// opened.
    fn record(
        &mut self,
        segment: Segment,
        record: &RecordRef<'_>,
        state: bool,
    ) -> Result<(), &'static str>;
    /// A segment was read to its end, and the log continues after it.
    fn sealed(
        &mut self,
        segment: Segment,
        epoch: u32,
        files: &mut dyn LogFiles,
    ) -> Result<(), OpenError>;
    /// A range is damaged. The next records lie after it.
    fn fenced(&mut self, fenced: &DamagedRange);
}

/// The segments of a log, which must adjoin each other.
fn list(files: &mut dyn LogFiles) -> Result<VecDeque<Segment>, OpenError> {
    let segments: VecDeque<Segment> = files
        .segments()?
        .into_iter()
        .zip(0..)
        .map(|(file, number)| Segment {
            number,
            base: file.base,
            bytes: file.bytes,
            ready: true,
            asked: true,
            index: None,
        })
        .collect();
    check_segments(&segments)?;
    Ok(segments)
}

/// Reads the log. `page` says what this replica knows of it besides.
pub(crate) fn recover(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    (page, tail): (&Page, TornTail),
    replay: &mut dyn Replay,
) -> Result<Recovered, OpenError> {
    let segments = list(files)?;
    let start = segments.front().map_or(0, |s| s.base);
    let mut scan = Scan::new(config, page.durable.0, page.leads);
    let last_index = last_index(config, files, &segments);
    let indexed_end = last_index.as_ref().map_or(0, |header| header.end);
    let clean = last_index.filter(is_of_clean_stop);
    let stopped_with = find_clean(&mut scan, files, &segments, clean.as_ref())?;
    let named = find_named(config, &mut scan, files, &segments, stopped_with.is_some())?;
    let snapshot = match stopped_with.or(named) {
        Some(snapshot) => snapshot,
        None if start == 0 => 0,
        None => return Err(OpenError::NoSnapshot { start }),
    };
    let from = snapshot.max(start);
    let mut fenced = Vec::new();
    let (mut end, mut torn) = (start, false);
    'segments: for segment in &segments {
        let known = replay.segment(*segment, files)?;
        // For a segment before the snapshot, a whole index says all that is needed.
        if segment.end() <= from && known >= segment.end() {
            end = segment.end();
            continue;
        }
        end = if segment.base < from && known >= from { from } else { segment.base };
        while end < segment.end() {
            match scan.unit(files, *segment, end, from, replay)? {
                Found::Unit { bytes, seal } => end = if seal { segment.end() } else { end + bytes },
                Found::Nothing(_) if clean.as_ref().is_some_and(|clean| clean.end == end) => {
                    break 'segments;
                }
                Found::Nothing(what) => {
                    // Everything below the snapshot was durable, so a gap there is damage.
                    if end >= from.max(indexed_end)
                        && scan.durable_end(files, &segments, end)? <= end
                    {
                        torn = true;
                        break 'segments;
                    }
                    let to = scan.next_unit(files, *segment, end)?;
                    // After a clean stop it is known where the log ends.
                    let to =
                        if clean.is_some() && end < indexed_end { to.min(indexed_end) } else { to };
                    let range = DamagedRange { from: end, to, what };
                    replay.fenced(&range);
                    scan.salvage(files, (*segment, &range), from, replay)?;
                    // Records may be lost after the intact ones, too.
                    replay.fenced(&range);
                    fenced.push(range);
                    end = to;
                }
            }
        }
        if segment.number + 1 < segments.len() as u32 {
            replay.sealed(*segment, scan.epoch, files)?;
        }
    }
    let has_torn_tail =
        torn && tail == TornTail::Keep && scan.has_remains(files, &segments, end)?;
    let torn_bytes = if torn && !has_torn_tail { scan.cut(files, &segments, end)? } else { 0 };
    files.sync()?;
    let Scan { epoch, records, .. } = scan;
    let named = named.unwrap_or(0);
    Ok(Recovered {
        segments,
        end,
        epoch: epoch + 1,
        snapshot,
        named,
        records,
        torn_bytes,
        is_end_guessed: torn,
        has_torn_tail,
        fenced,
    })
}

/// Removes the index of a clean stop. This comes after the last [`recover`], and before the log is written.
pub(crate) fn end_clean_stop(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    segments: &VecDeque<Segment>,
) -> Result<(), OpenError> {
    if let Some(clean) = last_index(config, files, segments).filter(is_of_clean_stop) {
        files.remove_index(clean.base)?;
    }
    Ok(())
}

/// Whether an index covers only a part of its segment: the shard stopped cleanly, and nothing was
/// written since.
fn is_of_clean_stop(header: &Header) -> bool {
    header.end < header.base + header.bytes
}

/// The header of the last index, if it is valid.
fn last_index(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    segments: &VecDeque<Segment>,
) -> Option<Header> {
    let mut page = [0; PAGE_BYTES];
    for segment in segments.iter().rev() {
        let Ok(Some(bytes)) = files.index_bytes(segment.base) else { continue };
        if bytes < page.len() as u64 || files.read_index(segment.base, 0, &mut page).is_err() {
            return None;
        }
        let header = Header::read(&page, segment.base).ok()?;
        header.check_owner(config.log_id, config.shard).ok()?;
        return (header.bytes == segment.bytes).then_some(header);
    }
    None
}

/// The snapshot that the shard wrote when it stopped.
fn find_clean(
    scan: &mut Scan,
    files: &mut dyn LogFiles,
    segments: &VecDeque<Segment>,
    clean: Option<&Header>,
) -> Result<Option<u64>, OpenError> {
    let Some(begin) = clean.map(|clean| clean.snapshot).filter(|begin| *begin > 0) else {
        return Ok(None);
    };
    let Some(within) = segments.iter().find(|s| s.base <= begin && begin < s.end()) else {
        return Ok(None);
    };
    Ok(scan.is_unit(files, *within, begin)?.then_some(begin))
}

/// The newest snapshot that a unit names and the log still has. After a clean stop, the `first`
/// units of segments are enough. Otherwise all units are read, so that only the newest two are
/// taken: below these, segments may be gone or have holes.
fn find_named(
    config: &ShardConfig,
    scan: &mut Scan,
    files: &mut dyn LogFiles,
    segments: &VecDeque<Segment>,
    first: bool,
) -> Result<Option<u64>, OpenError> {
    for segment in segments.iter().rev() {
        let block = scan.window.get(files, *segment, segment.base, BLOCK_BYTES)?;
        let Some(header) = UnitHeader::read(block).copied() else { continue };
        if !is_of(&header, config.log_id, u32::from(config.shard), segment.base) {
            continue;
        }
        let names = match first {
            true => vec![header.snapshot.get()],
            false => scan.names(files, *segment)?,
        };
        // If the first unit of a snapshot is damaged, an older snapshot is used.
        for snapshot in names.into_iter().rev().filter(|snapshot| *snapshot > 0) {
            let within = segments.iter().find(|s| s.base <= snapshot && snapshot < s.end());
            if let Some(within) = within
                && scan.is_unit(files, *within, snapshot)?
            {
                return Ok(Some(snapshot));
            }
        }
        if header.snapshot.get() == 0 {
            break;
        }
    }
    Ok(None)
}

fn check_segments(segments: &VecDeque<Segment>) -> Result<(), OpenError> {
    let foreign = |base, what: String| Err(OpenError::Foreign { base, what });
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
