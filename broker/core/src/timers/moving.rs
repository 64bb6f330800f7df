//! Copies pending timers to the end of the log before their segment is deleted or becomes a hole.
//!
//! Invariants:
//! - a copy names the position of the record that it replaces, and replay counts that record as
//!   over;
//! - timers below the mark are copied first, then the others in the order in which they are due, so
//!   that one key says how far the copying has come;
//! - a segment is emptied only if that frees more than it costs, or if it is the first one and old.
//!   So a log of nothing but timers is not rewritten again and again;
//! - timers of deleted topics are not copied. An index does not name the topics of timers. So if
//!   many timers may be of deleted topics, the first records of the segment are read and decide.

use crate::context::Context;
use crate::log::Segment;
use crate::log::room::Need;
use crate::peer::QueueId;
use crate::seam::{Memory, Outbox};
use crate::state::timer_key::Key;
use crate::timers::batch::Batch;
use crate::timers::deliver::patch_timer;
use crate::timers::read::{Taken, Whose, take_bytes};
use crate::timers::sources::{Head, Pulled};
use crate::timers::{AHEAD_MS, Timers};
use ringmq_schema::moves::Stage;
use ringmq_schema::record::RecordHeader;
use ringmq_schema::zerocopy::FromBytes;
use std::collections::BTreeMap;

/// At most this many records are read at once.
const BATCH_MAX: usize = 256;
/// At most this many bytes of them.
const BATCH_BYTES: usize = 1 << 20;
/// Pause between two steps: delivery, consumers and producers go first.
pub(crate) const PAUSE_US: u64 = 2_000;
/// Segments are emptied for space only if at most one in this many of their records is a pending
/// timer.
const SHARE: usize = 4;

/// The segment that is being emptied.
#[derive(Debug)]
pub(crate) struct Moving {
    segment: Segment,
    pub(crate) batch: Batch,
    /// The segment is emptied only if most of its first timers are of deleted topics.
    is_trial: bool,
}

/// Segments whose trial decided against it, and how many timers had lost their topics by then.
#[derive(Debug, Default)]
pub(crate) struct Tried(BTreeMap<u64, u64>);

impl Tried {
    pub(crate) fn forget(&mut self, base: u64) {
        self.0.remove(&base);
    }
}

impl Timers {
    /// A segment could be deleted or become a hole if it had no pending timers: they are copied if
    /// that is worth it.
    pub(crate) fn empty<M: Memory>(&mut self, cx: &mut Context<M>, segment: Segment) {
        if let Some(is_trial) = self.how_to_empty(cx, &segment, self.pending(&cx.state.marks)) {
            self.moving = Some(Moving { segment, batch: Batch::default(), is_trial });
        }
    }

    /// Whether a segment is worth emptying. `Some(true)`: only a trial can tell. The shard has
    /// `pending` timers.
    pub(crate) fn how_to_empty<M: Memory>(
        &self,
        cx: &Context<M>,
        segment: &Segment,
        pending: u64,
    ) -> Option<bool> {
        // If no timer is left, that is only not durable yet.
        let has_some = self.sources.head_in(segment.base).is_some()
            || behind_in(cx, *segment).next().is_some();
        if self.moving.is_some() || !has_some || is_scanned(cx) {
            return None;
        }
        if self.is_worth_emptying(cx, segment, pending) {
            return Some(false);
        }
        self.is_worth_a_trial(cx, segment, pending).then_some(true)
    }

