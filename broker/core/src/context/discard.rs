//! The only path by which a master destroys messages and offsets.
//!
//! Invariants:
//! - everything is counted by its reason, and everything but retention gets a log line;
//! - data that no request to this broker named goes to the trash first. The entry precedes the
//!   record that destroys the data, so no crash or failover leaves the one without the other.

use crate::context::ShardContext;
use crate::discard::{
    DiscardEvent, DiscardPermit, DiscardReason, DiscardedCommittedOffset, DiscardedMessages,
    DiscardedQueue, ObjectId,
};
use crate::interface::{Action, Outbox};
use crate::peer::{GroupStartTime, QueueId, RegistryChange, RegistryOp, TopicSettings};
use crate::request::{RequestResult, request_error};
use crate::state::ShardState;
use crate::state::records::write_change;
use crate::state::removals::MessageRemoval;
use crate::state::snapshot::SnapshotSlice;
use crate::state::tombstones::skips_trash;
use crate::state::trash::PART_ROWS_MAX;
use ringmq_schema::error::Status;
use ringmq_schema::moves::Stage;
use ringmq_schema::record::RecordKind;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The origin of a deletion of a topic or group, kept until this shard has applied it.
#[derive(Debug, Clone)]
pub(crate) enum DeletionOrigin {
    /// A request to this broker.
    UserRequest(Option<Arc<str>>),
    /// A peer's tombstone. The topic accepts no messages meanwhile.
    PeerTombstone { number: u64, stamp: u64, reason: DiscardReason },
}

impl ShardContext {
    /// Logs that data is destroyed, and returns the tables with the permit for it. `trash_event` is the
    /// data's key in the trash; `None` bypasses the trash.
    pub(crate) fn begin_discard(
        &mut self,
        data: DiscardedMessages,
        trash_event: Option<u64>,
        user: Option<Arc<str>>,
        out: &mut Outbox,
    ) -> (&mut ShardState, DiscardPermit<'_>) {
        let reason = data.reason;
        let is_requested = matches!(reason, DiscardReason::Command | DiscardReason::Deleted);
        assert!(is_requested || trash_event.is_some(), "only what a user deletes skips the trash");
        let is_trashed =
            trash_event.is_some_and(|trash_event| self.put_in_trash(&data, trash_event, out));
        if !data.queues.is_empty() || !data.offsets.is_empty() {
            let action = if is_trashed { "moved to the trash" } else { "discarded" };
            out.actions.push(Action::Discarded(Box::new(DiscardEvent { data, action, user })));
        }
        (&mut self.state, self.metrics.discarded.permit(reason))
    }

    /// The user who sent the current request.
    pub(crate) fn requesting_user(&self) -> Option<Arc<str>> {
        self.caller.as_ref().map(|caller| Arc::clone(&caller.user))
    }

    /// Expires a topic's messages up to and including this segment.
    pub(crate) fn expire_through_segment(&mut self, topic: u32, segment: u32, out: &mut Outbox) {
        assert!(!self.role.is_slave(), "only a master decides what expires");
        let queues = &self.state.queues;
        let slots = queues.slots_of(topic).iter();
        let mut min_offsets: Vec<_> =
            slots.clone().map(|slot| (*slot, queues.at(*slot).min_offset)).collect();
        let ends = slots.map(|slot| (*slot, queues.at(*slot).end_through_segment(segment)));
        self.count_unread_expiry(topic, &Vec::from_iter(ends));
        let discarded = &mut self.metrics.discarded;
        self.state.expire_through(topic, segment, &mut discarded.permit(DiscardReason::Retention));
        min_offsets.retain(|(slot, min)| self.state.queues.at(*slot).min_offset > *min);
        self.log_expiry(&Vec::from_iter(min_offsets.into_iter().map(|(slot, _)| slot)), out);
    }

    /// Expires the messages of queues before these offsets.
    pub(crate) fn expire_before_offsets(
        &mut self,
        offsets_by_slot: &BTreeMap<u32, u64>,
        out: &mut Outbox,
    ) {
        for (slot, offset) in offsets_by_slot {
            self.count_unread_expiry(self.state.queues.at(*slot).id.topic, &[(*slot, *offset)]);
            let queue = self.state.queues.at_mut(*slot);
            assert!(*offset <= queue.visible_end, "only visible messages expire");
            queue
                .drop_before(*offset, &mut self.metrics.discarded.permit(DiscardReason::Retention));
        }
        self.log_expiry(&Vec::from_iter(offsets_by_slot.keys().copied()), out);
    }

