//! Ends messages in flight when their time comes, even if nobody pops: those whose attempts are
//! used up become dead letters, and expired ones are done.
//!
//! Invariants:
//! - one queue of a group is handled at a time, with at most [`DEAD_A_STEP`] messages in a step;
//! - a message that cannot become a dead letter is tried again after a pause, so that it keeps no
//!   executor busy.

use crate::context::Context;
use crate::peer::QueueId;
use crate::pop::collect::{DEAD_A_STEP, Record, Taking, find_record, note_pop};
use crate::pop::dead::bury;
use crate::pop::missed::Missed;
use crate::pop::parked::{Parked, Poppers, Wanted};
use crate::pop::receipts::wake_if_held_back;
use crate::pop::{FIRST, ROUNDS_MAX, check_pop};
use crate::request::ReplyTo;
use crate::seam::{Block, Memory, Outbox};
use crate::state::flights::Flight;
use crate::state::ops::{Op, OpWriter};
use ringmq_schema::record::Kind;

/// Pause after a message could not become a dead letter, µs.
const PAUSE_US: u64 = 1_000_000;
/// Time between two searches for expired messages, µs.
const SWEEP_US: u64 = 1_000_000;
/// Most queues of groups that one search examines.
const QUEUES_A_SWEEP: usize = 1000;
/// A search ends after it found this many expired messages.
const EXPIRED_A_SWEEP: usize = 10_000;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Burials {
    is_under_way: bool,
    not_before_us: u64,
    swept_us: u64,
    /// Where the next search for expired messages begins.
    sweep_from: Option<(u32, QueueId)>,
}

impl<B: Block> Poppers<B> {
    /// When the next message becomes a dead letter, in `Now::mono_us`.
    pub(crate) fn burials_wake<M: Memory<Block = B>>(&self, cx: &Context<M>) -> Option<u64> {
        let burials = &self.burials;
        let (due_ms, _) = cx
            .state
            .pops
            .next_spent(|id| cx.state.registry.is_closed(id))
            .filter(|_| !burials.is_under_way)?;
        let left_ms = due_ms.saturating_sub(cx.state.pops.now_ms(cx.now)).clamp(0, 3_600_000);
        Some((cx.now.mono_us + left_ms as u64 * 1000).max(burials.not_before_us))
    }

