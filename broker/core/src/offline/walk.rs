//! Walks over segments: takes bytes and reports events.

use crate::hole::{Hole, Holes};
use crate::log::{UNIT_BYTES_MAX, check_unit};
use crate::seam::{BLOCK_BYTES, SegmentFile};
use crate::state::snapshot::{self, Item};
use ringmq_schema::record::{self, Kind, Prefix, RecordRef, UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::zerocopy::FromBytes;
use std::ops::ControlFlow;

/// Bytes read at once. Sequential reads of this size reach the speed of the disk.
const WINDOW_BYTES: usize = 4 << 20;

/// Fills a buffer with the bytes from a position on, which lie in one segment. Returns false if
/// they cannot be read.
pub type Read<'r> = dyn FnMut(u64, &mut [u8]) -> bool + 'r;

/// Identifies a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Log {
    /// Identity of the log.
    pub id: u64,
    /// Number of the shard in its broker.
    pub shard: u32,
}

/// What is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// The headers of units and records: lengths, positions and epochs.
    Headers,
    /// Also the checksum of every payload.
    Everything,
}

/// A range with something wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Damage {
    /// First byte.
    pub from: u64,
    /// End of the range.
    pub to: u64,
    /// What is wrong.
    pub what: &'static str,
}

/// What the walk finds, by rising position.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// A segment begins.
    Segment(SegmentFile),
    /// A valid unit. Its records follow.
    Unit {
        /// Its header.
        header: &'a UnitHeader,
    },
    /// A record with correct checksums.
    Record {
        /// Its position in the log.
        position: u64,
        /// Header and payload.
        record: RecordRef<'a>,
        /// Whether the unit around it is valid too. If not, an [`Event::Damage`] came before.
        sound: bool,
    },
    /// Padding at the end of a unit.
    Padding {
        /// Its position.
        position: u64,
        /// Its length.
        bytes: u64,
    },
    /// The segment ends before its file does.
    Seal {
        /// Position of the seal.
        position: u64,
        /// Length of the seal in its unit.
        bytes: u64,
        /// Unused bytes from there to the end of the file.
        rest: u64,
    },
    /// Something is wrong.
    Damage(Damage),
    /// Zeros up to the end of the segment. They were never written, or they are lost data if the
    /// log continues after them.
    Free {
        /// First byte.
        from: u64,
        /// End of the segment.
        to: u64,
    },
}

/// A valid unit, or a block at which none begins.
#[derive(Debug, Clone, Copy)]
pub struct LogPiece<'a> {
    /// The header, if it is a unit.
    pub header: Option<UnitHeader>,
    /// Empty for a block of zeros, and for one that cannot be read.
    pub bytes: &'a [u8],
    /// Where the next piece begins.
    pub next: u64,
}

