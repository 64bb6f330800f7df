//! Sends write units to a slave: the newest from memory, older ones from the disk.
//!
//! A slave gets a write unit as soon as it is closed, so that its durable write overlaps the
//! master's.

use crate::context::ShardContext;
use crate::interface::{Action, BLOCK_BYTES, BlockSlice, DiskError, LogBlock, Outbox};
use crate::log::salvage::intact_records;
use crate::log::{Segment, check_unit, header_matches};
use crate::position::LogPosition;
use crate::reads::{DiskReadOwner, ReadId};
use crate::replicate::metadata::slave_too_old_error;
use crate::replicate::slave::ConnectedSlave;
use crate::request::{ReplyTo, request_error};
use ringmq_schema::error::Status;
use ringmq_schema::record::UnitHeader;
use ringmq_schema::replicate::{ReplicateFetchAnswer, ReplicateFetchAnswerArgs};
use std::rc::Rc;

/// Maximum bytes of one response, unless a unit is longer.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
/// Backoff before a part of the log that could not be read is tried again.
const READ_BACKOFF_US: u64 = 1_000_000;

/// The part of the log in one replication response.
struct ReplicationChunk {
    slices: Vec<BlockSlice>,
    /// Length of a hole, or of a corrupt range. The slices have the latter if a part of it is intact.
    hole_or_corrupt_bytes: u64,
    /// Where the log continues after this chunk.
    next_position: LogPosition,
}

impl ReplicationChunk {
    fn empty(at: LogPosition) -> ReplicationChunk {
        ReplicationChunk { slices: Vec::new(), hole_or_corrupt_bytes: 0, next_position: at }
    }
}

/// Up to where slaves get the log. They write a unit while the master does.
pub(super) fn replicable_log_end(cx: &ShardContext) -> LogPosition {
    // A restart must find the epoch of whatever a slave has.
    match cx.epoch_is_durable && cx.log.failure().is_none() {
        true => cx.log.closed_units_end(),
        false => cx.log.first_unstaged_position(),
    }
}

impl ConnectedSlave {
    /// Sends new units while the slave has credits, and a heartbeat if there are none to send.
    pub(super) fn send(&mut self, cx: &mut ShardContext, next_read: &mut u64, out: &mut Outbox) {
        if self.send_position.0 < cx.log.start_position() {
            // Its next handshake makes it replicate from scratch.
            let text =
                "the master has deleted the part of the log that comes next, to free disk space";
            let error = request_error(Status::OffsetOutOfRange, text);
            return self.credits.drain(..).for_each(|reply_to| cx.reject(reply_to, &error, out));
        }
        while !self.credits.is_empty()
            && self.pending_read_id.is_none()
            && self.send_position < replicable_log_end(cx)
        {
            let chunk = chunk_from_cache(cx, self.send_position)
                .or_else(|| chunk_for_hole(cx, self.send_position));
            let Some(chunk) = chunk else {
                self.start_read(cx, next_read, out);
                break;
            };
            self.send_chunk(cx, chunk, out);
        }
        let is_due = cx.now.mono_us >= self.sent_us + cx.config.replication.heartbeat_ms * 1000;
        if is_due || cx.stopping && !self.knows_of_resignation {
            self.send_chunk(cx, ReplicationChunk::empty(self.send_position), out);
        }
    }

