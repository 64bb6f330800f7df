//! Each shard's part in the [deletion](crate::topics::deletions) of a topic or group.
//!
//! Invariant: data whose time is not known exactly counts as newer than a tombstone if it may be.

use crate::context::Context;
use crate::context::discard::Deleter;
use crate::context::waiting::Then;
use crate::discard::{DeletionMessage, ObjectId, Reason};
use crate::lookup::{SearchPurpose, Time};
use crate::peer::{PeerMessage, QueueId};
use crate::seam::{Memory, Outbox};
use crate::shard::Shard;
use crate::state::State;
use crate::state::deleted::{erased_until_ms, ms_of, skips_trash};
use crate::state::trash::TrashEntry;
use ringmq_schema::placement::HOME_SHARD;
use std::collections::BTreeMap;

impl<M: Memory> Shard<M> {
    pub(super) fn take_deletion_step(&mut self, step: DeletionMessage, out: &mut Outbox<M::Block>) {
        let cx = &mut self.cx;
        match step {
            DeletionMessage::Requested { is_group, name, object, user } => {
                cx.empty_trash(|it| it.is_of(is_group, &name), user.as_ref(), out);
                cx.deleters.extend(object.map(|object| (object, Deleter::User(user))));
            }
            DeletionMessage::Erased { name, stamp } => {
                let is_older = |it: &TrashEntry| match it.what.reason {
                    Reason::Deleted => ms_of(it.key.event) <= erased_until_ms(stamp),
                    reason => reason != Reason::Conflict,
                };
                cx.empty_trash(|it| it.is_of(false, &name) && is_older(it), None, out);
            }
            DeletionMessage::Check { number, objects, stamp } => {
                let has_newer = objects.iter().any(|it| has_newer(&cx.state, *it, ms_of(stamp)));
                let deleter = Deleter::Peer { number, stamp, reason: Reason::Deleted };
                cx.deleters.extend(objects.into_iter().map(|object| (object, deleter.clone())));
                cx.report_deletion(number, has_newer, out);
            }
            DeletionMessage::TrashAll { number, reason } => {
                let appended = cx.log.appended();
                for (object, stamp) in cx.objects_of(number) {
                    let is_doubtful =
                        skips_trash(stamp) && has_newer(&cx.state, object, erased_until_ms(stamp));
                    let reason = if is_doubtful { Reason::Conflict } else { reason };
                    cx.deleters.insert(object, Deleter::Peer { number, stamp, reason });
                    cx.trash_deleted(object, out);
                }
                cx.report_when_durable(number, appended, out);
            }
            DeletionMessage::TrashOlder { number } => {
                let [(ObjectId::Topic(topic), stamp)] = cx.objects_of(number)[..] else { return };
                let queues = &cx.state.queues;
                let ids = queues.slots_of(topic).iter().map(|slot| queues.at(*slot).id);
                let limits = [erased_until_ms(stamp), ms_of(stamp)];
                let times = ids.flat_map(|id| limits.map(|ms| Time::new(id, ms + 1))).collect();
                self.lookups.search_ends(cx, SearchPurpose::Deletion(number), times, out);
            }
            DeletionMessage::Resume { number } => {
                for (object, _) in cx.objects_of(number) {
                    cx.deleters.remove(&object);
                }
            }
            DeletionMessage::Done { number, has_newer } => {
                self.changes.deletion_done(cx, number, has_newer, out);
            }
        }
        cx.note_restrictions();
    }
}

impl<M: Memory> Context<M> {
    /// The objects of a peer's deletion, each with its stamp.
    fn objects_of(&self, wanted: u64) -> Vec<(ObjectId, u64)> {
        let found = self.deleters.iter().filter_map(|(object, deleter)| match *deleter {
            Deleter::Peer { number, stamp, .. } if number == wanted => Some((*object, stamp)),
            _ => None,
        });
        found.collect()
    }

    /// The search has found where the queues of a surviving topic ended. Each has two ends: of what
    /// may be erased, and of what is older than the deletion.
    pub(super) fn purge_older(
        &mut self,
        number: u64,
        ends: &[(QueueId, u64)],
        out: &mut Outbox<M::Block>,
    ) {
        let [(ObjectId::Topic(topic), stamp)] = self.objects_of(number)[..] else { return };
        let appended = self.log.appended();
        if self.log.failed().is_none() {
            if self.stopping || self.check_relief().is_err() {
                return;
            }
            let [erasable, older] = [0, 1].map(|first| {
                let chosen = ends.iter().skip(first).step_by(2).filter(|(_, end)| *end > 0);
                BTreeMap::from_iter(chosen.map(|(id, end)| (id.queue, *end)))
            });
            if skips_trash(stamp) {
                self.purge(topic, &erasable, Reason::Deleted, None, out);
            }
            let reason = if skips_trash(stamp) { Reason::Conflict } else { Reason::Deleted };
            self.purge(topic, &older, reason, Some(stamp), out);
        }
        self.report_when_durable(number, appended, out);
    }

    /// Reports once the records are durable that were appended after `since`.
    fn report_when_durable(&mut self, number: u64, since: u64, out: &mut Outbox<M::Block>) {
        match self.log.appended() {
            end if end == since => self.report_deletion(number, false, out),
            end => self.waiting.push(end, true, Then::Trashed(number)),
        }
    }

    pub(super) fn report_deletion(
        &mut self,
        number: u64,
        has_newer: bool,
        out: &mut Outbox<M::Block>,
    ) {
        let done = DeletionMessage::Done { number, has_newer };
        self.send(HOME_SHARD, PeerMessage::Deletion(Box::new(done)), out);
    }
}

/// Whether a topic has messages that were stored after this time, or a group has consumed since.
fn has_newer(state: &State, object: ObjectId, at_ms: i64) -> bool {
    // Snapshots do not say when a delayed message was sent, only when they were written.
    let ran_later = state.pops.logged_ms() > at_ms;
    match object {
        ObjectId::Topic(topic) => {
            let mut queues = state.queues.slots_of(topic).iter().map(|slot| state.queues.at(*slot));
            let mut halves = state.transactions.open_after(None);
            queues.any(|queue| queue.min < queue.next && queue.last_store_ms > at_ms)
                || halves.any(|(_, half)| half.queue.topic == topic && half.begun_ms > at_ms)
                || state.delayed.newest_ms(topic).is_some_and(|ms| ms > at_ms || ran_later)
        }
        ObjectId::Group(group) => {
            // No topic has the id 0.
            let first = (group, QueueId { topic: 0, queue: 0 });
            let mut commits = state.offsets.after(Some(first)).take_while(|(of, ..)| *of == group);
            let mut pops = state.pops.from(first).take_while(|(of, ..)| *of == group);
            commits.any(|(.., progress)| progress.committed_ms > at_ms)
                || pops.any(|(.., flights)| flights.used_ms() > at_ms)
        }
    }
}
