//! Keeps a group's committed offset and its pop state one record of progress, whichever kinds of
//! consumer read the queue.
//!
//! Invariants:
//! - no message in flight lies below the committed offset: a commit finishes them, and making one
//!   available again lowers the offset;
//! - what is finished stays finished, until a reset;
//! - the pop state ends when the committed offset covers it, so a group without gaps logs only offsets.

use crate::context::ShardContext;
use crate::peer::QueueId;
use crate::request::{RequestResult, request_error};
use crate::state::in_flight::{DeliveryNote, InFlightMessage};
use crate::state::offsets::ConsumerProgress;
use crate::state::pop_ops::{PopOp, PopOpWriter};
use ringmq_schema::consume::{CommitGaps, CommitOffsets, Unfinished};
use ringmq_schema::error::Status;
use ringmq_schema::limits::UNFINISHED_MAX;

/// Longest time for which a new owner waits for messages that simple consumers still process.
const POP_HANDOVER_MS: i64 = 8_000;

/// What a commit says beyond its offset.
pub(super) struct CommittedGaps {
    pub(super) finished_to: u64,
    /// Offsets in ascending order, with their attempts. The first is the commit's offset.
    pub(super) unfinished: Vec<(u64, u16)>,
}

impl CommittedGaps {
    pub(super) fn read(gaps: CommitGaps<'_>) -> CommittedGaps {
        let unfinished = gaps.unfinished().into_iter().flatten();
        let unfinished = unfinished.map(|it| (it.offset(), it.attempts())).collect();
        CommittedGaps { finished_to: gaps.finished_to(), unfinished }
    }
}

/// What a member must know when it takes over a queue; see `QueryOffsetsAnswer`.
#[derive(Default)]
pub(super) struct QueueTakeover {
    pub(super) attempted: Vec<Unfinished>,
    pub(super) suspect_end: u64,
    pub(super) awaits_pops: bool,
}

/// Rejects gaps that are too many, or do not fit their entries.
pub(super) fn check_gaps(request: &CommitOffsets<'_>) -> RequestResult {
    let (Some(entries), Some(all)) = (request.entries(), request.gaps()) else { return Ok(()) };
    let count: usize = all.iter().map(|gaps| gaps.unfinished().unwrap_or_default().len()).sum();
    if count > UNFINISHED_MAX {
        let text =
            format!("the commit has {count} unfinished messages; the limit is {UNFINISHED_MAX}");
        return Err(request_error(Status::TooMany, text));
    }
    let fits = |gaps: CommitGaps<'_>| {
        let entry = gaps.entry() as usize;
        let offsets = || gaps.unfinished().into_iter().flatten().map(Unfinished::offset);
        entry < entries.len()
            && offsets().next() == Some(entries.get(entry).offset())
            && offsets().chain([gaps.finished_to()]).is_sorted_by(|a, b| a < b)
    };
    if all.iter().all(fits) && all.iter().map(|gaps| gaps.entry()).is_sorted_by(|a, b| a < b) {
        return Ok(());
    }
    let text = "the gaps of a commit must be in order, and begin at the offsets of their entries";
    Err(request_error(Status::BadRequest, text))
}

impl ShardContext {
    /// Brings the pop state of a queue up to an accepted commit. Returns whether the commit's gaps are kept.
    pub(super) fn settle_commit(
        &mut self,
        (group, id): (u32, QueueId),
        offset: u64,
        gaps: Option<CommittedGaps>,
        ops: &mut PopOpWriter,
    ) -> bool {
        let kept = gaps.filter(|gaps| self.can_store_gaps(group, id, gaps));
        let keeps_gaps = kept.is_some();
        let state = self.state.pops.get(group, id);
        if state.is_none() && !keeps_gaps {
            return false;
        }
        let CommittedGaps { finished_to, unfinished } =
            kept.unwrap_or(CommittedGaps { finished_to: offset, unfinished: Vec::new() });
        let next = state.map_or(offset, |state| state.next_offset());
        let mut changes = Vec::new();
        if !keeps_gaps && next <= offset {
            changes.push(PopOp::End);
        } else {
            changes.extend(state.is_none().then_some(PopOp::StartAt { next }));
            let in_flight = state.into_iter().flat_map(|state| state.iter_after(None));
            let finished = in_flight.map(|(at, _)| at).take_while(|at| *at < finished_to);
            let finished =
                finished.filter(|at| unfinished.binary_search_by_key(at, |it| it.0).is_err());
            changes.extend(finished.map(|offset| PopOp::Done { offset }));
            for (offset, attempt) in unfinished {
                let known = state.and_then(|state| state.message(offset));
                if known.map_or(offset >= next, |known| known.attempt != attempt) {
                    let message = InFlightMessage { attempt, ..InFlightMessage::held_back(0) };
                    changes.push(PopOp::InFlight { offset, message });
                }
            }
            changes.extend((next < finished_to).then_some(PopOp::AdvanceTo { next: finished_to }));
        }
        for op in changes {
            self.state.pops.apply(group, id, op);
            ops.add(id, op);
        }
        keeps_gaps
    }

    /// Whether the limits of messages in flight allow the gaps of a commit.
    fn can_store_gaps(&self, group: u32, id: QueueId, gaps: &CommittedGaps) -> bool {
        let CommittedGaps { finished_to, unfinished } = gaps;
        let next = self.state.pops.get(group, id).map_or(0, |state| state.next_offset());
        let added = unfinished.iter().filter(|it| it.0 >= next).count();
        let fits = unfinished.len() < self.config.pop_unmatched
            && (added == 0 || self.state.pops.in_flight() + added <= self.config.pops_in_flight);
        // A late commit must not make messages unfinished that a later offset has covered.
        let is_current =
            self.state.offsets.get(group, id).committed == unfinished.first().map(|it| it.0);
        let is_stored = self.state.queues.get(id).is_some_and(|queue| *finished_to <= queue.next);
        fits && is_current && is_stored
    }

    /// What the new owner of a queue must know of the consumers before it.
    pub(super) fn queue_takeover(&self, group: u32, id: QueueId) -> QueueTakeover {
        let ConsumerProgress { suspect_end, taken_over_ms, .. } = self.state.offsets.get(group, id);
        let Some(state) = self.state.pops.get(group, id) else {
            return QueueTakeover { suspect_end, ..QueueTakeover::default() };
        };
        let attempted = state.iter_after(None).filter(|(_, message)| message.attempt > 0);
        let attempted = attempted.map(|(offset, it)| Unfinished::new(offset, it.attempt, 0, 0));
        let now_ms = self.state.pops.now_ms(self.now);
        let is_processed = |(offset, message): (u64, InFlightMessage)| {
            message.invisible_until_ms > now_ms && state.note(offset) != Some(DeliveryNote::Failed)
        };
        QueueTakeover {
            attempted: attempted.take(UNFINISHED_MAX).collect(),
            suspect_end,
            awaits_pops: now_ms
                < state.last_used_ms().max(taken_over_ms).saturating_add(POP_HANDOVER_MS)
                && state.iter_after(None).any(is_processed),
        }
    }
}
