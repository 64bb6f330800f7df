//! Fills a closed queue of this broker from the trash of a broker, and opens it.
//!
//! Invariant: a queue that has moved here opens when its source has nothing of it, or is retired or
//! forgotten and does not respond. Its shard then skips what is missing, and reports the loss.

use super::requests::{MoveResponse, MoveResult, MoveRpc, MoverTransport, SourceMoveState};
use super::restorer::{QueueRestore, QueueRestores, RestoreTarget, SourceLog};
use crate::peer::QueueId;
use crate::state::timer_key::TimerKey;
use crate::topic_moves::QueueMove;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Vector};
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::moves::{self as wire, Forwarded, LogRange, ReportMoveArgs, Stage};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::places::QueueArrival;
use ringmq_schema::record::RecordRef;
use ringmq_schema::replicate::{ReplicateRead, ReplicateReadArgs};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// How long a queue stays closed for a source that has left the cluster and does not respond. A
/// retired broker may only be restarting.
const SOURCE_WAIT_US: u64 = 30_000_000;
const SOURCE_POLL_MS: u64 = 250;

/// Since when each source has not responded. Queues are restored a few at a time, and wait together.
pub(super) type SilentSources = RefCell<BTreeMap<Arc<str>, u64>>;

pub(super) async fn refill_from_trash<L: MoverTransport>(
    rpc: &MoveRpc<'_, L>,
    silent: &SilentSources,
    topic: &str,
    listed: &SourceMoveState,
) -> MoveResult<()> {
    let entry = &listed.entry;
    let is_whole = match refill(rpc, silent, topic, listed).await {
        // The queue has other messages, or its incomplete copy is corrupt.
        Err(failed) if failed.status == Status::TopicExists => false,
        Err(failed) => {
            let args = ReportMoveArgs { id: entry.id, has_failed: true, ..Default::default() };
            rpc.report_progress(Some(&failed.reason), args).await?;
            return Err(failed);
        }
        Ok(is_whole) => is_whole,
    };
    let done = QueueMove { stage: Stage::Done, round: is_whole.into(), ..entry.clone() };
    rpc.end_wait(topic, &done).await
}

/// Returns whether the queue has all its messages afterwards.
async fn refill<L: MoverTransport>(
    rpc: &MoveRpc<'_, L>,
    silent: &SilentSources,
    topic: &str,
    listed: &SourceMoveState,
) -> MoveResult<bool> {
    let entry = &listed.entry;
    let arrival = listed.places.place(&entry.name.0, entry.name.1).arrival;
    let arrival = arrival.filter(|_| entry.source_topic == 0);
    let Some((shard, response)) = await_source(rpc, silent, topic, entry).await? else {
        return Ok(false);
    };
    let answer = response.read::<wire::QueryTrashedAnswer<'_>>()?;
    let Some(trashed) = answer.queues().and_then(|all| all.iter().next()) else { return Ok(false) };
    let target = RestoreTarget {
        broker: rpc.source.to_owned(),
        shards: listed.shards,
        queue: QueueId { topic: listed.topic, queue: entry.local_queue_number },
        id: entry.id,
    };
    let read = async |position, bytes| {
        let args = ReplicateReadArgs { position, bytes };
        let request = rpc.call(&entry.peer_broker, shard, Opcode::ReplicateRead, &[], |fbb| {
            ReplicateRead::create(fbb, &args)
        });
        match request.await {
            // The segment was deleted since. After a read error, the restore is tried again.
            Err(failed) if failed.status == Status::OffsetOutOfRange => Ok(vec![0; bytes as usize]),
            response => Ok(response?.records),
        }
    };
    let log = SourceLog { log_id: answer.log_id(), shard, read };
    let has_timers = trashed.delayed() > 0 || arrival.as_ref().is_some_and(|it| it.has_timers);
    let whole_log = if has_timers { to_ranges(answer.ranges()) } else { Vec::new() };
    let mut source = TrashedSource { rpc, log, trashed, whole_log };
    match (entry.forwarded_before_restore(), arrival) {
        (Some(had), Some(arrival)) => source.import_forwarded(target, entry, had, &arrival).await,
        (_, arrival) => source.import_queue(&target, entry, arrival.as_ref()).await,
    }
}

