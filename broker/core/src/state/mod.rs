//! The in-memory tables of a shard, derived from its log.
//!
//! Invariants:
//! - records change the tables only through [`ShardState::apply`] and its sibling methods, both
//!   during replay and while the shard serves;
//! - replay from the beginning of a snapshot gives the same tables, whatever part of a change the
//!   snapshot already contains.

pub(crate) mod accounts;
pub(crate) mod compacted;
pub(crate) mod delayed;
mod filter_cursors;
pub(crate) mod functions;
pub(crate) mod group_filters;
pub(crate) mod group_starts;
pub(crate) mod import_progress;
pub(crate) mod in_flight;
mod incomplete_indexes;
mod moved_queues;
mod offset_maps;
pub(crate) mod offsets;
pub(crate) mod pop_ops;
pub(crate) mod quota_usage;
pub(crate) mod records;
pub(crate) mod registry;
pub(crate) mod removals;
pub(crate) mod replay;
pub(crate) mod sealing;
pub(crate) mod segment_topics;
pub(crate) mod sequences;
mod settings;
pub(crate) mod skipped;
pub(crate) mod snapshot;
pub(crate) mod splits;
pub(crate) mod standby;
pub(crate) mod start_offsets;
pub(crate) mod timer_key;
pub(crate) mod timer_marks;
pub(crate) mod tombstones;
pub(crate) mod transactions;
pub(crate) mod trash;

use crate::clock_jumps::{ClockJump, ClockJumpHistory};
use crate::discard::DiscardPermit;
use crate::format::WRITTEN_BY_NEWER_VERSION;
use crate::hole::{PunchedLogHoles, PunchedSegmentHoles};
use crate::peer::{GroupStartTime, QueueId, RegistryChange, RegistryOp};
use crate::queue::{ConsumerWaiter, QueueTable};
use crate::reader::ByteReader;
use crate::state::compacted::{CompactionIndex, LatestRecordOfKey, compaction_key};
use crate::state::delayed::DelayedMessageCounts;
use crate::state::in_flight::PopTable;
use crate::state::offsets::ConsumerOffsets;
use crate::state::records::{CommittedOffset, StartOffsetEntry};
use crate::state::registry::{MetadataRegistry, RegisteredTopic};
use crate::state::removals::{MessageRemoval, RemovalTable};
use crate::state::segment_topics::SegmentRetentionTable;
use crate::state::sequences::{ProducerSequences, StoredBatch};
use crate::state::snapshot::{LogLoss, SnapshotItem};
use crate::state::start_offsets::GroupStartOffsets;
use crate::state::timer_key::TimerKey;
use crate::state::timer_marks::TimerDeliveryMarks;
use crate::state::transactions::{
    HalfMessage, ResolvedTransaction, TransactionOutcome, TransactionTable,
};
use crate::state::trash::Trash;
use ringmq_schema::record::FLAG_MOVED;
use ringmq_schema::record::{FLAG_DELAYED, FLAG_REAPPENDED, FLAG_TRANSACTION, NO_OFFSET};
use ringmq_schema::record::{RecordHeader, RecordKind, RecordRef};
use std::collections::{BTreeMap, BTreeSet};

/// All tables that a shard rebuilds by replaying its log.
#[derive(Debug)]
pub(crate) struct ShardState {
    pub(crate) queues: QueueTable,
    /// Topics and groups.
    pub(crate) registry: MetadataRegistry,
    pub(crate) offsets: ConsumerOffsets,
    /// Start offsets of consumer groups.
    pub(crate) start_offsets: GroupStartOffsets,
    /// Messages that groups have popped.
    pub(crate) pops: PopTable,
    /// Purged messages and handled dead letters.
    pub(crate) removals: RemovalTable,
    /// Which delayed messages were delivered, recalled or copied to the end of the log.
    pub(crate) timer_marks: TimerDeliveryMarks,
    /// Number of pending delayed messages, by queue.
    pub(crate) delayed: DelayedMessageCounts,
    pub(crate) transactions: TransactionTable,
    pub(crate) sequences: ProducerSequences,
    /// The newest message of each key, for compacted topics.
    pub(crate) compacted: CompactionIndex,
    /// Parts of segments whose space was released.
    pub(crate) holes: PunchedLogHoles,
    pub(crate) clock_jumps: ClockJumpHistory,
    /// Bytes and age of each topic's messages in sealed segments.
    pub(crate) segment_topics: SegmentRetentionTable,
    pub(crate) trash: Trash,
    pub(crate) last_loss: Option<LogLoss>,
    /// Epoch of the last change of topics or groups.
    last_change_epoch: u32,
    deleted: DeletedSinceSnapshot,
}

