//! The gate through which a master destroys messages and offsets.
//!
//! Invariants:
//! - everything is counted by its reason, and everything but retention gets a log line;
//! - what no request to this broker named goes to the trash first. The entry precedes the record
//!   that destroys the data, so no crash or failover leaves the one without the other.

use crate::context::Context;
use crate::discard::{
    DiscardEvent, Discarded, DiscardedOffset, DiscardedQueue, ObjectId, Permit, Reason,
};
use crate::peer::{Change, GroupStart, QueueId, RegistryChange};
use crate::seam::{Action, Memory, Outbox};
use crate::state::State;
use crate::state::deleted::skips_trash;
use crate::state::removals::Removal;
use crate::state::snapshot::Slice;
use crate::state::trash::PART_ROWS_MAX;
use ringmq_schema::moves::Stage;
use ringmq_schema::record::Kind;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Who deletes a topic or group, from the time when this shard hears of it until it is gone.
#[derive(Debug, Clone)]
pub(crate) enum Deleter {
    /// A request to this broker.
    User(Option<Arc<str>>),
    /// A peer's tombstone. The topic accepts no messages meanwhile.
    Peer { number: u64, stamp: u64, reason: Reason },
}

impl<M: Memory> Context<M> {
    /// Logs that data is destroyed, and returns the tables with the permit for it. `event` is its
    /// key in the trash; `None`: it does not go there.
    pub(crate) fn discard(
        &mut self,
        what: Discarded,
        event: Option<u64>,
        user: Option<Arc<str>>,
        out: &mut Outbox<M::Block>,
    ) -> (&mut State, Permit<'_>) {
        let reason = what.reason;
        let is_trashed = event.is_some_and(|event| self.put_in_trash(&what, event, out));
        if !what.queues.is_empty() || !what.offsets.is_empty() {
            let action = if is_trashed { "moved to the trash" } else { "discarded" };
            out.actions.push(Action::Discarded(Box::new(DiscardEvent { what, action, user })));
        }
        (&mut self.state, self.figures.discarded.permit(reason))
    }

    /// The user who sent the current request.
    pub(crate) fn requester(&self) -> Option<Arc<str>> {
        self.reader.as_ref().map(|caller| Arc::clone(&caller.user))
    }

    /// Retention: the messages of a topic in this segment and before it have expired. The new
    /// first offsets are logged, or a restart would bring back messages that groups have passed.
    pub(crate) fn expire_through(&mut self, topic: u32, segment: u32, out: &mut Outbox<M::Block>) {
        let queues = &self.state.queues;
        let slots = queues.slots_of(topic).iter();
        let mut firsts: Vec<_> = slots.map(|slot| (*slot, queues.at(*slot).min)).collect();
        let discarded = &mut self.figures.discarded;
        self.state.expire_through(topic, segment, &mut discarded.permit(Reason::Retention));
        self.figures.expired_messages = discarded.of(Reason::Retention);
        firsts.retain(|(slot, min)| self.state.queues.at(*slot).min > *min);
        // The reserve of a full log is for the next snapshot, which has the first offsets too.
        if firsts.is_empty() || self.check_writing().is_err() {
            return;
        }
        for part in firsts.chunks(PART_ROWS_MAX) {
            let mut slice = Slice::queues();
            for (slot, _) in part {
                slice.add_queue(&self.state.queues.at(*slot).state());
            }
            self.log.append_state(Kind::Snapshot, slice.payload(), false, self.now, out);
        }
        self.log.pump(self.now, out);
    }

    /// Purges queues of a topic, each before its offset in `ends`: see [`Context::discard`] for
    /// `event`. Returns the end of the record.
    pub(crate) fn purge(
        &mut self,
        topic: u32,
        ends: &BTreeMap<u32, u64>,
        reason: Reason,
        event: Option<u64>,
        out: &mut Outbox<M::Block>,
    ) -> u64 {
        let mut what = self.state.nothing_of(ObjectId::Topic(topic), reason);
        let mut removals = Vec::new();
        for (&queue, &before) in ends {
            let id = QueueId { topic, queue };
            let min = self.state.queues.get(id).map_or(0, |queue| queue.min);
            if min < before {
                what.queues.push(DiscardedQueue { queue, offsets: min..before, pending: 0 });
            }
            removals.push(Removal::Purged { queue: id, before });
        }
        let user = self.requester().filter(|_| reason == Reason::Command);
        let (state, mut permit) = self.discard(what, event, user, out);
        removals.iter().for_each(|removal| state.remove(*removal, &mut permit));
        let records = removals.chunks(PART_ROWS_MAX);
        records.fold(0, |_, record| self.append_removals(record, out))
    }

    /// Deletes a group's offsets in a topic, if this change is a user's request for that.
    pub(crate) fn discard_offsets(&mut self, start: &GroupStart, out: &mut Outbox<M::Block>) {
        if start.cleared_topic == 0 {
            return;
        }
        let what = self.state.data_of(ObjectId::Group(start.group), Reason::Command, |id| {
            id.topic == start.cleared_topic && self.state.offsets.get(start.group, id).owner == 0
        });
        let (state, mut permit) = self.discard(what, None, start.cleared_by.clone(), out);
        state.clear_offsets(start, &mut permit);
    }

    /// Fills the trash before the record of a change is appended.
    pub(crate) fn trash_departures(&mut self, change: &RegistryChange, out: &mut Outbox<M::Block>) {
        if let Some(what) = self.state.departing(change) {
            self.put_in_trash(&what, change.version, out);
        }
    }

