//! Applies replicated units to a slave's tables, once all replicas have them.
//!
//! Units wait in memory until then. The watermark follows within a round trip, unless another slave is
//! slow: what would take too much memory is read from the disk again when its turn comes. So is what
//! lies above the last known watermark when the shard is opened.

use crate::follow::SlaveShard;
use crate::interface::{Action, BLOCK_BYTES, DiskError, LogBlock, Outbox};
use crate::log::salvage::{SalvageCursor, SalvageStep};
use crate::log::{Segment, check_unit, header_matches};
use crate::position::LogPosition;
use crate::reads::{DiskReadOwner, ReadId};
use ringmq_schema::record::UnitHeader;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

/// Maximum bytes that wait in memory: twice what a master sends ahead of its acknowledgement.
const QUEUED_BYTES_MAX: usize = 16 << 20;
/// Bytes read at once, unless a unit is longer.
const READ_BYTES: u64 = 1 << 20;
/// Backoff after a read that failed.
const READ_RETRY_US: u64 = 1_000_000;

/// Write units that arrived in one response, or a hole.
#[derive(Debug)]
struct ReceivedUnits {
    position: LogPosition,
    next_position: LogPosition,
    /// `None`: a hole.
    block: Option<Rc<LogBlock>>,
    /// Some of its units were already applied.
    is_partly_applied: bool,
}

/// A disk read in flight, of units that are yet to be applied.
#[derive(Debug)]
struct UnappliedUnitsRead {
    read_id: u64,
    position: LogPosition,
    /// The log was durable up to there when the read began. What was written meanwhile may be missing in
    /// it, and is read again.
    durable_end_at_start: LogPosition,
}

/// Units that wait for the high watermark before the tables for readers get them.
#[derive(Debug, Default)]
pub(super) struct ApplyQueue {
    runs: VecDeque<ReceivedUnits>,
    bytes: usize,
    read: Option<UnappliedUnitsRead>,
    retry_us: u64,
}

impl ApplyQueue {
    /// Queues units received from the master, if they fit in memory. Without a block the range is a
    /// hole.
    pub(super) fn push(&mut self, range: Range<LogPosition>, block: Option<Rc<LogBlock>>) {
        let Range { start: position, end: next } = range;
        let bytes = block.as_ref().map_or(0, |block| block.bytes().len());
        if self.bytes + bytes <= QUEUED_BYTES_MAX {
            self.bytes += bytes;
            self.runs.push_back(ReceivedUnits {
                position,
                next_position: next,
                block,
                is_partly_applied: false,
            });
        }
    }

    /// Forgets the units from this position on. Those before it are read from the disk.
    pub(super) fn truncate(&mut self, end: LogPosition) {
        self.drop_below(LogPosition::MAX);
        if let Some(read) = &mut self.read {
            read.durable_end_at_start = read.durable_end_at_start.min(end);
        }
    }

    /// Drops runs that end at this position or before it.
    fn drop_below(&mut self, position: LogPosition) {
        while let Some(run) = self.runs.pop_front_if(|run| run.next_position <= position) {
            self.bytes -= run.block.map_or(0, |block| block.bytes().len());
        }
    }
}

impl SlaveShard {
    /// Up to where all replicas have the log, as far as this one knows.
    pub(super) fn known_watermark(&self) -> LogPosition {
        self.master.watermark.max(self.page.page.watermark)
    }

    /// Applies all flushed units below the watermark.
    pub(super) fn apply_to_watermark(&mut self, out: &mut Outbox) {
        let end = self.writes.flushed().min(self.known_watermark());
        let first = self.segments.front().map(|first| first.range().start);
        if let Some(first) = first.filter(|first| *first > self.readers.applied_end()) {
            // The replicated log begins there.
            self.readers.skip_to(None, first);
        }
        while self.readers.applied_end() < end && self.apply_queue.read.is_none() {
            let at = self.readers.applied_end();
            self.apply_queue.drop_below(at);
            let Some(segment) = self.segment_at(at) else { return };
            match self.apply_queue.runs.front_mut() {
                Some(run) if run.position <= at => {
                    let position = run.position;
                    let next = run.next_position;
                    let block = run.block.clone();
                    let Some(block) = block else {
                        self.readers.mark_range_without_units(at, next);
                        self.readers.skip_to(Some(segment), next);
                        continue;
                    };
                    if !std::mem::replace(&mut run.is_partly_applied, true) {
                        self.readers.cache_units(position..next, Some(&block));
                    }
                    self.apply_units(segment, position..next, block.bytes(), end);
                    if self.readers.applied_end() < next {
                        return;
                    }
                }
                _ => return self.reread_units(segment, at, READ_BYTES, out),
            }
        }
    }