    fn is_worth_emptying<M: Memory>(
        &self,
        cx: &Context<M>,
        segment: &Segment,
        pending: u64,
    ) -> bool {
        let now = cx.now;
        let keep_ms = i64::try_from(cx.config.retention_ms).unwrap_or(i64::MAX);
        let newest_ms = segment.index.map_or(i64::MAX, |pages| pages.timers_ms);
        let is_old = keep_ms > 0 && newest_ms < now.wall_ms.saturating_sub(keep_ms);
        let is_first = cx.log.first_sealed().is_some_and(|first| first.base == segment.base);
        // The first segment keeps all others from being deleted.
        if is_first && is_old {
            return true;
        }
        // Timers of deleted topics are not copied.
        let (wanted, pending) = (cx.state.delayed.all().min(pending), pending.max(1));
        let (mut owed, mut records) = (0, 0);
        let mut is_enough = |segment: &Segment| {
            let left = self.sources.left_in(segment.base) as u128;
            owed += (left * u128::from(wanted)).div_ceil(u128::from(pending));
            records += segment.index.map_or(0, |pages| u128::from(pages.records));
            owed * SHARE as u128 <= records
        };
        if is_first {
            // Expired segments after the first one are deleted with it.
            let mut expired = cx.log.sealed_segments().take_while(|other| cx.has_expired(other));
            return expired.any(|segment| is_enough(&segment));
        }
        is_enough(segment)
    }

    /// Whether most timers of a segment may be of deleted topics, and that was not tried before.
    fn is_worth_a_trial<M: Memory>(
        &self,
        cx: &Context<M>,
        segment: &Segment,
        pending: u64,
    ) -> bool {
        let dead = pending.saturating_sub(cx.state.delayed.all());
        let tried = self.tried.0.get(&segment.base);
        segment.index.is_some() && dead > 0 && tried != Some(&cx.state.delayed.forgotten())
    }

    /// Whether most of the timers that were read are of deleted topics; `None`: they were not all
    /// read yet.
    fn are_mostly_dead<M: Memory>(
        &self,
        cx: &Context<M>,
        Moving { segment, batch, .. }: &Moving,
    ) -> Option<bool> {
        if batch.len() == 0 && self.sources.head_in(segment.base).is_some() {
            return None;
        }
        let mut dead = 0;
        for (key, staged) in batch.iter() {
            let record = match take_bytes(cx, key, staged) {
                Taken::NotYet => return None,
                Taken::There(record) => Some(record),
                Taken::Lost => None,
            };
            let header = record.as_ref().and_then(|record| {
                RecordHeader::ref_from_prefix(record.get()).ok().map(|(header, _)| header)
            });
            dead += usize::from(header.is_none_or(|it| !cx.state.registry.delivers(it)));
        }
        Some(dead * SHARE >= batch.len() * (SHARE - 1))
    }

    /// Ends a trial if it can be decided; the timers are given back if most are needed. Returns
    /// whether the segment is being emptied.
    fn end_trial<M: Memory>(&mut self, cx: &mut Context<M>) -> bool {
        let Some(moving) = self.moving.take_if(|moving| moving.is_trial) else {
            return true;
        };
        match self.are_mostly_dead(cx, &moving) {
            Some(false) => {
                let forgotten = cx.state.delayed.forgotten();
                self.tried.0.insert(moving.segment.base, forgotten);
                self.segment_indexed(cx, moving.segment.number);
                false
            }
            is_dead => {
                let is_trial = is_dead.is_none();
                self.moving = Some(Moving { is_trial, ..moving });
                !is_trial
            }
        }
    }

