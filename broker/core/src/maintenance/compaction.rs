//! Compaction: re-appends the newest message of each key before it expires.
//!
//! Messages expire by whole segments. In a compacted topic, those that are still the newest of
//! their keys are first re-appended to their queues.
//!
//! Invariants:
//! - a message is appended again only while it is the newest of its key, so the copy is newer than
//!   everything that consumers know of the key;
//! - messages expire only when consumers can see the copies: a reader that begins at the first offset of a
//!   queue gets every key, at any moment;
//! - a tombstone is kept for a time after it was first stored, however often it is appended again;
//! - one read is in flight at a time, and a step appends a bounded number of messages: producers
//!   and consumers go first.

use crate::context::ShardContext;
use crate::context::append::offset_assigner;
use crate::interface::{Action, BLOCK_BYTES, DiskError, LogBlock, Outbox};
use crate::peer::QueueId;
use crate::reads::{DiskReadOwner, ReadId};
use crate::state::compacted::LatestRecordOfKey;
use ringmq_schema::record::{
    self, FLAG_DELAYED, FLAG_REAPPENDED, FLAG_TRANSACTION, RecordHeader, RecordKind, RecordRef,
};
use std::ops::Range;
use std::rc::Rc;

/// Maximum number of messages re-appended in one step.
const STEP_MESSAGES_MAX: usize = 256;
/// Maximum bytes read for one step.
const STEP_BYTES_MAX: u64 = 1 << 20;
/// Messages that are more than this many bytes apart are read separately.
const READ_GAP_BYTES_MAX: u64 = 64 << 10;
/// Pause between two steps.
const STEP_INTERVAL_US: u64 = 2_000;
/// Backoff after a failed read, or while the log has no space.
const RETRY_BACKOFF_US: u64 = 1_000_000;
/// A message counts as lost when it was read and found corrupt this often. Until then another
/// replica may repair it. Failed reads do not count.
const CORRUPT_READS_MAX: u32 = 60;

/// Re-appends the live messages of compacted topics before their segment expires.
#[derive(Debug, Default)]
pub(crate) struct Compactor {
    task: Option<CompactionTask>,
    /// The range of the log that is being read.
    reading: Option<Range<u64>>,
    last_read_id: u64,
    due_us: u64,
    /// Position of the first corrupt message of the last read, and the number of attempts to read
    /// it.
    corrupt_position_and_tries: (u64, u32),
}

/// A compacted topic's messages in a segment that is about to expire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CompactionTask {
    pub(crate) topic: u32,
    /// The segment's range of the log.
    pub(crate) expiring_segment_range: Range<u64>,
}

