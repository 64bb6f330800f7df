//! Fills the [trash](crate::state::trash) and frees it.
//!
//! Invariants:
//! - a conflict may be the only copy of its messages, so only a user frees it;
//! - the rest is evicted on a disk that is nearly full: finished moves first, each kind oldest first;
//! - a moved queue counts as a conflict while its host is missing messages of it;
//! - an entry that cannot be logged pins its segments all the same, and is logged as soon as it can be.

use crate::context::ShardContext;
use crate::discard::{
    DiscardEvent, DiscardReason, DiscardedMessages, DiscardedQueue, MessagesByDiscardReason,
    ObjectId,
};
use crate::interface::{Action, Outbox};
use crate::peer::{PeerMessage, QueueId};
use crate::state::snapshot::SnapshotSlice;
use crate::state::trash::{PART_ROWS_MAX, TrashEntry, TrashKey};
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::record::RecordKind;
use std::ops::Range;
use std::sync::Arc;

/// Entries of a shard beyond which all but conflicts are freed early. Every snapshot holds them.
const ENTRIES_MAX: usize = 4096;
/// All but conflicts are freed when the free space is below this share of its minimum, just before sends fail.
const LAST_RESORT_PERCENT: u64 = 125;

impl ShardContext {
    /// Returns whether the data is in the trash.
    pub(super) fn put_in_trash(
        &mut self,
        data: &DiscardedMessages,
        event: u64,
        out: &mut Outbox,
    ) -> bool {
        let DiscardedMessages { object, reason, .. } = *data;
        let keep_ms = self.conflict_retention_ms(object, reason).unwrap_or(0);
        let is_empty = data.queues.is_empty() && (data.offsets.is_empty() || !object.is_group());
        if is_empty || !reason.goes_to_trash() || keep_ms.max(self.config.deletion_grace_ms) == 0 {
            return false;
        }
        let mut queues = data.queues.chunks(PART_ROWS_MAX);
        let mut offsets = data.offsets.chunks(PART_ROWS_MAX);
        for part in 0..queues.len().max(offsets.len()) as u32 {
            let key = TrashKey { object, deletion_or_move_stamp: event, part };
            let queues = queues.next().unwrap_or_default().to_vec();
            let offsets = offsets.next().unwrap_or_default().to_vec();
            let data =
                DiscardedMessages { object, name: data.name.clone(), reason, queues, offsets };
            if self.state.trash.get(key).is_none_or(|known| known.contents != data) {
                let pinned = self.log_range_to_pin(&data).unwrap_or_default();
                let at_ms = self.now.wall_ms;
                let has_definition = part == 0 && reason != DiscardReason::Moved;
                let definition = match object {
                    ObjectId::Topic(id) if has_definition => self.state.topic_definition(id),
                    _ => None,
                };
                let entry = TrashEntry {
                    key,
                    contents: data,
                    discarded_ms: at_ms,
                    keep_ms,
                    pinned_log_range: pinned,
                    definition,
                    is_logged: false,
                };
                self.store_trash_entry(entry, out);
            }
        }
        true
    }

    /// Reports that a queue will never have the messages with these offsets.
    pub(crate) fn report_lost(&mut self, id: QueueId, offsets: Range<u64>, out: &mut Outbox) {
        if !offsets.is_empty() {
            let lost = DiscardedQueue { queue: id.queue, offsets, delayed_and_half_messages: 0 };
            self.store_loss(id.topic, lost, out);
        }
    }

    /// Reports that a queue is missing delayed or committed messages, unless it has a report. Nobody
    /// knows their number, so they count as one.
    pub(crate) fn report_lost_without_offsets(&mut self, id: QueueId, end: u64, out: &mut Outbox) {
        let is_report = |it: &TrashEntry| {
            (it.contents.reason, it.key.object, it.key.part)
                == (DiscardReason::Lost, ObjectId::Topic(id.topic), id.queue)
        };
        if !self.state.trash.iter_after(None).any(is_report) {
            let lost =
                DiscardedQueue { queue: id.queue, offsets: end..end, delayed_and_half_messages: 1 };
            self.store_loss(id.topic, lost, out);
        }
    }

