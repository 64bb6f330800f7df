//! What a shard serves while its broker starts or stops, and the end of an upgrade.
//!
//! Invariant: during the first exchange with the other brokers no message is accepted, because its topic
//! may have been deleted, or its queue moved.

use crate::format::Format;
use crate::peer::PeerMessage;
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{CatchUp, Memory, Outbox};
use crate::shard::Shard;
use ringmq_schema::admin::FinalizeFormat;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;

impl<M: Memory> Shard<M> {
    #[cold]
    #[inline(never)]
    pub(super) fn catch_up(&mut self, news: CatchUp, out: &mut Outbox<M::Block>) {
        let has_started = self.cx.catch_up.is_starting && !news.is_starting;
        self.cx.note_catch_up(news);
        if has_started {
            self.step_timers(out);
        }
    }

    /// Refuses a request that comes too early or too late.
    #[cold]
    #[inline(never)]
    pub(super) fn check_started(&mut self, opcode: Opcode) -> Handled {
        let cx = &mut self.cx;
        cx.catch_up.is_serving = cx.epoch_is_durable && !cx.catch_up.is_starting;
        let is_consuming = matches!(
            opcode,
            Opcode::Fetch
                | Opcode::GetMessage
                | Opcode::FindMessages
                | Opcode::QueryOffsets
                | Opcode::SearchOffsets
        );
        let state = if cx.stopping {
            "stopping"
        } else if !cx.epoch_is_durable && cx.log.failed().is_none() {
            "starting"
        } else if !cx.epoch_is_durable && is_consuming && self.replicas.is_in_set() {
            // promise: prefix. Only the first unit of the epoch shows that the slaves have the rest.
            "unreadable, because its disk failed before its slaves confirmed its log: restart the \
             broker, or fail over"
        } else if cx.catch_up.is_starting && opcode == Opcode::Produce {
            "starting, and waits for the topics of the other brokers"
        } else {
            return Ok(());
        };
        let text = format!("shard {} is {state}", cx.config.shard);
        Err(Refuse { retry_after_ms: 100, ..refuse(Status::NotReady, text) })
    }

    /// Raises the directory to the newest format. Slaves learn it as they replicate.
    pub(super) fn finalize(
        &mut self,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        read::<FinalizeFormat<'_>>(table)?;
        let cx = &mut self.cx;
        self.changes.check_home_for_relief(cx)?;
        cx.check_slaves_read(Format::NEWEST)?;
        cx.raise_format(Format::NEWEST, out);
        for shard in 0..cx.config.shards {
            cx.send(shard, PeerMessage::Finalized, out);
        }
        cx.done(asker, out);
        Ok(())
    }
}
