//! Settles in-flight messages even if nobody pops: those whose attempts are used up become dead
//! letters, and those that retention removed are marked consumed.
//!
//! Invariants:
//! - one queue of a group is handled at a time, with at most [`DEAD_LETTERS_PER_STEP`] messages in a step;
//! - a message that cannot become a dead letter is tried again after a backoff, so that it keeps no
//!   executor busy.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::pop::collect::{DEAD_LETTERS_PER_STEP, RecordLookup, find_record};
use crate::pop::collector::{PopCollector, apply_op};
use crate::pop::dead_letters::move_to_dead_letters;
use crate::pop::pending::{PendingPop, PendingPops, PopRequestQueue};
use crate::pop::receipts::wake_if_held_back;
use crate::pop::{READ_ROUNDS_MAX, START_FIRST, revalidate_pop};
use crate::request::ReplyTo;
use crate::state::in_flight::InFlightMessage;
use crate::state::pop_ops::{PopOp, PopOpWriter};
use ringmq_schema::record::RecordKind;

/// Backoff after a message could not become a dead letter, µs.
const RETRY_BACKOFF_US: u64 = 1_000_000;
/// Time between two sweeps for expired messages, µs.
const SWEEP_INTERVAL_US: u64 = 1_000_000;
/// Maximum pairs of group and queue that one sweep examines.
const QUEUES_PER_SWEEP: usize = 1000;
/// A sweep ends after it found this many expired messages.
const EXPIRED_PER_SWEEP: usize = 10_000;

impl PendingPops {
    /// When the next message becomes a dead letter, in `Now::mono_us`.
    pub(crate) fn next_dead_letter_wake(&self, cx: &ShardContext) -> Option<u64> {
        let sweeper = &self.sweeper;
        let (due_ms, _) = next_dead_letter_due(cx).filter(|_| !sweeper.is_dead_lettering)?;
        let left_ms = due_ms.saturating_sub(cx.state.pops.now_ms(cx.now)).clamp(0, 3_600_000);
        Some((cx.now.mono_us + left_ms as u64 * 1000).max(sweeper.backoff_until_us))
    }

    /// Handles the queue whose message has waited longest to become a dead letter.
    pub(super) fn step_dead_lettering(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now = cx.now;
        let sweeper = &self.sweeper;
        if sweeper.is_dead_lettering || now.mono_us < sweeper.backoff_until_us {
            return;
        }
        let next = next_dead_letter_due(cx);
        let Some((_, (group, id))) = next.filter(|(ms, _)| *ms <= cx.state.pops.now_ms(now)) else {
            return;
        };
        let can_write = cx.epoch_is_durable && !cx.stopping && cx.check_can_write().is_ok();
        if !can_write || cx.check_capacity(0).is_err() {
            self.sweeper.backoff_until_us = now.mono_us + RETRY_BACKOFF_US;
            return;
        }
        let slot = cx.state.queues.slot_or_new(id);
        let queue = PopRequestQueue { id, slot, start_offset: START_FIRST, has_read_failed: false };
        let pending = PendingPop {
            is_dead_lettering: true,
            ..PendingPop::new(ReplyTo::NOBODY, group, id.topic, vec![queue])
        };
        self.sweeper.is_dead_lettering = true;
        let pop = self.next_id();
        self.dead_letter_exhausted(cx, pop, pending, out);
    }

    /// Moves messages of a queue to the dead letters, or begins to read them.
    pub(super) fn dead_letter_exhausted(
        &mut self,
        cx: &mut ShardContext,
        pop: u64,
        mut pending: PendingPop,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        let id = pending.queues[0].id;
        if cx.stopping
            || pending.queues[0].has_read_failed
            || revalidate_pop(cx, &pending).is_err()
            || cx.state.offsets.is_owned(pending.group, id)
        {
            return self.finish_dead_lettering(cx, true);
        }
        let now_ms = cx.state.pops.now_ms(now);
        let mut ops = PopOpWriter::new(pending.group, now_ms);
        let nonce = cx.state.pops.new_nonce();
        let mut collector = PopCollector::new(&mut pending, &mut ops, now_ms, nonce, false);
        let is_stuck = dead_letter_batch(cx, id, &mut collector, out);
        let need = collector.collected.required_read;
        let is_idle = ops.is_empty();
        if !is_idle {
            cx.log.append_state(RecordKind::Pop, &ops.finish(), false, now, out);
        }
        match need {
            Some((at, need)) if pending.read_rounds < READ_ROUNDS_MAX => {
                self.read_for_pop(cx, pop, pending, at, need, out)
            }
            _ => self.finish_dead_lettering(cx, is_stuck && is_idle),
        }
    }

