//! What the logs of one broker have of a topic, and the import of its queues into a cluster.
//!
//! That is what the broker would serve, and the queues that it has given away and still keeps.

use super::export::{StateSlice, all_state_slices, write_state_slices};
use super::requests::{MoveError, MoveRpc, MoverTransport};
use super::restorer::{QueueRestore, QueueRestores, RestoreTarget, is_kind, queue_of};
use super::saved_log::SavedLog;
use super::trashed::MovedQueueInTrash;
use crate::offline::TrashScan;
use crate::peer::{DefinitionOrigin, QueueId, TopicSettings};
use ringmq_schema::flatbuffers::FlatBufferBuilder;
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::moves::Stage;
use ringmq_schema::placement::{mix_bits, shard_of_queue};
use ringmq_schema::places::{OriginalQueueId, QueueArrival};
use ringmq_schema::record::{FLAG_MOVED, RecordKind, RecordRef, records};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

/// What a broker had of a topic.
#[derive(Debug)]
pub struct SavedTopic {
    /// The name of the broker.
    pub broker: Arc<str>,
    /// Its queues. A [plan](super::RestorePlan) leaves those that are restored from here.
    pub queues: Vec<SavedQueue>,
    pub(super) id: u32,
    pub(super) origin: DefinitionOrigin,
    pub(super) settings: TopicSettings,
    pub(super) logs: Rc<[SavedLog]>,
    /// By shard: the delayed messages that moves have handed over, as [`Self::verify`] has found them.
    pub(super) handed_over_timers: BTreeMap<u16, TrashScan>,
}

/// One queue of a [`SavedTopic`].
#[derive(Debug, Clone)]
#[cfg_attr(test, derive(Default))]
pub struct SavedQueue {
    /// The queue's name.
    pub name: OriginalQueueId,
    /// The offsets of its messages.
    pub offsets: Range<u64>,
    /// The offsets that it has jumped over.
    pub jumps: OffsetJumps,
    /// Its pending delayed messages. [`SavedTopic::verify`] counts those that a move has handed over.
    pub delayed: u64,
    /// Its half messages, which no restore brings back.
    pub half: u64,
    /// Its corrupt and missing messages, as [`SavedTopic::verify`] has counted them.
    pub unreadable: u64,
    /// The same in each copy that has the same messages in this queue. Two directories that continue
    /// one backup share their log's id, so that is not enough.
    pub fingerprint: u64,
    /// What it had when it moved to this broker. `None` if it has left.
    pub arrival: Option<QueueArrival>,
    /// What an append leaves out.
    pub live: LiveQueue,
    /// Its number on this broker.
    pub(super) number: u32,
    /// How far its move to another broker has come, from the switch on.
    pub(super) outgoing_stage: Option<Stage>,
    pub(super) has_handed_over_timers: bool,
}

/// What the queue of a running cluster has of a [`SavedQueue`] that is appended to it.
#[derive(Debug, Clone, Default)]
pub struct LiveQueue {
    /// Its last message before it lost the end of its log: the offset, the ID and the store time. If
    /// the saved queue has the same one, both are the same up to there.
    pub last_before_loss: Option<(u64, [u8; 16], i64)>,
    /// It can serve every message from this offset up to that one.
    pub intact_from: u64,
    /// The IDs and due times of its delayed messages, pending or delivered.
    pub timers: BTreeSet<TimerIdentity>,
    /// The offsets at which it has the saved messages, as [`SavedTopic::verify`] has found them.
    shared: Range<u64>,
}

/// The ID and the due time of a delayed message.
type TimerIdentity = ([u8; 16], i64);

fn timer_identity(record: &RecordRef<'_>) -> TimerIdentity {
    (record.header.message_id, record.header.deliver_ms.get())
}

impl LiveQueue {
    fn has(&self, record: &RecordRef<'_>) -> bool {
        self.timers.contains(&timer_identity(record))
            || is_kind(record, RecordKind::Message)
                && self.shared.contains(&record.header.offset.get())
    }
}

impl SavedQueue {
    /// Whether it may have pending delayed messages.
    pub fn may_have_timers(&self) -> bool {
        self.delayed > 0 || self.has_handed_over_timers
    }

    /// Whether it has ever had a message, or may have a pending one.
    pub(super) fn is_used(&self) -> bool {
        self.offsets.end > 0 || self.half > 0 || self.may_have_timers()
    }
}

