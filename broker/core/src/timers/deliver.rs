//! Delivers timers that are due, as messages of their queues.

use crate::config::FlushMode;
use crate::config::LATENESS_BOUNDS_MS;
use crate::context::ShardContext;
use crate::context::append::offset_assigner;
use crate::interface::{Now, Outbox};
use crate::peer::QueueId;
use crate::state::timer_key::TimerKey;
use crate::timers::parking::try_park;
use crate::timers::read::{RecordAvailability, TimerReadPurpose, staged_record};
use crate::timers::sources::{NextTimer, TimerLocation};
use crate::timers::{PREFETCH_MS, STAGED_BYTES_MAX, STAGED_MAX, TimerScheduler};
use ringmq_schema::record::{
    self, FLAG_DELAYED, FLAG_FLUSH_MASK, FLAG_TRANSACTION, RecordHeader, RecordKind,
};
use ringmq_schema::zerocopy::FromBytes;

/// At most this many messages are appended in one step: about 200 µs.
const STEP_MESSAGES_MAX: usize = 256;
/// At most this many bytes are appended in one step.
const STEP_BYTES_MAX: usize = 1 << 20;

impl TimerScheduler {
    /// Stages the timers that are due soon, and begins to read them.
    pub(crate) fn prefetch(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let horizon = cx.delay_clock.wall_ms.saturating_add(PREFETCH_MS);
        self.read_pages(cx, TimerReadPurpose::Delivery, out);
        // A timer that is due before a staged one is staged even if the batch is full: it must be
        // delivered first.
        let fits = |staged: &super::TimerReadBatch, key: TimerKey| {
            key.due_ms <= horizon
                && (staged.len() < STAGED_MAX && staged.bytes() < STAGED_BYTES_MAX
                    || staged.last().is_some_and(|last| key < last))
        };
        while let Some(NextTimer::Known(key)) = self.sources.head()
            && fits(&self.prefetched, key)
        {
            let Some(timer) = self.sources.pull() else { break };
            let is_finished =
                timer.key <= cx.state.timer_marks.finished_through(timer.segment_base);
            let is_relocating =
                self.relocation.as_ref().is_some_and(|m| m.batch.contains(timer.key));
            if !is_finished && !is_relocating && !self.prefetched.contains(timer.key) {
                self.prefetched.add(timer);
            }
        }
        // Parked timers return many at a time, and all of them precede the staged ones.
        let (mut staged_count, mut staged_bytes) = (0, 0);
        self.unstaged_straggler = None;
        for (key, bytes) in cx.state.timer_marks.unparked_stragglers() {
            if !fits(&self.prefetched, key) {
                break;
            }
            if staged_count >= STAGED_MAX || staged_bytes >= STAGED_BYTES_MAX {
                self.unstaged_straggler = Some(key);
                break;
            }
            let is_relocating =
                self.relocation.as_ref().is_some_and(|moving| moving.batch.contains(key));
            let segment = cx.log.segment_of(key.position);
            let Some(segment) = segment.filter(|_| !is_relocating) else { continue };
            staged_count += 1;
            staged_bytes += bytes as usize;
            if !self.prefetched.contains(key) {
                self.prefetched.add(TimerLocation { key, bytes, segment_base: segment.base });
            }
        }
        self.read_pages(cx, TimerReadPurpose::Delivery, out);
        self.read_records(cx, TimerReadPurpose::Delivery, out);
    }

    /// Appends the due timers in order. Returns whether the next step can continue at once.
    pub(super) fn deliver_due(&mut self, cx: &mut ShardContext, out: &mut Outbox) -> bool {
        let mut count = 0;
        let mut bytes = 0;
        let mut has_parked = false;
        while let Some((key, staged)) = self.prefetched.first() {
            // promise: never-early
            if key.due_ms > cx.delay_clock.wall_ms
                || !self.is_next_to_deliver(key)
                || !may_deliver(cx)
            {
                return false;
            }
            if count >= STEP_MESSAGES_MAX
                || bytes >= STEP_BYTES_MAX
                || self.unstaged_straggler.is_some_and(|first| first <= key)
            {
                return true;
            }
            let base = staged.segment_base;
            let length = staged.bytes;
            let is_corrupt = staged.is_corrupt();
            let loaded = staged_record(cx, key, staged);
            if is_corrupt && self.awaits_repair(cx, key) {
                return false;
            }
            let record = match loaded {
                _ if cx.state.timer_marks.is_recalled(key) => None,
                RecordAvailability::Pending => return false,
                RecordAvailability::Ready(record) => Some(record),
                RecordAvailability::Lost => {
                    cx.metrics.timers_lost += 1;
                    None
                }
            };
            let to_park = record.as_ref().and_then(|it| self.queue_to_park(cx, it.as_slice()));
            if to_park.is_some_and(|id| !try_park(cx, key, length, id, out)) {
                return false;
            }
            (count, bytes) = (count + 1, bytes + length as usize);
            self.prefetched.pop_first();
            if to_park.is_some() {
                has_parked = true;
                continue;
            }
            match record.and_then(|record| append_timer_as_message(cx, key, record.as_slice(), out))
            {
                Some(end) => {
                    self.sources.record_finished(base, end);
                }
                None => cx.state.timer_marks.skip(key),
            }
        }
        // Parking a straggler writes nothing, so nothing else would cause the next prefetch.
        has_parked
    }

