//! Reads one segment from its beginning, and finds the ranges without intact units.

use crate::interface::{BLOCK_BYTES, CorruptRange};
use crate::log::epochs::EpochKey;
use crate::log::{Segment, check_unit, header_matches};
use crate::scrub::corruption::TrackedCorruption;
use ringmq_schema::record::UnitHeader;

/// Bytes of one read, unless a unit is longer. Checking them delays requests by less than 0.1 ms.
const READ_BYTES: u64 = 256 << 10;
const BLOCK: u64 = BLOCK_BYTES as u64;

/// Returns the end of the hole that has a position.
type HoleEndFn<'a> = &'a dyn Fn(u64) -> Option<u64>;

/// Identifies a log.
#[derive(Debug, Clone, Copy)]
pub(super) struct ShardLogId {
    pub(super) id: u64,
    pub(super) shard: u32,
}

/// The result of checking for a write unit at a position.
pub(super) enum UnitInspection {
    /// An intact unit, and whether it is the last of its segment.
    Intact(UnitHeader, bool),
    /// A unit of this length may begin here, but more bytes are needed.
    NeedsBytes(u64),
    /// No intact unit. `belongs_to_this_log`: a unit of this log belongs there.
    Invalid { reason: &'static str, belongs_to_this_log: bool },
}

/// Checks for a unit at `position`. A unit must end at `end` at the latest.
pub(super) fn inspect_unit(
    log: ShardLogId,
    position: u64,
    end: u64,
    epoch: u32,
    bytes: &[u8],
) -> UnitInspection {
    let nothing = |reason| UnitInspection::Invalid { reason, belongs_to_this_log: false };
    let Some(&header) = UnitHeader::read(bytes) else {
        return nothing("no write unit begins here");
    };
    if !header_matches(&header, log.id, log.shard, position) || header.epoch.get() < epoch {
        return nothing("a write unit of another log, position or epoch lies here");
    }
    let length = u64::from(header.unit_bytes.get());
    if length == 0 || !length.is_multiple_of(BLOCK) || length > end - position {
        return nothing("the write unit's length does not fit");
    }
    match bytes.get(..length as usize).map(|unit| check_unit(unit, true)) {
        None => UnitInspection::NeedsBytes(length),
        Some(Ok(is_last)) => UnitInspection::Intact(header, is_last),
        Some(Err(reason)) => UnitInspection::Invalid { reason, belongs_to_this_log: true },
    }
}

/// A range without intact units whose end is not known yet.
#[derive(Debug)]
struct OpenCorruptRange {
    from: u64,
    reason: &'static str,
    belongs_to_this_log: bool,
    is_unreadable: bool,
}

/// A scan of one segment for corrupt ranges.
#[derive(Debug)]
pub(super) struct SegmentScrub {
    log: ShardLogId,
    pub(super) segment: Segment,
    /// Where the scan ends: at the end of the segment, or of what is durable.
    pub(super) end: u64,
    position: u64,
    /// Bytes of the next read.
    next_read_bytes: u64,
    /// After a failure, the next read covers only one block, or only one unit.
    is_shortest_read: bool,
    epoch: EpochKey,
    open_range: Option<OpenCorruptRange>,
    pub(super) found: Vec<TrackedCorruption>,
}

impl SegmentScrub {
    /// A scan of a segment that is durable up to `end`.
    pub(super) fn new(log: ShardLogId, segment: Segment, end: u64) -> SegmentScrub {
        SegmentScrub {
            log,
            segment,
            end: end.min(segment.end()),
            position: segment.base,
            next_read_bytes: READ_BYTES,
            is_shortest_read: false,
            epoch: EpochKey::default(),
            open_range: None,
            found: Vec::new(),
        }
    }

    /// What is to be read next: position and length. `None`: the segment was read to its end.
    pub(super) fn next_read(&mut self, hole_at: HoleEndFn<'_>) -> Option<(u64, u32)> {
        while let Some(end) = hole_at(self.position).filter(|_| self.position < self.end) {
            self.close_corrupt_range(self.position, None);
            self.position = end;
        }
        if self.position >= self.end {
            self.close_corrupt_range(self.end, None);
            return None;
        }
        Some((self.position, self.next_read_bytes.min(self.end - self.position) as u32))
    }

    /// After a failed read, makes the next one as short as possible. Returns false if it already is.
    pub(super) fn shorten_read(&mut self) -> bool {
        if self.is_shortest_read {
            return false;
        }
        (self.is_shortest_read, self.next_read_bytes) = (true, BLOCK);
        true
    }

    /// Continues after a block or unit that cannot be read, and leaves it to a repair.
    pub(super) fn skip_unreadable_block(&mut self) {
        self.mark_corrupt("the disk does not return it", true);
        if let Some(range) = &mut self.open_range {
            range.is_unreadable = true;
        }
        self.position += BLOCK;
        (self.is_shortest_read, self.next_read_bytes) = (false, READ_BYTES);
    }

    /// Verifies the bytes that were read.
    pub(super) fn verify(&mut self, bytes: &[u8], hole_at: HoleEndFn<'_>) {
        let start = self.position;
        let was_shortest = std::mem::take(&mut self.is_shortest_read);
        self.next_read_bytes = READ_BYTES;
        while self.position < start + bytes.len() as u64 {
            let rest = &bytes[(self.position - start) as usize..];
            match inspect_unit(self.log, self.position, self.end, self.epoch.number, rest) {
                UnitInspection::NeedsBytes(length) if was_shortest => {
                    (self.is_shortest_read, self.next_read_bytes) = (true, length);
                    return;
                }
                UnitInspection::NeedsBytes(length) => {
                    self.next_read_bytes = length.max(READ_BYTES);
                    return;
                }
                UnitInspection::Intact(header, is_last) => {
                    self.close_corrupt_range(self.position, Some(header));
                    self.epoch = EpochKey::of(&header);
                    self.position += u64::from(header.unit_bytes.get());
                    if is_last {
                        self.position = self.end;
                    }
                }
                UnitInspection::Invalid { reason, belongs_to_this_log: is_ours } => {
                    match hole_at(self.position) {
                        Some(end) => {
                            self.close_corrupt_range(self.position, None);
                            self.position = end;
                        }
                        None => {
                            self.mark_corrupt(reason, is_ours);
                            self.position += BLOCK;
                        }
                    }
                }
            }
        }
    }

    fn mark_corrupt(&mut self, reason: &'static str, is_ours: bool) {
        let from = self.position;
        let bad = self.open_range.get_or_insert(OpenCorruptRange {
            from,
            reason,
            belongs_to_this_log: is_ours,
            is_unreadable: false,
        });
        bad.belongs_to_this_log |= is_ours;
    }

    fn close_corrupt_range(&mut self, to: u64, after: Option<UnitHeader>) {
        if let Some(OpenCorruptRange {
            from,
            reason,
            belongs_to_this_log: is_ours,
            is_unreadable,
        }) = self.open_range.take()
        {
            let range = CorruptRange { from, to, reason };
            let mut found = TrackedCorruption::located(range, is_ours, self.epoch, after);
            found.is_unreadable = is_unreadable;
            self.found.push(found);
        }
    }
}
