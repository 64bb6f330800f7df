//! Changes that concern several subjects.

use crate::context::waiting::Then;
use crate::groups::commit::{log_owner, wake_queue};
use crate::peer::{Change, Ownership, PeerMessage, QueueId, RegistryChange, WholeRegistry};
use crate::route::TopicRoutes;
use crate::seam::{Action, Memory, Outbox};
use crate::shard::Shard;
use ringmq_schema::placement::{HOME_SHARD, is_holder, shard_of_group};
use std::collections::BTreeSet;
use std::sync::Arc;

impl<M: Memory> Shard<M> {
    /// A change of a topic or group is durable here: it takes effect, and the home shard is
    /// notified.
    pub(crate) fn apply_change(&mut self, version: u64, out: &mut Outbox<M::Block>) {
        let Some(change) = self.cx.state.registry.unstage() else { return };
        assert_eq!(change.version, version, "changes become durable in order");
        let moves = self.moves_before(&change);
        let appended = self.cx.log.appended();
        let (state, mut permit) = self.cx.discard_by(&change, out);
        let woken = state.change_registry(&change, &mut permit);
        self.cx.wake(woken.expect("changes are taken in order"));
        self.cx.note_restrictions();
        if self.cx.log.appended() != appended {
            self.cx.log.pump(self.cx.now, out);
        }
        self.follow_moves(moves, out);
        match &change.change {
            Change::Topic { settings, .. } => self.groups.topic_changed(&settings.name),
            Change::TopicDeleted { id } => {
                self.poppers.forget_topic(*id);
                self.groups.topic_deleted(*id);
            }
            Change::Group { id, name, .. } => {
                self.groups.group_created(&mut self.cx, *id, name, out)
            }
            Change::GroupDeleted { id } => {
                self.poppers.forget_group(*id);
                self.poppers.end_all(&mut self.cx, Some(*id), out);
                self.groups.group_deleted(&mut self.cx, *id, out);
            }
            Change::GroupStart(start) => self.lags.start_changed(&self.cx, start),
            Change::Drained(_) => self.changes.announce_topics(&self.cx, out),
            Change::Settings(settings) if self.changes.home.is_some() => {
                out.actions.push(Action::Settings(Arc::clone(settings)));
            }
            Change::Settings(_)
            | Change::DeletedElsewhere { .. }
            | Change::Function { .. }
            | Change::User { .. } => {}
        }
        self.cx.send(HOME_SHARD, PeerMessage::RegistryDone { version }, out);
    }

    /// The topic whose moves a change concerns, and its closed queues until then.
    fn moves_before(&self, change: &RegistryChange) -> Option<(u32, BTreeSet<u32>)> {
        match &change.change {
            Change::Topic { id, settings } if settings.moves.is_some() => {
                Some((*id, self.closed(*id)))
            }
            _ => None,
        }
    }

    fn closed(&self, topic: u32) -> BTreeSet<u32> {
        self.cx.state.registry.moves(topic).iter().flat_map(|moves| moves.closed()).collect()
    }

    /// Tells those who wait that a move has closed or opened queues of this shard.
    fn follow_moves(&mut self, before: Option<(u32, BTreeSet<u32>)>, out: &mut Outbox<M::Block>) {
        let Some((topic, before)) = before else { return };
        for queue in before.symmetric_difference(&self.closed(topic)).copied() {
            let (cx, id) = (&mut self.cx, QueueId { topic, queue });
            if cx.check_shard(id).is_err() {
                continue;
            }
            wake_queue(cx, id);
            if !before.contains(&queue) {
                continue;
            }
            // They left the queue out while it was closed.
            self.poppers.hurry(cx, None, out);
            let locks =
                cx.state.offsets.owners().filter(|it| it.queue == id && is_holder(it.member));
            for lock in locks.collect::<Vec<_>>() {
                let Some(group) = cx.state.registry.group(lock.group) else { continue };
                cx.send(
                    shard_of_group(&group.name, cx.config.shards),
                    PeerMessage::Owned(lock),
                    out,
                );
            }
        }
    }

