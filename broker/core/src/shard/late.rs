//! Requests that waited before the shard could take them.
//!
//! Invariant: a request is taken or refused, and never dropped.

use crate::context::Context;
use crate::request::{Handled, Refuse, ReplyTo, refuse};
use crate::seam::{ConnectionId, Memory, Outbox};
use crate::shard::Shard;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::tables::read_produce;

/// Pause before a request that waited for too long is sent again.
const RETRY_AFTER_MS: u32 = 50;

impl<M: Memory> Shard<M> {
    /// Takes a request, unless it waited for too long.
    #[cold]
    pub(super) fn late_request(
        &mut self,
        connection: ConnectionId,
        frame: Frame<'_>,
        waited_us: u64,
        out: &mut Outbox<M::Block>,
    ) {
        match self.cx.check_wait(&frame, waited_us) {
            Err(refused) => self.cx.refuse(ReplyTo::of(connection, &frame), &refused, out),
            Ok(()) => self.request(connection, frame, out),
        }
    }
}

impl<M: Memory> Context<M> {
    /// Refuses messages that waited for longer than their sender waits, or than is allowed. The
    /// sender may have sent them to another broker meanwhile, and would find them stored twice.
    fn check_wait(&self, frame: &Frame<'_>, waited_us: u64) -> Handled {
        // Nobody hears of the refusal of a one-way message.
        if frame.header.opcode() != Some(Opcode::Produce) || frame.header.is_one_way() {
            return Ok(());
        }
        let allowed_ms = self.config.request_wait_ms;
        // A table with a fault is refused later.
        let deadline_ms = read_produce(frame.table).map_or(0, |request| request.timeout_ms);
        let most_ms = match deadline_ms {
            0 => allowed_ms,
            deadline_ms => allowed_ms.min(deadline_ms.into()),
        };
        let waited_ms = waited_us / 1000;
        if waited_ms <= most_ms {
            return Ok(());
        }
        let text = format!(
            "the messages waited for {waited_ms} ms, because broker {} was overloaded; at most \
             {most_ms} ms are allowed (max_request_wait, and the sender's own deadline)",
            self.config.broker
        );
        Err(Refuse { retry_after_ms: RETRY_AFTER_MS, ..refuse(Status::Busy, text) })
    }
}