    /// Copies some timers of the segment. Returns whether there is more to do.
    pub(super) fn step_moving<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        let Some(moving) = &self.moving else { return false };
        let segment = moving.segment;
        if cx.log.segment_of(segment.base).is_none_or(|found| found.base != segment.base) {
            self.moving = None;
            return false;
        }
        self.pull_for_move(cx, segment);
        self.read_records(cx, Whose::Moving, out);
        if !self.end_trial(cx) {
            return false;
        }
        let has_room = cx.log.lacks_reserve(Need::Relief).is_none()
            && cx.log.backlog_bytes() <= cx.config.backlog_bytes;
        while has_room
            && let Some((key, staged)) =
                self.moving.as_ref().and_then(|moving| moving.batch.first())
        {
            let taken = take_bytes(cx, key, staged);
            if staged.is_corrupt() && self.awaits_repair(cx, key) {
                return false;
            }
            let record = match taken {
                Taken::NotYet => return false,
                Taken::There(record) => Some(record),
                Taken::Lost => None,
            };
            cx.figures.timers_lost += u64::from(record.is_none());
            let is_recalled = cx.state.marks.is_recalled(key);
            // A timer is over even if it is not copied, and it must be over before its copy is set.
            cx.state.marks.append_again(Some(segment.base), key);
            if let Some(record) = record.filter(|_| !is_recalled) {
                self.append_again(cx, segment.base, key, record.get(), out);
            }
            if let Some(moving) = &mut self.moving {
                moving.batch.take_first();
            }
        }
        let left =
            self.sources.head_in(segment.base).is_some() || behind_in(cx, segment).next().is_some();
        if !left && self.moving.as_ref().is_some_and(|moving| moving.batch.len() == 0) {
            self.moving = None;
            return false;
        }
        true
    }

    /// Takes timers that are to be copied. Those that are due soon are left to delivery, unless
    /// later ones of the segment are copied.
    fn pull_for_move<M: Memory>(&mut self, cx: &mut Context<M>, segment: Segment) {
        let horizon = cx.delays.day_ms.saturating_add(AHEAD_MS);
        let Some(mut moving) = self.moving.take() else { return };
        let batch = &mut moving.batch;
        let has_room = |batch: &Batch| batch.len() < BATCH_MAX && batch.bytes() < BATCH_BYTES;
        if batch.len() == 0 {
            let is_far = |key: Key| key.due_ms > horizon && !self.staged.has(key);
            for (key, bytes) in behind_in(cx, segment).filter(|(key, _)| is_far(*key)) {
                if !has_room(batch) {
                    break;
                }
                batch.add(Pulled { key, bytes, base: segment.base });
            }
        }
        // One key says how far the copying of the others has come, so timers below the mark are
        // copied by themselves.
        let fired = cx.state.marks.fired();
        let is_behind = batch.first().is_some_and(|(key, _)| key <= fired);
        let before = batch.len();
        while !is_behind
            && has_room(batch)
            && let Some(Head::Is(key)) = self.sources.head_in(segment.base)
            && key.due_ms > horizon
        {
            let Some(timer) = self.sources.pull_from(segment.base) else { break };
            let is_over = timer.key <= cx.state.marks.over(segment.base);
            if !is_over && !self.staged.has(timer.key) {
                batch.add(timer);
            }
        }
        // Timers that delivery has already taken from the segment are due before these, and a
        // restart would count them as over. So they are copied too.
        if batch.len() > before {
            let range = segment.base..segment.end();
            let goes_along = |key: Key| key > fired && range.contains(&key.position);
            self.staged.hand_on(batch, goes_along);
        }
        self.moving = Some(moving);
    }

    fn append_again<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        base: u64,
        key: Key,
        record: &[u8],
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        let Ok((header, _)) = RecordHeader::ref_from_prefix(record) else { return };

        let bytes = header.prefix.length.get();
        if !cx.state.registry.delivers(header) {
            return;
        }
        let (position, end) = cx.log.append(record, true, None, now, out, |header, _, _| {
            patch_timer(header, key.position + 1, now);
        });
        self.sources.ended(base, end);
        self.moved_end = end;
        cx.figures.timers_moved += 1;
        self.set_timer(cx, Key { due_ms: key.due_ms, position }, bytes);
    }
}

fn behind_in<M: Memory>(
    cx: &Context<M>,
    segment: Segment,
) -> impl Iterator<Item = (Key, u32)> + '_ {
    let range = segment.base..segment.end();
    cx.state.marks.behind(None).filter(move |(key, _)| range.contains(&key.position))
}

/// Whether the move of a queue goes through the timers. It could miss one that changes its position.
fn is_scanned<M: Memory>(cx: &Context<M>) -> bool {
    cx.state.registry.moving().any(|topic| {
        let mut scans =
            topic.settings.moves().filter(|it| matches!(it.stage, Stage::Given | Stage::Waiting));
        scans.any(|it| cx.state.delayed.of(QueueId { topic: topic.id, queue: it.number }) > 0)
    })
}
