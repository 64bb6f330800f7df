//! Applies replicated records to the tables from which a slave serves reads.

use super::ReadOnlyShard;
use crate::discard::DiscardPermit;
use crate::format::WRITTEN_BY_NEWER_VERSION;
use crate::hole::PunchedSegmentHoles;
use crate::index::IndexEntry;
use crate::log::Segment;
use crate::peer::{QueueId, RegistryOp};
use crate::position::{LogPosition, QueueOffset};
use crate::state::snapshot::{self, SnapshotItem};
use crate::state::{RecordReplayContext, records as state};
use ringmq_schema::record::{
    self, FLAG_DELAYED, RecordKind, RecordRef, UNIT_HEADER_BYTES, UnitHeader,
};
use std::collections::{BTreeMap, BTreeSet};

impl ReadOnlyShard {
    /// Applies the records of a unit that was verified and is durable here and on all replicas.
    /// After it the log continues at `next`. Returns the holes that the master has punched.
    pub(crate) fn apply_unit(
        &mut self,
        segment: Segment,
        unit: &[u8],
        next: LogPosition,
    ) -> Vec<PunchedSegmentHoles> {
        let mut at = UNIT_HEADER_BYTES;
        let mut holes = Vec::new();
        let (position, epoch) = UnitHeader::read(unit)
            .map_or((u64::MAX, 0), |header| (header.position.get(), header.epoch.get()));
        if position == 0 {
            (self.applies_state_records, self.are_tables_complete) = (true, true);
            self.standby.begin_at_start_of_log();
        }
        self.standby.add_segment(segment);
        self.shard.cx.log.begin_replicated_unit(segment);
        while at < unit.len()
            && let Ok((after, found)) = record::read_at(unit, at)
        {
            if let Some(found) = found {
                self.standby.apply(&found);
                self.apply_record(segment, &found, &mut holes);
            }
            at = after;
        }
        self.shard.cx.log.finish_replicated_unit(next, epoch);
        holes
    }

    fn apply_record(
        &mut self,
        segment: Segment,
        found: &RecordRef<'_>,
        holes: &mut Vec<PunchedSegmentHoles>,
    ) {
        let header = found.header;
        let kind = RecordKind::from_code(header.prefix.kind);
        if kind == Some(RecordKind::Message) {
            return self.apply_message(segment, found);
        }
        let cx = &mut self.shard.cx;
        cx.log.index_replicated(None, found);
        let Some(kind) = kind else {
            self.invalid_record_reason = Some(WRITTEN_BY_NEWER_VERSION);
            return;
        };
        let queue = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        match kind {
            RecordKind::Snapshot => self.apply_snapshot_slice(found.payload),
            RecordKind::Epoch | RecordKind::Half | RecordKind::TransactionEnd => {}
            _ if !self.applies_state_records => {}
            RecordKind::Timer if header.offset.get() == 0 => {
                cx.state.delayed.increment(queue, header.store_ms.get(), header.deliver_ms.get());
            }
            RecordKind::Timer => {}
            RecordKind::TimerEnd => {
                let ended = state::read_timer_recall(found.payload);
                ended.into_iter().for_each(|(_, queue)| cx.state.delayed.decrement(queue));
            }
            kind => self.apply_state_record(kind, found, holes),
        }
    }

    fn apply_message(&mut self, segment: Segment, found: &RecordRef<'_>) {
        let cx = &mut self.shard.cx;
        let header = found.header;
        let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        let slot = match cx.state.queues.slot(id) {
            Some(slot) => slot,
            // It was appended before the deletion of its topic took effect.
            None if self.are_tables_complete && cx.state.registry.is_deleted(id.topic) => {
                cx.log.index_replicated(None, found);
                return;
            }
            None => cx.state.queues.slot_or_new(id),
        };
        let put = cx.log.index_replicated(Some(slot), found);
        if header.flags.get() & (FLAG_DELAYED | record::FLAG_MOVED) == FLAG_DELAYED {
            cx.state.delayed.decrement(id);
        }
        let queue = cx.state.queues.at_mut(slot);
        let offset = QueueOffset(header.offset.get());
        if queue.next == 0 && queue.memory_chunks.is_empty() && queue.indexed_ranges.is_empty() {
            queue.begin_at(offset);
        }
        if offset < queue.next_offset() {
            self.invalid_record_reason = Some("its queue offset was given before");
            return;
        }
        // The skipped messages were in a hole.
        queue.skip_lost_offsets_to(offset);
        let entry = IndexEntry {
            place_in_segment: put.place_in_segment,
            log_order_row: put.log_order_row,
            bytes: header.prefix.length.get(),
            tag_hash: header.tag_hash.get(),
            max_store_ms: header.store_ms.get(),
        };
        if queue.push(segment.number, entry) {
            cx.sealing.note_queue_in_segment(segment.number, slot);
        }
        queue.visible_end = queue.next;
        cx.woken_waiters.append(&mut queue.waiters);
    }

