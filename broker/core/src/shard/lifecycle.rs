//! What a shard serves while its broker starts or stops, and finalizing an upgrade.
//!
//! Invariant: during the first metadata sync with the other brokers no message is accepted, because
//! its topic may have been deleted, or its queue moved. After a loss of the log's end, that lasts until
//! all of them have responded.

use crate::format::DataFormat;
use crate::interface::{Action, MetadataSyncStatus, Outbox};
use crate::peer::PeerMessage;
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use crate::shard::Shard;
use ringmq_schema::admin::FinalizeFormat;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;

/// A shorter wait for other brokers is not reported as a fault: they may be starting too.
const WAIT_REPORT_US: u64 = 10_000_000;
const AWAITS_PEERS: &str = "restored, and may have missed a move of its queues, so it waits for all \
    other brokers: start them, or run `ringmq cluster forget` for those that will not return";

impl Shard {
    #[cold]
    #[inline(never)]
    pub(super) fn handle_metadata_sync_status(
        &mut self,
        progress: MetadataSyncStatus,
        out: &mut Outbox,
    ) {
        let has_started = self.cx.catch_up.is_starting && !progress.is_starting;
        self.cx.apply_metadata_sync_status(progress);
        if self.cx.epoch_is_durable
            && !self.cx.stopping
            && self.replicas.write_obstacle(&self.cx).is_none()
        {
            self.cx.end_wait_after_loss(out);
        }
        if has_started {
            self.step_timers(out);
        }
    }

    /// Why the shard has been rejecting messages since a loss, if it has.
    pub(super) fn long_wait_after_loss(&self) -> Option<String> {
        let cx = &self.cx;
        let is_long = cx.now.mono_us >= cx.opened_at.mono_us + WAIT_REPORT_US;
        (is_long && cx.awaits_peers_after_loss()).then(|| format!("the log is {AWAITS_PEERS}"))
    }

    /// Rejects a request that cannot be served while the shard is starting or stopping.
    #[cold]
    #[inline(never)]
    pub(super) fn check_started(&mut self, opcode: Opcode) -> RequestResult {
        let cx = &mut self.cx;
        let may_await_peers = cx.state.last_loss.is_some_and(|it| it.awaits_peers);
        cx.catch_up.is_serving =
            cx.epoch_is_durable && !cx.catch_up.is_starting && !may_await_peers;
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
        } else if !cx.epoch_is_durable && cx.log.failure().is_none() {
            "starting"
        } else if !cx.epoch_is_durable && is_consuming && self.replicas.was_ever_replicated() {
            // promise: prefix. Only the first unit of the epoch shows that the slaves have the rest.
            "unreadable, because its disk failed before its slaves confirmed its log: restart the \
             broker, or fail over"
        } else if cx.catch_up.is_starting && opcode == Opcode::Produce {
            "starting: it waits for a name server to confirm its data directory, and for the topics \
             of the other brokers"
        } else if opcode == Opcode::Produce && cx.awaits_peers_after_loss() {
            AWAITS_PEERS
        } else {
            return Ok(());
        };
        let text = format!("shard {} is {state}", cx.config.shard);
        Err(request_error(Status::NotReady, text).with_retry_after_ms(100))
    }

    /// Upgrades the data directory to the newest format. Slaves learn it as they replicate.
    pub(super) fn finalize_format(
        &mut self,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let requested = DataFormat(parse_table::<FinalizeFormat<'_>>(table)?.format());
        // A client of another release means its own format, and has checked the other brokers for that.
        if requested > DataFormat::NEWEST
            || requested < DataFormat::NEWEST && !self.cx.is_finalized()
        {
            let text = format!(
                "broker {} runs another release than this client: upgrade all brokers, and finalize \
                 with the `ringmq` of their release. Nothing was changed there",
                self.cx.config.broker
            );
            return Err(request_error(Status::Unsupported, text));
        }
        self.changes.check_can_change_on_full_disk(&self.cx)?;
        if let Some(replica) = self.replicas.slave_without_newest_format() {
            let text = format!(
                "this needs RingMQ {} on every replica of {}, and slave {replica} runs an older \
                 version: upgrade it first. Nothing was changed there",
                DataFormat::NEWEST.oldest_release(),
                self.cx.config.broker
            );
            return Err(request_error(Status::Unsupported, text));
        }
        self.raise_format(out);
        let cx = &mut self.cx;
        for shard in 0..cx.config.shards {
            cx.send_to_shard(shard, PeerMessage::UpgradeFinalized, out);
        }
        cx.respond_ok(reply_to, out);
        Ok(())
    }

    /// Lets the shard write the newest format. Each shard has it recorded, so that none writes it if
    /// that fails.
    pub(super) fn raise_format(&mut self, out: &mut Outbox) {
        if !self.cx.is_finalized() {
            self.cx.config.format = DataFormat::NEWEST;
            out.actions.push(Action::RaiseFormat(DataFormat::NEWEST));
        }
    }
}

/// Whether a master that may have been replaced still serves this opcode. Consumers see only what
/// all in-sync replicas have, so every master returns the same.
pub(super) fn is_served_without_lease(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::Fetch
            | Opcode::QueryOffsets
            | Opcode::SearchOffsets
            | Opcode::GetMessage
            | Opcode::FindMessages
            | Opcode::QueryShard
            | Opcode::QueryLag
            | Opcode::ListProgress
            | Opcode::ListStored
            | Opcode::ListHandled
            | Opcode::ListTrash
            | Opcode::ListFunctions
    )
}