    /// Logs the new first offsets of queues, or a restart would bring back messages that groups have
    /// passed.
    fn log_expiry(&mut self, slots: &[u32], out: &mut Outbox) {
        self.metrics.expired_messages = self.metrics.discarded.count(DiscardReason::Retention);
        // The reserve of a full log is for the next snapshot, which has the first offsets too.
        if slots.is_empty() || self.check_can_write().is_err() {
            return;
        }
        for part in slots.chunks(PART_ROWS_MAX) {
            let mut slice = SnapshotSlice::queues();
            for slot in part {
                slice.add_queue(&self.state.queues.at(*slot).state());
            }
            self.log.append_state(RecordKind::Snapshot, slice.payload(), false, self.now, out);
        }
        self.log.group_commit(self.now, out);
    }

    /// Purges queues of a topic, each before its offset in `ends`: see [`ShardContext::begin_discard`] for
    /// `trash_event`. Returns the end of the record.
    pub(crate) fn purge_queues(
        &mut self,
        topic: u32,
        ends: &BTreeMap<u32, u64>,
        reason: DiscardReason,
        trash_event: Option<u64>,
        out: &mut Outbox,
    ) -> u64 {
        let mut data = self.state.empty_discarded_data(ObjectId::Topic(topic), reason);
        let mut removals = Vec::new();
        for (&queue, &before) in ends {
            let id = QueueId { topic, queue };
            let (min, visible_end) =
                self.state.queues.get(id).map_or((0, 0), |it| (it.min_offset, it.visible_end));
            assert!(
                reason != DiscardReason::Command || before <= visible_end,
                "a command purges only visible messages"
            );
            if min < before {
                data.queues.extend(self.state.discarded_rows(id, min..before, 0));
            }
            removals.push(MessageRemoval::Purged { queue: id, before });
        }
        let user = self.requesting_user().filter(|_| reason == DiscardReason::Command);
        let (state, mut permit) = self.begin_discard(data, trash_event, user, out);
        removals.iter().for_each(|removal| state.apply_removal(*removal, &mut permit));
        let records = removals.chunks(PART_ROWS_MAX);
        records.fold(0, |_, record| self.append_removals(record, out))
    }

    /// Deletes a group's offsets in a topic, if this change is a user's request for that.
    pub(crate) fn clear_offsets_if_requested(&mut self, start: &GroupStartTime, out: &mut Outbox) {
        if start.offsets_cleared_topic == 0 {
            return;
        }
        let data = self.state.collect_discarded_data(
            ObjectId::Group(start.group),
            DiscardReason::Command,
            |id| {
                id.topic == start.offsets_cleared_topic
                    && self.state.offsets.get(start.group, id).owner == 0
            },
        );
        let (state, mut permit) = self.begin_discard(data, None, start.cleared_by.clone(), out);
        state.clear_offsets(start, &mut permit);
    }

    /// Moves the queues that leave this broker to the trash, before the record of the change is
    /// appended.
    pub(crate) fn trash_departing_queues(&mut self, change: &RegistryChange, out: &mut Outbox) {
        if let Some(data) = self.state.departing_queues(change) {
            self.put_in_trash(&data, change.version, out);
        } else if let Some(data) = self.queues_handing_over_timers(change) {
            self.put_in_trash(&data, change.version, out);
        }
    }

    /// The queues whose delayed messages this shard ceases to deliver by a change, as rows without
    /// messages. Their entry keeps the records, in case the target is restored.
    fn queues_handing_over_timers(&self, change: &RegistryChange) -> Option<DiscardedMessages> {
        let RegistryOp::Topic { id: topic, settings } = &change.change else { return None };
        let moves = settings.moves.as_ref()?;
        let before = self.state.registry.moves_before(*topic, change.version);
        let numbers = moves.queues_reaching(Stage::Waiting, before);
        let mut data =
            self.state.empty_discarded_data(ObjectId::Topic(*topic), DiscardReason::Moved);
        for moved in moves.departures().filter(|it| it.has_timers) {
            let queue = moved.number_on_source;
            if numbers.contains(&queue)
                && self.check_queue_shard(QueueId { topic: *topic, queue }).is_ok()
            {
                let offsets = moved.end_offset..moved.end_offset;
                data.queues.push(DiscardedQueue { queue, offsets, delayed_and_half_messages: 0 });
            }
        }
        Some(data)
    }

    /// Moves an object's data to the trash before the home shard applies a peer's deletion.
    pub(crate) fn trash_deleted_object(&mut self, object: ObjectId, out: &mut Outbox) {
        if let (data, Some(event)) = self.deleted_data_and_trash_event(object) {
            self.put_in_trash(&data, event, out);
        }
    }

