//! Reads write units sequentially, and distinguishes a torn tail from corruption.

use crate::config::ShardConfig;
use crate::format::WRITTEN_BY_NEWER_VERSION;
use crate::interface::{BLOCK_BYTES, CorruptRange, DiskError, LogFiles};
use crate::log::epochs::EpochKey;
use crate::log::error::OpenError;
use crate::log::recovery::ReplayVisitor;
use crate::log::salvage::{SalvageCursor, SalvageStep, intact_records};
use crate::log::{Segment, check_unit, header_matches};
use ringmq_schema::record::{
    self, RecordHeader, RecordKind, RecordPrefix, UNIT_HEADER_BYTES, UnitHeader,
};
use ringmq_schema::zerocopy::{FromBytes, IntoBytes as _};
use std::collections::VecDeque;
use std::mem::offset_of;
use std::ops::Range;

/// Bytes read at once. Sequential reads of this size reach the speed of the disk.
const WINDOW_BYTES: usize = 4 << 20;

/// A part of one segment in memory.
#[derive(Default)]
pub(crate) struct ScanBuffer {
    start: u64,
    bytes: Vec<u8>,
}

impl ScanBuffer {
    /// The `bytes` from `position` on, all within `segment`.
    pub(crate) fn get(
        &mut self,
        files: &mut dyn LogFiles,
        segment: Segment,
        position: u64,
        bytes: usize,
    ) -> Result<&[u8], DiskError> {
        let end = position + bytes as u64;
        debug_assert!(position >= segment.base && end <= segment.end());
        if position < self.start || end > self.start + self.bytes.len() as u64 {
            let length = (segment.end() - position).min(WINDOW_BYTES.max(bytes) as u64) as usize;
            // `resize` would copy the old bytes, and in test builds write each zero singly.
            if self.bytes.len() < length {
                self.bytes = vec![0; length];
            }
            self.bytes.truncate(length);
            // The window is empty until the read succeeds.
            self.start = u64::MAX - length as u64;
            files.read(position, &mut self.bytes)?;
            self.start = position;
        }
        let at = (position - self.start) as usize;
        Ok(&self.bytes[at..at + bytes])
    }
}

/// The result of reading a write unit at a position.
pub(crate) enum ScannedUnit {
    /// A valid unit: its length, and whether it is the last of its segment.
    Valid { bytes: u64, is_last_in_segment: bool },
    /// No valid unit of this log begins here; has the reason.
    Invalid(&'static str),
}

/// Summary of the unit headers after a position. They are read once.
#[derive(Debug, Clone, Copy)]
struct LaterUnitHeadersSummary {
    /// Highest `flushed`.
    max_flushed: u64,
    /// End of the last unit, by its header.
    last_unit_end: u64,
    epoch: u32,
}

/// Reads and validates write units during recovery.
pub(crate) struct UnitScanner {
    pub(crate) window: ScanBuffer,
    log_id: u64,
    shard: u32,
    pub(crate) epoch: u32,
    /// The epoch of the last valid unit, with its id.
    pub(crate) last_epoch_key: EpochKey,
    pub(crate) records: u64,
    /// This much can have been in flight. After a truncation point, it may hold records whose unit
    /// has no header.
    in_flight_bytes_max: u64,
    /// The log is known to be durable up to here. The units after it tell more if this replica
    /// wrote them (`was_written_as_master`): on a slave they describe the disk of its master.
    known_durable: u64,
    was_written_as_master: bool,
    ahead: Option<LaterUnitHeadersSummary>,
}

impl UnitScanner {
    pub(crate) fn new(config: &ShardConfig, durable: u64, is_own: bool) -> UnitScanner {
        UnitScanner {
            window: ScanBuffer::default(),
            log_id: config.log_id,
            shard: u32::from(config.shard),
            epoch: 0,
            last_epoch_key: EpochKey::default(),
            records: 0,
            in_flight_bytes_max: (config.units_in_flight * config.unit_bytes) as u64,
            known_durable: durable,
            was_written_as_master: is_own,
            ahead: None,
        }
    }

