//! Deletions of topics and groups on the home shard.
//!
//! A user's request deletes everything. A peer's tombstone names lives and the time of the
//! command, and covers only what is older:
//! 1. `Check`: every shard stops sends to the topic, and says whether it has newer data;
//! 2. `TrashAll` or `TrashOlder`: every shard makes its trash entries durable;
//! 3. the object is deleted, or survives as the next life, which merges with any successor.
//!
//! Invariants:
//! - nothing else changes the name meanwhile: the registry counts it as staged;
//! - the tombstone is stored last. After a crash or a timeout, the next exchange begins again;
//! - a tombstone keeps its stamp on every broker, and precedes the survivor in what peers read.

use crate::context::Context;
use crate::definition::{Definition, Fields};
use crate::discard::{DeletionMessage, ObjectId, Reason};
use crate::format::Format;
use crate::peer::{Change, Origin, PeerMessage, TopicSettings};
use crate::request::ReplyTo;
use crate::seam::{Memory, Outbox};
use crate::state::deleted::{STAMP_BITS, covers, deletion_stamp, last_life_before, skips_trash};
use crate::topics::changes::{CONFIRM_TIMEOUT_US, Changes};
use crate::topics::definitions::Taken;
use ringmq_schema::entries::Entry;
use ringmq_schema::names;
use std::collections::BTreeMap;

/// More than the records of a deletion and of a plain topic take, without its entries.
const TWO_CHANGES_BYTES: usize = 2048;

/// A user's request to delete a topic or group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeletionRequest<'a> {
    pub(crate) is_group: bool,
    pub(crate) name: &'a str,
    pub(crate) no_trash: bool,
    /// The client's stamp, the same on all brokers; 0: it sends none.
    pub(crate) change: u64,
}

/// The tombstones that the shards are applying, by number.
#[derive(Debug, Default)]
pub(crate) struct PeerDeletions {
    in_progress: BTreeMap<u64, PeerDeletion>,
    last_number: u64,
}

#[derive(Debug)]
struct PeerDeletion {
    /// The topic, or the group and then its retry topic.
    targets: Vec<DeletionTarget>,
    tombstone: Origin,
    /// Shards that have not finished the current step.
    awaited: u16,
    has_newer: bool,
    /// `None` during the check.
    survives: Option<bool>,
    since_us: u64,
}

#[derive(Debug)]
struct DeletionTarget {
    object: ObjectId,
    name: String,
    origin: Origin,
}

impl<M: Memory> Context<M> {
    /// Forgets deletions older than `remember_deletions_ms`.
    pub(crate) fn forget_deletions(&mut self) {
        let oldest = self.oldest_deletion();
        self.state.registry.marks_mut().forget_until(oldest);
    }

    fn oldest_deletion(&mut self) -> u64 {
        let ms = u64::try_from(self.log.clock_ms(self.now)).unwrap_or(0);
        ms.saturating_sub(self.config.remember_deletions_ms) << STAMP_BITS
    }

    /// What the deletion of a name removes. A group takes its retry topic along, but not its dead
    /// letters.
    fn targets_of(&self, is_group: bool, name: &str) -> Vec<DeletionTarget> {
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

    fn tell_shards(&mut self, message: &DeletionMessage, out: &mut Outbox<M::Block>) {
        for shard in 0..self.config.shards {
            self.send(shard, PeerMessage::Deletion(Box::new(message.clone())), out);
        }
    }
}

impl Changes {
    /// Deletes a topic or group for a user, and responds if it exists. Its trash is emptied in any
    /// case, because a peer's tombstone can outrun the request.
    pub(crate) fn delete<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        request: DeletionRequest<'_>,
        asker: ReplyTo,
        out: &mut Outbox<M::Block>,
    ) {
        let DeletionRequest { is_group, name, no_trash, change } = request;
        let targets = cx.targets_of(is_group, name);
        let retries = is_group.then(|| (false, names::retry_topic(name)));
        for (at, (is_group, name)) in
            [(is_group, name.to_owned())].into_iter().chain(retries).enumerate()
        {
            let object = targets.get(at).map(|target| target.object);
            let user = cx.requester();
            cx.tell_shards(&DeletionMessage::Requested { is_group, name, object, user }, out);
        }
        let stamp = deletion_stamp(cx.now.wall_ms, no_trash);
        if change == 0 || targets.is_empty() {
            return self.remove(cx, &targets, stamp, Some(asker), out);
        }
        self.remove(cx, &targets, stamp, None, out);
        let life = last_life_before(cx.stamp(change, 0));
        let range = Origin { life, changed: stamp, ..Origin::default() };
        let name = name.to_owned();
        self.change(cx, range, Change::DeletedElsewhere { is_group, name }, Some(asker), out);
    }