impl SavedTopic {
    /// Finds a topic in the logs of all shards of a broker.
    pub fn find(logs: &Rc<[SavedLog]>, broker: &str, name: &str) -> Option<SavedTopic> {
        let topic = logs.first()?.state.registry.topic_named(name)?;
        let mut saved = SavedTopic {
            broker: broker.into(),
            queues: Vec::new(),
            id: topic.id,
            origin: topic.origin,
            settings: topic.settings.clone(),
            logs: Rc::clone(logs),
            handed_over_timers: BTreeMap::new(),
        };
        let moves = topic.settings.moves_or_new(broker);
        let mut queues = Vec::new();
        for (number, name) in moves.places.hosted_queues(&moves.broker, topic.settings.read_queues)
        {
            let is_being_filled = moves
                .move_by_queue(number)
                .is_some_and(|it| it.is_restore() && it.forwarded_before_restore().is_none());
            let arrival = moves.places.place(&name.0, name.1).arrival;
            let queue = saved.read_queue(name, number, None).filter(|_| !is_being_filled);
            queues.extend(queue.map(|it| SavedQueue { arrival, ..it }));
        }
        for (name, place) in moves.places.moved() {
            if let Some(departure) = place.arrival.as_ref().filter(|it| it.source == moves.broker)
                && let Some(stage) = moves.outgoing_stage(departure.number_on_source)
            {
                let number = departure.number_on_source;
                let queue = saved.read_queue(name.clone(), number, Some(departure));
                queues.extend(queue.map(|it| SavedQueue { outgoing_stage: Some(stage), ..it }));
            }
        }
        saved.queues = queues;
        Some(saved)
    }

    fn queue_id(&self, number: u32) -> QueueId {
        QueueId { topic: self.id, queue: number }
    }

    fn log_of(&self, number: u32) -> &SavedLog {
        &self.logs[usize::from(shard_of_queue(self.id, number, self.logs.len() as u16))]
    }

    /// A running broker's shards are copied at different times, so this can differ from the stage
    /// that the home shard has.
    fn stage_on_own_shard(&self, number: u32) -> Option<Stage> {
        self.log_of(number).state.registry.moves(self.id)?.outgoing_stage(number)
    }

    /// `None`: the queue has left with messages, and the trash does not have them.
    fn read_queue(
        &self,
        name: OriginalQueueId,
        number: u32,
        departure: Option<&QueueArrival>,
    ) -> Option<SavedQueue> {
        let id = self.queue_id(number);
        let SavedLog { state, log_id, ranges, .. } = self.log_of(number);
        let jumps = state.queues.jumps(id).clone();
        let mut offsets = state.queues.get(id).map_or(0..0, |it| it.min_offset..it.next);
        let stage = self.stage_on_own_shard(number);
        let mut has_handed_over_timers = false;
        if stage >= Some(Stage::Waiting) {
            let departure = departure?;
            let trashed = MovedQueueInTrash::find(state, id);
            has_handed_over_timers = departure.has_timers;
            if has_handed_over_timers && !trashed.keeps_timers {
                return None;
            }
            if stage == Some(Stage::Done) {
                let end = offsets.end.max(departure.end_offset);
                offsets = match trashed.first_offset() {
                    Some(first) => first..end,
                    None if jumps.count(departure.first_offset..end) == 0 => end..end,
                    None => return None,
                };
            }
        }
        let delayed = state.delayed.count(id);
        let halves = state.transactions.open_after(None).filter(|(_, it)| it.queue == id);
        let last_store_ms = state.queues.get(id).map_or(0, |it| it.last_store_ms);
        // Delayed messages are known by their positions.
        let has_timers = delayed > 0 || has_handed_over_timers;
        let log_end = ranges.last().filter(|_| has_timers).map_or(0, |it| it.end);
        let queue = u64::from(id.topic) << 32 | u64::from(number);
        let parts = [*log_id, queue, last_store_ms as u64, log_end];
        Some(SavedQueue {
            name,
            offsets,
            jumps,
            delayed,
            half: halves.count() as u64,
            unreadable: 0,
            fingerprint: parts.into_iter().fold(0, |all, part| mix_bits(all ^ part)),
            arrival: None,
            live: LiveQueue::default(),
            number,
            outgoing_stage: None,
            has_handed_over_timers,
        })
    }

    /// The queues of one shard, each with its index in [`Self::queues`].
    fn queues_in(&self, log: &SavedLog) -> BTreeMap<QueueId, usize> {
        let all = self.queues.iter().enumerate();
        let own = all.filter(|(_, it)| self.log_of(it.number).shard == log.shard);
        own.map(|(at, it)| (self.queue_id(it.number), at)).collect()
    }

    fn is_pending_timer(&self, queue: &SavedQueue, record: &RecordRef<'_>) -> bool {
        let log = self.log_of(queue.number);
        let scan = queue.has_handed_over_timers.then(|| &self.handed_over_timers[&log.shard]);
        log.is_pending_timer(record, scan)
    }

