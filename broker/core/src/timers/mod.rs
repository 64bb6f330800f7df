//! Delayed messages of a shard: they are set, delivered, copied, recalled and listed.
//!
//! A delayed message lies in the log as a [`Kind::Timer`] record. When it is due, it is appended
//! again as a message of its queue, and that message names the position of the `Timer` record. So a
//! single append delivers the message and records its delivery, and a crash leaves both or neither.
//!
//! Invariants:
//! - a message is appended only when the wall clock has reached its time (promise: never-early);
//! - messages are appended in the order of (due time, position), whichever read ends first;
//! - a segment is deleted only when none of its timers is pending, and that is durable;
//! - rows are in memory only for segments without an index. Pages and records in memory are bounded
//!   by constants.
//!
//! [`Kind::Timer`]: ringmq_schema::record::Kind::Timer

mod batch;
mod deliver;
mod jobs;
mod moving;
mod read;
mod recall;
mod run;
pub(crate) mod set;
pub(crate) mod sources;

use crate::context::Context;
use crate::index::{PLACE_BYTES, Pages, TimerRow};
use crate::log::Segment;
use crate::seam::{Memory, Now, Outbox};
use crate::state::timer_key::Key;
use crate::state::timer_marks::Marks;
use crate::table::Map;
use crate::timers::batch::Batch;
use crate::timers::jobs::Job;
use crate::timers::moving::{Moving, Tried};
use crate::timers::read::Reading;
use crate::timers::sources::{Head, Sources};

/// Records are read this many ms before they are due: a busy disk answers within tens of ms.
pub(crate) const AHEAD_MS: i64 = 200;
/// At most this many records wait in memory for their time.
const STAGED_MAX: usize = 1024;
/// At most this many bytes of them.
const STAGED_BYTES: usize = 4 << 20;
/// Longest time until the next step. The runtime looks at the wall clock every second anyway.
const WAKE_MS_MAX: i64 = 3_600_000;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    pub(crate) sources: Sources,
    /// The next timers, in the order in which they are due.
    staged: Batch,
    moving: Option<Moving>,
    tried: Tried,
    /// End of the last timer that was copied.
    moved_end: u64,
    jobs: Map<u64, Job>,
    reads: Map<u64, Reading>,
    /// Number of the last read or job.
    next: u64,
    /// When records that could not be read are tried again.
    retry_us: Option<u64>,
    /// When records that wait for their repair are read again.
    reread_us: Option<u64>,
    wake_us: Option<u64>,
}

