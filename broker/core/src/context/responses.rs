//! Sends responses, errors, and messages to other shards.

use crate::context::ShardContext;
use crate::context::deferred::DeferredStep;
use crate::interface::{Action, BlockSlice, Outbox};
use crate::peer::PeerMessage;
use crate::request::{ReplyTo, RequestError, push_response};
use ringmq_schema::connection::RefusalArgs;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::opcode::Opcode;

/// A SYNC message that is not durable after this time is acknowledged with `FlushDiskTimeout`
/// (RocketMQ `syncFlushTimeout`, 5 s).
const FLUSH_TIMEOUT_US: u64 = 5_000_000;

impl ShardContext {
    /// Sends a response without messages.
    pub(crate) fn respond<T>(
        &mut self,
        reply_to: ReplyTo,
        out: &mut Outbox,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        if reply_to.one_way {
            return;
        }
        let start = out.response_heads.len();
        self.frames.response(
            &mut out.response_heads,
            reply_to.opcode,
            reply_to.correlation,
            0,
            build,
        );
        push_response(reply_to.connection, start, out);
    }

    /// Sends a response with a FlatBuffers table and a run of records.
    pub(crate) fn respond_with_records<T>(
        &mut self,
        reply_to: ReplyTo,
        run: &[u8],
        out: &mut Outbox,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        if reply_to.one_way || run.is_empty() {
            return self.respond(reply_to, out, build);
        }
        let head = out.response_heads.len();
        let slice = out.record_slices.len();
        let ReplyTo { connection, correlation, opcode, .. } = reply_to;
        self.frames.response(&mut out.response_heads, opcode, correlation, run.len(), build);
        let block = self.log.copy_to_block(run);
        out.record_slices.push(BlockSlice { block, range: 0..run.len() as u32 });
        let head = head..out.response_heads.len();
        let slices = slice..out.record_slices.len();
        out.actions.push(Action::Respond { connection, head, slices });
    }

    pub(crate) fn respond_ok(&mut self, reply_to: ReplyTo, out: &mut Outbox) {
        if reply_to.one_way {
            return;
        }
        let start = out.response_heads.len();
        self.frames.empty_response(&mut out.response_heads, reply_to.opcode, reply_to.correlation);
        push_response(reply_to.connection, start, out);
    }

    pub(crate) fn reject(&mut self, reply_to: ReplyTo, error: &RequestError, out: &mut Outbox) {
        self.metrics.rejected += 1;
        self.metrics.produces_rejected += u64::from(reply_to.opcode == Opcode::Produce as u16);
        if reply_to.one_way {
            return;
        }
        let RequestError {
            status,
            message,
            retry_after_ms,
            throttled_ms,
            shard,
            fence_index: fence,
            maybe_stored,
        } = error;
        let details = RefusalArgs {
            retry_after_ms: *retry_after_ms,
            throttled_ms: *throttled_ms,
            shard: *shard,
            fence: *fence,
            maybe_stored: *maybe_stored,
            ..RefusalArgs::default()
        };
        let start = out.response_heads.len();
        let ReplyTo { opcode, correlation, .. } = reply_to;
        self.frames.error_response_with(
            &mut out.response_heads,
            opcode,
            correlation,
            *status,
            message,
            &details,
        );
        push_response(reply_to.connection, start, out);
    }

    /// Responds when the log is durable up to `end` or, if `durable` is false, when it is written
    /// up to there.
    pub(crate) fn respond_at_log_position<T>(
        &mut self,
        end: u64,
        durable: bool,
        reply_to: ReplyTo,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        if reply_to.one_way {
            return;
        }
        let mut bytes = Vec::with_capacity(256);
        self.frames.response(&mut bytes, reply_to.opcode, reply_to.correlation, 0, build);
        self.deferred.push(end, durable, DeferredStep::Respond(reply_to, bytes));
    }

    /// Responds when everything that was appended is durable.
    pub(crate) fn respond_when_durable<T>(
        &mut self,
        reply_to: ReplyTo,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        self.log.request_sync(self.log.appended());
        self.respond_at_log_position(self.log.appended(), true, reply_to, build);
    }

    /// Responds to producers whose messages were not durable in time.
    pub(crate) fn ack_timed_out_produces(&mut self, out: &mut Outbox) {
        let slaves_us = self.config.replication.slave_ack_timeout_ms * 1000;
        self.deferred.ack_timed_out_batches(
            self.log.flushed(),
            FLUSH_TIMEOUT_US,
            slaves_us,
            self.now,
            out,
        );
    }

    /// Sends a message to a shard of this broker. This shard handles its own messages within the
    /// same step.
    pub(crate) fn send_to_shard(&mut self, to: u16, message: PeerMessage, out: &mut Outbox) {
        if to == self.config.shard {
            self.messages_to_self.push_back(message);
        } else {
            out.actions.push(Action::Peer { to, message });
        }
    }

    pub(crate) fn has_messages_to_self(&self) -> bool {
        !self.messages_to_self.is_empty()
    }

    pub(crate) fn take_message_to_self(&mut self) -> Option<PeerMessage> {
        self.messages_to_self.pop_front()
    }
}
