//! Ranges of the log that another replica asks for, to repair its own.

use crate::log::Segment;
use crate::position::LogPosition;
use crate::reads::{Owner, ReadId};
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Action, BLOCK_BYTES, Block, DiskError, Outbox, Slice};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::replicate::{ReplicateRead, ReplicateReadAnswer, ReplicateReadAnswerArgs};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Longest range, and how many are read at a time.
const RANGE_BYTES_MAX: u32 = 4 << 20;
const RANGES_MAX: usize = 8;

/// Who asked, and the position, by the number of the read.
#[derive(Debug, Default)]
pub(crate) struct Ranges(BTreeMap<u64, (ReplyTo, LogPosition)>);

impl Ranges {
    /// Has a range read, as the read with this number. `segment_at` finds the segment of a position,
    /// and the log ends at `end`.
    pub(crate) fn ask<B>(
        &mut self,
        (number, asker): (u64, ReplyTo),
        table: &[u8],
        segment_at: impl Fn(LogPosition) -> Option<Segment>,
        end: LogPosition,
        out: &mut Outbox<B>,
    ) -> Handled {
        let request = read::<ReplicateRead<'_>>(table)?;
        let (position, bytes) = (LogPosition(request.position()), request.bytes());
        let block = BLOCK_BYTES as u64;
        let is_whole = position.0.is_multiple_of(block) && u64::from(bytes).is_multiple_of(block);
        if !is_whole || bytes == 0 || bytes > RANGE_BYTES_MAX {
            let text = format!("{bytes} bytes at {position} are not 1 to 1024 whole blocks");
            return Err(refuse(Status::BadRequest, text));
        }
        let to = LogPosition(position.0.saturating_add(u64::from(bytes)));
        if segment_at(position).is_none_or(|segment| to > segment.range().end) || to > end {
            let text = format!("no segment has {bytes} bytes at {position}");
            return Err(refuse(Status::OffsetOutOfRange, text));
        }
        if self.0.len() >= RANGES_MAX {
            let text = format!("{RANGES_MAX} ranges are already being read, the most allowed");
            return Err(Refuse { retry_after_ms: 10, ..refuse(Status::Busy, text) });
        }
        self.0.insert(number, (asker, position));
        let read = ReadId { owner: Owner::Replication, number }.code();
        out.actions.push(Action::Read { read, position: position.0, bytes });
        Ok(())
    }

    /// A read ended. Returns whether it was of a range, and why the asker has to be refused.
    pub(crate) fn read_ended<B: Block>(
        &mut self,
        number: u64,
        result: &Result<Rc<B>, DiskError>,
        frames: &mut FrameBuilder,
        out: &mut Outbox<B>,
    ) -> Option<Result<(), (ReplyTo, Refuse)>> {
        let (asker, position) = self.0.remove(&number)?;
        let block = match result {
            Ok(block) => Rc::clone(block),
            Err(error) => {
                return Some(Err((asker, refuse(Status::ReadFailed, error.to_string()))));
            }
        };
        let range = 0..block.bytes().len() as u32;
        let (head, slice) = (out.heads.len(), out.slices.len());
        let ReplyTo { connection, correlation, opcode, .. } = asker;
        frames.answer(&mut out.heads, opcode, correlation, range.len(), |fbb| {
            ReplicateReadAnswer::create(fbb, &ReplicateReadAnswerArgs { position: position.0 })
        });
        out.slices.push(Slice { block, range });
        let (head, slices) = (head..out.heads.len(), slice..out.slices.len());
        out.actions.push(Action::Answer { connection, head, slices });
        Some(Ok(()))
    }
}
