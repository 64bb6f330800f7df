//! Imports queues from the log of one shard into queues of a running cluster.
//!
//! It keeps no state: a repeated restore continues at the cursors of the targets.
//!
//! Invariants:
//! - each offset that the log no longer has is skipped by `Bounds`, which reports its loss, unless the
//!   queue has jumped over it;
//! - delayed messages come last, because those that fall due take the next offsets.

use super::log_scan::LogScan;
use super::requests::{MoveResult, MoveRpc, MoveTargetQueue, MoverTransport};
use crate::offline::TrashScan;
use crate::peer::QueueId;
use ringmq_schema::error::Status;
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::moves::Import;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::places::RESTORED_POSITION;
use ringmq_schema::record::{RecordKind, RecordRef, records};
use std::collections::BTreeMap;
use std::ops::Range;

/// The queue of a running cluster that a restore fills.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreTarget {
    /// Its host.
    pub broker: String,
    /// The number of shards there.
    pub shards: u16,
    /// Its topic id and number there.
    pub queue: QueueId,
    /// The id of the restore, under which the host keeps the cursor.
    pub id: u64,
}

/// The log of one shard, as the source of a restore.
pub(super) struct SourceLog<R> {
    pub(super) log_id: u64,
    pub(super) shard: u16,
    /// Reads a number of bytes at a position.
    pub(super) read: R,
}

/// The restore of one queue.
pub(super) struct QueueRestore {
    pub(super) target: MoveTargetQueue,
    /// The offsets that the queue is to have.
    offsets: Range<u64>,
    jumps: OffsetJumps,
    /// The messages get new offsets in a queue that is in use.
    appends: bool,
    /// The next offset, after those in `batch`.
    next: u64,
    batch: Vec<u8>,
    /// The pending delayed messages that were found, with those of an earlier attempt.
    pub(super) timers: u64,
}

/// The restores of one shard's queues, by their ids in its log.
pub(super) type QueueRestores = BTreeMap<QueueId, QueueRestore>;

pub(super) fn queue_of(record: &RecordRef<'_>) -> QueueId {
    QueueId { topic: record.header.topic.get(), queue: record.header.queue.get() }
}

pub(super) fn is_kind(record: &RecordRef<'_>, kind: RecordKind) -> bool {
    record.header.prefix.kind == kind as u8
}

impl<R: AsyncFnMut(u64, u32) -> MoveResult<Vec<u8>>> SourceLog<R> {
    pub(super) fn scan(&self, ranges: &[Range<u64>]) -> LogScan {
        LogScan::new(self.log_id, self.shard, ranges)
    }

    /// The selected records of the next read. `None`: the scan has ended.
    pub(super) async fn next_records(
        &mut self,
        scan: &mut LogScan,
        is_wanted: impl FnMut(&RecordRef<'_>) -> bool,
    ) -> MoveResult<Option<Vec<u8>>> {
        let Some((position, bytes)) = scan.next_read() else { return Ok(None) };
        Ok(Some(scan.records_of_read(&(self.read)(position, bytes).await?, is_wanted)))
    }

    /// Finds the pending delayed messages of a topic. Only the whole log tells which of them were
    /// delivered or recalled.
    pub(super) async fn scan_pending_timers(
        &mut self,
        topic: u32,
        whole_log: &[Range<u64>],
    ) -> MoveResult<TrashScan> {
        let mut pending = TrashScan::default();
        let mut scan = self.scan(whole_log);
        let is_own = |it: &RecordRef<'_>| {
            is_kind(it, RecordKind::TimerEnd)
                || is_kind(it, RecordKind::Snapshot)
                || it.header.topic.get() == topic
        };
        while let Some(run) = self.next_records(&mut scan, is_own).await? {
            records(&run).flatten().for_each(|it| pending.add_record(&it));
        }
        Ok(pending)
    }

    /// Imports the messages in these ranges that the targets do not have yet. Only an append can leave
    /// out those that are not `is_new` without a loss.
    pub(super) async fn import_messages<L: MoverTransport>(
        &mut self,
        rpc: &MoveRpc<'_, L>,
        ranges: &[Range<u64>],
        queues: &mut QueueRestores,
        is_new: impl Fn(&RecordRef<'_>) -> bool,
    ) -> MoveResult<()> {
        let mut scan = self.scan(ranges);
        while queues.values().any(|it| it.next < it.offsets.end) {
            let is_wanted = |it: &RecordRef<'_>| {
                is_kind(it, RecordKind::Message) && queues.contains_key(&queue_of(it)) && is_new(it)
            };
            let Some(run) = self.next_records(&mut scan, is_wanted).await? else { break };
            for record in records(&run).flatten() {
                let Some(queue) = queues.get_mut(&queue_of(&record)) else { continue };
                let offset = record.header.offset.get();
                if (queue.next..queue.offsets.end).contains(&offset) {
                    if offset > queue.next {
                        queue.skip_to(rpc, offset).await?;
                    }
                    queue.add(rpc, queue.message_import(), record.bytes).await?;
                    queue.next = offset + 1;
                }
            }
        }
        for queue in queues.values_mut() {
            queue.skip_to(rpc, queue.offsets.end).await?;
        }
        Ok(())
    }