    /// Whether no earlier timer is still waiting to be staged or relocated.
    fn is_next_to_deliver(&self, key: TimerKey) -> bool {
        let head = self.sources.head().map(NextTimer::key);
        let moving = self.relocation.as_ref().and_then(|moving| moving.batch.first());
        head.is_none_or(|head| head >= key) && moving.is_none_or(|(first, _)| first > key)
    }
}

/// Whether the shard has capacity for more deliveries. Otherwise timers wait, because memory and
/// disk are limited.
fn may_deliver(cx: &ShardContext) -> bool {
    cx.disk_has_space
        && !cx.catch_up.is_starting
        && cx.log.no_space_reason(0).is_none()
        && cx.log.unindexed_segment_count() < cx.config.unindexed_segments
        && cx.log.backlog_bytes() <= cx.config.backlog_bytes
}

/// Appends a timer as a message. Returns where its record ends; `None`: its topic was deleted, or
/// another broker delivers it.
fn append_timer_as_message(
    cx: &mut ShardContext,
    key: TimerKey,
    record: &[u8],
    out: &mut Outbox,
) -> Option<u64> {
    assert!(key.due_ms <= cx.delay_clock.wall_ms, "no timer is delivered early");
    assert!(!cx.state.timer_marks.is_recalled(key), "no recalled timer is delivered");
    let now = cx.now;
    let (header, _) = RecordHeader::ref_from_prefix(record)
        .ok()
        .filter(|(it, _)| cx.state.registry.should_deliver_timer(it))?;
    let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
    let flush = cx.flush_mode(&cx.state.registry.topic(id.topic)?.settings);
    let durable = match header.flags.get() & FLAG_FLUSH_MASK {
        1 => true,
        2 => false,
        _ => flush == FlushMode::Sync,
    };
    let slot = cx.state.queues.slot_or_new(id);
    let queue = cx.state.queues.at_mut(slot);
    let touched = Some((slot, queue.next + 1));
    let mut begun = None;
    let mut enter = offset_assigner(queue, &mut begun, now);
    let (position, end) =
        cx.log.append(record, durable, touched, now, out, move |header, segment, put| {
            header.prefix.kind = RecordKind::Message as u8;
            header.flags = (header.flags.get() & !FLAG_TRANSACTION | FLAG_DELAYED).into();
            header.producer_id = key.first_position.into();
            enter(header, segment, put);
        });
    cx.finish_append(slot, begun, end, durable);
    // A power loss would let the timer fire again, so nobody reads its message before the flush.
    cx.unflushed_readers.require_flush_until(end);
    cx.state.fire_timer(key, id);
    cx.track_compacted_key(position, record);
    let late_ms = cx.delay_clock.wall_ms.saturating_sub(key.due_ms).max(0) as u64;
    let bucket = LATENESS_BOUNDS_MS.partition_point(|bound| *bound < late_ms);
    cx.metrics.timers_late[bucket] += 1;
    cx.metrics.timers_late_ms += late_ms;
    cx.metrics.timers_fired += 1;
    Some(end)
}

/// Prepares the header of a delayed message. The rest of the record is stored as it came.
pub(super) fn patch_timer_header(header: &mut RecordHeader, offset: u64, now: Now) {
    debug_assert_eq!(header.prefix.magic, record::MAGIC);
    header.prefix.kind = RecordKind::Timer as u8;
    // A copy commits no transaction.
    header.flags = (header.flags.get() & !(FLAG_TRANSACTION | FLAG_DELAYED)).into();
    header.offset = offset.into();
    header.store_ms = now.wall_ms.into();
}
