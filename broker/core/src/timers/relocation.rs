//! Copies pending timers to the end of the log before their segment is deleted or becomes a hole.
//!
//! Invariants:
//! - a copy names the position of the record that it replaces, and replay counts that record as
//!   finished;
//! - a copy keeps the timer's first position, and with it its place among the timers with the same
//!   due time. The previous release cannot read that, so it begins with a finalized upgrade;
//! - timers below the delivery mark are copied first, then the others in the order in which they
//!   are due, so that one key records the progress;
//! - a segment is emptied only if that frees more than it costs, or if it is the first one and old.
//!   So a log of nothing but timers is not rewritten continuously;
//! - timers that are due are left to delivery, unless the disk is full: then delivery waits for the
//!   space that they keep;
//! - timers of deleted topics are not copied. An index does not name the topics of timers. So if
//!   many timers may be of deleted topics, the first records of the segment are sampled to decide.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::log::Segment;
use crate::peer::QueueId;
use crate::state::timer_key::TimerKey;
use crate::timers::batch::TimerReadBatch;
use crate::timers::deliver::patch_timer_header;
use crate::timers::read::{RecordAvailability, TimerReadPurpose, staged_record};
use crate::timers::sources::{NextTimer, TimerLocation};
use crate::timers::{PREFETCH_MS, TimerScheduler};
use ringmq_schema::moves::Stage;
use ringmq_schema::record::{FLAG_DELAYED, RecordHeader};
use ringmq_schema::zerocopy::FromBytes;
use std::collections::BTreeMap;

/// At most this many records are read at once.
const BATCH_MAX: usize = 256;
/// At most this many bytes are read at once.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Pause between two steps: delivery, consumers and producers go first.
pub(crate) const STEP_INTERVAL_US: u64 = 2_000;
/// Segments are emptied for space only if at most one in this many of their records is a pending
/// timer.
const RECORDS_PER_TIMER_MIN: usize = 4;

/// The copying of one segment's pending timers to the end of the log.
#[derive(Debug)]
pub(crate) struct TimerRelocation {
    segment: Segment,
    pub(crate) batch: TimerReadBatch,
    /// The segment is emptied only if most of its first timers are of deleted topics.
    is_sampling_for_orphans: bool,
}

/// Segments where sampling decided against relocation, each with the number of timers of deleted
/// topics at that time.
#[derive(Debug, Default)]
pub(crate) struct SegmentsNotWorthRelocating(BTreeMap<u64, u64>);

impl SegmentsNotWorthRelocating {
    pub(crate) fn forget_segment(&mut self, base: u64) {
        self.0.remove(&base);
    }
}

impl TimerScheduler {
    /// Starts to relocate the pending timers that keep a segment from being deleted or punched, if
    /// that is worthwhile.
    pub(crate) fn start_relocation(&mut self, cx: &mut ShardContext, segment: Segment) {
        if let Some(is_sampling) =
            self.plan_relocation(cx, &segment, self.pending_count(&cx.state.timer_marks))
        {
            self.relocation = Some(TimerRelocation {
                segment,
                batch: TimerReadBatch::default(),
                is_sampling_for_orphans: is_sampling,
            });
        }
    }

    /// Whether a segment's timers are worth relocating; `None`: no, `Some(true)`: sampling must
    /// decide. The shard has `pending` timers.
    pub(crate) fn plan_relocation(
        &self,
        cx: &ShardContext,
        segment: &Segment,
        pending: u64,
    ) -> Option<bool> {
        // If no timer is left, the segment only waits for that to become durable.
        let has_timers = self.sources.head_in(segment.base).is_some()
            || stragglers_in(cx, *segment).next().is_some()
            || self.stalled_count_in(cx, segment) > 0;
        if self.relocation.is_some() || !has_timers || is_move_scanning_timers(cx) {
            return None;
        }
        if self.is_worth_relocating(cx, segment, pending) {
            return Some(false);
        }
        self.is_worth_sampling(cx, segment, pending).then_some(true)
    }

    /// How many timers delivery has taken from a segment, if it may have no space for them.
    fn stalled_count_in(&self, cx: &ShardContext, segment: &Segment) -> usize {
        if !cx.is_low_on_space() {
            return 0;
        }
        let range = segment.base..segment.end();
        self.prefetched.keys().filter(|key| range.contains(&key.position)).count()
    }

