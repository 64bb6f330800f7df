//! Deletions of topics and groups on the home shard.
//!
//! A user's request deletes everything. A peer's tombstone names incarnations and the time of the
//! command, and covers only what is older:
//! 1. `StopSendsAndFindNewer`: every shard stops sends to the topic, and reports whether it has newer data;
//! 2. `TrashAll` or `TrashOlder`: every shard makes its trash entries durable;
//! 3. the object is deleted, or survives as the next incarnation, which merges with any successor.
//!
//! Invariants:
//! - nothing else changes the name meanwhile: the registry counts it as staged;
//! - the tombstone is stored last. After a crash or a timeout, the next metadata sync starts over;
//! - a tombstone keeps its stamp on every broker, and precedes the survivor in what peers read.

use crate::context::ShardContext;
use crate::definition::{MergeableSettings, TopicOrGroupDefinition};
use crate::discard::{DiscardReason, InterShardDeletionMessage, ObjectId};
use crate::interface::Outbox;
use crate::peer::{DefinitionOrigin, PeerMessage, RegistryOp, TopicSettings};
use crate::request::ReplyTo;
use crate::state::tombstones::{
    STAMP_BITS, deletion_stamp, last_incarnation_before, skips_trash, tombstone_covers,
};
use crate::topics::changes::{CONFIRM_TIMEOUT_US, RegistryCoordinator};
use crate::topics::definitions::MergeOutcome;
use ringmq_schema::names;
use std::collections::BTreeMap;

/// Upper bound for the size of a deletion record plus a plain topic record, without its entries.
const DELETE_AND_CREATE_BYTES: usize = 2048;

/// A user's request to delete a topic or group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeletionRequest<'a> {
    pub(crate) is_group: bool,
    pub(crate) name: &'a str,
    pub(crate) no_trash: bool,
    /// The client's stamp, the same on all brokers; 0: it sends none.
    pub(crate) client_stamp: u64,
}

/// The peers' tombstones that the shards are applying, by deletion id.
#[derive(Debug, Default)]
pub(crate) struct PeerBrokerDeletions {
    in_progress: BTreeMap<u64, PeerBrokerDeletion>,
    last_id: u64,
}

#[derive(Debug)]
struct PeerBrokerDeletion {
    /// The topic, or the group and then its retry topic.
    targets: Vec<DeletionTarget>,
    tombstone: DefinitionOrigin,
    /// Number of shards that have not finished the current step.
    pending_shards: u16,
    has_activity_after_deletion: bool,
    /// Whether the object survives the deletion; `None` during the check.
    object_survives: Option<bool>,
    since_us: u64,
}

#[derive(Debug)]
struct DeletionTarget {
    object: ObjectId,
    name: String,
    origin: DefinitionOrigin,
}

impl ShardContext {
    /// Forgets deletions older than `remember_deletions_ms`.
    pub(crate) fn expire_tombstones(&mut self) {
        let oldest = self.tombstone_cutoff();
        self.state.registry.tombstones_mut().expire_before(oldest);
    }

    fn tombstone_cutoff(&mut self) -> u64 {
        let ms = u64::try_from(self.log.clock_ms(self.now)).unwrap_or(0);
        ms.saturating_sub(self.config.remember_deletions_ms) << STAMP_BITS
    }

    /// What the deletion of a name removes. A group takes its retry topic along, but not its dead
    /// letters.
    fn deletion_targets(&self, is_group: bool, name: &str) -> Vec<DeletionTarget> {
        let registry = &self.state.registry;
        let topic = |name: String| {
            let topic = registry.topic_named(&name)?;
            Some(DeletionTarget { object: ObjectId::Topic(topic.id), name, origin: topic.origin })
        };
        if !is_group {
            return Vec::from_iter(topic(name.to_owned()));
        }
        let Some(group) = registry.group_named(name) else { return Vec::new() };
        let object = ObjectId::Group(group.id);
        let group = DeletionTarget { object, name: name.to_owned(), origin: group.origin };
        [group].into_iter().chain(topic(names::retry_topic(name))).collect()
    }

    fn broadcast_deletion(&mut self, message: &InterShardDeletionMessage, out: &mut Outbox) {
        for shard in 0..self.config.shards {
            self.send_to_shard(shard, PeerMessage::Deletion(Box::new(message.clone())), out);
        }
    }
}