    fn remove<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        targets: &[DeletionTarget],
        stamp: u64,
        asker: Option<ReplyTo>,
        out: &mut Outbox<M::Block>,
    ) {
        for (count, target) in (1..).zip(targets) {
            let change = match target.object {
                ObjectId::Topic(id) => Change::TopicDeleted { id },
                ObjectId::Group(id) => Change::GroupDeleted { id },
            };
            let origin = Origin { changed: stamp, ..target.origin };
            self.change(cx, origin, change, asker.filter(|_| count == targets.len()), out);
        }
    }

    /// Takes a peer's tombstone.
    pub(super) fn take_deletion<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        is_group: bool,
        name: &str,
        origin: Origin,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        let check_name = if is_group { names::check_group } else { names::check_topic };
        if check_name(name).is_err() || origin.changed <= cx.oldest_deletion() {
            return Taken::Nothing;
        }
        let registry = &cx.state.registry;
        if registry.is_staged(name) || is_group && registry.is_staged(&names::retry_topic(name)) {
            return Taken::Left;
        }
        let known = registry.marks().stamp(is_group, name, origin.life).unwrap_or(0);
        if origin.changed > known && skips_trash(origin.changed) && !is_group {
            cx.tell_shards(
                &DeletionMessage::Erased { name: name.to_owned(), stamp: origin.changed },
                out,
            );
        }
        let targets = cx.targets_of(is_group, name);
        let tombstone = Origin { changed: origin.changed.max(known), ..origin };
        if targets.first().is_some_and(|target| covers(tombstone, target.origin.life)) {
            self.begin_deletion(cx, targets, tombstone, out);
        } else if origin.changed > known {
            let name = name.to_owned();
            self.change(cx, origin, Change::DeletedElsewhere { is_group, name }, None, out);
        } else {
            return Taken::Nothing;
        }
        Taken::Changed
    }

    fn begin_deletion<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        targets: Vec<DeletionTarget>,
        tombstone: Origin,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(home) = &mut self.home else { return };
        home.deletions.last_number += 1;
        let number = home.deletions.last_number;
        for target in &targets {
            cx.state.registry.marks_mut().in_progress.insert(target.name.clone());
        }
        let objects = targets.iter().map(|target| target.object).collect();
        cx.tell_shards(&DeletionMessage::Check { number, objects, stamp: tombstone.changed }, out);
        let deletion = PeerDeletion {
            targets,
            tombstone,
            awaited: cx.config.shards,
            has_newer: false,
            survives: None,
            since_us: cx.now.mono_us,
        };
        home.deletions.in_progress.insert(number, deletion);
    }

    /// A shard has finished the current step of a deletion.
    pub(crate) fn deletion_done<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        has_newer: bool,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(home) = &mut self.home else { return };
        let Some(deletion) = home.deletions.in_progress.get_mut(&number) else { return };
        deletion.has_newer |= has_newer;
        deletion.awaited -= 1;
        if deletion.awaited > 0 {
            return;
        }
        if deletion.survives.is_none()
            && let Some(next) = deletion.decide(cx, number)
        {
            deletion.awaited = cx.config.shards;
            return cx.tell_shards(&next, out);
        }
        self.end_deletion(cx, number, out);
    }

    /// Gives up the deletions for which a shard takes too long.
    pub(super) fn expire_deletions<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        while let Some(home) = &self.home
            && let Some((&number, oldest)) = home.deletions.in_progress.first_key_value()
            && cx.now.mono_us > oldest.since_us + CONFIRM_TIMEOUT_US
        {
            self.end_deletion(cx, number, out);
        }
    }

    fn end_deletion<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        number: u64,
        out: &mut Outbox<M::Block>,
    ) {
        let ended = self.home.as_mut().and_then(|home| home.deletions.in_progress.remove(&number));
        let Some(PeerDeletion { targets, tombstone, awaited, survives, .. }) = ended else {
            return;
        };
        for target in &targets {
            cx.state.registry.marks_mut().in_progress.remove(&target.name);
        }
        match survives.filter(|_| awaited == 0 && !cx.stopping && cx.check_relief().is_ok()) {
            Some(false) => return self.remove_for_peer(cx, &targets, tombstone, out),
            Some(true) => self.survive(cx, &targets[0], tombstone, out),
            None => {}
        }
        cx.tell_shards(&DeletionMessage::Resume { number }, out);
    }

    /// A compacted topic or one with moved queues goes whole, but later alters stay, in an empty topic.
    fn remove_for_peer<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        targets: &[DeletionTarget],
        tombstone: Origin,
        out: &mut Outbox<M::Block>,
    ) {
        let topic = match targets[0].object {
            ObjectId::Topic(id) => cx.state.registry.topic(id).map(|topic| topic.definition()),
            ObjectId::Group(_) => None,
        };
        let next = topic
            .filter(|it| it.is_altered_after(tombstone.changed))
            .map(|it| it.surviving_topic(tombstone));
        let Some(next) = next else {
            return self.remove(cx, targets, tombstone.changed, None, out);
        };
        // In one write, so that no crash leaves only the deletion.
        cx.log.make_room(TWO_CHANGES_BYTES + next.entries.to_bytes().len(), cx.now, out);
        self.remove(cx, targets, tombstone.changed, None, out);
        let id = cx.state.registry.next_topic_id();
        // The log has had these settings, so their format is allowed.
        _ = self.define_topic(cx, id, next, None, out);
    }

    fn survive<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        target: &DeletionTarget,
        tombstone: Origin,
        out: &mut Outbox<M::Block>,
    ) {
        let name = target.name.clone();
        let mark = Change::DeletedElsewhere { is_group: target.object.is_group(), name };
        self.change(cx, tombstone, mark, None, out);
        // If this is refused, the next exchange begins again.
        let registry = &cx.state.registry;
        _ = match target.object {
            ObjectId::Topic(id) => registry
                .topic(id)
                .map(|topic| topic.definition().surviving_topic(tombstone))
                .map(|next| self.define_topic(cx, id, next, None, out)),
            ObjectId::Group(id) => registry
                .group(id)
                .map(|group| group.definition().surviving(tombstone))
                .map(|next| self.define_group(cx, id, &target.name, next, None, out)),
        };
    }
}

