//! Imports queues from the log of one shard into queues of a running cluster.
//!
//! It keeps no state: a repeated restore continues at the cursors of the targets.
//!
//! Invariants:
//! - each offset that the log no longer has is skipped by `Bounds`, which reports its loss, unless the
//!   queue has jumped over it;
//! - delayed messages come last, because those that fall due take the next offsets;
//! - delayed messages are imported in the order of their first positions, which keeps the order of
//!   those with one due time.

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
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// Delayed messages are put in order in portions of about this many bytes.
const SORTED_TIMER_BYTES: usize = 16 << 20;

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

impl RestoreTarget {
    /// The same queue with the second cursor that a closed queue accepts, for another source.
    pub fn with_second_cursor(self) -> RestoreTarget {
        RestoreTarget { id: !self.id, ..self }
    }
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

/// Where a delayed message that is to be imported lies.
struct FoundTimer {
    queue: QueueId,
    first_position: u64,
    position: u64,
    bytes: usize,
    /// A part of the log that has the record, and can be scanned alone.
    units: Range<u64>,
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
        let is_wanted = |it: &RecordRef<'_>| {
            is_kind(it, RecordKind::Timer) && queues.contains_key(&queue_of(it)) && is_pending(it)
        };
        let mut found = self.find_timers(ranges, is_wanted).await?;
        found.retain(|timer| {
            let Some(queue) = queues.get_mut(&timer.queue) else { return false };
            let is_imported = timer.first_position <= queue.target.cursor.position();
            queue.timers += u64::from(is_imported);
            !is_imported
        });
        while !found.is_empty() {
            let run = self.take_timers(&mut found).await?;
            for record in records(&run).flatten() {
                let Some(queue) = queues.get_mut(&queue_of(&record)) else { continue };
                queue.timers += 1;
                queue.add(rpc, Import::Timers, record.bytes).await?;
            }
        }
        for queue in queues.values_mut() {
            queue.flush(rpc, Import::Timers).await?;
        }
        Ok(())
    }

    /// Finds the selected delayed messages, in the order of their first positions.
    async fn find_timers(
        &mut self,
        ranges: &[Range<u64>],
        is_wanted: impl Fn(&RecordRef<'_>) -> bool,
    ) -> MoveResult<VecDeque<FoundTimer>> {
        let mut found = Vec::new();
        let mut scan = self.scan(ranges);
        while let Some(run) = self.next_records(&mut scan, &is_wanted).await? {
            found.extend(records(&run).flatten().map(|record| FoundTimer {
                queue: queue_of(&record),
                first_position: record.header.first_timer_position(),
                position: record.header.position.get(),
                bytes: record.bytes.len(),
                units: scan.last_units.clone(),
            }));
        }
        found.sort_unstable_by_key(|it| it.first_position);
        Ok(found.into())
    }

    /// Removes the first of these delayed messages, and returns their records in the same order.
    async fn take_timers(&mut self, found: &mut VecDeque<FoundTimer>) -> MoveResult<Vec<u8>> {
        let (mut positions, mut ranges, mut bytes) = (BTreeSet::new(), Vec::new(), 0);
        while bytes < SORTED_TIMER_BYTES
            && let Some(timer) = found.pop_front()
        {
            positions.insert(timer.position);
            ranges.push(timer.units);
            bytes += timer.bytes;
        }
        ranges.sort_unstable_by_key(|it| it.start);
        ranges.dedup();
        let mut scan = self.scan(&ranges);
        let is_wanted = |it: &RecordRef<'_>| positions.contains(&it.header.position.get());
        let mut all = Vec::with_capacity(bytes);
        while let Some(run) = self.next_records(&mut scan, is_wanted).await? {
            all.extend_from_slice(&run);
        }
        let mut sorted: Vec<_> = records(&all).flatten().collect();
        sorted.sort_unstable_by_key(|it| it.header.first_timer_position());
        Ok(sorted.iter().map(|it| it.bytes).collect::<Vec<_>>().concat())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::interface::BLOCK_BYTES;
    use crate::moves::requests::MoveError;
    use ringmq_schema::checksum::crc32;
    use ringmq_schema::record::{FLAG_DELAYED, RecordHeader, UNIT_HEADER_BYTES, UnitHeader};
    use ringmq_schema::zerocopy::IntoBytes;
    use std::task::{Context, Poll, Waker};

    const LOG_ID: u64 = 7;

    /// Appends a unit with one delayed message. Returns the first position of that message.
    fn append_timer(log: &mut Vec<u8>, copy_of: Option<u64>) -> u64 {
        let start = log.len();
        let unit = UnitHeader::new(BLOCK_BYTES as u32, start as u64, 1, 0, 0, LOG_ID, 0, 0);
        let mut header = RecordHeader::new(RecordKind::Timer, 8);
        header.payload_checksum = crc32(&[0; 8]).into();
        header.position = ((start + UNIT_HEADER_BYTES) as u64).into();
        if let Some(first) = copy_of {
            header.flags = FLAG_DELAYED.into();
            (header.offset, header.producer_id) = ((first + 1).into(), first.into());
        }
        header.update_checksum();
        log.extend_from_slice(unit.as_bytes());
        log.extend_from_slice(header.as_bytes());
        log.resize(start + BLOCK_BYTES, 0);
        copy_of.unwrap_or(header.position.get())
    }

    #[test]
    fn a_copied_delayed_message_is_restored_before_those_that_were_sent_later() {
        let mut log = Vec::new();
        let sent = [(); 3].map(|()| append_timer(&mut log, None));
        append_timer(&mut log, Some(sent[1]));
        append_timer(&mut log, Some(sent[0]));
        // The first two units are deleted, and each other one is a segment.
        let block = BLOCK_BYTES as u64;
        let ranges: Vec<_> = (2..5).map(|unit| unit * block..(unit + 1) * block).collect();
        let read = async |position: u64, bytes: u32| {
            Ok::<_, MoveError>(log[position as usize..][..bytes as usize].to_vec())
        };
        let mut source = SourceLog { log_id: LOG_ID, shard: 0, read };
        let restore = std::pin::pin!(async {
            let mut found = source.find_timers(&ranges, |_| true).await.unwrap();
            source.take_timers(&mut found).await.unwrap()
        });
        let Poll::Ready(run) = restore.poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("no read waits");
        };
        assert!(records(&run).flatten().map(|it| it.header.first_timer_position()).eq(sent));
    }
}