impl RegistryCoordinator {
    /// Deletes a topic or group for a user, and responds if it exists. Its trash is emptied in any
    /// case, because a peer's tombstone can outrun the request.
    pub(crate) fn delete_on_user_request(
        &mut self,
        cx: &mut ShardContext,
        request: DeletionRequest<'_>,
        reply_to: ReplyTo,
        out: &mut Outbox,
    ) {
        let DeletionRequest { is_group, name, no_trash, client_stamp } = request;
        let targets = cx.deletion_targets(is_group, name);
        let retries = is_group.then(|| (false, names::retry_topic(name)));
        for (at, (is_group, name)) in
            [(is_group, name.to_owned())].into_iter().chain(retries).enumerate()
        {
            let object = targets.get(at).map(|target| target.object);
            let user = cx.requesting_user();
            cx.broadcast_deletion(
                &InterShardDeletionMessage::UserDeleted { is_group, name, object, user },
                out,
            );
        }
        let stamp = deletion_stamp(cx.now.wall_ms, no_trash);
        if client_stamp == 0 || targets.is_empty() {
            return self.delete_targets(cx, &targets, stamp, Some(reply_to), out);
        }
        self.delete_targets(cx, &targets, stamp, None, out);
        let life = last_incarnation_before(cx.change_stamp(client_stamp, 0));
        let range = DefinitionOrigin {
            created_stamp: life,
            changed_stamp: stamp,
            ..DefinitionOrigin::default()
        };
        let name = name.to_owned();
        self.submit_change(
            cx,
            range,
            RegistryOp::DeletedElsewhere { is_group, name },
            Some(reply_to),
            out,
        );
    }

    fn delete_targets(
        &mut self,
        cx: &mut ShardContext,
        targets: &[DeletionTarget],
        stamp: u64,
        reply_to: Option<ReplyTo>,
        out: &mut Outbox,
    ) {
        for (count, target) in (1..).zip(targets) {
            let change = match target.object {
                ObjectId::Topic(id) => RegistryOp::TopicDeleted { id },
                ObjectId::Group(id) => RegistryOp::GroupDeleted { id },
            };
            let origin = DefinitionOrigin { changed_stamp: stamp, ..target.origin };
            self.submit_change(
                cx,
                origin,
                change,
                reply_to.filter(|_| count == targets.len()),
                out,
            );
        }
    }

    /// Applies a peer's tombstone.
    pub(super) fn merge_tombstone(
        &mut self,
        cx: &mut ShardContext,
        is_group: bool,
        name: &str,
        origin: DefinitionOrigin,
        out: &mut Outbox,
    ) -> MergeOutcome {
        let check_name = if is_group { names::check_group } else { names::check_topic };
        if check_name(name).is_err() || origin.changed_stamp <= cx.tombstone_cutoff() {
            return MergeOutcome::Unchanged;
        }
        let registry = &cx.state.registry;
        if registry.is_change_in_progress(name)
            || is_group && registry.is_change_in_progress(&names::retry_topic(name))
        {
            return MergeOutcome::Deferred;
        }
        let known = registry
            .tombstones()
            .latest_deletion_stamp(is_group, name, origin.created_stamp)
            .unwrap_or(0);
        if origin.changed_stamp > known && skips_trash(origin.changed_stamp) && !is_group {
            cx.broadcast_deletion(
                &InterShardDeletionMessage::ErasedByPeer {
                    name: name.to_owned(),
                    stamp: origin.changed_stamp,
                },
                out,
            );
        }
        let targets = cx.deletion_targets(is_group, name);
        let tombstone =
            DefinitionOrigin { changed_stamp: origin.changed_stamp.max(known), ..origin };
        if targets
            .first()
            .is_some_and(|target| tombstone_covers(tombstone, target.origin.created_stamp))
        {
            self.begin_deletion(cx, targets, tombstone, out);
        } else if origin.changed_stamp > known {
            let name = name.to_owned();
            self.submit_change(
                cx,
                origin,
                RegistryOp::DeletedElsewhere { is_group, name },
                None,
                out,
            );
        } else {
            return MergeOutcome::Unchanged;
        }
        MergeOutcome::Changed
    }