impl PeerDeletion {
    /// All shards have checked. Returns what they do next, if anything.
    fn decide<M: Memory>(&mut self, cx: &Context<M>, number: u64) -> Option<DeletionMessage> {
        let registry = &cx.state.registry;
        let (topic, is_altered) = match self.targets[0].object {
            ObjectId::Topic(id) => {
                let topic = registry.topic(id)?;
                (Some(&topic.settings), topic.definition().is_altered_after(self.tombstone.changed))
            }
            ObjectId::Group(id) => {
                (None, registry.group(id)?.definition().is_altered_after(self.tombstone.changed))
            }
        };
        // Compaction rewrites old keys as new messages, and moved queues need the layout.
        let can_survive = topic.is_none_or(|it| !it.latest_per_key && it.moves.is_none());
        let survives = can_survive && (self.has_newer || is_altered);
        self.survives = Some(survives);
        if survives {
            let purges = topic.is_some() && cx.may_write(Format::REMOVALS);
            return purges.then_some(DeletionMessage::TrashOlder { number });
        }
        let reason = if self.has_newer { Reason::Conflict } else { Reason::Deleted };
        Some(DeletionMessage::TrashAll { number, reason })
    }
}

impl<S: Fields> Definition<S> {
    /// The last stamp that a deletion covers. It includes the creation, whatever the client's clock said.
    fn covered_by(&self, stamp: u64) -> u64 {
        stamp.max(self.origin.life) | ((1 << STAMP_BITS) - 1)
    }

    pub(super) fn is_altered_after(&self, stamp: u64) -> bool {
        self.origin.changed.max(self.entries.newest()) > self.covered_by(stamp)
    }

    /// The next life, whose settings from before the deletion yield to those of a successor.
    fn surviving(self, tombstone: Origin) -> Definition<S> {
        let covered = self.covered_by(tombstone.changed);
        let mut entries = self.all_entries().demoted(covered);
        if self.entries.is_empty() {
            // A whole object does not say which fields a later alter named.
            entries = entries.iter().map(|it| Entry { is_strong: false, ..it.clone() }).collect();
        }
        let origin = Origin {
            life: tombstone.life.wrapping_add(1),
            changed: if self.origin.changed > covered { self.origin.changed } else { 0 },
            everywhere: false,
            ..self.origin
        };
        Definition { origin, entries, settings: self.settings }
    }
}

impl Definition<TopicSettings> {
    /// The same for a topic. Its layout names queues that the deletion has removed.
    pub(super) fn surviving_topic(self, tombstone: Origin) -> Definition<TopicSettings> {
        let mut next = self.surviving(tombstone);
        next.settings.layout = None;
        next.settings.moves = None;
        next.settings.write_queues = next.settings.write_queues.max(1);
        next.settings.read_queues = next.settings.read_queues.max(1);
        next
    }
}
