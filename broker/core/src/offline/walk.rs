//! Walks over the bytes of segments, and reports units, records and corruption as events.

use crate::hole::{PunchedLogHoles, PunchedSegmentHoles};
use crate::interface::{BLOCK_BYTES, SegmentFile};
use crate::log::{UNIT_BYTES_MAX, check_unit};
use crate::state::snapshot::{self, SnapshotItem};
use ringmq_schema::record::{
    self, RecordKind, RecordPrefix, RecordRef, UNIT_HEADER_BYTES, UnitHeader,
};
use ringmq_schema::zerocopy::FromBytes;
use std::ops::ControlFlow;

/// Bytes read at once. Sequential reads of this size reach the speed of the disk.
const WINDOW_BYTES: usize = 4 << 20;

/// The reason of a range in which a read has failed.
pub(super) const UNREADABLE: &str = "it cannot be read from the disk";

/// Fills a buffer with the bytes from a position on, which lie in one segment. Returns false if
/// they cannot be read.
pub type ReadAtFn<'r> = dyn FnMut(u64, &mut [u8]) -> bool + 'r;

/// Identifies a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogIdentity {
    /// Identity of the log.
    pub id: u64,
    /// Number of the shard in its broker.
    pub shard: u32,
}

/// How thoroughly a walk verifies the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyLevel {
    /// The headers of units and records: lengths, positions and epochs.
    Headers,
    /// Also the checksum of every payload.
    Everything,
}

/// A corrupt range that a walk found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogCorruption {
    /// First byte.
    pub from: u64,
    /// End of the range.
    pub to: u64,
    /// What is wrong.
    pub reason: &'static str,
}

/// What the walk finds, in log order.
#[derive(Debug, Clone, Copy)]
pub enum WalkEvent<'a> {
    /// A segment begins.
    Segment(SegmentFile),
    /// A valid unit. Its records follow.
    Unit {
        /// The unit's header.
        header: &'a UnitHeader,
    },
    /// A record with correct checksums.
    Record {
        /// The record's position in the log.
        position: u64,
        /// Header and payload.
        record: RecordRef<'a>,
        /// Whether the unit around it is valid too. If not, a [`WalkEvent::Corruption`] came before.
        in_valid_unit: bool,
    },
    /// Padding at the end of a unit.
    Padding {
        /// Position of the padding.
        position: u64,
        /// Length of the padding.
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
    /// A corrupt range.
    Corruption(LogCorruption),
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
pub struct UnitOrRawBlock<'a> {
    /// The header, if it is a unit.
    pub header: Option<UnitHeader>,
    /// Empty for a block of zeros, and for one that cannot be read.
    pub bytes: &'a [u8],
    /// Where the next piece begins.
    pub next: u64,
}