/// One queue in the trash of its source.
struct TrashedSource<'a, L, R> {
    rpc: &'a MoveRpc<'a, L>,
    log: SourceLog<R>,
    trashed: wire::TrashedQueue<'a>,
    /// Empty if the queue had no delayed messages.
    whole_log: Vec<Range<u64>>,
}

impl<L: MoverTransport, R: AsyncFnMut(u64, u32) -> MoveResult<Vec<u8>>> TrashedSource<'_, L, R> {
    fn queue_id(&self) -> QueueId {
        QueueId { topic: self.trashed.topic(), queue: self.trashed.number() }
    }

    /// A source that was restored too has jumped over messages that the queue had at its switch.
    /// Those are lost.
    fn jumps(&self, entry: &QueueMove) -> OffsetJumps {
        let all = self.trashed.jumps().into_iter().flatten().map(|it| it.from()..it.to());
        all.map(|it| if it.contains(&entry.end) { entry.end..it.end } else { it }).collect()
    }

    /// Imports all of the queue. Returns whether nothing is missing.
    async fn import_queue(
        &mut self,
        target: &RestoreTarget,
        entry: &QueueMove,
        arrival: Option<&QueueArrival>,
    ) -> MoveResult<bool> {
        let (rpc, trashed) = (self.rpc, self.trashed);
        // A row without messages may be all that is left, and does not say that the others have expired.
        let first = match arrival {
            Some(arrival) if trashed.first() >= trashed.end() => arrival.first_offset,
            _ => trashed.first(),
        };
        let end = trashed.end().max(entry.end);
        let restore =
            QueueRestore::resume(rpc, target, first.min(end)..end, self.jumps(entry), false)
                .await?;
        if restore.is_complete() {
            return Ok(true);
        }
        let mut queues = QueueRestores::from([(self.queue_id(), restore)]);
        self.log.import_messages(rpc, &to_ranges(trashed.ranges()), &mut queues, |_| true).await?;
        for slice in trashed.state().and_then(|it| it.slices()).into_iter().flatten() {
            for queue in queues.values_mut() {
                queue.import_state(rpc, &page_of(&slice)).await?;
            }
        }
        self.import_timers_after(TimerKey::MIN, &mut queues).await?;
        let Some((_, mut queue)) = queues.pop_first() else { return Ok(false) };
        let missing = trashed.delayed().saturating_sub(queue.timers);
        // The source of a move may still use the cursor.
        if entry.source_topic != 0 {
            queue.complete(rpc, missing).await?;
        }
        Ok(queue.target.cursor.skipped() == 0 && missing == 0)
    }

    /// Continues a move's imports after the switch, from where its cursor is. The queue may have
    /// newer messages. Returns whether nothing is missing.
    async fn import_forwarded(
        &mut self,
        target: RestoreTarget,
        entry: &QueueMove,
        had: Forwarded,
        arrival: &QueueArrival,
    ) -> MoveResult<bool> {
        let (rpc, trashed, id) = (self.rpc, self.trashed, self.queue_id());
        let first = trashed.first().max(entry.end);
        let last = self.jumps(entry).parts(first..trashed.end()).next_back();
        let late = first..last.map_or(first, |part| part.end);
        let restore =
            QueueRestore::resume(rpc, &target, late.clone(), self.jumps(entry), true).await?;
        let before = restore.target.cursor;
        let mut queues = QueueRestores::from([(id, restore)]);
        self.log.import_messages(rpc, &to_ranges(trashed.ranges()), &mut queues, |_| true).await?;
        let after = queues.get(&id).map_or(before, |it| it.target.cursor);
        if had < Forwarded::Timers {
            let target = RestoreTarget { id: entry.timer_cursor_id(), ..target };
            queues.insert(
                id,
                QueueRestore::resume(rpc, &target, 0..0, self.jumps(entry), true).await?,
            );
            let copied = TimerKey::new(before.due_ms(), before.position());
            self.import_timers_after(copied, &mut queues).await?;
        }
        let has_late = late.is_empty() || after.next() >= late.end;
        let is_trash_whole = arrival.forwarded < Forwarded::All || late.end > entry.end;
        Ok(has_late && is_trash_whole && after.skipped() == before.skipped())
    }

    /// Imports the pending delayed messages that the source does not deliver itself.
    async fn import_timers_after(
        &mut self,
        copied: TimerKey,
        queues: &mut QueueRestores,
    ) -> MoveResult<()> {
        let (topic, cutoff_ms) = (self.trashed.topic(), self.trashed.cutoff_ms());
        if self.whole_log.is_empty() || cutoff_ms == i64::MAX {
            return Ok(());
        }
        let pending = self.log.scan_pending_timers(topic, &self.whole_log).await?;
        let is_wanted = |it: &RecordRef<'_>| {
            let key = TimerKey::of_record(it.header);
            key.due_ms > cutoff_ms && key > copied && pending.is_pending(it)
        };
        self.log.import_timers(self.rpc, &self.whole_log, queues, is_wanted).await
    }
}

