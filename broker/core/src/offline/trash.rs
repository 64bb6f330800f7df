//! Finds the trash of a shard in its log, and the records that belong to it.

use crate::discard::{DiscardReason, ObjectId};
use crate::state::records::{read_rollback_or_give_up, read_timer_recall};
use crate::state::snapshot::{self, SnapshotItem};
use crate::state::timer_key::TimerKey;
use crate::state::timer_marks::TimerDeliveryMarks;
use crate::state::tombstones::skips_trash;
use crate::state::trash::{TrashEntry, TrashKey};
use ringmq_schema::record::{
    FLAG_DELAYED, FLAG_MOVED, FLAG_TRANSACTION, RecordHeader, RecordKind, RecordRef,
};
use std::collections::{BTreeMap, BTreeSet};

/// Rebuilds a shard's trash from all records of its log, in order.
#[derive(Debug, Default)]
pub struct TrashScan {
    entries: BTreeMap<TrashKey, TrashEntry>,
    /// The entries that were written since the last snapshot began.
    written_since_snapshot: BTreeSet<TrashKey>,
    /// Positions of delayed and half messages that are still pending, by the position that
    /// identifies them.
    delayed_and_half_positions: BTreeMap<u64, u64>,
    /// The delivery marks of the snapshot that is being read.
    marks: TimerDeliveryMarks,
    /// By the position of its end: where each snapshot begins, and its delivery marks.
    marks_by_snapshot_end: BTreeMap<u64, (u64, TimerDeliveryMarks)>,
}

impl TrashScan {
    /// Processes the next record.
    pub fn add_record(&mut self, record: &RecordRef<'_>) {
        let header = record.header;
        let flags = header.flags.get();
        let ended = match RecordKind::from_code(header.prefix.kind) {
            Some(RecordKind::Snapshot) => {
                // A slice that does not parse is ignored here. Recovery rejects it.
                let apply = |item| self.apply_snapshot_item(item, header.position.get());
                let _ = snapshot::read_slice(record.payload, apply);
                None
            }
            Some(kind @ (RecordKind::Timer | RecordKind::Half)) => {
                let own = identifying_position(record);
                self.delayed_and_half_positions.insert(own, header.position.get());
                let committed = (flags & FLAG_TRANSACTION != 0).then(|| header.producer_id.get());
                committed
                    .or(header.offset.get().checked_sub(1))
                    .filter(|ended| kind == RecordKind::Timer && *ended != own)
            }
            Some(RecordKind::TimerEnd) => {
                read_timer_recall(record.payload).map(|(key, _)| key.first_position)
            }
            Some(RecordKind::TransactionEnd) => read_rollback_or_give_up(record.payload)
                .and_then(|(first, is_given_up)| (!is_given_up).then_some(first)),
            Some(RecordKind::Message) if flags & FLAG_MOVED == 0 => {
                (flags & (FLAG_DELAYED | FLAG_TRANSACTION) != 0).then(|| header.producer_id.get())
            }
            _ => None,
        };
        if let Some(position) = ended {
            self.delayed_and_half_positions.remove(&position);
        }
    }

    fn apply_snapshot_item(&mut self, item: SnapshotItem, position: u64) {
        match item {
            SnapshotItem::Begin { .. } => {
                self.written_since_snapshot.clear();
                self.marks = TimerDeliveryMarks::default();
            }
            SnapshotItem::End { begin } => {
                // The record that freed an entry may lie in a hole.
                self.entries.retain(|key, _| self.written_since_snapshot.contains(key));
                let marks = std::mem::take(&mut self.marks);
                self.marks_by_snapshot_end.insert(position, (begin, marks));
            }
            SnapshotItem::TimersFiredThrough(key) => self.marks.restore_fired(key),
            SnapshotItem::Straggler(key, bytes) => self.marks.restore_straggler(key, bytes),
            SnapshotItem::Trashed(entry) => {
                self.written_since_snapshot.insert(entry.key);
                self.entries.insert(entry.key, entry);
            }
            // The record of the recall may lie in a hole.
            SnapshotItem::TimerRecalled(key) => {
                self.delayed_and_half_positions.remove(&key.first_position);
            }
            SnapshotItem::TrashFreed(key) => _ = self.entries.remove(&key),
            _ => {}
        }
    }

    /// The trash at the end of the log.
    pub fn entries(&self) -> impl Iterator<Item = &TrashEntry> {
        self.entries.values()
    }

    /// Whether a delayed or half message is pending at the end of the log.
    pub(crate) fn is_pending(&self, record: &RecordRef<'_>) -> bool {
        self.delayed_and_half_positions.get(&identifying_position(record))
            == Some(&record.header.position.get())
            && !self.is_finished_before_trash(record.header)
    }

    /// Whether the last snapshot before a timer went to the trash shows it as finished. The record
    /// of a delivery may lie in a hole, but no hole is punched in that snapshot or after it. Later
    /// marks prove nothing, because they pass over the timers in the trash.
    fn is_finished_before_trash(&self, header: &RecordHeader) -> bool {
        if header.prefix.kind != RecordKind::Timer as u8 {
            return false;
        }
        let object = ObjectId::Topic(header.topic.get());
        let first = TrashKey { object, deletion_or_move_stamp: 0, part: 0 };
        let keeps_timers = |entry: &&TrashEntry| {
            let row = entry.contents.queues.iter().find(|it| it.queue == header.queue.get());
            entry.contents.reason != DiscardReason::Lost
                && row.is_some_and(|it| it.delayed_and_half_messages > 0 || it.offsets.is_empty())
        };
        let own =
            self.entries.range(first..).map(|it| it.1).take_while(|it| it.key.object == object);
        // Such an entry pins the whole log up to the end that it had at that time.
        let trashed_at = own.filter(keeps_timers).map(|it| it.pinned_log_range.end).min();
        let snapshot = trashed_at.and_then(|at| self.marks_by_snapshot_end.range(..at).next_back());
        snapshot.is_some_and(|(_, (begin, marks))| {
            header.position.get() < *begin && !marks.is_pending(0, TimerKey::of_record(header))
        })
    }

    /// Whether a record is one of the messages of an entry.
    pub fn entry_contains(&self, entry: &TrashEntry, record: &RecordRef<'_>) -> bool {
        let header = record.header;
        if entry.contents.object != ObjectId::Topic(header.topic.get())
            || entry.contents.reason == DiscardReason::Lost
        {
            return false;
        }
        let mut rows = entry.contents.queues.iter().filter(|it| it.queue == header.queue.get());
        let offset = header.offset.get();
        // The queue accepted messages until the conflict was durable. A topic that survives a deletion
        // still has its later ones, and its conflict has the stamp of a deletion without a trash.
        let is_open = entry.contents.reason == DiscardReason::Conflict
            && !skips_trash(entry.key.deletion_or_move_stamp);
        rows.any(|queue| match RecordKind::from_code(header.prefix.kind) {
            Some(RecordKind::Message) if is_open => offset >= queue.offsets.start,
            Some(RecordKind::Message) => queue.offsets.contains(&offset),
            Some(RecordKind::Timer | RecordKind::Half) if queue.delayed_and_half_messages > 0 => {
                self.is_pending(record)
            }
            _ => false,
        })
    }
}

/// The position that identifies a pending message. It is the first position of its record.
fn identifying_position(record: &RecordRef<'_>) -> u64 {
    let header = record.header;
    if header.prefix.kind == RecordKind::Half as u8 {
        return header.offset.get().checked_sub(1).unwrap_or(header.position.get());
    }
    header.first_timer_position()
}