    fn begin_deletion(
        &mut self,
        cx: &mut ShardContext,
        targets: Vec<DeletionTarget>,
        tombstone: DefinitionOrigin,
        out: &mut Outbox,
    ) {
        let Some(home) = &mut self.home else { return };
        home.deletions.last_id += 1;
        let deletion_id = home.deletions.last_id;
        for target in &targets {
            cx.state.registry.tombstones_mut().names_being_deleted.insert(target.name.clone());
        }
        let objects = targets.iter().map(|target| target.object).collect();
        cx.broadcast_deletion(
            &InterShardDeletionMessage::StopSendsAndFindNewer {
                number: deletion_id,
                objects,
                stamp: tombstone.changed_stamp,
            },
            out,
        );
        let deletion = PeerBrokerDeletion {
            targets,
            tombstone,
            pending_shards: cx.config.shards,
            has_activity_after_deletion: false,
            object_survives: None,
            since_us: cx.now.mono_us,
        };
        home.deletions.in_progress.insert(deletion_id, deletion);
    }

    /// Records that a shard has finished the current step of a deletion.
    pub(crate) fn handle_deletion_ack(
        &mut self,
        cx: &mut ShardContext,
        deletion_id: u64,
        has_newer: bool,
        out: &mut Outbox,
    ) {
        let Some(home) = &mut self.home else { return };
        let Some(deletion) = home.deletions.in_progress.get_mut(&deletion_id) else { return };
        deletion.has_activity_after_deletion |= has_newer;
        deletion.pending_shards -= 1;
        if deletion.pending_shards > 0 {
            return;
        }
        if deletion.object_survives.is_none()
            && let Some(next) = deletion.decide_survival(cx, deletion_id)
        {
            deletion.pending_shards = cx.config.shards;
            return cx.broadcast_deletion(&next, out);
        }
        self.finish_deletion(cx, deletion_id, out);
    }

    /// Aborts the deletions for which a shard takes too long.
    pub(super) fn expire_deletions(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        while let Some(home) = &self.home
            && let Some((&deletion_id, oldest)) = home.deletions.in_progress.first_key_value()
            && cx.now.mono_us > oldest.since_us + CONFIRM_TIMEOUT_US
        {
            self.finish_deletion(cx, deletion_id, out);
        }
    }

    fn finish_deletion(&mut self, cx: &mut ShardContext, deletion_id: u64, out: &mut Outbox) {
        let ended =
            self.home.as_mut().and_then(|home| home.deletions.in_progress.remove(&deletion_id));
        let Some(PeerBrokerDeletion {
            targets,
            tombstone,
            pending_shards,
            object_survives: survives,
            ..
        }) = ended
        else {
            return;
        };
        for target in &targets {
            let staged_names = &mut cx.state.registry.tombstones_mut().names_being_deleted;
            let was_staged = staged_names.remove(&target.name);
            assert!(was_staged, "a name counts as staged until its deletion ends");
        }
        match survives
            .filter(|_| pending_shards == 0 && !cx.stopping && cx.check_can_write_cleanup().is_ok())
        {
            Some(false) => return self.delete_on_peer_tombstone(cx, &targets, tombstone, out),
            Some(true) => self.keep_as_survivor(cx, &targets[0], tombstone, out),
            None => {}
        }
        cx.broadcast_deletion(&InterShardDeletionMessage::ResumeSends { number: deletion_id }, out);
    }

    /// Deletes the targets of a peer's tombstone. A compacted topic or one with moved queues is
    /// deleted entirely, but later alterations survive in a new, empty topic.
    fn delete_on_peer_tombstone(
        &mut self,
        cx: &mut ShardContext,
        targets: &[DeletionTarget],
        tombstone: DefinitionOrigin,
        out: &mut Outbox,
    ) {
        assert!(
            tombstone_covers(tombstone, targets[0].origin.created_stamp),
            "a tombstone deletes only an incarnation that it names"
        );
        let topic = match targets[0].object {
            ObjectId::Topic(id) => cx.state.registry.topic(id).map(|topic| topic.definition()),
            ObjectId::Group(_) => None,
        };
        let next = topic
            .filter(|it| it.is_altered_after(tombstone.changed_stamp))
            .map(|it| it.into_surviving_topic(tombstone));
        let Some(next) = next else {
            return self.delete_targets(cx, targets, tombstone.changed_stamp, None, out);
        };
        // In one write, so that no crash leaves only the deletion.
        cx.log.ensure_unit_space(
            DELETE_AND_CREATE_BYTES + next.entries.to_bytes().len(),
            cx.now,
            out,
        );
        self.delete_targets(cx, targets, tombstone.changed_stamp, None, out);
        let id = cx.state.registry.next_topic_id();
        // The log has had these settings, so their format is allowed.
        _ = self.define_topic(cx, id, next, None, out);
    }