/// Topics and groups that were deleted after the beginning of the snapshot being replayed. Its
/// later slices may still contain them.
#[derive(Debug, Default)]
struct DeletedSinceSnapshot {
    topics: BTreeSet<u32>,
    groups: BTreeSet<u32>,
}

/// Facts about the log that are needed to apply a record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordReplayContext<'a> {
    /// Bounds of the log's segments: base and end.
    pub(crate) segment_ends_by_base: &'a BTreeMap<u64, u64>,
    /// The log has corrupt ranges, so earlier records may be missing.
    pub(crate) log_has_corruption: bool,
}

impl ShardState {
    /// The tables of an empty log.
    pub(crate) fn new(registry: MetadataRegistry) -> ShardState {
        ShardState {
            queues: QueueTable::default(),
            registry,
            offsets: ConsumerOffsets::default(),
            start_offsets: GroupStartOffsets::default(),
            pops: PopTable::default(),
            removals: RemovalTable::default(),
            timer_marks: TimerDeliveryMarks::default(),
            delayed: DelayedMessageCounts::default(),
            transactions: TransactionTable::default(),
            sequences: ProducerSequences::default(),
            compacted: CompactionIndex::default(),
            holes: PunchedLogHoles::default(),
            clock_jumps: ClockJumpHistory::default(),
            segment_topics: SegmentRetentionTable::default(),
            trash: Trash::default(),
            last_loss: None,
            last_change_epoch: 0,
            deleted: DeletedSinceSnapshot::default(),
        }
    }

    /// Clears everything except message locations, before a snapshot restores the rest.
    pub(crate) fn clear_except_queues(&mut self) {
        let previous = std::mem::replace(self, ShardState::new(MetadataRegistry::default()));
        (self.queues, self.segment_topics) = (previous.queues, previous.segment_topics);
    }

    /// Ends replay: no more slices of a snapshot follow.
    pub(crate) fn finish_replay(&mut self) {
        self.deleted = DeletedSinceSnapshot::default();
    }