    /// Fills the trash before the home shard deletes an object for a peer.
    pub(crate) fn trash_deleted(&mut self, object: ObjectId, out: &mut Outbox<M::Block>) {
        if let (what, Some(event)) = self.deleted(object) {
            self.put_in_trash(&what, event, out);
        }
    }

    /// [`Context::discard`] for a change that is durable. The trash also gets what has arrived
    /// since the change was appended.
    pub(crate) fn discard_by(
        &mut self,
        change: &RegistryChange,
        out: &mut Outbox<M::Block>,
    ) -> (&mut State, Permit<'_>) {
        if let Some(what) = self.state.departing(change) {
            return self.discard(what, Some(change.version), None, out);
        }
        let object = match change.change {
            Change::TopicDeleted { id } => ObjectId::Topic(id),
            Change::GroupDeleted { id } => ObjectId::Group(id),
            _ => return (&mut self.state, self.figures.discarded.permit(Reason::Command)),
        };
        let (what, event) = self.deleted(object);
        let user = match self.deleters.remove(&object) {
            Some(Deleter::User(user)) => user,
            _ => None,
        };
        self.discard(what, event, user, out)
    }

    fn deleted(&self, object: ObjectId) -> (Discarded, Option<u64>) {
        let (reason, event) = match self.deleters.get(&object) {
            Some(&Deleter::Peer { stamp, reason, .. }) => {
                (reason, (reason == Reason::Conflict || !skips_trash(stamp)).then_some(stamp))
            }
            _ => (Reason::Command, None),
        };
        (self.state.data_of(object, reason, |_| true), event)
    }

    /// Updates [`Context::restricts_sends`].
    pub(crate) fn note_restrictions(&mut self) {
        self.restricts_sends = self.state.registry.is_drained() || !self.deleters.is_empty();
    }
}

impl State {
    fn name_of(&self, object: ObjectId) -> Option<String> {
        Some(match object {
            ObjectId::Topic(id) => self.registry.topic(id)?.settings.name.clone(),
            ObjectId::Group(id) => self.registry.group(id)?.name.clone(),
        })
    }

    fn nothing_of(&self, object: ObjectId, reason: Reason) -> Discarded {
        let name = self.name_of(object).unwrap_or_default();
        Discarded { object, name, reason, queues: Vec::new(), offsets: Vec::new() }
    }

    /// What this shard has of a topic or group, in the chosen queues.
    pub(crate) fn data_of(
        &self,
        object: ObjectId,
        reason: Reason,
        is_chosen: impl Fn(QueueId) -> bool,
    ) -> Discarded {
        let mut what = self.nothing_of(object, reason);
        let committed = self.offsets.after(None).map(|(group, id, it)| (group, id, it.committed));
        let popped = self.pops.from((0, QueueId { topic: 0, queue: 0 }));
        let all = committed.chain(popped.map(|(group, id, it)| (group, id, Some(it.done()))));
        what.offsets.extend(all.filter_map(|(group, id, offset)| {
            let other = match object {
                ObjectId::Topic(topic) if topic == id.topic => ObjectId::Group(group),
                ObjectId::Group(of) if of == group => ObjectId::Topic(id.topic),
                _ => return None,
            };
            let offset = offset.filter(|_| is_chosen(id))?;
            Some(DiscardedOffset { name: self.name_of(other)?, queue: id.queue, offset })
        }));
        let ObjectId::Topic(topic) = object else { return what };
        let slots = self.queues.slots_of(topic).iter();
        let mut pending: BTreeMap<_, _> = slots.map(|slot| (self.queues.at(*slot).id, 0)).collect();
        self.pending_of(topic).for_each(|(id, count)| *pending.entry(id).or_default() += count);
        for (id, pending) in pending.into_iter().filter(|(id, _)| is_chosen(*id)) {
            let offsets = self.queues.get(id).map_or(0..0, |queue| queue.min..queue.next);
            if pending > 0 || !offsets.is_empty() {
                what.queues.push(DiscardedQueue { queue: id.queue, offsets, pending });
            }
        }
        what
    }

    /// The queues that leave this broker by a change, with the gravest of their reasons.
    fn departing(&self, change: &RegistryChange) -> Option<Discarded> {
        // A deletion without a stamp ends the merge of retries or dead letters into another broker's.
        if let (&Change::TopicDeleted { id }, 0) = (&change.change, change.origin.changed) {
            return Some(self.data_of(ObjectId::Topic(id), Reason::Moved, |_| true));
        }
        let Change::Topic { id: topic, settings } = &change.change else { return None };
        let before = self.registry.moves(*topic).map(Arc::as_ref);
        let numbers = settings.moves.as_ref()?.reached(Stage::Done, before);
        if numbers.is_empty() {
            return None;
        }
        let reason_of = |number| match before.and_then(|moves| moves.at(number)) {
            Some(known) if known.stage == Stage::Incoming => Reason::Cancelled,
            Some(known) if !known.is_undecided() => Reason::Moved,
            // This log never gave the queue away, so it is older than the cluster's metadata.
            _ => Reason::Conflict,
        };
        let object = ObjectId::Topic(*topic);
        let mut what = self.data_of(object, Reason::Moved, |id| numbers.contains(&id.queue));
        what.reason = what.queues.iter().map(|it| reason_of(it.queue)).max().unwrap_or(what.reason);
        Some(what)
    }
}