    /// Leaves out of this [remainder](super::RestorePlan::remainders) what the backup of the moves'
    /// target has got, whether that is pending there, delivered or recalled.
    pub async fn leave_out_forwarded(&mut self, target: &SavedTopic) -> Result<(), MoveError> {
        for log in target.logs.iter() {
            // By the target's id of a queue: its index here, and its end at the switch.
            let mut shared: BTreeMap<QueueId, (usize, u64)> = BTreeMap::new();
            for (id, at) in target.queues_in(log) {
                let SavedQueue { name, arrival, .. } = &target.queues[at];
                let own = self.queues.iter().position(|it| it.name == *name);
                let end = arrival.as_ref().map(|it| it.end_offset);
                shared.extend(own.zip(end).map(|it| (id, it)));
            }
            let is_forwarded = |it: &RecordRef<'_>| {
                let Some((_, end)) = shared.get(&queue_of(it)) else { return false };
                let header = it.header;
                let is_late = header.flags.get() & FLAG_MOVED != 0 && header.offset.get() >= *end;
                is_kind(it, RecordKind::Timer)
                    || is_kind(it, RecordKind::Message) && (is_late || header.deliver_ms.get() != 0)
            };
            let mut source = log.source();
            let mut scan = source.scan(if shared.is_empty() { &[] } else { &log.ranges });
            while let Some(run) = source.next_records(&mut scan, is_forwarded).await? {
                for record in records(&run).flatten() {
                    let (at, _) = shared[&queue_of(&record)];
                    self.queues[at].live.timers.insert(timer_identity(&record));
                }
            }
        }
        Ok(())
    }

    /// Reads all queues, leaves out what their [`LiveQueue`]s have, and counts the corrupt and missing
    /// messages among the rest.
    pub async fn verify(&mut self) -> Result<(), MoveError> {
        let logs = Rc::clone(&self.logs);
        for log in logs.iter() {
            let own = self.queues_in(log);
            let mut source = log.source();
            if own.values().any(|at| self.queues[*at].has_handed_over_timers) {
                let pending = source.scan_pending_timers(self.id, &log.ranges).await?;
                self.handed_over_timers.insert(log.shard, pending);
            }
            let mut found: BTreeMap<usize, FoundRecords> = BTreeMap::new();
            let mut scan = source.scan(if own.is_empty() { &[] } else { &log.ranges });
            let is_own = |it: &RecordRef<'_>| {
                (is_kind(it, RecordKind::Message) || is_kind(it, RecordKind::Timer))
                    && own.contains_key(&queue_of(it))
            };
            while let Some(run) = source.next_records(&mut scan, is_own).await? {
                for record in records(&run).flatten() {
                    let at = own[&queue_of(&record)];
                    let queue = &self.queues[at];
                    if is_kind(&record, RecordKind::Message)
                        || self.is_pending_timer(queue, &record)
                    {
                        found.entry(at).or_default().add(queue, &record);
                    }
                }
            }
            for at in own.values() {
                found.remove(at).unwrap_or_default().apply_to(&mut self.queues[*at]);
            }
        }
        Ok(())
    }

    /// Imports the queues that have a target; `targets` has an item for each of [`Self::queues`]. They
    /// must be closed for the restore, unless it `appends`. Returns the groups that were left out
    /// because they have been deleted. [`Self::verify`] must come first.
    pub async fn restore<L: MoverTransport>(
        &self,
        link: &L,
        targets: &[Option<RestoreTarget>],
        appends: bool,
    ) -> Result<BTreeSet<String>, MoveError> {
        let rpc = MoveRpc { link, source: "", deadline_us: None };
        let mut deleted_groups = BTreeSet::new();
        for log in self.logs.iter() {
            let own = self.queues_in(log);
            let saved = |id: &QueueId| &self.queues[own[id]];
            let mut queues = QueueRestores::new();
            for (id, at) in &own {
                let Some(Some(target)) = targets.get(*at) else { continue };
                let (offsets, jumps) = (saved(id).offsets.clone(), saved(id).jumps.clone());
                let restore = QueueRestore::resume(&rpc, target, offsets, jumps, appends);
                queues.extend(Some((*id, restore.await?)).filter(|it| !it.1.is_complete()));
            }
            let mut source = log.source();
            let is_new = |it: &RecordRef<'_>| !saved(&queue_of(it)).live.has(it);
            source.import_messages(&rpc, &log.ranges, &mut queues, is_new).await?;
            for (id, queue) in queues.iter_mut().filter(|_| !appends) {
                for slice in self.state_slices(log, *id) {
                    let group = slice.0.as_ref().map(|(name, _)| name.clone());
                    if group.as_ref().is_none_or(|it| !deleted_groups.contains(it))
                        && !queue.import_state(&rpc, &page_of(slice)).await?
                    {
                        deleted_groups.extend(group);
                    }
                }
            }
            if queues.keys().any(|id| saved(id).delayed > 0) {
                let is_pending = |it: &RecordRef<'_>| {
                    self.is_pending_timer(saved(&queue_of(it)), it) && is_new(it)
                };
                source.import_timers(&rpc, &log.ranges, &mut queues, is_pending).await?;
            }
            for (id, queue) in queues.iter_mut().filter(|_| !appends) {
                let missing = saved(id).half + saved(id).delayed.saturating_sub(queue.timers);
                queue.complete(&rpc, missing).await?;
            }
        }
        Ok(deleted_groups)
    }

    /// The state of a queue on its own shard, and then what the others know of the groups' starts.
    fn state_slices(&self, own: &SavedLog, id: QueueId) -> Vec<StateSlice> {
        if self.stage_on_own_shard(id.queue) == Some(Stage::Done) {
            return MovedQueueInTrash::find(&own.state, id).state_slices(&own.state, id);
        }
        let others = self.logs.iter().filter(|it| it.shard != own.shard);
        let slices = [own].into_iter().chain(others).flat_map(|SavedLog { state, .. }| {
            all_state_slices(state, id, &self.settings.name, state.pops.logged_ms())
        });
        slices.collect()
    }
}