    /// Reads the unit at `position`, and hands its records to `replay`. They change the tables from
    /// position `from` on.
    pub(crate) fn replay_unit(
        &mut self,
        files: &mut dyn LogFiles,
        segment: Segment,
        position: u64,
        from: u64,
        replay: &mut dyn ReplayVisitor,
    ) -> Result<ScannedUnit, OpenError> {
        let bytes = match self.check_header(files, segment, position)? {
            Ok(bytes) => bytes,
            Err(what) => return Ok(ScannedUnit::Invalid(what)),
        };
        let unit = self.window.get(files, segment, position, bytes as usize)?;
        let Some(header) = UnitHeader::read(unit) else {
            return Ok(ScannedUnit::Invalid("no write unit begins here"));
        };
        let epoch = EpochKey::of(header);
        // The whole unit is checked before any record of it is replayed.
        let seal = match check_unit(unit, true) {
            Ok(seal) => seal,
            Err(WRITTEN_BY_NEWER_VERSION) => {
                return Err(OpenError::WrittenByNewerVersion { position });
            }
            Err(what) => return Ok(ScannedUnit::Invalid(what)),
        };
        let mut at = UNIT_HEADER_BYTES;
        while at < unit.len() {
            let Ok((next, record)) = record::read_at(unit, at) else {
                return Ok(ScannedUnit::Invalid("a record cannot be read"));
            };
            if let Some(record) = record {
                self.records += 1;
                if let Err(what) = replay.replay_record(segment, &record, position >= from) {
                    let position = position + at as u64;
                    return Err(match what {
                        WRITTEN_BY_NEWER_VERSION => OpenError::WrittenByNewerVersion { position },
                        _ => OpenError::ImpossibleRecord { position, what: what.to_owned() },
                    });
                }
            }
            at = next;
        }
        (self.epoch, self.last_epoch_key) = (epoch.number, epoch);
        Ok(ScannedUnit::Valid { bytes, is_last_in_segment: seal })
    }

    /// Hands the intact records of a corrupt range to `replay`. They change the tables from position `from` on.
    pub(crate) fn replay_intact_records(
        &mut self,
        files: &mut dyn LogFiles,
        segment: Segment,
        range: &CorruptRange,
        from: u64,
        replay: &mut dyn ReplayVisitor,
    ) -> Result<(), DiskError> {
        let block = BLOCK_BYTES as u64;
        let mut salvage = SalvageCursor { position: range.from, end: range.to };
        let mut needed = 0;
        while salvage.position < range.to {
            let start = salvage.position / block * block;
            let end = needed.max(start + WINDOW_BYTES as u64).min(range.to);
            let bytes = self.window.get(files, segment, start, (end - start) as usize)?;
            needed = loop {
                match salvage.next(start, bytes, range.to) {
                    // A snapshot that is missing a slice would pass for a complete one.
                    SalvageStep::Record(found)
                        if found.header.prefix.kind == RecordKind::Snapshot as u8 => {}
                    SalvageStep::Record(found) => {
                        self.records += 1;
                        // A record that depends on a lost record must not keep the broker from
                        // starting.
                        let _ = replay.replay_record(segment, &found, range.from >= from);
                    }
                    SalvageStep::NeedsBytesUntil(end) => break end.next_multiple_of(block),
                    SalvageStep::End => return Ok(()),
                }
            };
        }
        Ok(())
    }

    /// Whether a complete, valid unit begins at `position`.
    pub(crate) fn has_valid_unit(
        &mut self,
        files: &mut dyn LogFiles,
        segment: Segment,
        position: u64,
    ) -> Result<bool, OpenError> {
        if !position.is_multiple_of(BLOCK_BYTES as u64) {
            return Ok(false);
        }
        let Ok(bytes) = self.check_header(files, segment, position)? else { return Ok(false) };
        let unit = self.window.get(files, segment, position, bytes as usize)?;
        Ok(check_unit(unit, true).is_ok())
    }

    /// The snapshots that units of a segment reference, the newest last.
    pub(crate) fn referenced_snapshots(
        &mut self,
        files: &mut dyn LogFiles,
        segment: Segment,
    ) -> Result<Vec<u64>, DiskError> {
        let log_id = self.log_id;
        let shard = self.shard;
        let mut position = segment.base;
        let mut names = Vec::new();
        while position < segment.end() {
            let block = self.window.get(files, segment, position, BLOCK_BYTES)?;
            let header =
                UnitHeader::read(block).filter(|h| header_matches(h, log_id, shard, position));
            let bytes = header.map_or(0, |header| u64::from(header.unit_bytes.get()));
            if let Some(header) = header
                && header.snapshot_position.get() < position
            {
                names.push(header.snapshot_position.get());
            }
            position += bytes.next_multiple_of(BLOCK_BYTES as u64).max(BLOCK_BYTES as u64);
        }
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// Checks the header of a unit. Returns the length of the unit.
    fn check_header(
        &mut self,
        files: &mut dyn LogFiles,
        segment: Segment,
        position: u64,
    ) -> Result<Result<u64, &'static str>, OpenError> {
        let block = self.window.get(files, segment, position, BLOCK_BYTES)?;
        if position == segment.base {
            check_first_block(self.log_id, self.shard, segment.base, block)?;
        }
        let Some(header) = UnitHeader::read(block) else {
            return Ok(Err("no write unit begins here"));
        };
        let header = *header;
        if header.log_id.get() != self.log_id || header.shard.get() != self.shard {
            return Ok(Err("a write unit of another log lies here"));
        }
        if header.position.get() != position {
            return Ok(Err("a write unit of another position lies here"));
        }
        if header.epoch.get() < self.epoch {
            return Ok(Err("a write unit of an earlier epoch lies here"));
        }
        let bytes = u64::from(header.unit_bytes.get());
        if bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES as u64) {
            return Ok(Err("the write unit's length is no multiple of 4096"));
        }
        if bytes > segment.end() - position || header.flushed_position.get() > position {
            return Ok(Err("the write unit's length or durable end cannot be"));
        }
        Ok(Ok(bytes))
    }

