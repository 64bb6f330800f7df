//! Sends write units to a slave: the newest from memory, older ones from the disk.

use crate::context::Context;
use crate::log::salvage::intact_records;
use crate::log::{Segment, check_unit, is_of};
use crate::position::LogPosition;
use crate::reads::{Owner, ReadId};
use crate::replicate::news::too_old;
use crate::replicate::slave::Slave;
use crate::request::ReplyTo;
use crate::seam::{Action, BLOCK_BYTES, Block, DiskError, Memory, Outbox, Slice};
use ringmq_schema::record::UnitHeader;
use ringmq_schema::replicate::{ReplicateFetchAnswer, ReplicateFetchAnswerArgs};
use std::rc::Rc;

/// Most bytes of one answer, unless a unit is longer.
const SEND_BYTES: u64 = 1 << 20;
/// Pause before a part of the log that could not be read is tried again.
const RETRY_US: u64 = 1_000_000;

/// What an answer brings.
struct Part<B> {
    slices: Vec<Slice<B>>,
    /// Length of a hole, or of a corrupt range. The slices have the latter if a part of it is intact.
    gap: u64,
    /// Where the log continues after it.
    next: LogPosition,
}

impl<B> Part<B> {
    fn nothing(at: LogPosition) -> Part<B> {
        Part { slices: Vec::new(), gap: 0, next: at }
    }
}

/// Up to where slaves get the log. They write a unit while the master does.
pub(super) fn send_end<M: Memory>(cx: &Context<M>) -> LogPosition {
    // A restart must find the epoch of whatever a slave has.
    match cx.epoch_is_durable && cx.log.failed().is_none() {
        true => cx.log.closed_to(),
        false => cx.log.staged_to(),
    }
}

impl Slave {
    /// Sends what the slave has asked for and does not have, and a sign of life if there is nothing.
    pub(super) fn send<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        next_read: &mut u64,
        out: &mut Outbox<M::Block>,
    ) {
        while !self.credits.is_empty() && self.read.is_none() && self.cursor < send_end(cx) {
            let part = part_in_memory(cx, self.cursor).or_else(|| part_in_hole(cx, self.cursor));
            let Some(part) = part else {
                self.read_on(cx, next_read, out);
                break;
            };
            self.answer(cx, part, out);
        }
        if cx.now.mono_us >= self.sent_us + cx.config.replication.beat_ms * 1000 {
            self.answer(cx, Part::nothing(self.cursor), out);
        }
    }

    fn answer<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        part: Part<M::Block>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(asker) = self.credits.pop_front() else { return };
        if self.reads < cx.format {
            return cx.refuse(asker, &too_old(cx), out);
        }
        let ReplyTo { connection, correlation, opcode, .. } = asker;
        assert!(part.next >= self.cursor, "a slave gets the log in order");
        assert!(part.slices.is_empty() || self.cursor < send_end(cx), "only closed units are sent");
        let segment = cx.log.segment_of(self.cursor.0);
        let args = ReplicateFetchAnswerArgs {
            position: self.cursor.0,
            segment: segment.map_or(0, |segment| segment.base),
            segment_bytes: segment.map_or(0, |segment| segment.bytes),
            gap_bytes: part.gap,
            first: cx.log.first(),
            end: send_end(cx).max(self.cursor).0,
            watermark: cx.common_end().0,
            sent_us: cx.now.mono_us,
            format: self.format_to_tell(cx),
            settings: None,
            functions_from: cx.functions_from.0,
        };
        let settings = self.settings_to_tell(cx);
        let run = part.slices.iter().map(|slice| slice.range.len()).sum();
        let (head, slices) = (out.heads.len(), out.slices.len());
        cx.frames.answer(&mut out.heads, opcode, correlation, run, |fbb| {
            let settings = settings.map(|bytes| fbb.create_vector(&bytes));
            ReplicateFetchAnswer::create(fbb, &ReplicateFetchAnswerArgs { settings, ..args })
        });
        out.slices.extend(part.slices);
        let (head, slices) = (head..out.heads.len(), slices..out.slices.len());
        out.actions.push(Action::Answer { connection, head, slices });
        cx.figures.replicated_bytes += run as u64;
        if part.next > self.cursor {
            self.is_after_unit = part.gap == 0;
        }
        self.cursor = part.next;
        self.answered(self.cursor >= cx.log.ends().staged(), cx.now);
    }

    fn read_on<M: Memory>(
        &mut self,
        cx: &Context<M>,
        next_read: &mut u64,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(segment) = cx.log.segment_of(self.cursor.0) else { return };
        if cx.now.mono_us < self.retry_us || self.cursor >= cx.log.ends().written() {
            return;
        }
        let end = segment.range().end.min(cx.log.ends().written());
        let bytes = self.read_bytes.max(SEND_BYTES).min(end - self.cursor) as u32;
        *next_read += 1;
        let read = ReadId { owner: Owner::Replication, number: *next_read };
        self.read = Some(read.number);
        out.actions.push(Action::Read { read: read.code(), position: self.cursor.0, bytes });
    }

    /// Whether a unit must begin at the cursor, where these bytes were read.
    fn expects_unit<M: Memory>(&self, cx: &Context<M>, segment: Segment, bytes: &[u8]) -> bool {
        // Where a hole has taken the last unit of a segment, the unused rest looks like corruption.
        let has_no_hole = cx.state.holes.get(segment.base).is_none();
        let follows_unit = self.is_after_unit || self.cursor.0 == segment.base;
        let is_known = cx.repairs.is_awaited(self.cursor.0, cx.now);
        let has_header = unit_bytes(cx, self.cursor, bytes).is_some();
        (has_header || is_known || has_no_hole && follows_unit)
            && hole_end(cx, self.cursor).is_none()
    }

    /// A part of the log was read, or could not be.
    pub(super) fn read_ended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        self.read = None;
        let Some(segment) = cx.log.segment_of(self.cursor.0) else { return };
        let Ok(block) = result else {
            self.retry_us = cx.now.mono_us + RETRY_US;
            return;
        };
        let is_unit = self.expects_unit(cx, segment, block.bytes());
        match whole_units(cx, segment, self.cursor, block) {
            // promise: repair. A slave would take the gap for a hole, and never get the range.
            Ok(part) if part.gap > 0 && is_unit && cx.awaits_repair(self.cursor.0) => {
                self.retry_us = cx.now.mono_us + RETRY_US;
            }
            Ok(part) => {
                self.read_bytes = 0;
                self.answer(cx, part, out);
            }
            Err(longer) => self.read_bytes = longer,
        }
    }
}

