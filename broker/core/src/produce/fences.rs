//! Fences: a connection that takes over from another one stops the messages that the other still has in
//! flight. Then it can look up which are stored, and send the rest again without duplicates.
//!
//! A fence is an idempotent producer without batches, whose floor is the epoch. So it is stored,
//! replicated, limited and forgotten like one, and needs no format of its own.
//!
//! Invariant: when a fence is acknowledged, each message of a lower epoch is either visible to look-ups, or
//! will not be stored by this master or a later one.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::state::sequences::{DuplicateCheck, ProducerHistory};
use crate::state::snapshot::SnapshotSlice;
use ringmq_schema::error::Status;
use ringmq_schema::limits::FENCES_MAX;
use ringmq_schema::produce::{Fence, Produce, ProduceAnswer, ProduceAnswerArgs};
use ringmq_schema::record::RecordKind;

fn parse_fences(table: &[u8]) -> Result<impl Iterator<Item = &Fence>, RequestError> {
    let fences = parse_table::<Produce<'_>>(table)?.fences().unwrap_or_default();
    if fences.len() > FENCES_MAX {
        let count = fences.len();
        let text = format!("the request has {count} fences, at most {FENCES_MAX} are allowed");
        return Err(request_error(Status::BadRequest, text));
    }
    Ok(fences.iter())
}

impl ShardContext {
    /// Rejects a request that names an outdated epoch.
    #[cold]
    #[inline(never)]
    pub(super) fn check_fences(&self, queue: QueueId, table: &[u8]) -> RequestResult {
        let Some(at) =
            parse_fences(table)?.position(|fence| self.is_fence_epoch_outdated(queue, fence))
        else {
            return Ok(());
        };
        let text =
            format!("fence {at} is outdated: a later connection of its sender has taken over");
        Err(RequestError { fence_index: at as u32, ..request_error(Status::Fenced, text) })
    }

    fn is_fence_epoch_outdated(&self, queue: QueueId, fence: &Fence) -> bool {
        self.state.sequences.check_duplicate(queue, fence.sender(), fence.epoch())
            == DuplicateCheck::TooOld
    }

    /// Serves a produce request without records: raises the epochs of its fences.
    #[cold]
    #[inline(never)]
    pub(super) fn raise_fences(
        &mut self,
        reply_to: ReplyTo,
        queue: QueueId,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        self.check_fences(queue, table)?;
        let now = self.now;
        let mut end = None;
        for fence in parse_fences(table)? {
            // The request may name a sender twice.
            if self.is_fence_epoch_outdated(queue, fence) {
                continue;
            }
            self.make_space_for_producer(queue, fence.sender());
            let last_ms = self.log.clock_ms(now);
            let sent = ProducerHistory {
                min_sequence: fence.epoch(),
                last_ms,
                ..ProducerHistory::default()
            };
            let mut slice = SnapshotSlice::producer_histories();
            slice.add_producer_history(queue, fence.sender(), &sent);
            end =
                Some(self.log.append_state(RecordKind::Snapshot, slice.payload(), true, now, out));
            self.state.sequences.restore(queue, fence.sender(), sent);
        }
        let end =
            end.ok_or_else(|| request_error(Status::BadRequest, "the list of fences is empty"))?;
        let response = ProduceAnswerArgs { store_ms: now.wall_ms, ..ProduceAnswerArgs::default() };
        self.respond_at_log_position(end, true, reply_to, |fbb| {
            ProduceAnswer::create(fbb, &response)
        });
        Ok(())
    }
}
