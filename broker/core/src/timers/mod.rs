//! Delayed messages of a shard: scheduling, delivery, relocation, recall and listing.
//!
//! A delayed message lies in the log as a [`RecordKind::Timer`] record. When it is due, it is appended
//! again as a message of its queue, and that message names the position of the `Timer` record. So a
//! single append delivers the message and records its delivery, and a crash leaves both or neither.
//!
//! Invariants:
//! - a message is appended only when the wall clock has reached its time (promise: never-early);
//! - messages are appended in the order of (due time, first position), whichever read ends first.
//!   Only those that wait for the source of a move are passed (`parking`);
//! - a segment is deleted only when none of its timers is pending, and that is durable;
//! - rows are in memory only for segments without an index. Pages and records in memory are bounded
//!   by constants.
//!
//! [`RecordKind::Timer`]: ringmq_schema::record::RecordKind::Timer

mod batch;
mod deliver;
mod index_cursor;
mod parking;
mod read;
mod recall;
mod relocation;
mod requests;
pub(crate) mod schedule;
pub(crate) mod sources;

use crate::context::ShardContext;
use crate::hash_map::IntMap;
use crate::index::{IndexLayout, TimerRow};
use crate::interface::{Now, Outbox};
use crate::log::Segment;
use crate::state::timer_key::TimerKey;
use crate::state::timer_marks::TimerDeliveryMarks;
use crate::timers::batch::TimerReadBatch;
use crate::timers::parking::SourceProgress;
use crate::timers::read::PendingTimerRead;
use crate::timers::relocation::{SegmentsNotWorthRelocating, TimerRelocation};
use crate::timers::requests::TimerRequestJob;
use crate::timers::sources::{MergedSegmentTimers, NextTimer};

/// Records are read this many ms before they are due: a busy disk responds within tens of ms.
pub(crate) const PREFETCH_MS: i64 = 200;
/// Maximum number of prefetched records that wait in memory until they are due.
const STAGED_MAX: usize = 1024;
/// Maximum bytes of prefetched records.
const STAGED_BYTES_MAX: usize = 4 << 20;
/// Longest time until the next step. The runtime looks at the wall clock every second anyway.
const WAKE_MS_MAX: i64 = 3_600_000;

/// Schedules and delivers the delayed messages of a shard.
#[derive(Debug, Default)]
pub(crate) struct TimerScheduler {
    pub(crate) sources: MergedSegmentTimers,
    /// The next timers, in the order in which they are due.
    prefetched: TimerReadBatch,
    /// The first straggler that the last prefetch has left out for lack of memory.
    unstaged_straggler: Option<TimerKey>,
    source_progress: SourceProgress,
    relocation: Option<TimerRelocation>,
    declined_relocations: SegmentsNotWorthRelocating,
    /// End position of the last relocated timer.
    relocated_end: u64,
    jobs: IntMap<u64, TimerRequestJob>,
    reads: IntMap<u64, PendingTimerRead>,
    /// Id of the last read or job.
    last_id: u64,
    /// When records that are unreadable, or wait for their repair, are read again.
    reread_us: Option<u64>,
    /// The index pages that are read again then, with the bases of their segments.
    unreadable_pages: Vec<(u64, u32)>,
    wake_us: Option<u64>,
}

