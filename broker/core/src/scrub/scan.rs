//! Reads one segment from its beginning, and finds the ranges without whole units.

use crate::log::{Segment, check_unit, is_of};
use crate::scrub::damage::Damage;
use crate::seam::{BLOCK_BYTES, DamagedRange};
use ringmq_schema::record::UnitHeader;

/// Bytes of one read, unless a unit is longer. Checking them delays requests by less than 0.1 ms.
const READ_BYTES: u64 = 256 << 10;
const BLOCK: u64 = BLOCK_BYTES as u64;

/// Returns the end of the hole that has a position.
type HoleAt<'a> = &'a dyn Fn(u64) -> Option<u64>;

/// Identifies a log.
#[derive(Debug, Clone, Copy)]
pub(super) struct Log {
    pub(super) id: u64,
    pub(super) shard: u32,
}

/// What begins at a position.
pub(super) enum Look {
    /// A whole unit, and whether it is the last of its segment.
    Unit(UnitHeader, bool),
    /// Perhaps a unit that has this many bytes.
    Longer(u64),
    /// No whole unit. `is_ours`: a unit of this log belongs there.
    Nothing { what: &'static str, is_ours: bool },
}

/// Looks at the bytes from `position` on. A unit must end at `end` at the latest.
pub(super) fn look(log: Log, position: u64, end: u64, epoch: u32, bytes: &[u8]) -> Look {
    let nothing = |what| Look::Nothing { what, is_ours: false };
    let Some(&header) = UnitHeader::read(bytes) else {
        return nothing("no write unit begins here");
    };
    if !is_of(&header, log.id, log.shard, position) || header.epoch.get() < epoch {
        return nothing("a write unit of another log, position or epoch lies here");
    }
    let length = u64::from(header.unit_bytes.get());
    if length == 0 || !length.is_multiple_of(BLOCK) || length > end - position {
        return nothing("the write unit's length does not fit");
    }
    match bytes.get(..length as usize).map(|unit| check_unit(unit, true)) {
        None => Look::Longer(length),
        Some(Ok(is_last)) => Look::Unit(header, is_last),
        Some(Err(what)) => Look::Nothing { what, is_ours: true },
    }
}

/// Where no unit was found, since some position.
#[derive(Debug)]
struct Bad {
    from: u64,
    what: &'static str,
    is_ours: bool,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Scan {
    log: Log,
    pub(super) segment: Segment,
    /// Where the scan ends: at the end of the segment, or of what is durable.
    pub(super) end: u64,
    position: u64,
    /// Bytes of the next read.
    bytes: u64,
    epoch: (u32, u64),
    bad: Option<Bad>,
    pub(super) found: Vec<Damage>,
}

impl Scan {
    /// Of a segment that is durable up to `end`.
    pub(super) fn new(log: Log, segment: Segment, end: u64) -> Scan {
        Scan {
            log,
            segment,
            end: end.min(segment.end()),
            position: segment.base,
            bytes: READ_BYTES,
            epoch: (0, 0),
            bad: None,
            found: Vec::new(),
        }
    }

    /// What is to be read next: position and length. `None`: the segment was read to its end.
    pub(super) fn next(&mut self, hole_at: HoleAt<'_>) -> Option<(u64, u32)> {
        while let Some(end) = hole_at(self.position).filter(|_| self.position < self.end) {
            self.end_bad(self.position, None);
            self.position = end;
        }
        if self.position >= self.end {
            self.end_bad(self.end, None);
            return None;
        }
        Some((self.position, self.bytes.min(self.end - self.position) as u32))
    }

    /// The disk did not return what was to be read. The blocks that it does not return are found one by
    /// one.
    pub(super) fn failed(&mut self) {
        if self.bytes > BLOCK {
            self.bytes = BLOCK;
            return;
        }
        self.is_bad("the disk does not return it", true);
        self.position += BLOCK;
        self.bytes = READ_BYTES;
    }

    /// Takes what was read.
    pub(super) fn take(&mut self, bytes: &[u8], hole_at: HoleAt<'_>) {
        let (start, was_block) = (self.position, self.bytes == BLOCK);
        self.bytes = READ_BYTES;
        while self.position < start + bytes.len() as u64 {
            let rest = &bytes[(self.position - start) as usize..];
            match look(self.log, self.position, self.end, self.epoch.0, rest) {
                // The rest of the unit could not be read before.
                Look::Longer(_) if was_block => {
                    self.is_bad("the disk does not return all of a write unit", true);
                    self.position += BLOCK;
                }
                Look::Longer(length) => {
                    self.bytes = length.max(READ_BYTES);
                    return;
                }
                Look::Unit(header, is_last) => {
                    self.end_bad(self.position, Some(header));
                    self.epoch = (header.epoch.get(), header.epoch_id.get());
                    self.position += u64::from(header.unit_bytes.get());
                    if is_last {
                        self.position = self.end;
                    }
                }
                Look::Nothing { what, is_ours } => match hole_at(self.position) {
                    Some(end) => {
                        self.end_bad(self.position, None);
                        self.position = end;
                    }
                    None => {
                        self.is_bad(what, is_ours);
                        self.position += BLOCK;
                    }
                },
            }
        }
    }

    fn is_bad(&mut self, what: &'static str, is_ours: bool) {
        let from = self.position;
        let bad = self.bad.get_or_insert(Bad { from, what, is_ours });
        bad.is_ours |= is_ours;
    }

    fn end_bad(&mut self, to: u64, after: Option<UnitHeader>) {
        if let Some(Bad { from, what, is_ours }) = self.bad.take() {
            let range = DamagedRange { from, to, what };
            self.found.push(Damage::found(range, is_ours, self.epoch, after));
        }
    }
}
