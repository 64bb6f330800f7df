//! Runs the steps that wait for the log to reach a position.

use crate::config::ReplicationMode;
use crate::context::deferred::{AbortedRequest, AckPositions, DeferredStep};
use crate::interface::Outbox;
use crate::peer::PeerMessage;
use crate::request::{RequestError, push_response};
use crate::shard::Shard;
use crate::topics::changes::handle_full_registry;
use ringmq_schema::placement::HOME_SHARD;

impl Shard {
    /// Runs every step whose records are staged, or durable if the step needs that.
    pub(super) fn run_deferred_steps(&mut self, out: &mut Outbox) {
        if self.cx.log.failure().is_some() {
            return;
        }
        let reached = self.acknowledgeable_positions();
        while let Some(step) = self.cx.deferred.ack_due_and_pop_step(&reached, out) {
            match step {
                DeferredStep::Respond(reply_to, bytes) => {
                    let start = out.response_heads.len();
                    out.response_heads.extend_from_slice(&bytes);
                    push_response(reply_to.connection, start, out);
                }
                DeferredStep::RespondToPop(number) => {
                    self.pending_pops.complete_response(&mut self.cx, number, out)
                }
                DeferredStep::RegistryChangeDurable { version } => {
                    self.apply_durable_registry_change(version, out);
                    self.cx.send_to_shard(HOME_SHARD, PeerMessage::RegistryDone { version }, out);
                }
                DeferredStep::MissedDeletionDurable { version, full_registry } => {
                    self.apply_durable_registry_change(version, out);
                    handle_full_registry(&mut self.cx, full_registry, out);
                    self.cx.log.group_commit(self.cx.now, out);
                }
                DeferredStep::FullRegistryDurable(registry) => {
                    self.restore_registry(&registry, out)
                }
                DeferredStep::OwnershipDurable { to, ownership, accepted } => {
                    let message = PeerMessage::Assigned { ownership, accepted };
                    self.cx.send_to_shard(to, message, out);
                }
                DeferredStep::QueueEndsStored(pending) => self.cx.send_start_report(pending, out),
                DeferredStep::GroupStarted(group) => {
                    self.groups.pending_starts.on_group_start_durable(&mut self.cx, group, out)
                }
                DeferredStep::TrashDurable(number) => self.cx.report_deletion(number, false, out),
                DeferredStep::EpochDurable => self.handle_epoch_durable(out),
                DeferredStep::HoleRecordDurable(base) => {
                    self.maintenance.punch_hole(&mut self.cx, base, out)
                }
                DeferredStep::SnapshotDurable { begin } => {
                    self.maintenance.complete_snapshot(&mut self.cx, begin, out)
                }
            }
        }
    }

    /// The log positions up to which responses are due. Only an `async_master` does not wait for
    /// its slaves.
    fn acknowledgeable_positions(&self) -> AckPositions {
        let log = &self.cx.log;
        let settings = &self.cx.config.replication;
        let staged = log.staged();
        let watermark = log.watermark();
        let status = self.replicas.send_status(settings);
        // Without a lease, another master may have been elected that lacks these messages. A master
        // that stops has given up its lease.
        let waits = settings.mode != ReplicationMode::Async
            || self.cx.stopping
            || !self.replicas.has_lease(settings, self.cx.now);
        let (async_end, sync_end) = match waits {
            true => (staged.min(self.replicas.watermark_limit(&self.cx).0), watermark),
            false => (staged, log.flushed()),
        };
        // promise: handover
        let limit = self.replicas.handover_end().map_or(u64::MAX, |end| end.0.max(watermark));
        let (async_end, sync_end) = (async_end.min(limit), sync_end.min(limit));
        AckPositions { async_end, sync_end, watermark, status }
    }

    /// The shard failed: every request that waits for the log is rejected, none is acknowledged.
    pub(super) fn reject_requests_awaiting_log(&mut self, out: &mut Outbox) {
        let waiting = std::mem::take(&mut self.cx.deferred);
        let Err(rejection) = self.cx.check_can_write() else { return };
        // A request's record may have reached the disk or a slave.
        let message = format!("the request may be stored, but {}", rejection.message);
        let unknown_outcome = RequestError { message, maybe_stored: true, ..rejection };
        for waiter in waiting.abort_all() {
            match waiter {
                AbortedRequest::Request(reply_to) => {
                    self.cx.reject(reply_to, &unknown_outcome, out)
                }
                AbortedRequest::Pop(number) => {
                    self.pending_pops.fail_response(&mut self.cx, number, &rejection, out);
                }
            }
        }
    }
}
