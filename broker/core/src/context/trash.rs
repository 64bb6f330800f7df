//! Fills the [trash](crate::state::trash) and frees it.
//!
//! Invariants:
//! - the trash gives way on a disk that is nearly full: finished moves first and conflicts last,
//!   each oldest first. So it never keeps a broker from accepting messages;
//! - an entry that cannot be logged pins its segments all the same, and is logged as soon as it can be.

use crate::context::Context;
use crate::discard::{DiscardEvent, Discarded, ObjectId, Reason, ReasonCounts};
use crate::format::Format;
use crate::peer::QueueId;
use crate::seam::{Action, Memory, Outbox};
use crate::state::snapshot::Slice;
use crate::state::trash::{PART_ROWS_MAX, TrashEntry, TrashKey};
use ringmq_schema::record::Kind;
use std::ops::Range;
use std::sync::Arc;

/// Entries of a shard beyond which all but conflicts are freed early. Every snapshot holds them.
const ENTRIES_MAX: usize = 4096;
/// Conflicts are freed when the free space is below this share of its minimum, just before sends fail.
const LAST_RESORT_PERCENT: u64 = 125;

impl<M: Memory> Context<M> {
    /// Returns whether the data is in the trash.
    pub(super) fn put_in_trash(
        &mut self,
        what: &Discarded,
        event: u64,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        let Discarded { object, reason, .. } = *what;
        let keep_ms = self.conflict_ms(what).unwrap_or(0);
        let is_empty = what.queues.is_empty() && (what.offsets.is_empty() || !object.is_group());
        if is_empty || !reason.is_trashed() || keep_ms.max(self.config.deletion_grace_ms) == 0 {
            return false;
        }
        let mut queues = what.queues.chunks(PART_ROWS_MAX);
        let mut offsets = what.offsets.chunks(PART_ROWS_MAX);
        for part in 0..queues.len().max(offsets.len()) as u32 {
            let key = TrashKey { object, event, part };
            let queues = queues.next().unwrap_or_default().to_vec();
            let offsets = offsets.next().unwrap_or_default().to_vec();
            let what = Discarded { object, name: what.name.clone(), reason, queues, offsets };
            if self.state.trash.get(key).is_none_or(|known| known.what != what) {
                let pinned = self.segments_of(&what).unwrap_or_default();
                let at_ms = self.now.wall_ms;
                let entry = TrashEntry { key, what, at_ms, keep_ms, pinned, is_logged: false };
                self.store_entry(entry, out);
            }
        }
        true
    }

    /// A conflict is kept for as long as its topic would have kept the messages.
    fn conflict_ms(&self, what: &Discarded) -> Option<u64> {
        let (ObjectId::Topic(id), Reason::Conflict) = (what.object, what.reason) else {
            return None;
        };
        let settings = &self.state.registry.topic(id)?.settings;
        let limit =
            [settings.retention_ms, self.config.retention_ms].into_iter().find(|ms| *ms > 0);
        Some(limit.filter(|_| !settings.latest_per_key).unwrap_or(u64::MAX))
    }

    /// From the first segment with any of these messages to the last.
    fn segments_of(&self, what: &Discarded) -> Option<Range<u64>> {
        let ObjectId::Topic(topic) = what.object else { return None };
        if what.queues.iter().any(|queue| queue.pending > 0) {
            // No table says where the delayed messages of one topic are.
            return Some(self.log.first()..self.log.appended());
        }
        let segments = what.queues.iter().flat_map(|of| {
            let queue = self.state.queues.get(QueueId { topic, queue: of.queue });
            let parts = queue.into_iter().flat_map(|queue| queue.parts());
            parts.filter(|(_, first, end)| *first < of.offsets.end && *end > of.offsets.start)
        });
        segments
            .filter_map(|(number, ..)| self.log.segment_numbered(number))
            .map(|segment| segment.base..segment.end())
            .reduce(|all, one| all.start.min(one.start)..all.end.max(one.end))
    }

    fn can_log_trash(&self) -> bool {
        self.may_write(Format::METADATA) && self.check_writing().is_ok()
    }

