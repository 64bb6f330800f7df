//! Serves ranges of the log that another replica requests, to repair its own.

use crate::interface::{Action, BLOCK_BYTES, BlockSlice, DiskError, LogBlock, Outbox};
use crate::log::Segment;
use crate::position::LogPosition;
use crate::reads::{DiskReadOwner, ReadId};
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::replicate::{ReplicateRead, ReplicateReadAnswer, ReplicateReadAnswerArgs};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Longest range, and how many are read at a time.
const RANGE_BYTES_MAX: u32 = 4 << 20;
const RANGES_MAX: usize = 8;

/// Repair reads in flight, by read number: the requester and the position.
#[derive(Debug, Default)]
pub(crate) struct RepairReadsForReplicas(BTreeMap<u64, (ReplyTo, LogPosition)>);

impl RepairReadsForReplicas {
    /// Validates a request, and starts the read with this number. `segment_at` finds the segment of
    /// a position, and the log ends at `end`.
    pub(crate) fn start_read(
        &mut self,
        number: u64,
        reply_to: ReplyTo,
        table: &[u8],
        segment_at: impl Fn(LogPosition) -> Option<Segment>,
        end: LogPosition,
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<ReplicateRead<'_>>(table)?;
        let position = LogPosition(request.position());
        let bytes = request.bytes();
        let block = BLOCK_BYTES as u64;
        let is_aligned = position.0.is_multiple_of(block) && u64::from(bytes).is_multiple_of(block);
        if !is_aligned || bytes == 0 || bytes > RANGE_BYTES_MAX {
            let text = format!("{bytes} bytes at {position} are not 1 to 1024 whole blocks");
            return Err(request_error(Status::BadRequest, text));
        }
        let to = LogPosition(position.0.saturating_add(u64::from(bytes)));
        if segment_at(position).is_none_or(|segment| to > segment.range().end) || to > end {
            let text = format!("no segment has {bytes} bytes at {position}");
            return Err(request_error(Status::OffsetOutOfRange, text));
        }
        if self.0.len() >= RANGES_MAX {
            let text = format!("{RANGES_MAX} ranges are already being read, the most allowed");
            return Err(request_error(Status::Busy, text).with_retry_after_ms(10));
        }
        self.0.insert(number, (reply_to, position));
        let read = ReadId { owner: DiskReadOwner::Replication, number }.encode();
        out.actions.push(Action::Read { read, position: position.0, bytes });
        Ok(())
    }

    /// Responds with the result of a read. `None`: it was not a repair read. `Err`: the caller must
    /// reject the request.
    pub(crate) fn complete_read(
        &mut self,
        number: u64,
        result: &Result<Rc<LogBlock>, DiskError>,
        frames: &mut FrameBuilder,
        out: &mut Outbox,
    ) -> Option<Result<(), (ReplyTo, RequestError)>> {
        let (reply_to, position) = self.0.remove(&number)?;
        let block = match result {
            Ok(block) => Rc::clone(block),
            Err(error) => {
                return Some(Err((reply_to, request_error(Status::ReadFailed, error.to_string()))));
            }
        };
        let range = 0..block.bytes().len() as u32;
        let head = out.response_heads.len();
        let slice = out.record_slices.len();
        let ReplyTo { connection, correlation, opcode, .. } = reply_to;
        frames.response(&mut out.response_heads, opcode, correlation, range.len(), |fbb| {
            ReplicateReadAnswer::create(fbb, &ReplicateReadAnswerArgs { position: position.0 })
        });
        out.record_slices.push(BlockSlice { block, range });
        let head = head..out.response_heads.len();
        let slices = slice..out.record_slices.len();
        out.actions.push(Action::Respond { connection, head, slices });
        Some(Ok(()))
    }
}