/// The intact records of one queue.
#[derive(Default)]
struct FoundRecords {
    messages: u64,
    timers: u64,
    /// For each delayed message of the live queue, how many saved ones look the same, and whether
    /// the last of them is pending.
    alike: BTreeMap<TimerIdentity, (u64, bool)>,
    /// The offset up to which the live queue is the same, and the messages before it.
    shared_end: Option<(u64, u64)>,
}

impl FoundRecords {
    /// Counts a message, or a pending delayed one. Messages come in the order of their offsets.
    fn add(&mut self, queue: &SavedQueue, record: &RecordRef<'_>) {
        let header = record.header;
        let offset = header.offset.get();
        let is_timer = is_kind(record, RecordKind::Timer);
        if queue.live.timers.contains(&timer_identity(record)) {
            let alike = self.alike.entry(timer_identity(record)).or_default();
            *alike = (alike.0 + 1, is_timer);
        }
        if is_timer {
            self.timers += 1;
        } else if queue.offsets.contains(&offset) {
            self.messages += 1;
            let identity = (offset, header.message_id, header.store_ms.get());
            if queue.live.last_before_loss == Some(identity) {
                self.shared_end = Some((offset + 1, self.messages));
            }
        }
    }

    fn apply_to(mut self, queue: &mut SavedQueue) {
        if let Some((end, messages_before)) = self.shared_end {
            let start = queue.live.intact_from.max(queue.offsets.start);
            queue.live.shared = start..end;
            // The cursor of an earlier append has passed messages that the live queue had then.
            queue.fingerprint = mix_bits(queue.fingerprint ^ mix_bits(start.wrapping_add(1)));
            if start == queue.offsets.start {
                queue.offsets.start = end;
                self.messages -= messages_before;
            }
        }
        // Of several that look the same, nothing tells which ones the live queue has.
        self.alike.retain(|_, (count, _)| *count == 1);
        queue.live.timers.retain(|it| self.alike.contains_key(it));
        let left_out = self.alike.values().filter(|(_, is_pending)| *is_pending).count() as u64;
        let messages = queue.jumps.count(queue.offsets.clone()).saturating_sub(self.messages);
        let timers = queue.delayed.saturating_sub(self.timers);
        queue.unreadable = messages.saturating_add(timers);
        queue.delayed = self.timers - left_out + timers;
    }
}

fn page_of(slice: StateSlice) -> Vec<u8> {
    let mut fbb = FlatBufferBuilder::new();
    let page = write_state_slices(&mut fbb, &[slice], None);
    fbb.finish_minimal(page);
    fbb.finished_data().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten messages, of which the first six are from before the live queue's loss.
    fn verified(intact_from: u64) -> SavedQueue {
        let mut queue = SavedQueue {
            name: ("a".into(), 0),
            offsets: 0..10,
            live: LiveQueue { intact_from, ..LiveQueue::default() },
            ..SavedQueue::default()
        };
        let shared_end = Some((6, 6));
        FoundRecords { messages: 10, shared_end, ..FoundRecords::default() }.apply_to(&mut queue);
        queue
    }

    #[test]
    fn an_append_keeps_the_messages_that_have_expired_in_the_live_queue() {
        let (whole, expired) = (verified(0), verified(2));
        assert_ne!(whole.fingerprint, expired.fingerprint);
        assert_eq!((whole.offsets, whole.unreadable), (6..10, 0));
        assert_eq!((expired.offsets, expired.live.shared, expired.unreadable), (0..10, 2..6, 0));
    }
}