    /// Imports the delayed messages in these ranges that are pending.
    pub(super) async fn import_timers<L: MoverTransport>(
        &mut self,
        rpc: &MoveRpc<'_, L>,
        ranges: &[Range<u64>],
        queues: &mut QueueRestores,
        is_pending: impl Fn(&RecordRef<'_>) -> bool,
    ) -> MoveResult<()> {
        let mut scan = self.scan(ranges);
        loop {
            let is_wanted = |it: &RecordRef<'_>| {
                is_kind(it, RecordKind::Timer)
                    && queues.contains_key(&queue_of(it))
                    && is_pending(it)
            };
            let Some(run) = self.next_records(&mut scan, is_wanted).await? else { break };
            for record in records(&run).flatten() {
                let Some(queue) = queues.get_mut(&queue_of(&record)) else { continue };
                queue.timers += 1;
                if record.header.position.get() > queue.target.cursor.position() {
                    queue.add(rpc, Import::Timers, record.bytes).await?;
                }
            }
        }
        for queue in queues.values_mut() {
            queue.flush(rpc, Import::Timers).await?;
        }
        Ok(())
    }
}

impl QueueRestore {
    /// Asks the target how far the restore has come. Fails with `TopicExists` if the queue has other
    /// messages, unless the restore `appends`.
    pub(super) async fn resume<L: MoverTransport>(
        rpc: &MoveRpc<'_, L>,
        target: &RestoreTarget,
        offsets: Range<u64>,
        jumps: OffsetJumps,
        appends: bool,
    ) -> MoveResult<QueueRestore> {
        let RestoreTarget { broker, shards, queue, id } = target;
        let broker = broker.as_str().into();
        let mut target = MoveTargetQueue::new(broker, *shards, *queue, *id, Opcode::RestoreRun);
        rpc.import(&mut target, Import::Probe, &[], 0..u64::from(!appends)).await?;
        let next = target.cursor.next().max(offsets.start);
        let mut restore =
            QueueRestore { target, offsets, jumps, appends, next, batch: Vec::new(), timers: 0 };
        // The messages before the first one have expired, and are not lost.
        restore.skip_to(rpc, next).await?;
        Ok(restore)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.target.cursor.position() == RESTORED_POSITION
    }

    /// Imports the state of one group, or of the producers. A deleted group stays deleted.
    pub(super) async fn import_state<L: MoverTransport>(
        &mut self,
        rpc: &MoveRpc<'_, L>,
        page: &[u8],
    ) -> MoveResult<bool> {
        let mut backoff = rpc.backoff();
        loop {
            match rpc.import(&mut self.target, Import::State, page, 0..0).await {
                Err(failed) if failed.status != Status::UnknownGroup => return Err(failed),
                Err(_) if backoff.remaining_ms() > 0 => backoff.wait().await,
                imported => return Ok(imported.is_ok()),
            }
        }
    }

    /// Records that the restore is complete, without this many delayed and half messages.
    pub(super) async fn complete<L: MoverTransport>(
        &mut self,
        rpc: &MoveRpc<'_, L>,
        missing: u64,
    ) -> MoveResult<()> {
        rpc.import(&mut self.target, Import::End, &[], 0..missing).await
    }

    fn message_import(&self) -> Import {
        if self.appends { Import::Tail } else { Import::Copy }
    }

    /// Imports the batch, and lets the queue end at this offset.
    async fn skip_to<L: MoverTransport>(
        &mut self,
        rpc: &MoveRpc<'_, L>,
        offset: u64,
    ) -> MoveResult<()> {
        self.flush(rpc, self.message_import()).await?;
        if self.appends {
            return Ok(());
        }
        rpc.import_jumps(&mut self.target, &self.jumps, self.offsets.start, offset).await?;
        if offset > self.target.cursor.next() {
            rpc.import(&mut self.target, Import::Bounds, &[], self.offsets.start..offset).await?;
        }
        Ok(())
    }

    async fn add<L: MoverTransport>(
        &mut self,
        rpc: &MoveRpc<'_, L>,
        kind: Import,
        record: &[u8],
    ) -> MoveResult<()> {
        if self.batch.len() + record.len() > self.target.batch_bytes as usize {
            self.flush(rpc, kind).await?;
        }
        self.batch.extend_from_slice(record);
        Ok(())
    }

    async fn flush<L: MoverTransport>(
        &mut self,
        rpc: &MoveRpc<'_, L>,
        kind: Import,
    ) -> MoveResult<()> {
        match std::mem::take(&mut self.batch) {
            batch if batch.is_empty() => Ok(()),
            batch => rpc.import(&mut self.target, kind, &batch, 0..0).await,
        }
    }
}
