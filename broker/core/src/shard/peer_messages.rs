//! Dispatches messages between the shards of a broker to the subsystems.

use crate::context::deferred::PendingGroupStartReport;
use crate::groups::start_offsets::handle_start_step;
use crate::interface::Outbox;
use crate::peer::PeerMessage;
use crate::shard::Shard;
use crate::topics::changes::{handle_full_registry, handle_registry_change};
use crate::transactions::check_backs::PendingCheckBack;

impl Shard {
    pub(super) fn handle_peer_message(
        &mut self,
        from: u16,
        message: PeerMessage,
        out: &mut Outbox,
    ) {
        match message {
            PeerMessage::Registry(change) => handle_registry_change(&mut self.cx, change, out),
            PeerMessage::RegistryDone { version } => {
                self.changes.handle_registry_ack(&mut self.cx, from, version, out)
            }
            PeerMessage::RegistryStatus { version, digest } => {
                self.changes.handle_registry_report(&mut self.cx, from, version, digest, out);
            }
            PeerMessage::RegistryRequest => {
                let registry = self.cx.state.registry.full_copy().into();
                self.cx.send_to_shard(from, PeerMessage::RegistryFull(registry), out);
            }
            PeerMessage::RegistryFull(registry) => {
                handle_full_registry(&mut self.cx, registry, out)
            }
            PeerMessage::Deletion(step) => self.handle_deletion_step(*step, out),
            PeerMessage::QueuesEmptied { topic, version } => {
                self.changes.handle_queues_emptied(&mut self.cx, from, topic, version, out);
            }
            PeerMessage::EnsureGroup { name } => self.changes.ensure_group(&mut self.cx, name, out),
            PeerMessage::GroupStarted(start) => {
                self.changes.handle_group_started(&mut self.cx, start, out)
            }
            PeerMessage::AdoptGroup { name, created_stamp: life } => {
                self.changes.create_group_unless_deleted(&mut self.cx, name, life, out)
            }
            PeerMessage::EnsureGroupTopic { group, dead_letters } => {
                self.changes.ensure_retry_or_dlq_topic(&mut self.cx, group, dead_letters, out);
            }
            PeerMessage::CheckBack { transaction, group, checks, record } => {
                let cx = &mut self.cx;
                let check_back = PendingCheckBack {
                    transaction,
                    producer_group: group,
                    check_count: checks,
                    half_record: record,
                };
                self.transactions.enqueue_check_back(cx, &self.clients, check_back, out);
            }
            PeerMessage::CheckedBack { position, checks } => {
                self.transactions.count_delivered_check_back(&mut self.cx, position, checks);
            }
            PeerMessage::EnsureGivenUpTopic => {
                self.changes.ensure_abandoned_txn_topic(&mut self.cx, out);
            }
            PeerMessage::Assign(ownership) => self.assign_queue(from, ownership, out),
            PeerMessage::SubscribedFilters { group, topic, filters } => {
                self.cx.set_subscribed_filters((group, topic), &filters, out)
            }
            PeerMessage::OwnerVanished(owner) => {
                self.cx.state.offsets.mark_suspects(owner.group, owner.queue, owner.member)
            }
            PeerMessage::Assigned { ownership, accepted } => {
                self.groups.on_ownership_recorded(&self.cx, &ownership, accepted);
            }
            PeerMessage::StartOffsets { request_id: number, group, topics, write } => {
                handle_start_step(
                    &mut self.cx,
                    &mut self.lookups,
                    PendingGroupStartReport { group_shard: from, number, group },
                    &topics,
                    write,
                    out,
                );
            }
            PeerMessage::StartOffsetsDone {
                request_id: number,
                group,
                has_commits_by_topic: consumed,
            } => {
                self.groups.pending_starts.on_start_report(from, number, group, &consumed);
            }
            PeerMessage::ConsumedGroupTopics(pairs) => self.lags.add_consumed_topics(&pairs),
            PeerMessage::TopicSizes(sizes) => self.maintenance.update_topic_sizes(from, &sizes),
            PeerMessage::QuotaUsage(changes) => self.cx.quota_usage.apply_report(from, &changes),
            PeerMessage::QueueIncomplete(queue) => {
                self.changes.mark_queue_incomplete(&mut self.cx, queue, out)
            }
            PeerMessage::UpgradeFinalized => self.raise_format(out),
            PeerMessage::RecoveredOwnership(ownership) => {
                self.groups.restore_owner(&mut self.cx, &ownership)
            }
        }
    }

    /// Handles the peer messages that this shard has sent to itself.
    pub(super) fn handle_own_messages(&mut self, out: &mut Outbox) {
        while let Some(message) = self.cx.take_message_to_self() {
            self.handle_peer_message(self.cx.config.shard, message, out);
        }
    }
}