    fn is_worth_relocating(&self, cx: &ShardContext, segment: &Segment, pending: u64) -> bool {
        let now = cx.now;
        let keep_ms = i64::try_from(cx.config.retention_ms).unwrap_or(i64::MAX);
        let newest_ms = segment.index.map_or(i64::MAX, |pages| pages.newest_timer_store_ms);
        let is_old = keep_ms > 0 && newest_ms < now.wall_ms.saturating_sub(keep_ms);
        let is_first = cx.log.first_sealed().is_some_and(|first| first.base == segment.base);
        // The first segment keeps all others from being deleted.
        if is_first && is_old {
            return true;
        }
        // Timers of deleted topics are not copied.
        let live = cx.state.delayed.total().min(pending);
        let pending = pending.max(1);
        let mut to_copy = 0;
        let mut records = 0;
        let mut frees_enough = |segment: &Segment| {
            let parked =
                stragglers_in(cx, *segment).filter(|it| cx.state.timer_marks.is_parked(it.0));
            let waiting = parked.count() + self.stalled_count_in(cx, segment);
            let left = (self.sources.remaining_in(segment.base) + waiting) as u128;
            to_copy += (left * u128::from(live)).div_ceil(u128::from(pending));
            records += segment.index.map_or(0, |pages| u128::from(pages.record_count));
            to_copy * RECORDS_PER_TIMER_MIN as u128 <= records
        };
        if is_first {
            // Expired segments after the first one are deleted with it.
            let mut expired =
                cx.log.sealed_segments().take_while(|other| cx.has_segment_expired(other));
            return expired.any(|segment| frees_enough(&segment));
        }
        frees_enough(segment)
    }

    /// Whether most timers of a segment may be of deleted topics, and it was not sampled before.
    fn is_worth_sampling(&self, cx: &ShardContext, segment: &Segment, pending: u64) -> bool {
        let orphaned = pending.saturating_sub(cx.state.delayed.total());
        let tried = self.declined_relocations.0.get(&segment.base);
        segment.index.is_some() && orphaned > 0 && tried != Some(&cx.state.delayed.discarded())
    }

    /// Whether most of the timers that were read are of deleted topics; `None`: they were not all
    /// read yet.
    fn are_mostly_of_deleted_topics(
        &self,
        cx: &ShardContext,
        TimerRelocation { segment, batch, .. }: &TimerRelocation,
    ) -> Option<bool> {
        if batch.len() == 0 && self.sources.head_in(segment.base).is_some() {
            return None;
        }
        let mut orphaned = 0;
        for (key, staged) in batch.iter() {
            let record = match staged_record(cx, key, staged) {
                RecordAvailability::Pending => return None,
                RecordAvailability::Ready(record) => Some(record),
                RecordAvailability::Lost => None,
            };
            orphaned += usize::from(record.is_none_or(|it| !should_deliver(cx, it.as_slice())));
        }
        Some(orphaned * RECORDS_PER_TIMER_MIN >= batch.len() * (RECORDS_PER_TIMER_MIN - 1))
    }

    /// Ends sampling once it can be decided, and cancels the relocation if too many timers are
    /// live. Returns whether the relocation proceeds.
    fn finish_sampling(&mut self, cx: &mut ShardContext) -> bool {
        let Some(relocation) =
            self.relocation.take_if(|relocation| relocation.is_sampling_for_orphans)
        else {
            return true;
        };
        match self.are_mostly_of_deleted_topics(cx, &relocation) {
            Some(false) => {
                let forgotten = cx.state.delayed.discarded();
                let base = relocation.segment.base;
                self.declined_relocations.0.insert(base, forgotten);
                let finished = cx.state.timer_marks.finished_through(base);
                self.sources.rewind(base, finished, relocation.batch.timers());
                false
            }
            is_orphaned => {
                let is_sampling = is_orphaned.is_none();
                self.relocation =
                    Some(TimerRelocation { is_sampling_for_orphans: is_sampling, ..relocation });
                !is_sampling
            }
        }
    }

    /// Copies some timers of the segment. Returns whether there is more to do.
    pub(super) fn step_relocation(&mut self, cx: &mut ShardContext, out: &mut Outbox) -> bool {
        let Some(relocation) = &self.relocation else { return false };
        let segment = relocation.segment;
        if cx.log.segment_of(segment.base).is_none_or(|found| found.base != segment.base) {
            self.relocation = None;
            return false;
        }
        self.pull_for_relocation(cx, segment);
        self.read_records(cx, TimerReadPurpose::Relocation, out);
        if !self.finish_sampling(cx) {
            return false;
        }
        let has_capacity = cx.log.backlog_bytes() <= cx.config.backlog_bytes;
        while has_capacity
            && let Some((key, staged)) =
                self.relocation.as_ref().and_then(|relocation| relocation.batch.first())
        {
            let loaded = staged_record(cx, key, staged);
            if staged.is_corrupt() && self.awaits_repair(cx, key) {
                return false;
            }
            let record = match loaded {
                RecordAvailability::Pending => return false,
                RecordAvailability::Ready(record) => Some(record),
                RecordAvailability::Lost => None,
            };
            cx.metrics.timers_lost += u64::from(record.is_none());
            let is_recalled = cx.state.timer_marks.is_recalled(key);
            let record = record.filter(|it| !is_recalled && should_deliver(cx, it.as_slice()));
            if record.as_ref().is_some_and(|it| !cx.log.has_space_for_copy(it.as_slice().len())) {
                break;
            }
            // A timer is marked finished even if it is not copied, and must be marked before its
            // copy is registered.
            cx.state.timer_marks.mark_relocated(Some(segment.base), key);
            if let Some(record) = record {
                self.append_relocated_timer(cx, segment.base, key, record.as_slice(), out);
            }
            if let Some(relocation) = &mut self.relocation {
                relocation.batch.pop_first();
            }
        }
        let has_more = self.sources.head_in(segment.base).is_some()
            || stragglers_in(cx, segment).next().is_some();
        if !has_more
            && self.relocation.as_ref().is_some_and(|relocation| relocation.batch.len() == 0)
        {
            self.relocation = None;
            return false;
        }
        true
    }