    /// Up to where the log is known to be durable without verifying it. The last segment's headers
    /// raise this if this replica wrote them.
    pub(crate) fn known_durable_end(
        &mut self,
        files: &mut dyn LogFiles,
        segments: &VecDeque<Segment>,
    ) -> Result<u64, OpenError> {
        if !self.was_written_as_master {
            return Ok(self.known_durable);
        }
        for segment in segments.iter().rev() {
            // In the first segment, intact units may follow a corrupt first one.
            if segment.number == 0 || self.has_valid_unit(files, *segment, segment.base)? {
                let flushed =
                    self.scan_later_unit_headers(files, segments, segment.base)?.max_flushed;
                self.ahead = None;
                return Ok(flushed);
            }
        }
        Ok(self.known_durable)
    }

    /// Up to where the log was durable, according to the units after the corruption at `end`.
    pub(crate) fn durable_end_from_later_units(
        &mut self,
        files: &mut dyn LogFiles,
        segments: &VecDeque<Segment>,
        end: u64,
    ) -> Result<u64, OpenError> {
        Ok(self.scan_later_unit_headers(files, segments, end)?.max_flushed)
    }

    /// Examines every block after `end` once, because the lengths of units cannot be trusted there.
    fn scan_later_unit_headers(
        &mut self,
        files: &mut dyn LogFiles,
        segments: &VecDeque<Segment>,
        end: u64,
    ) -> Result<LaterUnitHeadersSummary, OpenError> {
        if let Some(ahead) = self.ahead {
            return Ok(ahead);
        }
        let log_id = self.log_id;
        let shard = self.shard;
        let mut ahead = LaterUnitHeadersSummary {
            max_flushed: self.known_durable,
            last_unit_end: end,
            epoch: self.epoch,
        };
        for segment in segments.iter().filter(|s| s.end() > end) {
            let mut position = segment.base.max(end);
            while position < segment.end() {
                let block = self.window.get(files, *segment, position, BLOCK_BYTES)?;
                if let Some(header) = UnitHeader::read(block)
                    && header_matches(header, log_id, shard, position)
                {
                    ahead.last_unit_end =
                        ahead.last_unit_end.max(position + u64::from(header.unit_bytes.get()));
                    ahead.epoch = ahead.epoch.max(header.epoch.get());
                    if self.was_written_as_master && position >= self.known_durable {
                        ahead.max_flushed = ahead.max_flushed.max(header.flushed_position.get());
                    }
                }
                position += BLOCK_BYTES as u64;
            }
        }
        self.ahead = Some(ahead);
        Ok(ahead)
    }

    /// The next intact unit after the corruption at `end`, or else the end of the segment. A
    /// slave's log may end within the segment with a hole, and then continues there.
    pub(crate) fn next_intact_unit_position(
        &mut self,
        files: &mut dyn LogFiles,
        segment: Segment,
        end: u64,
    ) -> Result<u64, OpenError> {
        let mut position = end + BLOCK_BYTES as u64;
        while position < segment.end() {
            if self.has_valid_unit(files, segment, position)? {
                return Ok(position);
            }
            position += BLOCK_BYTES as u64;
        }
        let ends_here = end < self.known_durable && self.known_durable < segment.end();
        Ok(if ends_here { self.known_durable } else { segment.end() })
    }

    /// Whether anything was written after the last valid unit, which ends at `end`.
    pub(crate) fn has_data_after(
        &mut self,
        files: &mut dyn LogFiles,
        segments: &VecDeque<Segment>,
        end: u64,
    ) -> Result<bool, OpenError> {
        if self.scan_later_unit_headers(files, segments, end)?.last_unit_end > end {
            return Ok(true);
        }
        // The header of the unit may be what is corrupt.
        let Some(segment) = segments.iter().find(|s| s.base <= end && end < s.end()) else {
            return Ok(false);
        };
        let length = (segment.end() - end).min(WINDOW_BYTES as u64) as usize;
        let bytes = self.window.get(files, *segment, end, length)?;
        Ok(intact_records(end, bytes).next().is_some())
    }