    /// Ends long polls after a user has lost a right. They were authorized when they came, and are judged
    /// anew when their clients repeat them.
    pub(crate) fn end_revoked_polls(&mut self, out: &mut Outbox<M::Block>) {
        if self.cx.state.registry.take_revoked() {
            self.fetches.end_all(&mut self.cx, out);
            self.poppers.hurry(&mut self.cx, None, out);
        }
    }

    /// Missing topics and groups from the home shard are durable here: they take effect, and the
    /// home shard is notified.
    pub(super) fn restore_registry(&mut self, whole: &WholeRegistry, out: &mut Outbox<M::Block>) {
        let news: Vec<RegistryChange> = self.cx.state.registry.missing(whole).cloned().collect();
        let moves: Vec<_> = news.iter().map(|change| self.moves_before(change)).collect();
        for change in &news {
            let (state, mut permit) = self.cx.discard_by(change, out);
            state.forget_departing(&change.change, &mut permit);
        }
        self.cx.state.registry.restore_whole(whole, &news);
        self.cx.note_restrictions();
        moves.into_iter().for_each(|moves| self.follow_moves(moves, out));
        for change in &news {
            match &change.change {
                Change::Topic { settings, .. } => self.groups.topic_changed(&settings.name),
                Change::Group { id, name, .. } => {
                    self.groups.group_created(&mut self.cx, *id, name, out)
                }
                Change::TopicDeleted { .. }
                | Change::GroupDeleted { .. }
                | Change::DeletedElsewhere { .. }
                | Change::Drained(_)
                | Change::Settings(_)
                | Change::Function { .. }
                | Change::GroupStart(_)
                | Change::User { .. } => {}
            }
        }
        self.cx.figures.registry_restored += news.len() as u64;
        self.changes.take_reports(&mut self.cx, out);
        let version = whole.version;
        self.cx.send(HOME_SHARD, PeerMessage::RegistryDone { version }, out);
    }

    /// The group's shard gives a queue of this shard to a member.
    pub(crate) fn assign(&mut self, from: u16, ownership: Ownership, out: &mut Outbox<M::Block>) {
        if self.cx.log.failed().is_some() {
            return;
        }
        let Ownership { group, queue, .. } = ownership;
        // The new generation counts as soon as it is appended: from here on commits of the old
        // owner fail.
        if !self.cx.state.offsets.own(&ownership) {
            let progress = self.cx.state.offsets.get(group, queue);
            let known =
                Ownership { group, queue, member: progress.owner, generation: progress.generation };
            // promise: one-owner. The known generation may not be durable yet. If it were reported
            // now and then lost in a power failure, another member could get the same generation.
            let then = Then::Assigned { to: from, ownership: known, accepted: false };
            self.cx.waiting.push(self.cx.log.appended(), true, then);
            self.answer_waiting(out);
            return;
        }
        log_owner(&mut self.cx, ownership, from, out);
    }

    /// The name servers report a changed route of a topic.
    pub(super) fn routes_changed(&mut self, routes: TopicRoutes, out: &mut Outbox<M::Block>) {
        let now = self.cx.now;
        if !self.groups.take_routes(routes) {
            return;
        }
        self.cx.log.pump(now, out);
        self.settle(out);
    }

    /// The new epoch is durable: this shard starts to serve.
    pub(super) fn epoch_began(&mut self, out: &mut Outbox<M::Block>) {
        self.cx.epoch_is_durable = true;
        self.replicas.begin(&self.cx.config.replication, self.cx.now);
        let version = self.cx.state.registry.version();
        let message = match self.changes.home {
            Some(_) => PeerMessage::RegistryDone { version },
            None => PeerMessage::RegistryHeld { version, digest: self.cx.state.registry.digest() },
        };
        self.cx.send(HOME_SHARD, message, out);
    }
}