    /// [`ShardContext::begin_discard`] for a change that is durable. The trash also gets what has arrived
    /// since the change was appended.
    pub(crate) fn discard_for_change(
        &mut self,
        change: &RegistryChange,
        out: &mut Outbox,
    ) -> (&mut ShardState, DiscardPermit<'_>) {
        if let Some(data) = self.state.departing_queues(change) {
            return self.begin_discard(data, Some(change.version), None, out);
        }
        let object = match change.change {
            RegistryOp::TopicDeleted { id } => ObjectId::Topic(id),
            RegistryOp::GroupDeleted { id } => ObjectId::Group(id),
            _ => return (&mut self.state, self.metrics.discarded.permit(DiscardReason::Command)),
        };
        let (data, event) = self.deleted_data_and_trash_event(object);
        let user = match self.pending_deletions.remove(&object) {
            Some(DeletionOrigin::UserRequest(user)) => user,
            _ => None,
        };
        self.begin_discard(data, event, user, out)
    }

    fn deleted_data_and_trash_event(&self, object: ObjectId) -> (DiscardedMessages, Option<u64>) {
        let (reason, event) = match self.pending_deletions.get(&object) {
            Some(&DeletionOrigin::PeerTombstone { stamp, reason, .. }) => (
                reason,
                (reason == DiscardReason::Conflict || !skips_trash(stamp)).then_some(stamp),
            ),
            _ => (DiscardReason::Command, None),
        };
        (self.state.collect_discarded_data(object, reason, |_| true), event)
    }

    /// Notes who deletes these objects, until this shard has applied the deletions.
    pub(crate) fn expect_deletions(
        &mut self,
        objects: impl IntoIterator<Item = ObjectId>,
        origin: &DeletionOrigin,
    ) {
        self.pending_deletions.extend(objects.into_iter().map(|object| (object, origin.clone())));
        self.update_send_restrictions();
    }

    /// Ends a peer's deletion that has left its objects in place.
    pub(crate) fn end_peer_deletion(&mut self, deletion_id: u64) {
        for (object, _) in self.objects_of_peer_deletion(deletion_id) {
            self.pending_deletions.remove(&object);
        }
        self.update_send_restrictions();
    }

    /// The objects of a peer's deletion, each with its stamp.
    pub(crate) fn objects_of_peer_deletion(&self, target_id: u64) -> Vec<(ObjectId, u64)> {
        let found = self.pending_deletions.iter().filter_map(|(object, deleter)| match *deleter {
            DeletionOrigin::PeerTombstone { number: deletion_id, stamp, .. }
                if deletion_id == target_id =>
            {
                Some((*object, stamp))
            }
            _ => None,
        });
        found.collect()
    }

    /// To be called when the broker is drained or undrained, or a deletion is applied.
    pub(crate) fn update_send_restrictions(&mut self) {
        self.restricts_sends =
            self.state.registry.is_drained() || !self.pending_deletions.is_empty();
    }

    /// Rejects a send while the broker is drained, or a peer's deletion of the topic is applied.
    #[inline(always)] // Nearly every send tests only the flag.
    pub(crate) fn check_send_restrictions(
        &self,
        topic: u32,
        settings: &TopicSettings,
    ) -> RequestResult {
        if self.restricts_sends { self.check_restricted_send(topic, settings) } else { Ok(()) }
    }

    #[cold]
    fn check_restricted_send(&self, topic: u32, settings: &TopicSettings) -> RequestResult {
        if self.state.registry.is_drained() && !settings.ignores_drain() {
            let text = format!(
                "broker {} is being drained and accepts no messages; run `ringmq cluster undrain` to \
                 resume",
                self.config.broker
            );
            return Err(request_error(Status::NotWritable, text));
        }
        if let Some(DeletionOrigin::PeerTombstone { .. }) =
            self.pending_deletions.get(&ObjectId::Topic(topic))
        {
            let text = format!("topic {} was deleted on another broker", settings.name);
            return Err(request_error(Status::NotReady, text).with_retry_after_ms(20));
        }
        Ok(())
    }
}

impl ShardState {
    fn name_of(&self, object: ObjectId) -> Option<String> {
        Some(match object {
            ObjectId::Topic(id) => self.registry.topic(id)?.settings.name.clone(),
            ObjectId::Group(id) => self.registry.group(id)?.name.clone(),
        })
    }

    /// The record of a topic without its moves, from which a restore creates it again.
    pub(crate) fn topic_definition(&self, id: u32) -> Option<Vec<u8>> {
        let topic = self.registry.topic(id)?;
        let mut settings = topic.settings.clone();
        if let Some(moves) = settings.moves.as_mut().map(Arc::make_mut) {
            moves.list.clear();
            moves.arrived_by.clear();
            moves.awaited.clear();
            moves.places = moves.places.without_arrivals();
        }
        let change = RegistryOp::Topic { id, settings };
        Some(write_change(&RegistryChange::new(topic.version, topic.origin, change)))
    }

