//! Applies changes that affect several subsystems: of the registry, queue owners, routes and the
//! epoch.

use crate::context::deferred::DeferredStep;
use crate::groups::commit::{append_ownership_record, wake_queue};
use crate::interface::{Action, Outbox};
use crate::moves::import::skip_missing_offsets;
use crate::peer::{FullRegistry, PeerMessage, QueueId, QueueOwnership, RegistryChange, RegistryOp};
use crate::route::TopicRoutes;
use crate::shard::Shard;
use crate::topic_moves::TopicMoves;
use ringmq_schema::placement::{HOME_SHARD, is_lock_holder, shard_of_group};
use std::collections::BTreeSet;
use std::sync::Arc;

type MovesOfTopic = Option<Arc<TopicMoves>>;

impl Shard {
    /// Applies a topic or group change that has become durable on this shard, and notifies the home
    /// shard.
    pub(crate) fn apply_durable_registry_change(&mut self, version: u64, out: &mut Outbox) {
        let Some(change) = self.cx.state.registry.pop_durable_change() else { return };
        assert_eq!(change.version, version, "changes become durable in order");
        let moves = self.moves_before_change(&change);
        let appended = self.cx.log.appended();
        let (state, mut permit) = self.cx.discard_for_change(&change, out);
        let woken = state.change_registry(&change, &mut permit);
        self.cx.wake(woken.expect("changes are taken in order"));
        self.cx.update_send_restrictions();
        self.timers.on_registry_changed(&mut self.cx);
        if self.cx.log.appended() != appended {
            self.cx.log.group_commit(self.cx.now, out);
        }
        if let Some((topic, before)) = moves {
            self.wake_moved_queues(topic, &before, out);
        }
        match &change.change {
            RegistryOp::Topic { id, settings } => {
                self.jump_late_queues(Some(*id), out);
                self.groups.on_topic_changed(&settings.name);
            }
            RegistryOp::TopicDeleted { id } => {
                self.pending_pops.forget_topic(*id);
                self.groups.on_topic_deleted(*id);
            }
            RegistryOp::Group { id, name, .. } => {
                self.groups.on_group_created(&mut self.cx, *id, name, out)
            }
            RegistryOp::GroupDeleted { id } => {
                self.pending_pops.forget_group(*id);
                self.pending_pops.finish_all(&mut self.cx, Some(*id), out);
                self.groups.on_group_deleted(&mut self.cx, *id, out);
            }
            RegistryOp::GroupStart(start) => self.lags.on_group_start_changed(&self.cx, start),
            RegistryOp::BrokerDrained(_) => self.changes.announce_topics_to_namesrv(&self.cx, out),
            RegistryOp::ReplicaSetSettings(settings) if self.changes.home.is_some() => {
                out.actions.push(Action::Settings(Arc::clone(settings)));
            }
            RegistryOp::ReplicaSetSettings(_)
            | RegistryOp::DeletedElsewhere { .. }
            | RegistryOp::Function { .. }
            | RegistryOp::User { .. } => {}
        }
    }

    /// If a change affects a topic with moves, returns the topic and its moves before the change.
    fn moves_before_change(&self, change: &RegistryChange) -> Option<(u32, MovesOfTopic)> {
        let RegistryOp::Topic { id, settings } = &change.change else { return None };
        let before = self.cx.state.registry.moves(*id).cloned();
        (before.is_some() || settings.moves.is_some()).then_some((*id, before))
    }

    fn jump_late_queues(&mut self, topic: Option<u32>, out: &mut Outbox) {
        let appended = self.cx.log.appended();
        self.cx.jump_late_queues(topic, out);
        if self.cx.log.appended() != appended {
            self.cx.log.group_commit(self.cx.now, out);
        }
    }

    /// Wakes the waiters of this shard's queues that a move has closed or opened.
    fn wake_moved_queues(&mut self, topic: u32, moves: &MovesOfTopic, out: &mut Outbox) {
        let appended = self.cx.log.appended();
        skip_missing_offsets(&mut self.cx, topic, moves.as_deref(), out);
        if self.cx.log.appended() != appended {
            self.cx.log.group_commit(self.cx.now, out);
        }
        let closed = |moves: Option<&Arc<TopicMoves>>| -> BTreeSet<u32> {
            moves.iter().flat_map(|it| it.closed_queues()).collect()
        };
        let before = closed(moves.as_ref());
        for queue in
            before.symmetric_difference(&closed(self.cx.state.registry.moves(topic))).copied()
        {
            let cx = &mut self.cx;
            let id = QueueId { topic, queue };
            if cx.check_queue_shard(id).is_err() {
                continue;
            }
            wake_queue(cx, id);
            if !before.contains(&queue) {
                continue;
            }
            // Pending pops skipped the queue while it was closed.
            self.pending_pops.end_long_polls(cx, None, out);
            let locks =
                cx.state.offsets.owners().filter(|it| it.queue == id && is_lock_holder(it.member));
            for lock in locks.collect::<Vec<_>>() {
                let Some(group) = cx.state.registry.group(lock.group) else { continue };
                cx.send_to_shard(
                    shard_of_group(&group.name, cx.config.shards),
                    PeerMessage::RecoveredOwnership(lock),
                    out,
                );
            }
        }
    }