impl Compactor {
    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self, cx: &ShardContext) -> Option<u64> {
        let task = self.task.as_ref().filter(|_| self.reading.is_none() && can_step(cx))?;
        let is_done = cx
            .state
            .compacted
            .in_range(task.topic, task.expiring_segment_range.clone())
            .next()
            .is_none();
        // A finished task only waits for a sync, which causes a step.
        (!is_done).then_some(self.due_us)
    }

    /// Starts a task, unless one is already running.
    pub(crate) fn begin(&mut self, task: CompactionTask) {
        self.task.get_or_insert(task);
    }

    /// Advances the current task. Returns whether its messages may expire now.
    pub(crate) fn step(&mut self, cx: &mut ShardContext, out: &mut Outbox) -> bool {
        self.task.take_if(|task| cx.is_compaction_paused(task.topic));
        let Some(CompactionTask { topic, expiring_segment_range: range }) = self.task.clone()
        else {
            return false;
        };
        if !can_step(cx) || self.reading.is_some() {
            return false;
        }
        let index = &cx.state.compacted;
        let Some((_, next)) = index.in_range(topic, range.clone()).next() else {
            let is_clear = index.is_range_superseded(topic, range, cx.log.watermark());
            self.task.take_if(|_| is_clear);
            return is_clear;
        };
        if cx.now.mono_us < self.due_us {
            return false;
        }
        let has_capacity = cx.log.has_space_for_copy(next.bytes as usize)
            && cx.log.backlog_bytes() <= cx.config.backlog_bytes;
        if !has_capacity {
            self.due_us = cx.now.mono_us + RETRY_BACKOFF_US;
            return false;
        }
        self.due_us = cx.now.mono_us + STEP_INTERVAL_US;
        for _ in 0..STEP_MESSAGES_MAX {
            let next = cx.state.compacted.in_range(topic, range.clone()).next();
            let next = next.filter(|(_, newest)| cx.log.has_space_for_copy(newest.bytes as usize));
            let Some((at, slice)) =
                next.and_then(|(at, newest)| Some((at, cx.log.tail.slice(at, newest.bytes)?)))
            else {
                break;
            };
            if !verify_and_reappend(cx, topic, at, slice.bytes(), out) {
                self.handle_corrupt(cx, topic, &[at]);
                break;
            }
        }
        cx.log.group_commit(cx.now, out);
        let mut all = cx.state.compacted.in_range(topic, range.clone());
        let Some((first, newest)) = all.next() else { return false };
        if cx.log.tail.slice(first, newest.bytes).is_some() {
            return false;
        }
        let mut end = first + u64::from(newest.bytes);
        for (at, newest) in all.take(STEP_MESSAGES_MAX - 1) {
            let next = at + u64::from(newest.bytes);
            if at - end > READ_GAP_BYTES_MAX || next - first > STEP_BYTES_MAX {
                break;
            }
            end = next;
        }
        let block = BLOCK_BYTES as u64;
        let start = first - first % block;
        let end = end.next_multiple_of(block).min(range.end);
        self.last_read_id += 1;
        self.reading = Some(start..end);
        let read = ReadId { owner: DiskReadOwner::Compaction, number: self.last_read_id };
        let bytes = (end - start) as u32;
        cx.metrics.read_bytes += u64::from(bytes);
        out.actions.push(Action::Read { read: read.encode(), position: start, bytes });
        false
    }

    /// Handles a completed or failed read, and re-appends the messages that it returned.
    pub(crate) fn complete_read(
        &mut self,
        cx: &mut ShardContext,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        let Some(range) = self.reading.take_if(|_| read == self.last_read_id) else { return };
        self.task.take_if(|task| cx.is_compaction_paused(task.topic));
        let Some(topic) = self.task.as_ref().map(|task| task.topic).filter(|_| can_step(cx)) else {
            return;
        };
        let Ok(block) = result else {
            // The disk may recover, and until then the segment stays.
            cx.metrics.failed_reads += 1;
            cx.note_failed_read(DiskReadOwner::Compaction, range.start);
            self.due_us = cx.now.mono_us + RETRY_BACKOFF_US;
            return;
        };
        let found: Vec<(u64, LatestRecordOfKey)> =
            cx.state.compacted.in_range(topic, range.clone()).collect();
        let mut corrupt = Vec::new();
        for (position, newest) in found {
            if !cx.log.has_space_for_copy(newest.bytes as usize) {
                break;
            }
            let at = (position - range.start) as usize;
            let record = block.bytes().get(at..at + newest.bytes as usize);
            if record.is_some_and(|record| !verify_and_reappend(cx, topic, position, record, out)) {
                corrupt.push(position);
            }
        }
        self.handle_corrupt(cx, topic, &corrupt);
        cx.log.group_commit(cx.now, out);
    }

    /// Schedules a retry for corrupt messages. Another replica may repair them; after a while they
    /// count as lost.
    fn handle_corrupt(&mut self, cx: &mut ShardContext, topic: u32, corrupt: &[u64]) {
        let Some(first) = corrupt.first() else { return };
        let (last, tries) = self.corrupt_position_and_tries;
        self.corrupt_position_and_tries = (*first, if last == *first { tries + 1 } else { 1 });
        self.due_us = cx.now.mono_us + RETRY_BACKOFF_US;
        cx.metrics.corrupt_reads += corrupt.len() as u64;
        for position in corrupt {
            if !cx.report_corrupt_should_wait(*position)
                && self.corrupt_position_and_tries.1 >= CORRUPT_READS_MAX
            {
                cx.state.compacted.remove(topic, *position);
                cx.metrics.compacted_lost += 1;
            }
        }
    }
}