/// The units from `cursor` on that are in memory. Those that the device has not taken always are.
fn part_in_memory<M: Memory>(cx: &Context<M>, cursor: LogPosition) -> Option<Part<M::Block>> {
    let end = cx.log.segment_of(cursor.0)?.range().end.min(send_end(cx));
    let mut part = Part::nothing(cursor);
    let mut bytes = 0;
    for (position, block, next) in cx.log.tail.units_from(cursor.0) {
        let (position, next) = (LogPosition(position), LogPosition(next));
        let length = block.bytes().len() as u64;
        let is_full = bytes > 0 && bytes + length > SEND_BYTES;
        if position != part.next || position + length > end || is_full {
            break;
        }
        part.slices.push(Slice { block: Rc::clone(block), range: 0..length as u32 });
        bytes += length;
        part.next = next;
    }
    (bytes > 0).then_some(part)
}

fn part_in_hole<M: Memory>(cx: &Context<M>, cursor: LogPosition) -> Option<Part<M::Block>> {
    let next = hole_end(cx, cursor)?;
    Some(Part { slices: Vec::new(), gap: next - cursor, next })
}

/// The end of the hole that has this position.
fn hole_end<M: Memory>(cx: &Context<M>, position: LogPosition) -> Option<LogPosition> {
    // A slave that may not get the hole's record must get what is still there.
    let segment = cx.log.segment_of(position.0).filter(|s| cx.next_hole != Some(s.base))?;
    let (from, bytes) = cx.state.holes.get(segment.base)?.range_at(position.0)?;
    Some(LogPosition(from) + bytes)
}

/// The length of the unit whose header begins `bytes`, if it belongs at this position.
fn unit_bytes<M: Memory>(cx: &Context<M>, position: LogPosition, bytes: &[u8]) -> Option<usize> {
    let header = UnitHeader::read(bytes)?;
    let is_ours = is_of(header, cx.config.log_id, u32::from(cx.config.shard), position.0);
    Some(header.unit_bytes.get() as usize).filter(|length| is_ours && *length > 0)
}

/// The whole units at the beginning of what was read at `cursor`. If none begins there, the range is
/// damaged, and the log continues at the next one. The error is the length of a longer unit.
fn whole_units<M: Memory>(
    cx: &Context<M>,
    segment: Segment,
    cursor: LogPosition,
    block: Rc<M::Block>,
) -> Result<Part<M::Block>, u64> {
    let bytes = block.bytes();
    let unit_at = |at: usize| unit_bytes(cx, cursor + at as u64, &bytes[at..]);
    let (mut at, mut next) = (0, cursor);
    while at < bytes.len()
        && let Some(length) = unit_at(at)
    {
        // A power failure may bring back some blocks of a hole, and so the header of a unit that has
        // lost its messages.
        if at > 0 && hole_end(cx, next).is_some() {
            break;
        }
        let Some(unit) = bytes.get(at..at + length) else {
            if at == 0 {
                return Err(length as u64);
            }
            break;
        };
        let Ok(is_seal) = check_unit(unit, true) else { break };
        at += length;
        next = if is_seal { segment.range().end } else { cursor + at as u64 };
        if is_seal {
            break;
        }
    }
    if at > 0 {
        let slices = vec![Slice { block, range: 0..at as u32 }];
        return Ok(Part { slices, gap: 0, next });
    }
    let starts = (BLOCK_BYTES..bytes.len()).step_by(BLOCK_BYTES);
    let after = starts.into_iter().find(|at| unit_at(*at).is_some()).unwrap_or(bytes.len());
    // promise: repair. Otherwise its intact records would be lost with the last of the older disks.
    let is_sent =
        unit_at(0).is_some() || intact_records(cursor.0, &bytes[..after]).next().is_some();
    let slices = if is_sent { vec![Slice { block, range: 0..after as u32 }] } else { Vec::new() };
    Ok(Part { slices, gap: after as u64, next: cursor + after as u64 })
}