    pub(super) fn empty_discarded_data(
        &self,
        object: ObjectId,
        reason: DiscardReason,
    ) -> DiscardedMessages {
        let name = self.name_of(object).unwrap_or_default();
        DiscardedMessages { object, name, reason, queues: Vec::new(), offsets: Vec::new() }
    }

    /// Collects the message ranges and committed offsets of a topic or group, in the selected
    /// queues.
    pub(crate) fn collect_discarded_data(
        &self,
        object: ObjectId,
        reason: DiscardReason,
        is_selected: impl Fn(QueueId) -> bool,
    ) -> DiscardedMessages {
        let mut data = self.empty_discarded_data(object, reason);
        let committed =
            self.offsets.iter_after(None).map(|(group, id, it)| (group, id, it.committed));
        let popped = self.pops.iter_from((0, QueueId { topic: 0, queue: 0 }));
        let all = committed
            .chain(popped.map(|(group, id, it)| (group, id, Some(it.first_unacked_offset()))));
        data.offsets.extend(all.filter_map(|(group, id, offset)| {
            let other = match object {
                ObjectId::Topic(topic) if topic == id.topic => ObjectId::Group(group),
                ObjectId::Group(group_id) if group_id == group => ObjectId::Topic(id.topic),
                _ => return None,
            };
            let offset = offset.filter(|_| is_selected(id))?;
            Some(DiscardedCommittedOffset {
                group_or_topic_name: self.name_of(other)?,
                queue: id.queue,
                offset,
            })
        }));
        let ObjectId::Topic(topic) = object else { return data };
        let slots = self.queues.slots_of(topic).iter();
        let mut pending: BTreeMap<_, _> = slots.map(|slot| (self.queues.at(*slot).id, 0)).collect();
        self.delayed_and_half_counts(topic)
            .for_each(|(id, count)| *pending.entry(id).or_default() += count);
        for (id, pending) in pending.into_iter().filter(|(id, _)| is_selected(*id)) {
            let offsets = self.queues.get(id).map_or(0..0, |queue| queue.min_offset..queue.next);
            if pending > 0 || !offsets.is_empty() {
                data.queues.extend(self.discarded_rows(id, offsets, pending));
            }
        }
        data
    }

    /// The rows for these offsets of a queue: one for each part between its jumps. The first has the
    /// delayed and half messages, and the last ends where `offsets` end.
    fn discarded_rows(
        &self,
        id: QueueId,
        offsets: Range<u64>,
        mut pending: u64,
    ) -> Vec<DiscardedQueue> {
        let mut parts = Vec::from_iter(self.queues.jumps(id).parts(offsets.clone()));
        if parts.last().is_none_or(|last| last.end < offsets.end) {
            parts.push(offsets.end..offsets.end);
        }
        let row = |offsets| DiscardedQueue {
            queue: id.queue,
            offsets,
            delayed_and_half_messages: std::mem::take(&mut pending),
        };
        parts.into_iter().map(row).collect()
    }

    /// The queues that leave this broker by a change, with the most severe of their reasons.
    fn departing_queues(&self, change: &RegistryChange) -> Option<DiscardedMessages> {
        // A deletion without a stamp ends the merge of retries or dead letters into another broker's.
        if let (&RegistryOp::TopicDeleted { id }, 0) = (&change.change, change.origin.changed_stamp)
        {
            return Some(self.collect_discarded_data(
                ObjectId::Topic(id),
                DiscardReason::Moved,
                |_| true,
            ));
        }
        let RegistryOp::Topic { id: topic, settings } = &change.change else { return None };
        let before = self.registry.moves_before(*topic, change.version);
        let numbers = settings.moves.as_ref()?.queues_reaching(Stage::Done, before);
        if numbers.is_empty() {
            return None;
        }
        let reason_of = |number| match before.and_then(|moves| moves.move_by_queue(number)) {
            Some(known) if known.stage >= Stage::Incoming => DiscardReason::Cancelled,
            Some(known) if !known.is_cancellable() => DiscardReason::Moved,
            // This log never gave the queue away, so it is older than the cluster's metadata.
            _ => DiscardReason::Conflict,
        };
        let object = ObjectId::Topic(*topic);
        let mut data = self
            .collect_discarded_data(object, DiscardReason::Moved, |id| numbers.contains(&id.queue));
        data.reason = data.queues.iter().map(|it| reason_of(it.queue)).max().unwrap_or(data.reason);
        Some(data)
    }
}