    /// Applies a record of the shard's own state.
    pub(crate) fn apply(
        &mut self,
        kind: RecordKind,
        record: &RecordRef<'_>,
        log: RecordReplayContext<'_>,
    ) -> Result<(), &'static str> {
        let header = record.header;
        let payload = record.payload;
        match kind {
            RecordKind::Epoch => {}
            RecordKind::Topic | RecordKind::Group => {
                let change = records::read_change(payload).ok_or(WRITTEN_BY_NEWER_VERSION)?;
                return self.replay_registry_change(
                    &change,
                    header.epoch.get(),
                    log.log_has_corruption,
                );
            }
            RecordKind::Offsets => {
                let at_ms = header.store_ms.get();
                records::read_offsets(payload, |entry| {
                    if !self.deleted.topics.contains(&entry.queue.topic) {
                        self.set_committed(entry, at_ms);
                    }
                })
                .ok_or(WRITTEN_BY_NEWER_VERSION)?;
            }
            RecordKind::Owner => {
                let owner = records::read_owner(payload).ok_or(WRITTEN_BY_NEWER_VERSION)?;
                // Accept an owner of an unknown topic too: the ownership may arrive before the
                // topic does.
                if !self.deleted.topics.contains(&owner.queue.topic) {
                    self.offsets.set_owner_if_newer(&owner);
                }
            }
            RecordKind::Begin => {
                records::read_start_entries(payload, |start| self.apply_start_offset(start))
                    .ok_or(WRITTEN_BY_NEWER_VERSION)?;
            }
            RecordKind::Pop => {
                let ShardState { pops, deleted, .. } = self;
                let at_ms = pop_ops::read_pop_ops(payload, |group, queue, op| {
                    if !deleted.contains(group, queue) {
                        pops.apply(group, queue, op);
                    }
                })
                .ok_or(WRITTEN_BY_NEWER_VERSION)?;
                pops.observe_time(at_ms);
            }
            RecordKind::Removal => {
                let all = MessageRemoval::read_all(payload).ok_or(WRITTEN_BY_NEWER_VERSION)?;
                all.into_iter().for_each(|removal| {
                    self.apply_removal(removal, &mut DiscardPermit::for_replay())
                });
            }
            RecordKind::Timer => self.apply_timer(header, log),
            RecordKind::TimerEnd => {
                let (key, queue) =
                    records::read_timer_recall(payload).ok_or(WRITTEN_BY_NEWER_VERSION)?;
                self.recall_timer(key, queue);
            }
            RecordKind::Half => {
                let position = header.position.get();
                match header.offset.get().checked_sub(1) {
                    Some(first) => self.transactions.relocate(first, position),
                    None if self.is_topic_deleted(header.topic.get()) => {}
                    None => self
                        .transactions
                        .begin(position, HalfMessage::from_record(record, position)),
                }
            }
            RecordKind::TransactionEnd => {
                let (first, is_given_up) =
                    records::read_rollback_or_give_up(payload).ok_or(WRITTEN_BY_NEWER_VERSION)?;
                match is_given_up {
                    true => self.transactions.give_up(first),
                    false => self.roll_back_transaction(first, header.store_ms.get()),
                }
            }
            RecordKind::Hole => {
                let hole = PunchedSegmentHoles::decode(payload).ok_or(WRITTEN_BY_NEWER_VERSION)?;
                self.holes.insert(hole);
            }
            RecordKind::Leap => {
                let found = ClockJump::decode_all(&mut ByteReader(payload))
                    .ok_or(WRITTEN_BY_NEWER_VERSION)?;
                found.into_iter().for_each(|jump| self.clock_jumps.add(jump));
            }
            _ => return Err(WRITTEN_BY_NEWER_VERSION),
        }
        Ok(())
    }

    fn replay_registry_change(
        &mut self,
        change: &RegistryChange,
        epoch: u32,
        is_corrupt: bool,
    ) -> Result<(), &'static str> {
        let is_new_epoch = epoch > std::mem::replace(&mut self.last_change_epoch, epoch);
        if !is_corrupt && is_new_epoch {
            // The master that began this epoch may have lost, to corruption, changes that this log
            // has.
            self.registry.set_next_version(change.version);
        } else if !is_corrupt && change.version != self.registry.version() + 1 {
            return Err("topic and group records are out of order");
        }
        if change.version <= self.registry.version() {
            return Ok(());
        }
        self.registry.skip_lost_changes_to(change.version - 1);
        self.change_registry(change, &mut DiscardPermit::for_replay());
        match change.change {
            RegistryOp::TopicDeleted { id } => {
                self.deleted.topics.insert(id);
            }
            RegistryOp::GroupDeleted { id } => {
                self.deleted.groups.insert(id);
            }
            RegistryOp::GroupStart(ref start) => {
                self.clear_offsets(start, &mut DiscardPermit::for_replay())
            }
            RegistryOp::Topic { .. }
            | RegistryOp::Group { .. }
            | RegistryOp::DeletedElsewhere { .. }
            | RegistryOp::BrokerDrained(_)
            | RegistryOp::ReplicaSetSettings(_)
            | RegistryOp::Function { .. }
            | RegistryOp::User { .. } => {}
        }
        Ok(())
    }

    /// Applies the record of a delayed message that was stored, or copied to the end of the log.
    fn apply_timer(&mut self, header: &RecordHeader, log: RecordReplayContext<'_>) {
        let key = TimerKey::of_record(header);
        if let Some(position) = header.offset.get().checked_sub(1) {
            let within = log.segment_ends_by_base.range(..=position).next_back();
            let base = within.filter(|(_, end)| position < **end).map(|(base, _)| *base);
            let first_position = key.first_position.min(position);
            self.timer_marks.mark_relocated(base, TimerKey { first_position, position, ..key });
        } else {
            let queue = QueueId { topic: header.topic.get(), queue: header.queue.get() };
            self.delayed.increment(queue, header.store_ms.get(), key.due_ms);
            if header.flags.get() & FLAG_TRANSACTION != 0 {
                self.commit_transaction(
                    header.producer_id.get(),
                    queue,
                    NO_OFFSET,
                    header.store_ms.get(),
                );
            }
        }
        self.timer_marks.register_if_straggler(key, header.prefix.length.get());
    }

    /// Restores an item of a snapshot, unless its topic or group was deleted since.
    pub(crate) fn restore(&mut self, item: SnapshotItem) {
        let deleted = &self.deleted;
        match item {
            SnapshotItem::Begin { .. } | SnapshotItem::End { .. } => {}
            SnapshotItem::Hole(hole) => self.holes.insert(hole),
            SnapshotItem::ClockJumps(all) => self.clock_jumps.restore(all),
            SnapshotItem::TimerRecalled(key) => self.timer_marks.recall(key),
            SnapshotItem::TimersFiredThrough(key) => self.timer_marks.restore_fired(key),
            SnapshotItem::TimersRelocated(base, key) => {
                self.timer_marks.mark_relocated(Some(base), key)
            }
            SnapshotItem::Straggler(key, bytes) => self.timer_marks.restore_straggler(key, bytes),
            SnapshotItem::DelayedRange(first, last) => self.delayed.clear_range(first, last),
            SnapshotItem::DelayedCount(queue, count, due) => {
                self.delayed.restore(queue, count, due)
            }
            SnapshotItem::Registry { version, last_topic, last_group } => {
                self.registry.restore_header(version, last_topic, last_group);
            }
            SnapshotItem::Change(change) => {
                let is_gone = match change.change {
                    RegistryOp::Topic { id, .. } => deleted.topics.contains(&id),
                    RegistryOp::Group { id, .. } => deleted.groups.contains(&id),
                    RegistryOp::GroupStart(ref start) => deleted.groups.contains(&start.group),
                    _ => false,
                };
                if !is_gone {
                    self.registry.restore(&change);
                }
            }
            SnapshotItem::Offset { group, queue, progress } => {
                if !deleted.contains(group, queue) {
                    self.offsets.restore(group, queue, progress);
                }
            }
            SnapshotItem::StartOffset(start) => self.apply_start_offset(start),
            SnapshotItem::Pop(group, queue, op) => {
                if !deleted.contains(group, queue) {
                    self.pops.apply(group, queue, op);
                }
            }
            SnapshotItem::Removal(removal) => {
                self.apply_removal(removal, &mut DiscardPermit::for_replay())
            }
            SnapshotItem::Trashed(entry) => self.trash.insert(entry),
            SnapshotItem::TrashFreed(key) => _ = self.trash.remove(key),
            SnapshotItem::PopTime(at_ms) => self.pops.observe_time(at_ms),
            SnapshotItem::OpenTransaction(first, half) => {
                if !deleted.topics.contains(&half.queue.topic) {
                    self.transactions.begin(first, half);
                }
            }
            SnapshotItem::Resolved(first, end) => self.transactions.resolve(first, end),
            SnapshotItem::Producer(queue, producer, sent) => {
                if !deleted.topics.contains(&queue.topic) {
                    self.sequences.restore(queue, producer, sent);
                }
            }
            SnapshotItem::CompactedKey(topic, position, newest) => {
                let is_plain =
                    self.registry.topic(topic).is_some_and(|it| !it.settings.latest_per_key);
                if !deleted.topics.contains(&topic) && !is_plain {
                    self.compacted.put(topic, position, newest);
                }
            }
            SnapshotItem::Jump(id, jump) => {
                if !deleted.topics.contains(&id.topic) {
                    let slot = self.queues.slot_or_new(id);
                    self.queues.at_mut(slot).add_jump(jump);
                }
            }
            SnapshotItem::Loss(loss) => self.last_loss = Some(loss),
            SnapshotItem::Queue(queue) => {
                if !deleted.topics.contains(&queue.id.topic) {
                    let slot = self.queues.slot_or_new(queue.id);
                    self.queues.at_mut(slot).restore(&queue);
                }
            }
        }
    }

    /// Whether a topic was deleted after the beginning of the snapshot being replayed.
    fn is_topic_deleted(&self, topic: u32) -> bool {
        self.deleted.topics.contains(&topic)
    }

    /// Records a group's start, unless the group or the topic was deleted.
    fn apply_start_offset(&mut self, start: StartOffsetEntry) {
        let is_deleted = match start {
            StartOffsetEntry::Queue { group, queue, .. } => self.deleted.contains(group, queue),
            StartOffsetEntry::Topic { group, at_ms, .. } => {
                self.pops.observe_time(at_ms);
                self.deleted.groups.contains(&group)
            }
        };
        if !is_deleted {
            self.start_offsets.apply(&start);
        }
    }

    /// Applies a purge or marks dead letters as handled, unless the topic was deleted.
    pub(crate) fn apply_removal(
        &mut self,
        removal: MessageRemoval,
        permit: &mut DiscardPermit<'_>,
    ) {
        if self.is_topic_deleted(removal.queue().topic) {
            return;
        }
        self.removals.apply(removal);
        let Some(slot) = self.queues.slot(removal.queue()) else { return };
        let queue = self.queues.at_mut(slot);
        if let MessageRemoval::Purged { before, .. } = removal {
            queue.drop_before(before, permit);
        }
        self.removals.forget_expired(queue);
    }

    /// Sets the committed offset of a group in a queue, forwards or backwards.
    pub(crate) fn set_committed(&mut self, to: CommittedOffset, at_ms: i64) {
        self.offsets.reset(to, at_ms);
        self.start_offsets.remove_on_commit(to.group, to.queue);
    }

    /// Tracks a record's batch for deduplication, if its producer is idempotent.
    pub(crate) fn record_sequence(&mut self, kind: RecordKind, header: &RecordHeader) {
        let producer = header.producer_id.get();
        // In a message that was held back or appended again, `producer_id` has another meaning.
        let is_delivered = header.flags.get()
            & (FLAG_DELAYED | FLAG_TRANSACTION | FLAG_REAPPENDED | FLAG_MOVED)
            != 0;
        let offset = match kind {
            RecordKind::Message if !is_delivered => header.offset.get(),
            RecordKind::Timer if is_delivered => return,
            // In a copy, `offset` refers to the position of the original record.
            RecordKind::Timer | RecordKind::Half if header.offset.get() == 0 => NO_OFFSET,
            _ => return,
        };
        let queue = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        if producer == 0 || self.is_topic_deleted(queue.topic) {
            return;
        }
        let number = header.producer_sequence.get();
        let position = header.position.get();
        let batch = StoredBatch { sequence: number, offset, position };
        self.sequences.add(queue, producer, batch, header.store_ms.get());
    }

    /// Records the message at `position` as the newest of its key, if its topic is compacted.
    pub(crate) fn record_compacted_key(&mut self, position: u64, record: &RecordRef<'_>) {
        let topic = record.header.topic.get();
        let queue = record.header.queue.get();
        let is_compacted = |topic: &RegisteredTopic| topic.settings.latest_per_key;
        if self.registry.topic(topic).is_some_and(is_compacted)
            && let Some(key) = compaction_key(queue, record)
        {
            let bytes = record.header.prefix.length.get();
            self.compacted.put(topic, position, LatestRecordOfKey { key, bytes });
        }
    }

    /// Marks a transaction as committed, once its half message is delivered.
    pub(crate) fn commit_transaction(
        &mut self,
        transaction_id: u64,
        queue: QueueId,
        offset: u64,
        at_ms: i64,
    ) {
        let end =
            ResolvedTransaction { outcome: TransactionOutcome::Committed, queue, offset, at_ms };
        self.transactions.resolve(transaction_id, end);
    }

    /// Marks an open transaction as rolled back.
    pub(crate) fn roll_back_transaction(&mut self, transaction_id: u64, at_ms: i64) {
        let Some(queue) = self.transactions.half_message(transaction_id).map(|half| half.queue)
        else {
            return;
        };
        let end = ResolvedTransaction {
            outcome: TransactionOutcome::RolledBack,
            queue,
            offset: NO_OFFSET,
            at_ms,
        };
        self.transactions.resolve(transaction_id, end);
    }

    /// Marks a delayed message as delivered.
    pub(crate) fn fire_timer(&mut self, key: TimerKey, queue: QueueId) {
        self.timer_marks.fire(key);
        self.delayed.decrement(queue);
    }

    /// Marks a delayed message as recalled.
    pub(crate) fn recall_timer(&mut self, key: TimerKey, queue: QueueId) {
        self.timer_marks.recall(key);
        self.delayed.decrement(queue);
    }

    /// Counts of a topic's delayed and half messages, by queue. A queue may appear more than once.
    pub(crate) fn delayed_and_half_counts(
        &self,
        topic: u32,
    ) -> impl Iterator<Item = (QueueId, u64)> {
        let is_of_topic = move |(id, _): &(QueueId, u64)| id.topic == topic;
        let delayed = self.delayed.iter_from(QueueId { topic, queue: 0 }).take_while(is_of_topic);
        let halves = self.transactions.open_after(None).map(|(_, half)| (half.queue, 1));
        delayed.chain(halves.filter(is_of_topic))
    }

    /// Expires a topic's messages up to and including this segment.
    pub(crate) fn expire_through(
        &mut self,
        topic: u32,
        segment: u32,
        permit: &mut DiscardPermit<'_>,
    ) {
        self.segment_topics.expire_through(topic, segment);
        for slot in self.queues.slots_of(topic).to_vec() {
            let queue = self.queues.at_mut(slot);
            let min = queue.min_offset;
            queue.expire_segments_before(segment + 1, permit);
            assert!(queue.min_offset >= min, "the first offset never moves back");
            assert!(queue.min_offset <= queue.visible_end.max(min), "only visible messages expire");
        }
    }

    /// Forgets a deleted topic in all tables. Returns the fetches and pops that wait for its
    /// messages.
    pub(crate) fn forget_topic(
        &mut self,
        topic: u32,
        permit: &mut DiscardPermit<'_>,
    ) -> Vec<ConsumerWaiter> {
        permit.count_discarded(self.delayed_and_half_counts(topic).map(|(_, count)| count).sum());
        self.offsets.forget_topic(topic);
        self.start_offsets.forget_topic(topic);
        self.pops.forget_topic(topic);
        self.removals.forget_topic(topic);
        self.delayed.forget_topic(topic);
        self.segment_topics.forget_topic(topic);
        self.transactions.forget_topic(topic);
        self.sequences.forget_topic(topic);
        self.compacted.forget_topic(topic);
        self.queues.forget_topic(topic, permit)
    }

    /// Removes a group's progress in a topic, if this change deletes its offsets.
    pub(crate) fn clear_offsets(&mut self, start: &GroupStartTime, _: &mut DiscardPermit<'_>) {
        if start.offsets_cleared_topic != 0 {
            let is_cleared = |group, queue: QueueId| {
                group == start.group && queue.topic == start.offsets_cleared_topic
            };
            self.offsets.forget_unowned(is_cleared);
            self.pops.forget_if(is_cleared);
            self.pops.filters.end_unsubscribed((start.group, start.offsets_cleared_topic));
            self.start_offsets.forget_start(start);
        }
    }

    /// Forgets a deleted group in all tables.
    fn forget_group(&mut self, group: u32, _: &mut DiscardPermit<'_>) {
        self.offsets.forget_group(group);
        self.start_offsets.forget_group(group);
        self.pops.forget_group(group);
    }
}

impl DeletedSinceSnapshot {
    fn contains(&self, group: u32, queue: QueueId) -> bool {
        self.groups.contains(&group) || self.topics.contains(&queue.topic)
    }
}