    fn segment_at(&self, position: LogPosition) -> Option<Segment> {
        self.segments.iter().find(|segment| segment.range().contains(&position)).copied()
    }

    /// Applies the units of a run from where the tables end up to `end`. After the last one, the
    /// log continues at `range.end`.
    fn apply_units(
        &mut self,
        segment: Segment,
        range: Range<LogPosition>,
        run: &[u8],
        end: LogPosition,
    ) {
        let Range { start: position, end: next } = range;
        let mut at = (self.readers.applied_end() - position) as usize;
        while let Some(header) = run.get(at..).and_then(UnitHeader::read) {
            let bytes = header.unit_bytes.get() as usize;
            let after = position + (at + bytes) as u64;
            if after > end {
                return;
            }
            assert!(
                after <= self.known_watermark(),
                "readers get no record above the high watermark"
            );
            let next = if at + bytes == run.len() { next } else { after };
            let holes = self.readers.apply_unit(segment, &run[at..at + bytes], next);
            self.holes.extend(holes.into_iter().map(|hole| (after, hole)));
            at += bytes;
        }
    }

    fn reread_units(&mut self, segment: Segment, at: LogPosition, bytes: u64, out: &mut Outbox) {
        if self.now.mono_us < self.apply_queue.retry_us {
            return;
        }
        self.next_read += 1;
        let bytes = bytes.min(segment.range().end - at);
        let number = self.next_read;
        let until = self.writes.flushed();
        self.apply_queue.read =
            Some(UnappliedUnitsRead { read_id: number, position: at, durable_end_at_start: until });
        self.readers.cache_units(at..at, None);
        let read = ReadId { owner: DiskReadOwner::Replication, number: self.next_read }.encode();
        out.actions.push(Action::Read { read, position: at.0, bytes: bytes as u32 });
    }

    /// Applies the units of a completed read. Returns false if the read was not the apply queue's.
    pub(super) fn on_apply_read(
        &mut self,
        number: u64,
        result: &Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) -> bool {
        let Some(read) = self.apply_queue.read.take_if(|read| read.read_id == number) else {
            return false;
        };
        let UnappliedUnitsRead { position, durable_end_at_start: until, .. } = read;
        let (Ok(block), Some(segment)) = (result, self.segment_at(position)) else {
            self.readers.note_failed_read(position);
            self.apply_queue.retry_us = self.now.mono_us + READ_RETRY_US;
            return true;
        };
        let end = until.min(self.known_watermark());
        let log_id = self.config.log_id;
        let shard = u32::from(self.config.shard);
        let mut at = 0;
        while position + (at as u64) < end && at < block.bytes().len() {
            let from = position + at as u64;
            let rest = &block.bytes()[at..];
            let header =
                UnitHeader::read(rest).filter(|h| header_matches(h, log_id, shard, from.0));
            let length = header.map_or(0, |header| header.unit_bytes.get() as usize);
            if length > rest.len() && from + length as u64 <= segment.range().end {
                self.reread_units(segment, from, READ_BYTES.max(length as u64), out);
                return true;
            }
            let unit = rest.get(..length).filter(|_| length > 0);
            let checked = unit.and_then(|unit| Some((unit, check_unit(unit, true).ok()?)));
            match checked {
                Some(_) if from + length as u64 > end => break,
                Some((unit, is_last)) => {
                    let after = from + length as u64;
                    assert!(
                        after <= self.known_watermark(),
                        "readers get no record above the high watermark"
                    );
                    let next = if is_last { segment.range().end } else { after };
                    let holes = self.readers.apply_unit(segment, unit, next);
                    self.holes.extend(holes.into_iter().map(|hole| (after, hole)));
                    if is_last {
                        break;
                    }
                    at += length;
                }
                // A hole, or corruption.
                None => {
                    let after = from + BLOCK_BYTES as u64;
                    let mut salvage =
                        SalvageCursor { position: from.0, end: from.0 + rest.len() as u64 };
                    let has_record =
                        matches!(salvage.next(from.0, rest, after.0), SalvageStep::Record(_));
                    if header.is_some() || has_record {
                        self.readers.mark_corrupt(segment, from);
                    }
                    self.readers.mark_range_without_units(from, after);
                    self.readers.suspect_corruption(from);
                    self.readers.skip_to(Some(segment), after);
                    at += BLOCK_BYTES;
                }
            }
        }
        true
    }
}