    fn store_loss(&mut self, topic: u32, lost: DiscardedQueue, out: &mut Outbox) {
        let (object, reason) = (ObjectId::Topic(topic), DiscardReason::Lost);
        let key = TrashKey { object, deletion_or_move_stamp: lost.offsets.start, part: lost.queue };
        let mut data = self.state.empty_discarded_data(object, reason);
        data.queues.push(lost);
        self.metrics.discarded.permit(reason).count_discarded(data.message_count());
        let entry = TrashEntry {
            key,
            contents: data.clone(),
            discarded_ms: self.now.wall_ms,
            keep_ms: self.conflict_retention_ms(object, reason).unwrap_or(0),
            pinned_log_range: 0..0,
            definition: None,
            is_logged: false,
        };
        self.store_trash_entry(entry, out);
        let action = "missing after a restore, and skipped";
        out.actions.push(Action::Discarded(Box::new(DiscardEvent { data, action, user: None })));
    }

    /// The reason that counts for an entry at this moment.
    pub(crate) fn trash_reason(&self, entry: &TrashEntry) -> DiscardReason {
        let DiscardedMessages { object, reason, queues, .. } = &entry.contents;
        let (ObjectId::Topic(topic), DiscardReason::Moved) = (*object, *reason) else {
            return *reason;
        };
        let departures =
            self.state.registry.moves(topic).into_iter().flat_map(|it| it.departures());
        let mut incomplete = departures.filter(|it| it.is_incomplete());
        match incomplete.any(|it| queues.iter().any(|own| own.queue == it.number_on_source)) {
            true => DiscardReason::Conflict,
            false => DiscardReason::Moved,
        }
    }

    /// When an entry is freed, ms since epoch; `i64::MAX`: never.
    pub(crate) fn trash_deadline_ms(&self, entry: &TrashEntry) -> i64 {
        if self.trash_reason(entry) == DiscardReason::Conflict {
            return i64::MAX;
        }
        entry.discarded_ms.saturating_add_unsigned(entry.keep_ms.max(self.config.deletion_grace_ms))
    }

    /// How long the trash keeps a conflict, or the report of a loss: that lasts as long as its topic
    /// would have kept the messages.
    fn conflict_retention_ms(&self, object: ObjectId, reason: DiscardReason) -> Option<u64> {
        let id = match (object, reason) {
            (ObjectId::Topic(_), DiscardReason::Conflict) => return Some(u64::MAX),
            (ObjectId::Topic(id), DiscardReason::Lost) => id,
            _ => return None,
        };
        let settings = &self.state.registry.topic(id)?.settings;
        let limit =
            [settings.retention_ms, self.config.retention_ms].into_iter().find(|ms| *ms > 0);
        Some(limit.filter(|_| !settings.latest_per_key).unwrap_or(u64::MAX))
    }

    /// The log range from the first segment with any of these messages to the last.
    pub(crate) fn log_range_to_pin(&self, data: &DiscardedMessages) -> Option<Range<u64>> {
        let ObjectId::Topic(topic) = data.object else { return None };
        // A row without messages stands for the delayed ones that a move has handed over.
        let mut first_rows = data.queues.chunk_by(|a, b| a.queue == b.queue).map(|rows| &rows[0]);
        if first_rows.any(|it| it.delayed_and_half_messages > 0 || it.offsets.is_empty()) {
            // No table says where the delayed messages of one topic are.
            return Some(self.log.start_position()..self.log.appended());
        }
        let segments = data.queues.iter().flat_map(|discarded| {
            let queue = self.state.queues.get(QueueId { topic, queue: discarded.queue });
            let parts = queue.into_iter().flat_map(|queue| queue.offset_ranges());
            parts.filter(|(_, first, end)| {
                *first < discarded.offsets.end && *end > discarded.offsets.start
            })
        });
        segments
            .filter_map(|(number, ..)| self.log.segment_by_number(number))
            .map(|segment| segment.base..segment.end())
            .reduce(|all, one| all.start.min(one.start)..all.end.max(one.end))
    }

    fn store_trash_entry(&mut self, mut entry: TrashEntry, out: &mut Outbox) {
        if self.check_can_write().is_ok() {
            let mut slice = SnapshotSlice::trash();
            slice.add_trash(&entry);
            self.log.append_state(RecordKind::Snapshot, slice.payload(), true, self.now, out);
            entry.is_logged = true;
        }
        self.state.trash.insert(entry);
    }

    fn free_trash_entry(
        &mut self,
        key: TrashKey,
        action: &'static str,
        user: Option<Arc<str>>,
        out: &mut Outbox,
    ) {
        let Some(TrashEntry { contents: data, is_logged, .. }) = self.state.trash.remove(key)
        else {
            return;
        };
        // The reserve of a full log is for the next snapshot, which leaves the entry out.
        if is_logged && self.check_can_write().is_ok() {
            self.log.append_state(
                RecordKind::Snapshot,
                SnapshotSlice::freed_trash(key).payload(),
                true,
                self.now,
                out,
            );
        }
        out.actions.push(Action::Discarded(Box::new(DiscardEvent { data, action, user })));
    }

