//! Fences: a connection that takes over from another one stops the messages that the other still has in
//! flight. Then it can look up which are stored, and send the rest again without duplicates.
//!
//! A fence is an idempotent producer without batches, whose floor is the epoch. So it is stored,
//! replicated, limited and forgotten like one, and needs no format of its own.
//!
//! Invariant: when a fence is acknowledged, each message of a lower epoch is either visible to look-ups, or
//! will not be stored by this master or a later one.

use crate::context::Context;
use crate::peer::QueueId;
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::sequences::{Known, Sent};
use crate::state::snapshot::Slice;
use ringmq_schema::error::Status;
use ringmq_schema::limits::FENCES_MAX;
use ringmq_schema::produce::{Fence, Produce, ProduceAnswer, ProduceAnswerArgs};
use ringmq_schema::record::Kind;
use ringmq_schema::tables::has_fences;

fn fences(table: &[u8]) -> Result<impl Iterator<Item = &Fence>, Refuse> {
    let fences = read::<Produce<'_>>(table)?.fences().unwrap_or_default();
    if fences.len() > FENCES_MAX {
        let count = fences.len();
        let text = format!("the request has {count} fences, at most {FENCES_MAX} are allowed");
        return Err(refuse(Status::BadRequest, text));
    }
    Ok(fences.iter())
}

impl<M: Memory> Context<M> {
    /// Refuses a request that names an outdated epoch.
    #[cold]
    #[inline(never)]
    pub(super) fn check_fences(&self, queue: QueueId, table: &[u8]) -> Handled {
        if !has_fences(table) {
            return Ok(());
        }
        let Some(at) = fences(table)?.position(|fence| self.is_outdated(queue, fence)) else {
            return Ok(());
        };
        let text =
            format!("fence {at} is outdated: a later connection of its sender has taken over");
        Err(Refuse { fence: at as u32, ..refuse(Status::Fenced, text) })
    }

    fn is_outdated(&self, queue: QueueId, fence: &Fence) -> bool {
        self.state.sequences.look_up(queue, fence.sender(), fence.epoch()) == Known::Forgotten
    }

    /// Serves a request without records.
    #[cold]
    #[inline(never)]
    pub(super) fn raise_fences(
        &mut self,
        asker: ReplyTo,
        queue: QueueId,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        self.check_fences(queue, table)?;
        let (now, mut end) = (self.now, None);
        for fence in fences(table)? {
            // The request may name a sender twice.
            if self.is_outdated(queue, fence) {
                continue;
            }
            self.check_room_for_producer(queue, fence.sender())?;
            let last_ms = self.log.clock_ms(now);
            let sent = Sent { floor: fence.epoch(), last_ms, ..Sent::default() };
            let mut slice = Slice::sent();
            slice.add_sent(queue, fence.sender(), &sent);
            end = Some(self.log.append_state(Kind::Snapshot, slice.payload(), true, now, out));
            self.state.sequences.restore(queue, fence.sender(), sent);
        }
        let end = end.ok_or_else(|| refuse(Status::BadRequest, "the list of fences is empty"))?;
        let answer = ProduceAnswerArgs { store_ms: now.wall_ms, ..ProduceAnswerArgs::default() };
        self.answer_at(end, true, asker, |fbb| ProduceAnswer::create(fbb, &answer));
        Ok(())
    }
}