    fn send_chunk(&mut self, cx: &mut ShardContext, chunk: ReplicationChunk, out: &mut Outbox) {
        let Some(reply_to) = self.credits.pop_front() else { return };
        if self.max_format < cx.config.format {
            return cx.reject(reply_to, &slave_too_old_error(cx), out);
        }
        let ReplyTo { connection, correlation, opcode, .. } = reply_to;
        assert!(chunk.next_position >= self.send_position, "a slave gets the log in order");
        assert!(
            chunk.slices.is_empty() || self.send_position < replicable_log_end(cx),
            "only closed units are sent"
        );
        let segment = cx.log.segment_of(self.send_position.0);
        let args = ReplicateFetchAnswerArgs {
            position: self.send_position.0,
            segment: segment.map_or(0, |segment| segment.base),
            segment_bytes: segment.map_or(0, |segment| segment.bytes),
            gap_bytes: chunk.hole_or_corrupt_bytes,
            first: cx.log.start_position(),
            end: replicable_log_end(cx).max(self.send_position).0,
            watermark: cx.replicated_end().0,
            sent_us: cx.now.mono_us,
            format: self.take_format_update(cx),
            settings: None,
            replicas: None,
            functions_from: cx.functions_confirmed_from.0,
            resigns: cx.stopping,
            complete_until_ms: if self.gets_complete_time { cx.now.wall_ms } else { 0 },
        };
        self.knows_of_resignation = cx.stopping;
        let settings = self.take_settings_update(cx);
        let replicas = self.replicas_to_send.take();
        let run = chunk.slices.iter().map(|slice| slice.range.len()).sum();
        let head = out.response_heads.len();
        let slices = out.record_slices.len();
        cx.frames.response(&mut out.response_heads, opcode, correlation, run, |fbb| {
            let settings = settings.map(|bytes| fbb.create_vector(&bytes));
            let replicas = replicas.map(|numbers| fbb.create_vector(&numbers));
            ReplicateFetchAnswer::create(
                fbb,
                &ReplicateFetchAnswerArgs { settings, replicas, ..args },
            )
        });
        out.record_slices.extend(chunk.slices);
        let head = head..out.response_heads.len();
        let slices = slices..out.record_slices.len();
        out.actions.push(Action::Respond { connection, head, slices });
        cx.metrics.replicated_bytes += run as u64;
        if chunk.next_position > self.send_position {
            self.is_after_unit = chunk.hole_or_corrupt_bytes == 0;
        }
        self.send_position = chunk.next_position;
        self.record_response(self.send_position >= cx.log.progress().staged(), cx.now);
    }

    fn start_read(&mut self, cx: &ShardContext, next_read: &mut u64, out: &mut Outbox) {
        let Some(segment) = cx.log.segment_of(self.send_position.0) else { return };
        if cx.now.mono_us < self.read_retry_us || self.send_position >= cx.log.progress().written()
        {
            return;
        }
        let end = segment.range().end.min(cx.log.progress().written());
        let bytes = self.read_bytes.max(RESPONSE_BYTES_MAX).min(end - self.send_position) as u32;
        *next_read += 1;
        let read = ReadId { owner: DiskReadOwner::Replication, number: *next_read };
        self.pending_read_id = Some(read.number);
        out.actions.push(Action::Read {
            read: read.encode(),
            position: self.send_position.0,
            bytes,
        });
    }

    /// Whether a unit must begin at the cursor, where these bytes were read.
    fn must_unit_begin_at_cursor(&self, cx: &ShardContext, segment: Segment, bytes: &[u8]) -> bool {
        // Where a hole covers the last unit of a segment, the unused rest looks like corruption.
        let has_no_hole = cx.state.holes.get(segment.base).is_none();
        let follows_unit = self.is_after_unit || self.send_position.0 == segment.base;
        let is_known = cx.repairs.is_repair_awaited(self.send_position.0, cx.now);
        let has_header = unit_length_at(cx, self.send_position, bytes).is_some();
        (has_header || is_known || has_no_hole && follows_unit)
            && hole_end(cx, self.send_position).is_none()
    }

    /// Sends the units that were read, or schedules another read.
    pub(super) fn complete_read(
        &mut self,
        cx: &mut ShardContext,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        self.pending_read_id = None;
        let Some(segment) = cx.log.segment_of(self.send_position.0) else { return };
        let Ok(block) = result else {
            cx.note_failed_read(DiskReadOwner::Replication, self.send_position.0);
            self.read_retry_us = cx.now.mono_us + READ_BACKOFF_US;
            return;
        };
        let is_unit = self.must_unit_begin_at_cursor(cx, segment, block.bytes());
        match chunk_from_block(cx, segment, self.send_position, block) {
            // promise: repair. A slave would take the gap for a hole, and never get the range.
            Ok(chunk)
                if chunk.hole_or_corrupt_bytes > 0
                    && is_unit
                    && cx.report_corrupt_should_wait(self.send_position.0) =>
            {
                self.read_retry_us = cx.now.mono_us + READ_BACKOFF_US;
            }
            Ok(chunk) => {
                self.read_bytes = 0;
                self.send_chunk(cx, chunk, out);
            }
            Err(longer) => self.read_bytes = longer,
        }
    }
}