    /// Frees the chosen entries for a user. Returns the number of their messages.
    pub(crate) fn empty_trash(
        &mut self,
        is_chosen: impl Fn(&TrashEntry) -> bool,
        user: Option<&Arc<str>>,
        out: &mut Outbox,
    ) -> u64 {
        let chosen = self.state.trash.iter_after(None).filter(|entry| is_chosen(entry));
        let chosen: Vec<_> =
            chosen.map(|entry| (entry.key, entry.contents.message_count())).collect();
        for (key, _) in &chosen {
            self.free_trash_entry(*key, "removed from the trash on request", user.cloned(), out);
        }
        chosen.iter().map(|(_, messages)| *messages).fold(0, u64::saturating_add)
    }

    /// Frees the trash entries that have expired or must be evicted, once per retention pass.
    pub(crate) fn expire_trash(&mut self, wall_ms: i64, out: &mut Outbox) {
        let appended = self.log.appended();
        // A broker that has missed changes may not know that it has the only copy of a moved queue.
        let is_current = |it: &TrashEntry| match (it.contents.object, it.contents.reason) {
            (ObjectId::Topic(_), DiscardReason::Moved) => self.may_apply_retention(),
            _ => true,
        };
        let all = self.state.trash.iter_after(None);
        let due = all.filter(|it| self.trash_deadline_ms(it) <= wall_ms && is_current(it));
        for key in due.map(|entry| entry.key).collect::<Vec<_>>() {
            self.free_trash_entry(key, "expired in the trash", None, out);
        }
        for key in self.trash_to_evict() {
            self.free_trash_entry(key, "removed from the trash for lack of space", None, out);
        }
        let unlogged = self.state.trash.iter_after(None).filter(|it| !it.is_logged);
        for entry in Vec::from_iter(unlogged.filter(|_| self.check_can_write().is_ok()).cloned()) {
            self.store_trash_entry(entry, out);
        }
        for queue in self.losses_unknown_to_sources() {
            self.send_to_shard(HOME_SHARD, PeerMessage::QueueIncomplete(queue), out);
        }
        if self.log.appended() != appended {
            self.log.group_commit(self.now, out);
        }
    }

    /// The moved queues that have lost messages, and whose places do not say so yet.
    fn losses_unknown_to_sources(&self) -> Vec<QueueId> {
        let all = self.state.trash.iter_after(None);
        let lost = all.filter(|it| it.contents.reason == DiscardReason::Lost).filter_map(|it| {
            let ObjectId::Topic(topic) = it.key.object else { return None };
            let arrival = self.state.registry.moves(topic)?.arrival_of(it.key.part)?;
            (!arrival.is_incomplete()).then_some(QueueId { topic, queue: it.key.part })
        });
        lost.collect()
    }

    /// Selects the trash entries to evict. They share segments, so freeing one may gain nothing.
    /// Under pressure a pass evicts the older half of the least severe reason, and as a last resort
    /// all entries but conflicts.
    fn trash_to_evict(&self) -> Vec<TrashKey> {
        let all = || self.state.trash.iter_after(None);
        let excess = all().count().saturating_sub(ENTRIES_MAX);
        let host = &self.metrics.host;
        let is_full = self.is_low_on_space()
            || host.disk_free / LAST_RESORT_PERCENT < host.disk_reserve / 100;
        let is_pressed = is_full || self.is_any_replica_low_on_disk();
        let is_evictable = |entry: &&TrashEntry| match self.trash_reason(entry) {
            DiscardReason::Conflict => false,
            _ => excess > 0 || is_pressed && !entry.pinned_log_range.is_empty(),
        };
        let mut order: Vec<_> = all()
            .filter(is_evictable)
            .map(|it| (self.trash_reason(it), it.discarded_ms, it.key))
            .collect();
        order.sort_unstable();
        let least_severe = order.chunk_by(|a, b| a.0 == b.0).next().map_or(0, <[_]>::len);
        if !is_full {
            order.truncate(if is_pressed { excess.max(least_severe.div_ceil(2)) } else { excess });
        }
        order.into_iter().map(|(.., key)| key).collect()
    }

    /// The number of messages in the trash, by reason.
    pub(crate) fn trash_counts(&self) -> MessagesByDiscardReason {
        let mut counts = MessagesByDiscardReason::default();
        for entry in self.state.trash.iter_after(None) {
            let count = &mut counts.0[self.trash_reason(entry) as usize];
            *count = count.saturating_add(entry.contents.message_count());
        }
        counts
    }
}