    fn store_entry(&mut self, mut entry: TrashEntry, out: &mut Outbox<M::Block>) {
        if self.can_log_trash() {
            self.raise_format(Format::METADATA, out);
            let mut slice = Slice::trash();
            slice.add_trash(&entry);
            self.log.append_state(Kind::Snapshot, slice.payload(), true, self.now, out);
            entry.is_logged = true;
        }
        self.state.trash.insert(entry);
    }

    fn free_entry(
        &mut self,
        key: TrashKey,
        action: &'static str,
        user: Option<Arc<str>>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(TrashEntry { what, is_logged, .. }) = self.state.trash.remove(key) else { return };
        // The reserve of a full log is for the next snapshot, which leaves the entry out.
        if is_logged && self.check_writing().is_ok() {
            self.log.append_state(Kind::Snapshot, Slice::freed(key).payload(), true, self.now, out);
        }
        out.actions.push(Action::Discarded(Box::new(DiscardEvent { what, action, user })));
    }

    /// Frees the chosen entries for a user. Returns the number of their messages.
    pub(crate) fn empty_trash(
        &mut self,
        is_chosen: impl Fn(&TrashEntry) -> bool,
        user: Option<&Arc<str>>,
        out: &mut Outbox<M::Block>,
    ) -> u64 {
        let chosen = self.state.trash.after(None).filter(|entry| is_chosen(entry));
        let chosen: Vec<_> = chosen.map(|entry| (entry.key, entry.what.messages())).collect();
        for (key, _) in &chosen {
            self.free_entry(*key, "removed from the trash on request", user.cloned(), out);
        }
        chosen.iter().map(|(_, messages)| *messages).fold(0, u64::saturating_add)
    }

    /// Frees the entries that are due or must give way, once in a round of retention.
    pub(crate) fn step_trash(&mut self, day_ms: i64, out: &mut Outbox<M::Block>) {
        let appended = self.log.appended();
        let grace_ms = self.config.deletion_grace_ms;
        let due = self.state.trash.after(None).filter(|it| it.deadline_ms(grace_ms) <= day_ms);
        for key in due.map(|entry| entry.key).collect::<Vec<_>>() {
            self.free_entry(key, "expired in the trash", None, out);
        }
        for key in self.evicted() {
            self.free_entry(key, "removed from the trash for lack of space", None, out);
        }
        let unlogged = self.state.trash.after(None).filter(|it| !it.is_logged);
        for entry in unlogged.take_while(|_| self.can_log_trash()).cloned().collect::<Vec<_>>() {
            self.store_entry(entry, out);
        }
        if self.log.appended() != appended {
            self.log.pump(self.now, out);
        }
    }

    /// Entries share segments, so freeing one may gain nothing. Under pressure a round takes the
    /// older half of the least grave reason, and as a last resort all entries.
    fn evicted(&self) -> Vec<TrashKey> {
        let all = || self.state.trash.after(None);
        let excess = all().count().saturating_sub(ENTRIES_MAX);
        let host = &self.figures.host;
        let is_full = self.is_short_of_room()
            || host.disk_free / LAST_RESORT_PERCENT < host.disk_reserve / 100;
        let is_pressed = is_full || self.is_under_pressure();
        let helps = |entry: &&TrashEntry| match entry.what.reason {
            Reason::Conflict => is_full,
            _ => excess > 0 || is_pressed && !entry.pinned.is_empty(),
        };
        let mut order: Vec<_> =
            all().filter(helps).map(|it| (it.what.reason, it.at_ms, it.key)).collect();
        order.sort_unstable();
        let least = order.chunk_by(|a, b| a.0 == b.0).next().map_or(0, <[_]>::len);
        if !is_full {
            order.truncate(if is_pressed { excess.max(least.div_ceil(2)) } else { excess });
        }
        order.into_iter().map(|(.., key)| key).collect()
    }

    /// The messages in the trash.
    pub(crate) fn trashed(&self) -> ReasonCounts {
        let mut counts = ReasonCounts::default();
        for TrashEntry { what, .. } in self.state.trash.after(None) {
            let count = &mut counts.0[what.reason as usize];
            *count = count.saturating_add(what.messages());
        }
        counts
    }
}