/// What was found at a position.
enum Look {
    /// A valid unit.
    Unit(UnitHeader),
    /// The header is of a unit of this log at this position, but the rest is damaged.
    Broken(UnitHeader, &'static str),
    /// No unit of this log.
    Nothing { what: &'static str, zeros: bool },
}

/// A walk over one log. It takes segments in order.
#[derive(Debug, Clone)]
pub struct Walk {
    /// Taken from the first unit if it was not given.
    log: Option<Log>,
    check: Check,
    epoch: u32,
    flushed: u64,
    window: Vec<u8>,
    window_start: u64,
}

impl Walk {
    /// A walk over this log; `None`: the log of the first valid unit.
    pub fn new(log: Option<Log>, check: Check) -> Walk {
        Walk { log, check, epoch: 0, flushed: 0, window: Vec::new(), window_start: 0 }
    }

    /// The log, if it is known yet.
    pub fn log(&self) -> Option<Log> {
        self.log
    }

    /// W: the highest `flushed` in any unit header so far.
    pub fn flushed(&self) -> u64 {
        self.flushed
    }

    /// Walks over one segment. Stops early if `visit` breaks.
    pub fn segment(
        &mut self,
        segment: SegmentFile,
        read: &mut Read<'_>,
        visit: &mut dyn FnMut(Event<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        self.window.clear();
        visit(Event::Segment(segment))?;
        let end = segment.base.saturating_add(segment.bytes);
        let mut at = segment.base;
        // Since where no unit was found, why, and the end of the last block there that is not all
        // zeros.
        let mut lost: Option<(u64, &'static str, u64)> = None;
        while at < end {
            match self.look(at, end, read) {
                Look::Nothing { what, zeros } => {
                    let next = end.min(at.saturating_add(BLOCK_BYTES as u64));
                    let stretch = lost.get_or_insert((at, what, at));
                    if !zeros {
                        if stretch.2 == stretch.0 {
                            stretch.1 = what;
                        }
                        stretch.2 = next;
                    }
                    at = next;
                }
                Look::Unit(header) => {
                    if let Some((from, what, _)) = lost.take() {
                        visit(Event::Damage(Damage { from, to: at, what }))?;
                    }
                    visit(Event::Unit { header: &header })?;
                    let bytes = u64::from(header.unit_bytes.get());
                    if self.contents(at, bytes, end, visit)? {
                        return ControlFlow::Continue(());
                    }
                    at += bytes;
                }
                Look::Broken(header, what) => {
                    if let Some((from, what, _)) = lost.take() {
                        visit(Event::Damage(Damage { from, to: at, what }))?;
                    }
                    let bytes = u64::from(header.unit_bytes.get()).min(end - at);
                    visit(Event::Damage(Damage { from: at, to: at + bytes, what }))?;
                    self.salvage(at, bytes, visit)?;
                    at += bytes;
                }
            }
        }
        if let Some((from, what, dirty_end)) = lost {
            if dirty_end > from {
                visit(Event::Damage(Damage { from, to: dirty_end, what }))?;
            }
            if dirty_end < end {
                visit(Event::Free { from: dirty_end, to: end })?;
            }
        }
        ControlFlow::Continue(())
    }

    /// Reads the piece at `at`, in a segment that ends at `end`. Adds the holes that a unit records to
    /// `holes`.
    pub fn piece(
        &mut self,
        at: u64,
        end: u64,
        read: &mut Read<'_>,
        holes: &mut Holes,
    ) -> LogPiece<'_> {
        let next = end.min(at.saturating_add(BLOCK_BYTES as u64));
        let header = match self.look(at, end, read) {
            Look::Unit(header) => header,
            Look::Nothing { zeros: true, .. } => {
                return LogPiece { header: None, bytes: &[], next };
            }
            _ => {
                let bytes = self.get(at, next - at, end, read).unwrap_or_default();
                return LogPiece { header: None, bytes, next };
            }
        };
        let bytes = u64::from(header.unit_bytes.get());
        let is_last = self.contents(at, bytes, end, &mut |event| {
            let Event::Record { record, .. } = event else { return ControlFlow::Continue(()) };
            if record.header.prefix.kind == Kind::Hole as u8 {
                Hole::read(record.payload).into_iter().for_each(|hole| holes.insert(hole));
            } else if record.header.prefix.kind == Kind::Snapshot as u8 {
                // Recovery refuses a slice that does not parse.
                let _ = snapshot::read(record.payload, |item| {
                    if let Item::Hole(hole) = item {
                        holes.insert(hole);
                    }
                });
            }
            ControlFlow::Continue(())
        });
        let next = if is_last == ControlFlow::Continue(true) { end } else { at + bytes };
        LogPiece { header: Some(header), bytes: self.held(at, bytes), next }
    }

    /// What begins at `at`. A whole unit is in the window afterwards.
    fn look(&mut self, at: u64, end: u64, read: &mut Read<'_>) -> Look {
        let nothing = |what| Look::Nothing { what, zeros: false };
        let block_bytes = (end - at).min(BLOCK_BYTES as u64);
        let Some(block) = self.get(at, block_bytes, end, read) else {
            return nothing("it cannot be read from the disk");
        };
        let Some(&header) = UnitHeader::read(block) else {
            let zeros = [0; BLOCK_BYTES].starts_with(block);
            let what =
                if zeros { "there are zeros instead of a unit" } else { "no unit begins here" };
            return Look::Nothing { what, zeros };
        };
        let bytes = u64::from(header.unit_bytes.get());
        if header.position.get() != at {
            return nothing("a unit from another position is here");
        }
        if bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES as u64) || bytes > UNIT_BYTES_MAX {
            return nothing("the unit's length is impossible");
        }
        if header.flushed.get() > at {
            return nothing("the unit's durable end is impossible");
        }
        let owner = Log { id: header.log_id.get(), shard: header.shard.get() };
        if *self.log.get_or_insert(owner) != owner {
            return nothing("a unit of another log is here");
        }
        self.flushed = self.flushed.max(header.flushed.get());
        if header.epoch.get() < self.epoch {
            return nothing("a unit of an earlier epoch is here");
        }
        self.epoch = header.epoch.get();
        if bytes > end - at {
            return Look::Broken(header, "the segment's file ends inside the unit");
        }
        let check = self.check;
        let Some(unit) = self.get(at, bytes, end, read) else {
            return Look::Broken(header, "the unit cannot be read from the disk");
        };
        match check_unit(unit, check == Check::Everything) {
            Ok(_) => Look::Unit(header),
            Err(what) => Look::Broken(header, what),
        }
    }

    /// The `bytes` from `at` on; `None`: they cannot be read.
    fn get(&mut self, at: u64, bytes: u64, end: u64, read: &mut Read<'_>) -> Option<&[u8]> {
        let held = self.window_start.saturating_add(self.window.len() as u64);
        if self.window.is_empty() || at < self.window_start || at + bytes > held {
            let wide = (end - at).min(bytes.max(WINDOW_BYTES as u64));
            self.window_start = at;
            // If the large read fails, only the bytes that are needed are read, so that a bad
            // sector costs no more than its unit.
            for length in [wide, bytes] {
                self.window.resize(length as usize, 0);
                if read(at, &mut self.window) {
                    break;
                }
                self.window.clear();
            }
        }
        let start = (at - self.window_start) as usize;
        self.window.get(start..start + bytes as usize)
    }

    /// Reports the contents of a valid unit. Returns true if it is the last of its segment.
    fn contents(
        &self,
        position: u64,
        bytes: u64,
        end: u64,
        visit: &mut dyn FnMut(Event<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<(), bool> {
        let unit = self.held(position, bytes);
        let mut at = UNIT_HEADER_BYTES;
        while at < unit.len() {
            let Ok((next, record)) = record::read_one(unit, at) else { break };
            let (begin, length) = (position + at as u64, (next - at) as u64);
            match record {
                Some(record) => visit(Event::Record { position: begin, record, sound: true })?,
                None if is_seal(&unit[at..]) => {
                    let rest = end - position - bytes;
                    visit(Event::Seal { position: begin, bytes: length, rest })?;
                    return ControlFlow::Continue(true);
                }
                None => visit(Event::Padding { position: begin, bytes: length })?,
            }
            at = next;
        }
        ControlFlow::Continue(false)
    }

    /// Reports the whole records in a damaged unit, as far as their lengths are valid.
    fn salvage(
        &self,
        position: u64,
        bytes: u64,
        visit: &mut dyn FnMut(Event<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let unit = self.held(position, bytes);
        let mut at = UNIT_HEADER_BYTES;
        while at < unit.len() {
            let (next, record) = match record::read_one(unit, at) {
                Ok((next, Some(record))) => (next, record),
                Ok((_, None)) | Err(_) => break,
            };
            if record.check_header().is_err() {
                break;
            }
            if record.check_payload().is_ok() {
                visit(Event::Record { position: position + at as u64, record, sound: false })?;
            }
            at = next;
        }
        ControlFlow::Continue(())
    }

    /// The part of this range that the window holds.
    fn held(&self, position: u64, bytes: u64) -> &[u8] {
        let start = position.saturating_sub(self.window_start) as usize;
        let rest = self.window.get(start..).unwrap_or_default();
        &rest[..rest.len().min(bytes as usize)]
    }
}

fn is_seal(bytes: &[u8]) -> bool {
    Prefix::ref_from_prefix(bytes).is_ok_and(|(prefix, _)| prefix.kind == Kind::Seal as u8)
}