    fn keep_as_survivor(
        &mut self,
        cx: &mut ShardContext,
        target: &DeletionTarget,
        tombstone: DefinitionOrigin,
        out: &mut Outbox,
    ) {
        let name = target.name.clone();
        let deletion = RegistryOp::DeletedElsewhere { is_group: target.object.is_group(), name };
        self.submit_change(cx, tombstone, deletion, None, out);
        // If this fails, the next metadata sync starts over.
        let registry = &cx.state.registry;
        _ = match target.object {
            ObjectId::Topic(id) => registry
                .topic(id)
                .map(|topic| topic.definition().into_surviving_topic(tombstone))
                .map(|next| self.define_topic(cx, id, next, None, out)),
            ObjectId::Group(id) => registry
                .group(id)
                .map(|group| group.definition().into_survivor(tombstone))
                .map(|next| self.define_group(cx, id, &target.name, next, None, out)),
        };
    }
}

impl PeerBrokerDeletion {
    /// Decides whether the object survives, once all shards have checked. Returns their next step,
    /// if any.
    fn decide_survival(
        &mut self,
        cx: &ShardContext,
        deletion_id: u64,
    ) -> Option<InterShardDeletionMessage> {
        let registry = &cx.state.registry;
        let (topic, is_altered) = match self.targets[0].object {
            ObjectId::Topic(id) => {
                let topic = registry.topic(id)?;
                (
                    Some(&topic.settings),
                    topic.definition().is_altered_after(self.tombstone.changed_stamp),
                )
            }
            ObjectId::Group(id) => (
                None,
                registry.group(id)?.definition().is_altered_after(self.tombstone.changed_stamp),
            ),
        };
        // Compaction rewrites old keys as new messages, and moved queues need the layout.
        let can_survive = topic.is_none_or(|it| !it.latest_per_key && it.moves.is_none());
        let survives = can_survive && (self.has_activity_after_deletion || is_altered);
        self.object_survives = Some(survives);
        if survives {
            return topic.map(|_| InterShardDeletionMessage::TrashOlder { number: deletion_id });
        }
        let reason = if self.has_activity_after_deletion {
            DiscardReason::Conflict
        } else {
            DiscardReason::Deleted
        };
        Some(InterShardDeletionMessage::TrashAll { number: deletion_id, reason })
    }
}

impl<S: MergeableSettings> TopicOrGroupDefinition<S> {
    /// The last stamp that a deletion covers. It includes the creation, whatever the client's clock said.
    fn last_covered_stamp(&self, stamp: u64) -> u64 {
        stamp.max(self.origin.created_stamp) | ((1 << STAMP_BITS) - 1)
    }

    pub(super) fn is_altered_after(&self, stamp: u64) -> bool {
        self.origin.changed_stamp.max(self.entries.max_stamp()) > self.last_covered_stamp(stamp)
    }

    /// The incarnation that survives a deletion, whose settings from before the deletion yield to
    /// those of a successor.
    fn into_survivor(self, tombstone: DefinitionOrigin) -> TopicOrGroupDefinition<S> {
        let covered = self.last_covered_stamp(tombstone.changed_stamp);
        let entries = self.entries.demoted_by_deletion(covered);
        let origin = DefinitionOrigin {
            created_stamp: tombstone.created_stamp.wrapping_add(1),
            changed_stamp: if self.origin.changed_stamp > covered {
                self.origin.changed_stamp
            } else {
                0
            },
            is_cluster_wide: false,
            ..self.origin
        };
        TopicOrGroupDefinition { origin, entries, settings: self.settings }
    }
}

impl TopicOrGroupDefinition<TopicSettings> {
    /// The incarnation of a topic that survives a deletion. It loses its layout, which names queues
    /// that the deletion has removed.
    pub(super) fn into_surviving_topic(
        self,
        tombstone: DefinitionOrigin,
    ) -> TopicOrGroupDefinition<TopicSettings> {
        let mut next = self.into_survivor(tombstone);
        next.settings.layout = None;
        next.settings.ordering_layout = None;
        next.settings.moves = None;
        next.settings.write_queues = next.settings.write_queues.max(1);
        next.settings.read_queues = next.settings.read_queues.max(1);
        next
    }
}