impl TimerScheduler {
    /// Continues after recovery. `rows` are the timers of segments without an index, by base;
    /// `indexes` are those of the other segments.
    pub(crate) fn open(
        marks: &TimerDeliveryMarks,
        rows: Vec<(u64, Vec<TimerRow>)>,
        indexes: impl Iterator<Item = (u64, IndexLayout)>,
    ) -> TimerScheduler {
        let mut sources = MergedSegmentTimers::default();
        for (base, rows) in rows {
            let finished = marks.finished_through(base);
            for row in rows {
                let key = TimerKey::of_row(base, &row);
                if key > finished {
                    sources.insert(base, key, row.bytes);
                }
            }
        }
        for (base, pages) in indexes.filter(|(_, pages)| pages.timer_rows > 0) {
            sources.attach_index(base, pages, marks.finished_through(base));
        }
        TimerScheduler { sources, ..TimerScheduler::default() }
    }

    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        self.wake_us
    }

    /// How many delayed messages are pending.
    pub(crate) fn pending_count(&self, marks: &TimerDeliveryMarks) -> u64 {
        let relocation = self
            .relocation
            .as_ref()
            .map_or(0, |relocation| relocation.batch.count_above_delivery_mark(marks));
        let in_batches = self.prefetched.count_above_delivery_mark(marks) + relocation;
        let all = self.sources.remaining() + in_batches + marks.straggler_count();
        all.saturating_sub(marks.recalled_count()) as u64
    }

    /// Number of delayed messages that the log holds. [`TimerScheduler::pending_count`] subtracts a recalled
    /// timer twice once its time has passed, and the counts of the queues leave out deleted topics.
    pub(crate) fn stored_count(&self, cx: &ShardContext) -> u64 {
        self.pending_count(&cx.state.timer_marks).max(cx.state.delayed.total())
    }

    /// Whether a segment's timers are being copied to the end of the log.
    pub(crate) fn is_relocating(&self) -> bool {
        self.relocation.is_some()
    }

    /// Whether no timer is left, not even one that cannot be read.
    pub(crate) fn is_empty(&self, marks: &TimerDeliveryMarks) -> bool {
        let in_batches =
            self.prefetched.len() + self.relocation.as_ref().map_or(0, |m| m.batch.len());
        in_batches == 0 && marks.straggler_count() == 0 && self.sources.remaining() == 0
    }

    /// Stops using the index of a segment.
    pub(crate) fn invalidate_index(&mut self, base: u64) {
        self.sources.invalidate_index(base);
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl ShardContext {
    /// The current time, with the wall-clock time used for delayed messages: see
    /// [`DelayedDeliveryClock`](crate::context::DelayedDeliveryClock).
    pub(crate) fn read_delay_clock(&mut self) -> Now {
        let now = self.now;
        Now { wall_ms: self.delay_clock.trusted_wall_ms(self.config.delay_hold_ms, now), ..now }
    }
}

impl TimerScheduler {
    /// Delivers due timers, continues work in progress, and sets the next wake-up. Returns whether
    /// the relocation of a segment's timers has ended.
    pub(crate) fn step(&mut self, cx: &mut ShardContext, out: &mut Outbox) -> bool {
        let now = cx.now;
        if cx.log.failure().is_some() || cx.stopping || !cx.epoch_is_durable {
            self.wake_us = None;
            return false;
        }
        cx.read_delay_clock();
        self.sources.free_some_replaced_rows();
        self.reread_if_due(now);
        let before = cx.log.appended();
        self.prefetch(cx, out);
        let has_more = self.deliver_due(cx, out);
        let was_relocating = self.relocation.is_some();
        let is_relocating = self.step_relocation(cx, out);
        let has_relocated = was_relocating && self.relocation.is_none();
        if cx.log.appended() != before {
            // Delivery has freed capacity: prefetch the next records.
            self.prefetch(cx, out);
            cx.log.group_commit(now, out);
        }
        let wake = if self.sources.has_replaced_rows() || has_more {
            Some(0)
        } else if is_relocating {
            Some(now.mono_us + relocation::STEP_INTERVAL_US)
        } else {
            self.next_due(cx)
        };
        self.wake_us = wake.into_iter().chain(self.reread_us).min();
        has_relocated
    }

    /// When the next timer is to be read or delivered, if it waits for nothing but its time.
    fn next_due(&self, cx: &ShardContext) -> Option<u64> {
        let now = cx.now;
        let at = |ms: i64| {
            let left = ms.saturating_sub(cx.delay_clock.wall_ms).clamp(0, WAKE_MS_MAX);
            now.mono_us + left as u64 * 1000
        };
        let ahead = |key: TimerKey| key.due_ms.saturating_sub(PREFETCH_MS);
        let staged = self.prefetched.first().map(|(key, _)| key.due_ms);
        let head = match self.sources.head() {
            Some(NextTimer::Known(key)) => Some(ahead(key)),
            Some(NextTimer::UnknownButAfter(_)) | None => None,
        };
        let straggler = cx
            .state
            .timer_marks
            .unparked_stragglers()
            .find(|(key, _)| !self.prefetched.contains(*key));
        let straggler = straggler.map(|(key, _)| ahead(key));
        // A timer that is due but not delivered waits for a read, the disk or space. The end of
        // each of these causes a step.
        staged
            .into_iter()
            .chain(head)
            .chain(straggler)
            .filter(|ms| *ms > cx.delay_clock.wall_ms)
            .map(at)
            .min()
    }

    /// Starts to use the index of a segment.
    pub(crate) fn attach_index(&mut self, cx: &mut ShardContext, number: u32) {
        let Some(segment) = cx.log.segment_by_number(number) else { return };
        // A segment with a hole has no pending timers.
        let has_hole = cx.state.holes.get(segment.base).is_some();
        if let Some(pages) = segment.index.filter(|_| !has_hole) {
            let finished = cx.state.timer_marks.finished_through(segment.base);
            self.sources.attach_index(segment.base, pages, finished);
        }
    }

    /// Whether a segment has no pending timers, and that is durable.
    pub(crate) fn is_segment_free_of_timers(&self, cx: &ShardContext, segment: &Segment) -> bool {
        let range = segment.base..segment.end();
        let is_in = |batch: &TimerReadBatch| batch.keys().any(|key| range.contains(&key.position));
        self.sources.is_segment_durably_empty(segment.base, cx.log.flushed())
            && !is_in(&self.prefetched)
            && !self.relocation.as_ref().is_some_and(|relocation| is_in(&relocation.batch))
            && !cx.state.timer_marks.stragglers(None).any(|(key, _)| range.contains(&key.position))
    }

    /// Drops a segment that the master deletes. It must have no pending timers.
    pub(crate) fn retire_segment(&mut self, cx: &mut ShardContext, segment: &Segment) {
        assert!(
            self.is_segment_free_of_timers(cx, segment),
            "no segment with a pending timer is deleted"
        );
        self.forget_segment(cx, segment);
    }

    /// Drops the state of a deleted segment. A slave follows its master's deletions, regardless of
    /// its own timers.
    pub(crate) fn forget_segment(&mut self, cx: &mut ShardContext, segment: &Segment) {
        cx.state.timer_marks.forget_segment(segment.base, segment.end());
        self.sources.forget_segment(segment.base);
        self.declined_relocations.forget_segment(segment.base);
    }
}