    fn finish_dead_lettering(&mut self, cx: &mut ShardContext, is_stuck: bool) {
        let now = cx.now;
        let sweeper = &mut self.sweeper;
        sweeper.is_dead_lettering = false;
        sweeper.backoff_until_us = if is_stuck { now.mono_us + RETRY_BACKOFF_US } else { 0 };
    }

    /// Ends filters that no longer count, and drops in-flight messages that retention has removed.
    /// Where nobody pops any more, they would count for ever.
    pub(super) fn sweep(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now = cx.now;
        let sweeper = &mut self.sweeper;
        if now.mono_us < sweeper.last_sweep_us + SWEEP_INTERVAL_US
            || !cx.epoch_is_durable
            || cx.stopping
        {
            return;
        }
        sweeper.last_sweep_us = now.mono_us;
        for key in Vec::from_iter(cx.state.pops.filters.differing(..)) {
            cx.settle_filters(key, out);
        }
        let first = sweeper.sweep_from.unwrap_or((0, QueueId { topic: 0, queue: 0 }));
        let mut gone = Vec::new();
        sweeper.sweep_from = None;
        for (examined, (group, id, flights)) in cx.state.pops.iter_from(first).enumerate() {
            if examined >= QUEUES_PER_SWEEP || gone.len() >= EXPIRED_PER_SWEEP {
                sweeper.sweep_from = Some((group, id));
                break;
            }
            let min = cx.state.queues.get(id).map_or(0, |queue| queue.min_offset);
            let expired = flights.iter_after(None).take_while(|(offset, _)| *offset < min);
            gone.extend(expired.map(|(offset, _)| (group, id, offset)));
        }
        if gone.is_empty() || cx.check_can_write().is_err() {
            return;
        }
        let mut ops = PopOpWriter::new(0, cx.state.pops.now_ms(now));
        for (group, id, offset) in gone {
            wake_if_held_back(cx, group, id);
            cx.state.pops.apply(group, id, PopOp::Done { offset });
            ops.set_group(group);
            ops.add(id, PopOp::Done { offset });
        }
        cx.log.append_state(RecordKind::Pop, &ops.finish(), false, now, out);
    }
}

/// When, for which group and in which queue the next message becomes a dead letter. The owner of a
/// queue decides that itself, because the last attempt may be its running call.
fn next_dead_letter_due(cx: &ShardContext) -> Option<(i64, (u32, QueueId))> {
    cx.state.pops.next_dead_letter_due(|group, id| {
        cx.state.registry.is_queue_closed_by_move(id) || cx.state.offsets.is_owned(group, id)
    })
}

/// Moves one batch of exhausted messages to the dead letters. Returns whether it stopped at a
/// message that it cannot move yet.
fn dead_letter_batch(
    cx: &mut ShardContext,
    id: QueueId,
    collector: &mut PopCollector<'_>,
    out: &mut Outbox,
) -> bool {
    let group = collector.pending.group;
    let Some(flights) = cx.state.pops.get(group, id) else { return false };
    let exhausted: Vec<(u64, InFlightMessage)> =
        flights.expired_out_of_attempts(collector.now_ms).take(DEAD_LETTERS_PER_STEP).collect();
    // A pop may wait until one of these is done, to get the next of its message group.
    wake_if_held_back(cx, group, id);
    for (offset, flight) in exhausted {
        // The message was popped before it was durable, and the device has not finished its write.
        if offset >= cx.state.queues.at(collector.queue(0).slot).visible_end {
            return true;
        }
        match find_record(cx, 0, offset, collector) {
            RecordLookup::Found(slice) => {
                move_to_dead_letters(cx, 0, offset, flight, &slice, collector, out)
            }
            RecordLookup::ExpiredOrLost => apply_op(cx, 0, PopOp::Done { offset }, collector),
            RecordLookup::NotYetReadable | RecordLookup::FilteredOut => return true,
        }
    }
    false
}
