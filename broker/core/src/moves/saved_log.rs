//! Reads a topic from the logs of a data directory that no broker uses, and restores its queues.
//!
//! The tables come from the replay that a starting broker would make, so the topic has what that
//! broker would serve.

use super::export::{StateSlice, all_state_slices, write_state_slices};
use super::requests::{MoveError, MoveResult, MoveRpc, MoverTransport, move_error};
use super::restorer::{QueueRestore, QueueRestores, RestoreTarget, SourceLog, is_kind, queue_of};
use crate::config::ShardConfig;
use crate::interface::{LogFiles, Now};
use crate::log::error::OpenError;
use crate::log::recovery::{self, TornTailPolicy};
use crate::log::replica_page::ReplicaPage;
use crate::peer::QueueId;
use crate::state::ShardState;
use crate::state::replay::LogReplayer;
use crate::state::timer_key::TimerKey;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::FlatBufferBuilder;
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::placement::{HOME_SHARD, mix_bits, shard_of_queue};
use ringmq_schema::places::{OriginalQueueId, QueueArrival};
use ringmq_schema::record::{RecordKind, RecordRef, records};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The log of one shard, with its tables.
pub struct SavedLog {
    files: RefCell<Box<dyn LogFiles>>,
    log_id: u64,
    shard: u16,
    state: ShardState,
    /// The parts of the segments that belong to the log.
    ranges: Vec<Range<u64>>,
}

/// What a broker had of a topic.
#[derive(Debug)]
pub struct SavedTopic {
    /// The topic's name.
    pub name: String,
    /// Its settings, for `RestoreQueues`.
    pub definition: Vec<u8>,
    /// Its queues that ever had a message, or have a pending one.
    pub queues: Vec<SavedQueue>,
    /// The other brokers that hosted queues of it, if it is fixed.
    pub other_hosts: BTreeSet<String>,
    logs: Vec<SavedLog>,
}

/// One queue of a [`SavedTopic`].
#[derive(Debug, Clone)]
pub struct SavedQueue {
    /// The queue's name.
    pub name: OriginalQueueId,
    /// The offsets of its messages.
    pub offsets: Range<u64>,
    /// The offsets that it has jumped over.
    pub jumps: OffsetJumps,
    /// Its pending delayed messages.
    pub delayed: u64,
    /// Its half messages, which no restore brings back.
    pub half: u64,
    /// The same in each copy that has the same messages in this queue. Two directories that continue
    /// one backup share their log's id, so that is not enough.
    pub fingerprint: u64,
    /// What it had when it moved to this broker.
    pub arrival: Option<QueueArrival>,
    id: QueueId,
    shard: u16,
}

impl std::fmt::Debug for SavedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the log of shard {}", self.shard)
    }
}

impl SavedLog {
    /// Replays a log. Recovery tidies up, so `files` must ignore writes.
    pub fn open(config: &ShardConfig, mut files: Box<dyn LogFiles>) -> Result<SavedLog, OpenError> {
        let now = Now { mono_us: 0, wall_ms: 0 };
        let mut tables = LogReplayer::new(config, config.shard == HOME_SHARD, now);
        let page = ReplicaPage::default();
        let log = recovery::recover(config, &mut *files, &page, TornTailPolicy::Keep, &mut tables)?;
        tables.finish(log.corrupt_ranges, &log.segments, log.snapshot);
        Ok(SavedLog {
            files: RefCell::new(files),
            log_id: config.log_id,
            shard: config.shard,
            state: tables.state,
            ranges: log.segments.iter().map(|it| it.base..it.end().min(log.end)).collect(),
        })
    }

    fn source(&self) -> SourceLog<impl AsyncFnMut(u64, u32) -> MoveResult<Vec<u8>>> {
        let read = async |position, bytes: u32| {
            let mut found = vec![0; bytes as usize];
            let read = self.files.borrow_mut().read(position, &mut found);
            read.map(|()| found).map_err(|error| move_error(Status::ReadFailed, error))
        };
        SourceLog { log_id: self.log_id, shard: self.shard, read }
    }

    fn is_pending_timer(&self, record: &RecordRef<'_>) -> bool {
        let position = record.header.position.get();
        let key = TimerKey { due_ms: record.header.deliver_ms.get(), position };
        let segments = self.ranges.partition_point(|it| it.start <= position);
        let base = self.ranges[..segments].last().map_or(0, |it| it.start);
        // A hole is only punched in a segment without pending timers.
        self.state.holes.get(base).is_none() && self.state.timer_marks.is_pending(base, key)
    }
}