/// What was found at a position.
enum UnitProbe {
    /// A valid unit.
    Unit(UnitHeader),
    /// The header is of a unit of this log at this position, but the rest is corrupt.
    Corrupt(UnitHeader, &'static str),
    /// No unit of this log.
    NoUnit { reason: &'static str, zeros: bool },
}

/// Reads the segments of one log in order, and reports their contents as events.
#[derive(Debug, Clone)]
pub struct LogWalker {
    /// Taken from the first unit if it was not given.
    log: Option<LogIdentity>,
    check: VerifyLevel,
    epoch: u32,
    flushed: u64,
    window: Vec<u8>,
    window_start: u64,
}

impl LogWalker {
    /// A walk over this log; `None`: the log of the first valid unit.
    pub fn new(log: Option<LogIdentity>, check: VerifyLevel) -> LogWalker {
        LogWalker { log, check, epoch: 0, flushed: 0, window: Vec::new(), window_start: 0 }
    }

    /// The log, if it is known yet.
    pub fn log(&self) -> Option<LogIdentity> {
        self.log
    }

    /// W: the highest `flushed` in any unit header so far.
    pub fn flushed(&self) -> u64 {
        self.flushed
    }

    /// Walks over one segment. Stops early if `visit` breaks.
    pub fn walk_segment(
        &mut self,
        segment: SegmentFile,
        read: &mut ReadAtFn<'_>,
        visit: &mut dyn FnMut(WalkEvent<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        self.window.clear();
        visit(WalkEvent::Segment(segment))?;
        let end = segment.base.saturating_add(segment.bytes);
        let mut at = segment.base;
        // The current range without units: its start, the reason, and the end of its last block
        // that is not all zeros.
        let mut lost: Option<(u64, &'static str, u64)> = None;
        while at < end {
            match self.probe_unit(at, end, read) {
                UnitProbe::NoUnit { reason, zeros } => {
                    let next = end.min(at.saturating_add(BLOCK_BYTES as u64));
                    let stretch = lost.get_or_insert((at, reason, at));
                    if !zeros {
                        if stretch.2 == stretch.0 || reason == UNREADABLE {
                            stretch.1 = reason;
                        }
                        stretch.2 = next;
                    }
                    at = next;
                }
                UnitProbe::Unit(header) => {
                    if let Some((from, reason, _)) = lost.take() {
                        visit(WalkEvent::Corruption(LogCorruption { from, to: at, reason }))?;
                    }
                    visit(WalkEvent::Unit { header: &header })?;
                    let bytes = u64::from(header.unit_bytes.get());
                    if self.visit_contents(at, bytes, end, visit)? {
                        return ControlFlow::Continue(());
                    }
                    at += bytes;
                }
                UnitProbe::Corrupt(header, reason) => {
                    if let Some((from, reason, _)) = lost.take() {
                        visit(WalkEvent::Corruption(LogCorruption { from, to: at, reason }))?;
                    }
                    let bytes = u64::from(header.unit_bytes.get()).min(end - at);
                    visit(WalkEvent::Corruption(LogCorruption {
                        from: at,
                        to: at + bytes,
                        reason,
                    }))?;
                    self.visit_intact_records(at, bytes, visit)?;
                    at += bytes;
                }
            }
        }
        if let Some((from, reason, dirty_end)) = lost {
            if dirty_end > from {
                visit(WalkEvent::Corruption(LogCorruption { from, to: dirty_end, reason }))?;
            }
            if dirty_end < end {
                visit(WalkEvent::Free { from: dirty_end, to: end })?;
            }
        }
        ControlFlow::Continue(())
    }

    /// Reads the piece at `at`, in a segment that ends at `end`. Adds the holes that a unit records to
    /// `holes`.
    pub fn read_unit_or_block(
        &mut self,
        at: u64,
        end: u64,
        read: &mut ReadAtFn<'_>,
        holes: &mut PunchedLogHoles,
    ) -> UnitOrRawBlock<'_> {
        let next = end.min(at.saturating_add(BLOCK_BYTES as u64));
        let header = match self.probe_unit(at, end, read) {
            UnitProbe::Unit(header) => header,
            UnitProbe::NoUnit { zeros: true, .. } => {
                return UnitOrRawBlock { header: None, bytes: &[], next };
            }
            _ => {
                let bytes = self.read_range(at, next - at, end, read).unwrap_or_default();
                return UnitOrRawBlock { header: None, bytes, next };
            }
        };
        let bytes = u64::from(header.unit_bytes.get());
        let is_last = self.visit_contents(at, bytes, end, &mut |event| {
            let WalkEvent::Record { record, .. } = event else { return ControlFlow::Continue(()) };
            if record.header.prefix.kind == RecordKind::Hole as u8 {
                PunchedSegmentHoles::decode(record.payload)
                    .into_iter()
                    .for_each(|hole| holes.insert(hole));
            } else if record.header.prefix.kind == RecordKind::Snapshot as u8 {
                // Recovery rejects a slice that does not parse.
                let _ = snapshot::read_slice(record.payload, |item| {
                    if let SnapshotItem::Hole(hole) = item {
                        holes.insert(hole);
                    }
                });
            }
            ControlFlow::Continue(())
        });
        let next = if is_last == ControlFlow::Continue(true) { end } else { at + bytes };
        UnitOrRawBlock { header: Some(header), bytes: self.buffered(at, bytes), next }
    }

    /// Examines what begins at `at`. A complete unit is in the window afterwards.
    fn probe_unit(&mut self, at: u64, end: u64, read: &mut ReadAtFn<'_>) -> UnitProbe {
        let nothing = |reason| UnitProbe::NoUnit { reason, zeros: false };
        let block_bytes = (end - at).min(BLOCK_BYTES as u64);
        let Some(block) = self.read_range(at, block_bytes, end, read) else {
            return nothing(UNREADABLE);
        };
        let Some(&header) = UnitHeader::read(block) else {
            let zeros = [0; BLOCK_BYTES].starts_with(block);
            let reason =
                if zeros { "there are zeros instead of a unit" } else { "no unit begins here" };
            return UnitProbe::NoUnit { reason, zeros };
        };
        let bytes = u64::from(header.unit_bytes.get());
        if header.position.get() != at {
            return nothing("a unit from another position is here");
        }
        if bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES as u64) || bytes > UNIT_BYTES_MAX {
            return nothing("the unit's length is impossible");
        }
        if header.flushed_position.get() > at {
            return nothing("the unit's durable end is impossible");
        }
        let owner = LogIdentity { id: header.log_id.get(), shard: header.shard.get() };
        if *self.log.get_or_insert(owner) != owner {
            return nothing("a unit of another log is here");
        }
        self.flushed = self.flushed.max(header.flushed_position.get());
        if header.epoch.get() < self.epoch {
            return nothing("a unit of an earlier epoch is here");
        }
        self.epoch = header.epoch.get();
        if bytes > end - at {
            return UnitProbe::Corrupt(header, "the segment's file ends inside the unit");
        }
        let check = self.check;
        let Some(unit) = self.read_range(at, bytes, end, read) else {
            return UnitProbe::Corrupt(header, UNREADABLE);
        };
        match check_unit(unit, check == VerifyLevel::Everything) {
            Ok(_) => UnitProbe::Unit(header),
            Err(reason) => UnitProbe::Corrupt(header, reason),
        }
    }

    /// The `bytes` from `at` on; `None`: they cannot be read.
    fn read_range(
        &mut self,
        at: u64,
        bytes: u64,
        end: u64,
        read: &mut ReadAtFn<'_>,
    ) -> Option<&[u8]> {
        let window_end = self.window_start.saturating_add(self.window.len() as u64);
        if self.window.is_empty() || at < self.window_start || at + bytes > window_end {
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
    fn visit_contents(
        &self,
        position: u64,
        bytes: u64,
        end: u64,
        visit: &mut dyn FnMut(WalkEvent<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<(), bool> {
        let unit = self.buffered(position, bytes);
        let mut at = UNIT_HEADER_BYTES;
        while at < unit.len() {
            let Ok((next, record)) = record::read_at(unit, at) else { break };
            let begin = position + at as u64;
            let length = (next - at) as u64;
            match record {
                Some(record) => {
                    visit(WalkEvent::Record { position: begin, record, in_valid_unit: true })?
                }
                None if is_seal(&unit[at..]) => {
                    let rest = end - position - bytes;
                    visit(WalkEvent::Seal { position: begin, bytes: length, rest })?;
                    return ControlFlow::Continue(true);
                }
                None => visit(WalkEvent::Padding { position: begin, bytes: length })?,
            }
            at = next;
        }
        ControlFlow::Continue(false)
    }

    /// Reports the intact records in a corrupt unit, as far as their lengths are valid.
    fn visit_intact_records(
        &self,
        position: u64,
        bytes: u64,
        visit: &mut dyn FnMut(WalkEvent<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let unit = self.buffered(position, bytes);
        let mut at = UNIT_HEADER_BYTES;
        while at < unit.len() {
            let (next, record) = match record::read_at(unit, at) {
                Ok((next, Some(record))) => (next, record),
                Ok((_, None)) | Err(_) => break,
            };
            if record.check_header().is_err() {
                break;
            }
            if record.check_payload().is_ok() {
                visit(WalkEvent::Record {
                    position: position + at as u64,
                    record,
                    in_valid_unit: false,
                })?;
            }
            at = next;
        }
        ControlFlow::Continue(())
    }

    /// The part of this range that the window holds.
    fn buffered(&self, position: u64, bytes: u64) -> &[u8] {
        let start = position.saturating_sub(self.window_start) as usize;
        let rest = self.window.get(start..).unwrap_or_default();
        &rest[..rest.len().min(bytes as usize)]
    }
}

fn is_seal(bytes: &[u8]) -> bool {
    RecordPrefix::ref_from_prefix(bytes)
        .is_ok_and(|(prefix, _)| prefix.kind == RecordKind::Seal as u8)
}