    /// Handles the queue whose message has waited longest to become a dead letter.
    pub(super) fn step_burials<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        let burials = &self.burials;
        if burials.is_under_way || now.mono_us < burials.not_before_us {
            return;
        }
        let next = cx.state.pops.next_spent(|id| cx.state.registry.is_closed(id));
        let Some((_, (group, id))) = next.filter(|(ms, _)| *ms <= cx.state.pops.now_ms(now)) else {
            return;
        };
        let can_write = cx.epoch_is_durable && !cx.stopping && cx.check_writing().is_ok();
        if !can_write || cx.check_room(0).is_err() {
            self.burials.not_before_us = now.mono_us + PAUSE_US;
            return;
        }
        let slot = cx.state.queues.slot_or_new(id);
        let asker = ReplyTo::NOBODY;
        let parked = Parked {
            asker,
            group,
            topic: id.topic,
            queues: vec![Wanted { id, slot, start: FIRST, failed: false }],
            filter: None,
            leaves: None,
            binds_by: None,
            max_records: 0,
            max_bytes: 0,
            invisible_ms: 0,
            may_wait: false,
            due_us: u64::MAX,
            resume_us: None,
            is_throttled: false,
            block: None,
            reading: None,
            first: None,
            alone: false,
            rounds: 0,
            times_in_line: 0,
            is_in_line: false,
            is_burial: true,
            missed: Missed::default(),
        };
        self.burials.is_under_way = true;
        let pop = self.number();
        self.bury_spent(cx, pop, parked, out);
    }

    /// Moves messages of a queue to the dead letters, or begins to read them.
    pub(super) fn bury_spent<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        pop: u64,
        mut parked: Parked<M::Block>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        let id = parked.queues[0].id;
        if cx.stopping || parked.queues[0].failed || check_pop(cx, &parked).is_err() {
            return self.end_burial(cx, true);
        }
        let now_ms = cx.state.pops.now_ms(now);
        let mut ops = OpWriter::new(parked.group, now_ms);
        let nonce = cx.state.pops.new_nonce();
        let mut taking = Taking::new(&mut parked, &mut ops, now_ms, nonce, false);
        let is_stuck = bury_some(cx, id, &mut taking, out);
        let need = taking.got.need;
        let is_idle = ops.is_empty();
        if !is_idle {
            cx.log.append_state(Kind::Pop, &ops.finish(), false, now, out);
        }
        match need {
            Some(need) if parked.rounds < ROUNDS_MAX => {
                self.read_for_pop(cx, pop, parked, need, out)
            }
            _ => self.end_burial(cx, is_stuck && is_idle),
        }
    }

    fn end_burial<M: Memory<Block = B>>(&mut self, cx: &mut Context<M>, is_stuck: bool) {
        let now = cx.now;
        let burials = &mut self.burials;
        burials.is_under_way = false;
        burials.not_before_us = if is_stuck { now.mono_us + PAUSE_US } else { 0 };
    }

    /// Ends expired messages that are in flight. Where nobody pops any more, they would count for
    /// ever.
    pub(super) fn sweep_expired<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        let burials = &mut self.burials;
        if now.mono_us < burials.swept_us + SWEEP_US || !cx.epoch_is_durable || cx.stopping {
            return;
        }
        burials.swept_us = now.mono_us;
        let first = burials.sweep_from.unwrap_or((0, QueueId { topic: 0, queue: 0 }));
        let (mut looked_at, mut gone) = (0, Vec::new());
        burials.sweep_from = None;
        for (group, id, flights) in cx.state.pops.from(first) {
            if looked_at >= QUEUES_A_SWEEP || gone.len() >= EXPIRED_A_SWEEP {
                burials.sweep_from = Some((group, id));
                break;
            }
            looked_at += 1;
            let min = cx.state.queues.get(id).map_or(0, |queue| queue.min);
            let expired = flights.after(None).take_while(|(offset, _)| *offset < min);
            gone.extend(expired.map(|(offset, _)| (group, id, offset)));
        }
        if gone.is_empty() || cx.check_writing().is_err() {
            return;
        }
        let mut ops = OpWriter::new(0, cx.state.pops.now_ms(now));
        for (group, id, offset) in gone {
            wake_if_held_back(cx, group, id);
            cx.state.pops.apply(group, id, Op::Done { offset });
            ops.set_group(group);
            ops.add(id, Op::Done { offset });
        }
        cx.log.append_state(Kind::Pop, &ops.finish(), false, now, out);
    }
}

/// Returns whether it stopped at a message that it cannot move yet.
fn bury_some<M: Memory>(
    cx: &mut Context<M>,
    id: QueueId,
    taking: &mut Taking<'_, M::Block>,
    out: &mut Outbox<M::Block>,
) -> bool {
    let group = taking.parked.group;
    let Some(flights) = cx.state.pops.get(group, id) else { return false };
    let spent: Vec<(u64, Flight)> = flights.spent(taking.now_ms).take(DEAD_A_STEP).collect();
    // A pop may wait until one of these is done, to get the next of its message group.
    wake_if_held_back(cx, group, id);
    for (offset, flight) in spent {
        // It was handed out before it was durable, and the device has not finished its write.
        if offset >= cx.state.queues.at(taking.wanted(0).slot).visible {
            return true;
        }
        match find_record(cx, 0, offset, taking) {
            Record::There(slice) => bury(cx, 0, offset, flight, &slice, taking, out),
            Record::Gone => note_pop(cx, 0, Op::Done { offset }, taking),
            Record::Wait | Record::Unwanted => return true,
        }
    }
    false
}