/// Verifies and re-appends the message at this position. Returns whether it is intact.
fn verify_and_reappend(
    cx: &mut ShardContext,
    topic: u32,
    position: u64,
    record: &[u8],
    out: &mut Outbox,
) -> bool {
    let found = verified_message(record, position);
    if let Some(found) = &found {
        reappend(cx, topic, position, found, out);
    }
    found.is_some()
}

fn can_step(cx: &ShardContext) -> bool {
    cx.log.failure().is_none() && !cx.stopping && cx.epoch_is_durable
}

/// The message that was written at this position (promise: no-trust).
fn verified_message(bytes: &[u8], position: u64) -> Option<RecordRef<'_>> {
    let Ok((end, Some(found))) = record::read_at(bytes, 0) else { return None };
    let is_intact = end == bytes.len()
        && found.header.prefix.kind == RecordKind::Message as u8
        && found.header.position.get() == position
        && found.check_header().is_ok()
        && found.check_payload().is_ok();
    is_intact.then_some(found)
}

/// Whether a message deletes its key.
fn is_tombstone(record: &RecordRef<'_>) -> bool {
    record.message().is_ok_and(|message| message.body().is_none_or(|body| body.is_empty()))
}

fn reappend(
    cx: &mut ShardContext,
    topic: u32,
    position: u64,
    record: &RecordRef<'_>,
    out: &mut Outbox,
) {
    let Some(newest) = cx.state.compacted.at_position(topic, position) else { return };
    let header = record.header;
    let is_copy = header.flags.get() & FLAG_REAPPENDED != 0;
    let first_ms = if is_copy {
        header.producer_id.get() as i64
    } else {
        let base = cx.log.segment_of(position).map_or(0, |segment| segment.base);
        cx.state.clock_jumps.store_ms_adjusted_for_jumps(base, header.store_ms.get())
    };
    let keep_ms = i64::try_from(cx.config.tombstone_retention_ms).unwrap_or(i64::MAX);
    if is_tombstone(record) && cx.log.clock_ms(cx.now).saturating_sub(first_ms) > keep_ms {
        return cx.state.compacted.remove(topic, position);
    }
    let id = QueueId { topic, queue: header.queue.get() };
    if cx.state.registry.is_queue_closed_by_move(id) {
        return cx.state.compacted.remove(topic, position);
    }
    let slot = cx.state.queues.slot_or_new(id);
    let queue = cx.state.queues.at_mut(slot);
    // The source of a move expired this message after it was copied. The source kept the newest
    // message of each key, so the key was deleted, and its tombstone has expired too.
    if header.flags.get() & record::FLAG_MOVED != 0 && header.offset.get() < queue.min_offset {
        return cx.state.compacted.remove(topic, position);
    }
    let touched = Some((slot, queue.next + 1));
    let mut begun = None;
    let mut enter = offset_assigner(queue, &mut begun, cx.now);
    let patch = move |header: &mut RecordHeader, segment, put| {
        let flags = header.flags.get() & !(FLAG_DELAYED | FLAG_TRANSACTION);
        header.flags = (flags | FLAG_REAPPENDED).into();
        header.producer_id = (first_ms as u64).into();
        header.producer_sequence = 0.into();
        enter(header, segment, put);
    };
    let (at, end) = cx.log.append(record.bytes, true, touched, cx.now, out, patch);
    cx.finish_append(slot, begun, end, true);
    cx.state.compacted.put(topic, at, newest);
    cx.state.compacted.mark_reappended(end);
    cx.metrics.compacted_rewritten += 1;
}