impl SavedTopic {
    /// Finds a topic in the logs of all shards of a broker.
    pub fn find(logs: Vec<SavedLog>, broker: &str, name: &str) -> Option<SavedTopic> {
        let home = &logs.first()?.state;
        let topic = home.registry.topic_named(name)?;
        let places = topic.settings.places();
        let mut queues = Vec::new();
        for (number, name) in places.hosted_queues(&broker.into(), topic.settings.read_queues) {
            let id = QueueId { topic: topic.id, queue: number };
            let shard = shard_of_queue(id.topic, number, logs.len() as u16);
            let SavedLog { state, log_id, ranges, .. } = &logs[usize::from(shard)];
            let offsets = state.queues.get(id).map_or(0..0, |it| it.min_offset..it.next);
            let delayed = state.delayed.count(id);
            let halves = state.transactions.open_after(None).filter(|(_, it)| it.queue == id);
            let half = halves.count() as u64;
            let last_store_ms = state.queues.get(id).map_or(0, |it| it.last_store_ms);
            // Delayed messages are known by their positions.
            let log_end = ranges.last().filter(|_| delayed > 0).map_or(0, |it| it.end);
            let queue = u64::from(id.topic) << 32 | u64::from(number);
            let parts = [*log_id, queue, last_store_ms as u64, log_end];
            let fingerprint = parts.into_iter().fold(0, |all, part| mix_bits(all ^ part));
            if offsets.end > 0 || delayed > 0 || half > 0 {
                let arrival = places.place(&name.0, name.1).arrival;
                queues.push(SavedQueue {
                    name,
                    offsets,
                    jumps: state.queues.jumps(id).clone(),
                    delayed,
                    half,
                    fingerprint,
                    arrival,
                    id,
                    shard,
                });
            }
        }
        let named = topic.settings.layout.iter().flat_map(|it| it.brokers());
        let hosts = named.flat_map(|(on, count)| (0..*count).map(|id| places.place(on, id).host));
        Some(SavedTopic {
            name: name.to_owned(),
            definition: home.topic_definition(topic.id)?,
            queues,
            other_hosts: hosts.filter(|it| **it != *broker).map(|it| it.to_string()).collect(),
            logs,
        })
    }

    /// Reads the whole topic, and returns how many of its messages are corrupt or missing.
    pub async fn count_unreadable(&self) -> Result<u64, MoveError> {
        let mut missing = 0;
        for log in &self.logs {
            let own = self.queues.iter().filter(|it| it.shard == log.shard);
            let mut left: BTreeMap<_, _> = own
                .map(|it| (it.id, (&it.offsets, it.jumps.count(it.offsets.clone()) + it.delayed)))
                .collect();
            let mut source = log.source();
            let mut scan = source.scan(if left.is_empty() { &[] } else { &log.ranges });
            loop {
                let is_own = |it: &RecordRef<'_>| {
                    left.get(&queue_of(it)).is_some_and(|(offsets, _)| {
                        is_kind(it, RecordKind::Message)
                            && offsets.contains(&it.header.offset.get())
                            || is_kind(it, RecordKind::Timer) && log.is_pending_timer(it)
                    })
                };
                let Some(run) = source.next_records(&mut scan, is_own).await? else { break };
                for record in records(&run).flatten() {
                    left.entry(queue_of(&record)).and_modify(|it| it.1 = it.1.saturating_sub(1));
                }
            }
            missing = left.values().map(|it| it.1).fold(missing, u64::saturating_add);
        }
        Ok(missing)
    }

    /// Imports the queues that have a target; `targets` has an item for each of [`Self::queues`]. They
    /// must be closed for the restore, unless it `appends`. Returns the groups that were left out
    /// because they have been deleted.
    pub async fn restore<L: MoverTransport>(
        &self,
        link: &L,
        targets: &[Option<RestoreTarget>],
        appends: bool,
    ) -> Result<BTreeSet<String>, MoveError> {
        let rpc = MoveRpc { link, source: "", deadline_us: None };
        let mut deleted_groups = BTreeSet::new();
        for log in &self.logs {
            let saved = || self.queues.iter().filter(|it| it.shard == log.shard);
            let mut queues = QueueRestores::new();
            for (queue, target) in self.queues.iter().zip(targets) {
                let Some(target) = target.as_ref().filter(|_| queue.shard == log.shard) else {
                    continue;
                };
                let (offsets, jumps) = (queue.offsets.clone(), queue.jumps.clone());
                let restore = QueueRestore::resume(&rpc, target, offsets, jumps, appends);
                queues.extend(Some((queue.id, restore.await?)).filter(|it| !it.1.is_complete()));
            }
            let mut source = log.source();
            source.import_messages(&rpc, &log.ranges, &mut queues).await?;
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
            if saved().any(|it| it.delayed > 0 && queues.contains_key(&it.id)) {
                let is_pending = |it: &RecordRef<'_>| log.is_pending_timer(it);
                source.import_timers(&rpc, &log.ranges, &mut queues, is_pending).await?;
            }
            for saved in saved().filter(|_| !appends) {
                let Some(queue) = queues.get_mut(&saved.id) else { continue };
                let missing = saved.half + saved.delayed.saturating_sub(queue.timers);
                queue.complete(&rpc, missing).await?;
            }
        }
        Ok(deleted_groups)
    }

    /// The state of a queue on its own shard, and then what the others know of the groups' starts.
    fn state_slices(&self, own: &SavedLog, id: QueueId) -> Vec<StateSlice> {
        let others = self.logs.iter().filter(|it| it.shard != own.shard);
        let slices = [own].into_iter().chain(others).flat_map(|SavedLog { state, .. }| {
            all_state_slices(state, id, &self.name, state.pops.logged_ms())
        });
        slices.collect()
    }
}

fn page_of(slice: StateSlice) -> Vec<u8> {
    let mut fbb = FlatBufferBuilder::new();
    let page = write_state_slices(&mut fbb, &[slice], None);
    fbb.finish_minimal(page);
    fbb.finished_data().to_vec()
}