    /// Applies a slice of a snapshot. The tables of a new replica begin with one. Later slices may
    /// bring topics and groups that this shard was missing at the master.
    fn apply_snapshot_slice(&mut self, payload: &[u8]) {
        let ReadOnlyShard {
            shard,
            applies_state_records: has_state,
            are_tables_complete: is_complete,
            invalid_record_reason: fault,
            ..
        } = self;
        let state = &mut shard.cx.state;
        let was_complete = *is_complete;
        let read = snapshot::read_slice(payload, |item| {
            let is_needed = match &item {
                SnapshotItem::Begin { .. } => {
                    *has_state = true;
                    return;
                }
                SnapshotItem::End { .. } => {
                    *is_complete = *has_state;
                    return;
                }
                SnapshotItem::Registry { .. }
                | SnapshotItem::Change(_)
                | SnapshotItem::Jump(..)
                | SnapshotItem::Trashed(_)
                | SnapshotItem::TrashFreed(_) => true,
                SnapshotItem::TimerRecalled(_)
                | SnapshotItem::TimersFiredThrough(_)
                | SnapshotItem::TimersRelocated(..)
                | SnapshotItem::Straggler(..) => false,
                SnapshotItem::OpenTransaction(..)
                | SnapshotItem::Resolved(..)
                | SnapshotItem::Producer(..)
                | SnapshotItem::CompactedKey(..) => false,
                _ => !was_complete,
            };
            if is_needed && *has_state {
                state.restore(item);
            }
        });
        if read.is_none() {
            *fault = Some(WRITTEN_BY_NEWER_VERSION);
        }
        if *is_complete && !was_complete {
            let topics = state.queues.topics();
            let gone = topics.filter(|topic| state.registry.is_deleted(*topic));
            for topic in gone.collect::<BTreeSet<u32>>() {
                shard
                    .cx
                    .woken_waiters
                    .extend(state.forget_topic(topic, &mut DiscardPermit::for_replay()));
            }
            let slots = 0..state.queues.slot_count();
            slots.for_each(|slot| state.queues.at_mut(slot).advance_min_to_first_record());
            let holes: Vec<PunchedSegmentHoles> = state.holes.iter().cloned().collect();
            holes.iter().for_each(|hole| self.expire_messages_in_hole(hole));
        }
    }

    fn apply_state_record(
        &mut self,
        kind: RecordKind,
        found: &RecordRef<'_>,
        holes: &mut Vec<PunchedSegmentHoles>,
    ) {
        let cx = &mut self.shard.cx;
        // Wake the requests that wait on the affected queues.
        let changed: Vec<u32> = match kind {
            RecordKind::Owner => {
                let owner = state::read_owner(found.payload);
                owner.and_then(|owner| cx.state.queues.slot(owner.queue)).into_iter().collect()
            }
            RecordKind::Topic => {
                match state::read_change(found.payload).map(|change| change.change) {
                    Some(RegistryOp::Topic { id, .. } | RegistryOp::TopicDeleted { id }) => {
                        cx.state.queues.slots_of(id).to_vec()
                    }
                    _ => Vec::new(),
                }
            }
            _ => Vec::new(),
        };
        for slot in changed {
            cx.woken_waiters.append(&mut cx.state.queues.at_mut(slot).waiters);
        }
        let segments = &BTreeMap::new();
        let is_corrupt = !self.corrupt_ranges.is_empty();
        if let Err(fault) = cx.state.apply(
            kind,
            found,
            RecordReplayContext { segment_ends_by_base: segments, log_has_corruption: is_corrupt },
        ) {
            self.invalid_record_reason = Some(fault);
        }
        if kind == RecordKind::Hole
            && let Some(hole) = PunchedSegmentHoles::decode(found.payload)
        {
            self.expire_messages_in_hole(&hole);
            holes.push(hole);
        }
    }

    /// Expires the messages in a hole that is about to be punched.
    fn expire_messages_in_hole(&mut self, hole: &PunchedSegmentHoles) {
        let cx = &mut self.shard.cx;
        if let Some(segment) = cx.log.segment_of(hole.base) {
            hole.expired_topics.iter().for_each(|topic| {
                cx.state.expire_through(*topic, segment.number, &mut DiscardPermit::for_replay());
            });
        }
        let holes = &cx.state.holes;
        self.corrupt_ranges.retain(|range| !holes.covers(range.from, range.to));
    }
}