/// The units from `cursor` on that are in memory. Those that the device has not written always are.
fn chunk_from_cache(cx: &ShardContext, cursor: LogPosition) -> Option<ReplicationChunk> {
    let end = cx.log.segment_of(cursor.0)?.range().end.min(replicable_log_end(cx));
    let mut chunk = ReplicationChunk::empty(cursor);
    let mut bytes = 0;
    for (position, block, next) in cx.log.tail.units_from(cursor.0) {
        let position = LogPosition(position);
        let next = LogPosition(next);
        let length = block.bytes().len() as u64;
        let is_full = bytes > 0 && bytes + length > RESPONSE_BYTES_MAX;
        if position != chunk.next_position || position + length > end || is_full {
            break;
        }
        chunk.slices.push(BlockSlice { block: Rc::clone(block), range: 0..length as u32 });
        bytes += length;
        chunk.next_position = next;
    }
    (bytes > 0).then_some(chunk)
}

fn chunk_for_hole(cx: &ShardContext, cursor: LogPosition) -> Option<ReplicationChunk> {
    let next = hole_end(cx, cursor)?;
    Some(ReplicationChunk {
        slices: Vec::new(),
        hole_or_corrupt_bytes: next - cursor,
        next_position: next,
    })
}

/// The end of the hole that has this position.
fn hole_end(cx: &ShardContext, position: LogPosition) -> Option<LogPosition> {
    // A slave that may not get the hole's record must get what is still there.
    let segment =
        cx.log.segment_of(position.0).filter(|s| cx.pending_hole_segment != Some(s.base))?;
    let (from, bytes) = cx.state.holes.get(segment.base)?.range_at(position.0)?;
    Some(LogPosition(from) + bytes)
}

/// The length of the unit whose header begins `bytes`, if it belongs at this position.
fn unit_length_at(cx: &ShardContext, position: LogPosition, bytes: &[u8]) -> Option<usize> {
    let header = UnitHeader::read(bytes)?;
    let is_ours = header_matches(header, cx.config.log_id, u32::from(cx.config.shard), position.0);
    Some(header.unit_bytes.get() as usize).filter(|length| is_ours && *length > 0)
}

/// The intact units at the beginning of what was read at `cursor`. If none begins there, the range
/// is corrupt, and the log continues at the next one. The error is the length of a longer unit.
fn chunk_from_block(
    cx: &ShardContext,
    segment: Segment,
    cursor: LogPosition,
    block: Rc<LogBlock>,
) -> Result<ReplicationChunk, u64> {
    let bytes = block.bytes();
    let unit_at = |at: usize| unit_length_at(cx, cursor + at as u64, &bytes[at..]);
    let mut at = 0;
    let mut next = cursor;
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
        let slices = vec![BlockSlice { block, range: 0..at as u32 }];
        return Ok(ReplicationChunk { slices, hole_or_corrupt_bytes: 0, next_position: next });
    }
    let starts = (BLOCK_BYTES..bytes.len()).step_by(BLOCK_BYTES);
    let after = starts.into_iter().find(|at| unit_at(*at).is_some()).unwrap_or(bytes.len());
    // promise: repair. Otherwise the intact records of the corrupt range would be lost with the
    // last of the older disks.
    let is_sent =
        unit_at(0).is_some() || intact_records(cursor.0, &bytes[..after]).next().is_some();
    let slices =
        if is_sent { vec![BlockSlice { block, range: 0..after as u32 }] } else { Vec::new() };
    Ok(ReplicationChunk {
        slices,
        hole_or_corrupt_bytes: after as u64,
        next_position: cursor + after as u64,
    })
}