    /// Pulls timers that are to be copied. Those that are due soon are left to delivery, unless
    /// later ones of the segment are copied, or the disk is full.
    fn pull_for_relocation(&mut self, cx: &mut ShardContext, segment: Segment) {
        let takes_due = cx.is_low_on_space();
        let soon_ms = cx.delay_clock.wall_ms.saturating_add(PREFETCH_MS);
        let horizon = if takes_due { i64::MIN } else { soon_ms };
        let fired = cx.state.timer_marks.last_fired();
        let is_own = |key: TimerKey| (segment.base..segment.end()).contains(&key.position);
        let Some(mut relocation) = self.relocation.take() else { return };
        let batch = &mut relocation.batch;
        let has_capacity =
            |batch: &TimerReadBatch| batch.len() < BATCH_MAX && batch.bytes() < BATCH_BYTES_MAX;
        if batch.len() == 0 && takes_due {
            self.prefetched.transfer_to(batch, |key| key <= fired && is_own(key));
        }
        if batch.len() == 0 {
            // A parked timer can wait for as long as another broker is offline.
            let is_far = |key: TimerKey| {
                key.due_ms > horizon && !self.prefetched.contains(key)
                    || cx.state.timer_marks.is_parked(key)
            };
            for (key, bytes) in stragglers_in(cx, segment).filter(|(key, _)| is_far(*key)) {
                if !has_capacity(batch) {
                    break;
                }
                batch.add(TimerLocation { key, bytes, segment_base: segment.base });
            }
        }
        // One key records the progress of the other timers, so those below the delivery mark get a
        // batch of their own.
        let has_stragglers = batch.first().is_some_and(|(key, _)| key <= fired);
        let before = batch.len();
        while !has_stragglers
            && has_capacity(batch)
            && let Some(NextTimer::Known(key)) = self.sources.head_in(segment.base)
            && key.due_ms > horizon
        {
            let Some(timer) = self.sources.pull_from(segment.base) else { break };
            let is_finished = timer.key <= cx.state.timer_marks.finished_through(segment.base);
            if !is_finished && !self.prefetched.contains(timer.key) && !batch.contains(timer.key) {
                batch.add(timer);
            }
        }
        // Timers that delivery has already taken from the segment are due before these, and a
        // restart would count them as finished. So they are copied too.
        if batch.len() > before || takes_due && batch.len() == 0 {
            self.prefetched.transfer_to(batch, |key| key > fired && is_own(key));
        }
        self.relocation = Some(relocation);
    }

    fn append_relocated_timer(
        &mut self,
        cx: &mut ShardContext,
        base: u64,
        key: TimerKey,
        record: &[u8],
        out: &mut Outbox,
    ) {
        let now = cx.now;
        let keeps_order = cx.is_finalized() || key.is_copy();
        let (position, end) = cx.log.append(record, true, None, now, out, |header, _, _| {
            patch_timer_header(header, key.position + 1, now);
            if keeps_order {
                header.flags = (header.flags.get() | FLAG_DELAYED).into();
                header.producer_id = key.first_position.into();
            }
        });
        self.sources.record_finished(base, end);
        self.relocated_end = end;
        cx.metrics.timers_moved += 1;
        let first_position = if keeps_order { key.first_position } else { position };
        self.schedule_timer(cx, TimerKey { first_position, position, ..key }, record.len() as u32);
    }
}

fn should_deliver(cx: &ShardContext, record: &[u8]) -> bool {
    RecordHeader::ref_from_prefix(record)
        .is_ok_and(|(header, _)| cx.state.registry.should_deliver_timer(header))
}

fn stragglers_in(
    cx: &ShardContext,
    segment: Segment,
) -> impl Iterator<Item = (TimerKey, u32)> + '_ {
    let range = segment.base..segment.end();
    cx.state.timer_marks.stragglers(None).filter(move |(key, _)| range.contains(&key.position))
}

/// Whether a queue move is scanning the timers. It could miss one that changes its position.
fn is_move_scanning_timers(cx: &ShardContext) -> bool {
    cx.state.registry.moving_topics().any(|topic| {
        let mut scans =
            topic.settings.moves().filter(|it| matches!(it.stage, Stage::Given | Stage::Waiting));
        scans.any(|it| {
            cx.state.delayed.count(QueueId { topic: topic.id, queue: it.local_queue_number }) > 0
        })
    })
}
