//! Requests that were queued before the shard could handle them.
//!
//! Invariant: a request is handled or rejected, and never dropped.

use crate::context::ShardContext;
use crate::interface::{ConnectionId, Outbox};
use crate::request::{ReplyTo, RequestResult, request_error};
use crate::shard::Shard;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::tables::read_produce;

/// Backoff before a client resends a request that was queued for too long.
const RETRY_AFTER_MS: u32 = 50;

impl Shard {
    /// Handles a request, or rejects it if it was queued for too long.
    #[cold]
    pub(super) fn handle_or_shed_queued_request(
        &mut self,
        connection: ConnectionId,
        frame: Frame<'_>,
        waited_us: u64,
        out: &mut Outbox,
    ) {
        match self.cx.check_queue_time(&frame, waited_us) {
            Err(rejection) => {
                self.cx.reject(ReplyTo::from_frame(connection, &frame), &rejection, out)
            }
            Ok(()) => self.handle_request(connection, frame, out),
        }
    }
}

impl ShardContext {
    /// Rejects messages that were queued for longer than the sender's timeout or the configured
    /// limit. The sender may have resent them to another broker, so they would be stored twice.
    fn check_queue_time(&self, frame: &Frame<'_>, waited_us: u64) -> RequestResult {
        // The sender of a one-way message would not learn of the rejection.
        if frame.header.opcode() != Some(Opcode::Produce) || frame.header.is_one_way() {
            return Ok(());
        }
        let allowed_ms = self.config.request_wait_ms;
        // A malformed request is rejected later.
        let deadline_ms = read_produce(frame.table).map_or(0, |request| request.timeout_ms);
        let max_ms = match deadline_ms {
            0 => allowed_ms,
            deadline_ms => allowed_ms.min(deadline_ms.into()),
        };
        let waited_ms = waited_us / 1000;
        if waited_ms <= max_ms {
            return Ok(());
        }
        let text = format!(
            "the messages waited for {waited_ms} ms, because broker {} was overloaded; at most \
             {max_ms} ms are allowed (max_request_wait, and the sender's own deadline)",
            self.config.broker
        );
        Err(request_error(Status::Busy, text).with_retry_after_ms(RETRY_AFTER_MS))
    }
}
