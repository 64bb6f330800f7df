//! Answers, refusals, and messages to other shards.

use crate::context::Context;
use crate::context::waiting::Then;
use crate::peer::PeerMessage;
use crate::request::{Refuse, ReplyTo, push_answer};
use crate::seam::{Action, Memory, Outbox, Slice};
use ringmq_schema::connection::RefusalArgs;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::opcode::Opcode;

/// A SYNC message that is not durable after this time is acknowledged with `FlushDiskTimeout`
/// (RocketMQ `syncFlushTimeout`, 5 s).
const FLUSH_TIMEOUT_US: u64 = 5_000_000;

impl<M: Memory> Context<M> {
    /// Sends an answer without messages.
    pub(crate) fn answer<T>(
        &mut self,
        asker: ReplyTo,
        out: &mut Outbox<M::Block>,
        build: impl FnOnce(
            &mut ringmq_schema::flatbuffers::FlatBufferBuilder<'static>,
        ) -> ringmq_schema::flatbuffers::WIPOffset<T>,
    ) {
        if asker.one_way {
            return;
        }
        let start = out.heads.len();
        self.frames.answer(&mut out.heads, asker.opcode, asker.correlation, 0, build);
        push_answer(asker.connection, start, out);
    }

    /// Answers with a table and records.
    pub(crate) fn answer_with_run<T>(
        &mut self,
        asker: ReplyTo,
        run: &[u8],
        out: &mut Outbox<M::Block>,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        if asker.one_way || run.is_empty() {
            return self.answer(asker, out, build);
        }
        let (head, slice) = (out.heads.len(), out.slices.len());
        let ReplyTo { connection, correlation, opcode, .. } = asker;
        self.frames.answer(&mut out.heads, opcode, correlation, run.len(), build);
        let block = self.log.block_of(run);
        out.slices.push(Slice { block, range: 0..run.len() as u32 });
        let (head, slices) = (head..out.heads.len(), slice..out.slices.len());
        out.actions.push(Action::Answer { connection, head, slices });
    }

    pub(crate) fn done(&mut self, asker: ReplyTo, out: &mut Outbox<M::Block>) {
        if asker.one_way {
            return;
        }
        let start = out.heads.len();
        self.frames.done(&mut out.heads, asker.opcode, asker.correlation);
        push_answer(asker.connection, start, out);
    }

    pub(crate) fn refuse(&mut self, asker: ReplyTo, refused: &Refuse, out: &mut Outbox<M::Block>) {
        self.figures.refused += 1;
        self.figures.produces_refused += u64::from(asker.opcode == Opcode::Produce as u16);
        if asker.one_way {
            return;
        }
        let Refuse { status, message, retry_after_ms, shard, fence, maybe_stored } = refused;
        let more = RefusalArgs {
            retry_after_ms: *retry_after_ms,
            shard: *shard,
            fence: *fence,
            maybe_stored: *maybe_stored,
            ..RefusalArgs::default()
        };
        let start = out.heads.len();
        let ReplyTo { opcode, correlation, .. } = asker;
        self.frames.refuse_with(&mut out.heads, opcode, correlation, *status, message, &more);
        push_answer(asker.connection, start, out);
    }

    /// Answers when the log is durable up to `end` or, if `durable` is false, when the device has
    /// taken it.
    pub(crate) fn answer_at<T>(
        &mut self,
        end: u64,
        durable: bool,
        asker: ReplyTo,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        if asker.one_way {
            return;
        }
        let mut bytes = Vec::with_capacity(256);
        self.frames.answer(&mut bytes, asker.opcode, asker.correlation, 0, build);
        self.waiting.push(end, durable, Then::Answer(asker, bytes));
    }

    /// Answers when everything that was appended is durable.
    pub(crate) fn answer_when_durable<T>(
        &mut self,
        asker: ReplyTo,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        self.sync_wanted = self.log.appended();
        self.answer_at(self.log.appended(), true, asker, build);
    }

    /// Answers producers whose messages were not durable in time.
    pub(crate) fn expire_produces(&mut self, out: &mut Outbox<M::Block>) {
        let slaves_us = self.config.replication.timeout_ms * 1000;
        let limits = (FLUSH_TIMEOUT_US, slaves_us);
        self.waiting.expire(self.log.flushed(), limits, self.now, out);
    }

    /// Sends a message to a shard of this broker. This shard handles its own messages within the
    /// same step.
    pub(crate) fn send(&mut self, to: u16, message: PeerMessage, out: &mut Outbox<M::Block>) {
        if to == self.config.shard {
            self.to_itself.push_back(message);
        } else {
            out.actions.push(Action::Peer { to, message });
        }
    }
}