/// The shard of the source that has the queue, and its response. `None`: there is none.
async fn await_source<L: MoverTransport>(
    rpc: &MoveRpc<'_, L>,
    silent: &SilentSources,
    topic: &str,
    entry: &QueueMove,
) -> MoveResult<Option<(u16, MoveResponse)>> {
    loop {
        let failed = match query_source(rpc, topic, entry).await {
            Err(failed) => failed,
            found => {
                silent.borrow_mut().remove(&entry.peer_broker);
                return found;
            }
        };
        let now_us = rpc.link.now_us();
        let since_us = *silent.borrow_mut().entry(Arc::clone(&entry.peer_broker)).or_insert(now_us);
        if now_us - since_us >= SOURCE_WAIT_US && !rpc.link.is_cluster_member(&entry.peer_broker) {
            return Ok(None);
        }
        let args = ReportMoveArgs { id: entry.id, ..Default::default() };
        rpc.report_progress(Some(&failed.reason), args).await?;
        rpc.link.sleep(SOURCE_POLL_MS).await;
    }
}

async fn query_source<L: MoverTransport>(
    rpc: &MoveRpc<'_, L>,
    topic: &str,
    entry: &QueueMove,
) -> MoveResult<Option<(u16, MoveResponse)>> {
    let (mut shard, mut shards) = (0, 1);
    while shard < shards {
        let request = rpc.call(&entry.peer_broker, shard, Opcode::QueryTrashed, &[], |fbb| {
            let args = wire::QueryTrashedArgs {
                topic: Some(fbb.create_string(topic)),
                source_topic: entry.source_topic,
                source_number: Some(entry.source_number),
            };
            wire::QueryTrashed::create(fbb, &args)
        });
        let response = request.await?;
        let answer = response.read::<wire::QueryTrashedAnswer<'_>>()?;
        if answer.queues().is_some_and(|all| !all.is_empty()) {
            return Ok(Some((shard, response)));
        }
        (shard, shards) = (shard + 1, answer.shards());
    }
    Ok(None)
}

fn to_ranges(all: Option<Vector<'_, LogRange>>) -> Vec<Range<u64>> {
    all.into_iter().flatten().map(|it| it.start()..it.end()).collect()
}

/// An `ExportStateAnswer` with only this slice.
fn page_of(slice: &wire::StateSlice<'_>) -> Vec<u8> {
    let mut fbb = FlatBufferBuilder::new();
    let args = wire::StateSliceArgs {
        group: slice.group().map(|it| fbb.create_string(it)),
        bytes: slice.bytes().map(|it| fbb.create_vector(it.bytes())),
        life: slice.life(),
    };
    let slice = wire::StateSlice::create(&mut fbb, &args);
    let args =
        wire::ExportStateAnswerArgs { slices: Some(fbb.create_vector(&[slice])), next: None };
    let page = wire::ExportStateAnswer::create(&mut fbb, &args);
    fbb.finish_minimal(page);
    fbb.finished_data().to_vec()
}