impl Timers {
    /// Continues after recovery. `rows` are the timers of segments without an index, by base;
    /// `indexes` are those of the other segments.
    pub(crate) fn open(
        marks: &Marks,
        rows: Vec<(u64, Vec<TimerRow>)>,
        indexes: impl Iterator<Item = (u64, Pages)>,
    ) -> Timers {
        let mut sources = Sources::default();
        for (base, rows) in rows {
            let over = marks.over(base);
            for row in rows {
                let position = base + u64::from(row.place) * PLACE_BYTES;
                let key = Key { due_ms: row.due_ms, position };
                if key > over {
                    sources.insert(base, key, row.bytes);
                }
            }
        }
        for (base, pages) in indexes.filter(|(_, pages)| pages.timer_rows > 0) {
            sources.index(base, pages, marks.over(base));
        }
        Timers { sources, ..Timers::default() }
    }

    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        self.wake_us
    }

    /// How many delayed messages are pending.
    pub(crate) fn pending(&self, marks: &Marks) -> u64 {
        let moving = self.moving.as_ref().map_or(0, |moving| moving.batch.count(marks));
        let handed_out = self.staged.count(marks) + moving;
        let all = self.sources.left() + handed_out + marks.behind_len();
        all.saturating_sub(marks.recalled_len()) as u64
    }

    /// How many the log holds. [`Timers::pending`] subtracts a recalled timer twice once its time has
    /// passed, and the counts of the queues leave out deleted topics.
    pub(crate) fn stored<M: Memory>(&self, cx: &Context<M>) -> u64 {
        self.pending(&cx.state.marks).max(cx.state.delayed.all())
    }

    /// Whether a segment is being emptied.
    pub(crate) fn is_moving(&self) -> bool {
        self.moving.is_some()
    }

    /// Whether no timer is left, not even one that cannot be read.
    pub(crate) fn is_empty(&self, marks: &Marks) -> bool {
        let handed_out = self.staged.len() + self.moving.as_ref().map_or(0, |m| m.batch.len());
        handed_out == 0 && marks.behind_len() == 0 && self.sources.left() == 0
    }

    /// The index of a segment must not be used any more.
    pub(crate) fn lose_index(&mut self, base: u64) {
        self.sources.lose(base);
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

impl<M: Memory> Context<M> {
    /// The current time, with the time of day that delays go by: see
    /// [`DelayClock`](crate::context::DelayClock).
    pub(crate) fn delays_go_by(&mut self) -> Now {
        let now = self.now;
        Now { wall_ms: self.delays.read(self.config.delay_hold_ms, now), ..now }
    }
}

impl Timers {
    /// Delivers what is due, continues with what was begun, and sets the next wake-up. Returns
    /// whether the work on a segment that was being emptied has ended.
    pub(crate) fn step<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        let now = cx.now;
        if cx.log.failed().is_some() || cx.stopping || !cx.epoch_is_durable {
            self.wake_us = None;
            return false;
        }
        cx.delays_go_by();
        self.sources.drop_stale();
        self.reread_if_due(now);
        let before = cx.log.appended();
        self.stage(cx, out);
        let is_cut_short = self.deliver(cx, out);
        let was_moving = self.moving.is_some();
        let is_moving = self.step_moving(cx, out);
        let has_emptied = was_moving && self.moving.is_none();
        if cx.log.appended() != before {
            // There is room again: the next records are read meanwhile.
            self.stage(cx, out);
            cx.log.pump(now, out);
        }
        let wake = if self.sources.has_stale() || is_cut_short {
            Some(0)
        } else if is_moving {
            Some(now.mono_us + moving::PAUSE_US)
        } else {
            self.next_due(cx)
        };
        self.wake_us = wake.into_iter().chain(self.retry_us).chain(self.reread_us).min();
        has_emptied
    }

    /// When the next timer is to be read or delivered, if it waits for nothing but its time.
    fn next_due<M: Memory>(&self, cx: &Context<M>) -> Option<u64> {
        let now = cx.now;
        let at = |ms: i64| {
            let left = ms.saturating_sub(cx.delays.day_ms).clamp(0, WAKE_MS_MAX);
            now.mono_us + left as u64 * 1000
        };
        let ahead = |key: Key| key.due_ms.saturating_sub(AHEAD_MS);
        let staged = self.staged.first().map(|(key, _)| key.due_ms);
        let head = match self.sources.head() {
            Some(Head::Is(key)) => Some(ahead(key)),
            Some(Head::After(_)) | None => None,
        };
        let behind = cx.state.marks.behind(None).find(|(key, _)| !self.staged.has(*key));
        let behind = behind.map(|(key, _)| ahead(key));
        // A timer that is due but not delivered waits for a read, the disk or space. The end of
        // each of these causes a step.
        staged
            .into_iter()
            .chain(head)
            .chain(behind)
            .filter(|ms| *ms > cx.delays.day_ms)
            .map(at)
            .min()
    }

    /// The index of a segment is in use from here on.
    pub(crate) fn segment_indexed<M: Memory>(&mut self, cx: &mut Context<M>, number: u32) {
        let Some(segment) = cx.log.segment_numbered(number) else { return };
        // A segment with a hole has no pending timers.
        let has_hole = cx.state.holes.get(segment.base).is_some();
        if let Some(pages) = segment.index.filter(|_| !has_hole) {
            let over = cx.state.marks.over(segment.base);
            self.sources.index(segment.base, pages, over);
        }
    }

    /// Whether a segment has no pending timers, and that is durable.
    pub(crate) fn are_clear_of<M: Memory>(&self, cx: &Context<M>, segment: &Segment) -> bool {
        let range = segment.base..segment.end();
        let is_in = |batch: &Batch| batch.keys().any(|key| range.contains(&key.position));
        self.sources.is_clear(segment.base, cx.log.flushed())
            && !is_in(&self.staged)
            && !self.moving.as_ref().is_some_and(|moving| is_in(&moving.batch))
            && !cx.state.marks.behind(None).any(|(key, _)| range.contains(&key.position))
    }

    /// A master deletes a segment.
    pub(crate) fn retire<M: Memory>(&mut self, cx: &mut Context<M>, segment: &Segment) {
        assert!(self.are_clear_of(cx, segment), "no segment with a pending timer is deleted");
        self.forget(cx, segment);
    }

    /// A segment was deleted. A slave follows its master in that, whatever its own timers say.
    pub(crate) fn forget<M: Memory>(&mut self, cx: &mut Context<M>, segment: &Segment) {
        cx.state.marks.forget(segment.base, segment.end());
        self.sources.forget(segment.base);
        self.tried.forget(segment.base);
    }
}