    /// Wipes the rest of a torn tail, if there is one. Returns how many bytes of units were
    /// truncated. The caller must sync the files: what looks wiped may be so only in a cache.
    pub(crate) fn truncate_tail(
        &mut self,
        files: &mut dyn LogFiles,
        segments: &VecDeque<Segment>,
        end: u64,
    ) -> Result<u64, OpenError> {
        let ahead = self.scan_later_unit_headers(files, segments, end)?;
        let torn_end = ahead.last_unit_end.max(end);
        let mut wipe_end = torn_end;
        for (segment, part) in parts_by_segment(segments, torn_end..end + self.in_flight_bytes_max)
        {
            wipe_end = self.end_of_remains(files, segment, part)?.unwrap_or(wipe_end);
        }
        for (_, part) in parts_by_segment(segments, end..wipe_end) {
            files.write_zeros(part.start, part.end - part.start)?;
        }
        self.epoch = self.epoch.max(ahead.epoch);
        Ok(torn_end - end)
    }

    /// The end of the last block in a part of a segment that is not empty. In a recycled file, only
    /// blocks count in which a header names its own position: nothing else can ever be taken for a
    /// part of the log (promise: prefix).
    fn end_of_remains(
        &mut self,
        files: &mut dyn LogFiles,
        segment: Segment,
        part: Range<u64>,
    ) -> Result<Option<u64>, DiskError> {
        let block_bytes = BLOCK_BYTES as u64;
        let (mut not_empty_end, mut headers_end, mut is_recycled) = (None, None, false);
        for position in (part.start / block_bytes * block_bytes..part.end).step_by(BLOCK_BYTES) {
            let block = self.window.get(files, segment, position, BLOCK_BYTES)?;
            if block == [0; BLOCK_BYTES] {
                continue;
            }
            not_empty_end = Some(position + block_bytes);
            if names_own_position(position, block) {
                headers_end = not_empty_end;
            } else {
                is_recycled |= UnitHeader::read(block).is_some();
            }
        }
        Ok(if is_recycled { headers_end } else { not_empty_end })
    }
}

/// The parts of a range that lie in segments. None is empty.
fn parts_by_segment(
    segments: &VecDeque<Segment>,
    range: Range<u64>,
) -> impl Iterator<Item = (Segment, Range<u64>)> {
    let parts =
        segments.iter().map(move |it| (*it, it.base.max(range.start)..it.end().min(range.end)));
    parts.filter(|(_, part)| !part.is_empty())
}

/// Whether a block has the position field of a unit or record, intact or not, that belongs there.
fn names_own_position(position: u64, block: &[u8]) -> bool {
    const IN_UNIT: usize = offset_of!(UnitHeader, position);
    const IN_RECORD: usize = offset_of!(RecordHeader, position);
    const _: () = assert!(IN_UNIT.is_multiple_of(8) && IN_RECORD.is_multiple_of(8));
    const _: () = assert!(record::ALIGNMENT.is_multiple_of(8));
    let fields = block.as_chunks::<8>().0;
    let is_record = |(at, field): (u64, &[u8; 8])| {
        u64::from_le_bytes(*field).wrapping_add(IN_RECORD as u64) == at
    };
    u64::from_le_bytes(fields[IN_UNIT / 8]) == position
        || (position..).step_by(8).zip(fields).any(is_record)
}

/// Whether a unit header's checksum matches this version, and not the one that it declares.
fn has_corrupt_version(block: &[u8]) -> bool {
    let Ok((mut header, _)) = UnitHeader::read_from_prefix(block) else { return false };
    header.prefix.version = record::VERSION;
    UnitHeader::read(header.as_bytes()).is_some()
}

/// Checks the first block of a segment. One that belongs to another log, or has a newer format, is
/// rejected and not treated as torn: somebody put the file there, so nothing is changed.
pub(crate) fn check_first_block(
    log_id: u64,
    shard: u32,
    base: u64,
    block: &[u8],
) -> Result<(), OpenError> {
    if let Some(header) = UnitHeader::read(block) {
        if header.log_id.get() == log_id && header.shard.get() == shard {
            return Ok(());
        }
        let what = format!(
            "it belongs to shard {} of another log ({:016x}), not to shard {shard} of this one \
             ({log_id:016x}); restore the correct file from a backup, or give the broker another \
             data directory",
            header.shard, header.log_id
        );
        return Err(OpenError::ForeignSegment { base, what });
    }
    let Ok((prefix, _)) = RecordPrefix::ref_from_prefix(block) else { return Ok(()) };
    let is_unit = prefix.magic == record::MAGIC && prefix.kind == RecordKind::Unit as u8;
    if is_unit && prefix.version > record::VERSION && !has_corrupt_version(block) {
        let what = format!(
            "its format is version {}, this broker knows versions up to {}; start the newer version that \
             wrote it",
            prefix.version,
            record::VERSION
        );
        return Err(OpenError::ForeignSegment { base, what });
    }
    Ok(())
}