    /// Ends long polls after a user has lost a permission. They were authorized on arrival, and are
    /// authorized again when their clients retry.
    pub(crate) fn end_revoked_polls(&mut self, out: &mut Outbox) {
        if self.cx.state.registry.take_permission_revoked() {
            self.fetches.complete_all(&mut self.cx, out);
            self.pending_pops.end_long_polls(&mut self.cx, None, out);
        }
    }

    /// Applies missing topics and groups from the home shard once they are durable here, and
    /// notifies the home shard.
    pub(super) fn restore_registry(&mut self, full_registry: &FullRegistry, out: &mut Outbox) {
        let missing: Vec<RegistryChange> =
            self.cx.state.registry.missing_changes(full_registry).cloned().collect();
        let moves: Vec<_> =
            missing.iter().filter_map(|change| self.moves_before_change(change)).collect();
        for change in &missing {
            let (state, mut permit) = self.cx.discard_for_change(change, out);
            state.forget_queues_moved_by(&change.change, &mut permit);
        }
        self.cx.state.registry.finish_restoring(full_registry, &missing);
        self.cx.update_send_restrictions();
        self.timers.on_registry_changed(&mut self.cx);
        for (topic, before) in moves {
            self.wake_moved_queues(topic, &before, out);
        }
        self.jump_late_queues(None, out);
        for change in &missing {
            match &change.change {
                RegistryOp::Topic { settings, .. } => self.groups.on_topic_changed(&settings.name),
                RegistryOp::Group { id, name, .. } => {
                    self.groups.on_group_created(&mut self.cx, *id, name, out)
                }
                RegistryOp::TopicDeleted { .. }
                | RegistryOp::GroupDeleted { .. }
                | RegistryOp::DeletedElsewhere { .. }
                | RegistryOp::BrokerDrained(_)
                | RegistryOp::ReplicaSetSettings(_)
                | RegistryOp::Function { .. }
                | RegistryOp::GroupStart(_)
                | RegistryOp::User { .. } => {}
            }
        }
        self.cx.metrics.registry_restored += missing.len() as u64;
        self.changes.process_deferred_reports(&mut self.cx, out);
        let version = full_registry.version;
        self.cx.send_to_shard(HOME_SHARD, PeerMessage::RegistryDone { version }, out);
    }

    /// Assigns a queue of this shard to a member, as the group's shard proposes.
    pub(crate) fn assign_queue(&mut self, from: u16, ownership: QueueOwnership, out: &mut Outbox) {
        if self.cx.log.failure().is_some() {
            return;
        }
        let QueueOwnership { group, queue, .. } = ownership;
        let was_owned = self.cx.state.offsets.is_owned(group, queue);
        // The new generation takes effect as soon as it is appended: from here on commits of the
        // old owner fail.
        if !self.cx.state.offsets.set_owner_if_newer(&ownership) {
            let progress = self.cx.state.offsets.get(group, queue);
            let known = QueueOwnership {
                group,
                queue,
                member: progress.owner,
                generation: progress.generation,
            };
            // promise: one-owner. The known generation may not be durable yet. If it were reported
            // now and then lost in a power failure, another member could get the same generation.
            let step =
                DeferredStep::OwnershipDurable { to: from, ownership: known, accepted: false };
            self.cx.deferred.push(self.cx.log.appended(), true, step);
            self.run_deferred_steps(out);
            return;
        }
        if !was_owned {
            let now_ms = self.cx.state.pops.now_ms(self.cx.now);
            self.cx.state.offsets.mark_taken_over(group, queue, now_ms);
        }
        append_ownership_record(&mut self.cx, ownership, from, out);
    }

    /// Handles a change of a topic's route, reported by the name servers.
    pub(super) fn update_routes(&mut self, routes: TopicRoutes, out: &mut Outbox) {
        let now = self.cx.now;
        if !self.groups.update_routes(routes) {
            return;
        }
        self.cx.log.group_commit(now, out);
        self.handle_log_progress(out);
    }

    /// The new epoch is durable: this shard starts to serve.
    pub(super) fn handle_epoch_durable(&mut self, out: &mut Outbox) {
        self.cx.epoch_is_durable = true;
        self.replicas.start_grace_period(&self.cx.config.replication, self.cx.now);
        let version = self.cx.state.registry.version();
        let message = match self.changes.home {
            Some(_) => PeerMessage::RegistryDone { version },
            None => {
                PeerMessage::RegistryStatus { version, digest: self.cx.state.registry.digest() }
            }
        };
        self.cx.send_to_shard(HOME_SHARD, message, out);
    }
}
