//! Hands out new messages to a group: from `next` on, without those that the filter leaves out. A
//! message is held back while its lane is with another consumer (`lanes.rs`).

use crate::context::Context;
use crate::filter::Filter;
use crate::peer::QueueId;
use crate::pop::Piece;
use crate::pop::ahead::end_for;
use crate::pop::collect::{Need, Record, Taking, WORK_MAX, is_wanted, note_pop, record_of};
use crate::pop::missed::note_missed;
use crate::pop::parked::Poppers;
use crate::queue::locate::{Located, locate, position};
use crate::seam::{Block, Memory};
use crate::state::State;
use crate::state::flights::{Flight, Flights};
use crate::state::ops::Op;
use ringmq_schema::error::Status;
use std::rc::Rc;

/// Most messages that one step holds back: each is read for its message group.
const HELD_BACK_MAX: u32 = 1_024;
/// After this many messages without a hand-out the position is logged. Fewer are examined again
/// after a restart.
const LOG_NEXT_AFTER: u64 = 1_000;

/// The next messages that a group wants of a queue.
struct Ahead {
    /// Offset, position and length of each.
    found: Vec<(u64, u64, u32)>,
    /// Messages between these that the filter leaves to others, sorted.
    left: Vec<u64>,
    /// The offset after the last one examined.
    end: u64,
    why: Stop,
}

enum Stop {
    /// There are no more.
    End,
    /// As many messages are left to others as may be.
    Full,
    /// As many were found as were asked for.
    Enough,
    Need(Need),
    Unreadable,
    CutShort,
}

impl<B: Block> Poppers<B> {
    /// Hands out new messages of a queue.
    pub(super) fn take_fresh<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        at: usize,
        taking: &mut Taking<'_, M::Block>,
    ) {
        let (group, id) = (taking.parked.group, taking.wanted(at).id);
        let begun = cx.state.pops.get(group, id).map_or(0, Flights::next);
        let handed_out = taking.got.records.len();
        let next = self.take_ahead(cx, at, taking);
        taking.parked.missed.keep_before(id.queue, next);
        // Without room in flight, `next` did not move, and these messages are noted later.
        let min = cx.state.queues.at(taking.wanted(at).slot).min.min(next);
        if begun < min {
            note_missed(cx, at, begun..min, taking);
        }
        cx.state.pops.apply(group, id, Op::Next { next });
        if next >= begun + LOG_NEXT_AFTER || taking.got.records.len() > handed_out {
            taking.ops.add(id, Op::Next { next });
        }
    }

    /// Returns the offset up to which it got.
    fn take_ahead<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        at: usize,
        taking: &mut Taking<'_, M::Block>,
    ) -> u64 {
        let (group, id) = (taking.parked.group, taking.wanted(at).id);
        let mut next = cx.state.pops.get(group, id).map_or(0, Flights::next);
        loop {
            let in_flight = cx.state.pops.get(group, id).map_or(0, Flights::taken);
            let room = taking
                .room()
                .min(cx.config.pop_in_flight.saturating_sub(in_flight))
                .min(cx.config.pops_in_flight.saturating_sub(cx.state.pops.in_flight()));
            if room == 0 {
                return next;
            }
            let Ahead { found, left, end, why } = look_ahead(cx, at, next, room, taking);
            let mut left = left.into_iter().peekable();
            if let Some((_, position, _)) = found.last() {
                cx.state.pops.has_reached(group, id, *position, cx.now);
            }
            let visible = cx.state.queues.at(taking.wanted(at).slot).visible;
            for (offset, position, bytes) in found {
                while let Some(earlier) = left.next_if(|left| *left < offset) {
                    self.leave(cx, at, earlier, taking);
                }
                if offset >= visible {
                    let piece = Piece::Later(position, bytes);
                    if !self.hand_out(cx, at, offset, Flight::held_back(0), piece, taking) {
                        return offset;
                    }
                    continue;
                }
                let slice = match record_of(cx, at, offset, position, bytes, taking) {
                    Record::There(slice) => slice,
                    Record::Gone => {
                        note_missed(cx, at, offset..offset + 1, taking);
                        continue;
                    }
                    Record::Wait | Record::Unwanted => return offset,
                };
                if let Some(Filter::Sql(sql)) = &taking.parked.filter {
                    let sql = Rc::clone(sql);
                    if taking.filter_work >= WORK_MAX {
                        taking.got.is_cut_short = true;
                        return offset;
                    }
                    let Some(matches) = is_wanted(cx, &sql, &slice, (position, bytes), taking)
                    else {
                        return offset;
                    };
                    if !matches {
                        if taking.parked.leaves.is_some() {
                            if room_to_leave(cx, group, id) == 0 {
                                return offset;
                            }
                            self.leave(cx, at, offset, taking);
                        }
                        continue;
                    }
                }
                let lane = if taking.has_lanes() { taking.lane_of(&slice) } else { 0 };
                let flight = Flight::held_back(lane);
                if lane != 0 && !self.may_append(cx, at, lane, taking) {
                    taking.held_back += 1;
                    self.hold_back(cx, at, (offset, flight), taking);
                } else if !self.hand_out(cx, at, offset, flight, Piece::There(slice), taking) {
                    return offset;
                }
            }
            left.for_each(|offset| self.leave(cx, at, offset, taking));
            next = end;
            match why {
                Stop::Enough if taking.held_back < HELD_BACK_MAX => {}
                Stop::Enough | Stop::CutShort => {
                    taking.got.is_cut_short = true;
                    return next;
                }
                Stop::End | Stop::Full => return next,
                Stop::Need(need) => {
                    taking.needs(at, need);
                    return next;
                }
                Stop::Unreadable => {
                    taking.parked.queues[at].failed = true;
                    return next;
                }
            }
        }
    }

    /// Leaves a message to other filters.
    fn leave<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        at: usize,
        offset: u64,
        taking: &mut Taking<'_, M::Block>,
    ) {
        let (group, id) = (taking.parked.group, taking.wanted(at).id);
        note_pop(cx, at, Op::Out { offset, flight: Flight::held_back(0) }, taking);
        if let Some(filter) = &taking.parked.leaves {
            cx.state.pops.leaves(group, id, offset, filter);
        }
        // Another pop may wait for it.
        self.note_available(taking.now_ms);
    }
}

/// How many more messages of a queue the filters of a group may leave to others.
fn room_to_leave<M: Memory>(cx: &Context<M>, group: u32, id: QueueId) -> usize {
    let left = cx.state.pops.get(group, id).map_or(0, Flights::left);
    let all = cx.config.pops_in_flight.saturating_sub(cx.state.pops.in_flight());
    cx.config.pop_unwanted.saturating_sub(left).min(all)
}

/// Finds at most `room` messages that are wanted next.
fn look_ahead<M: Memory>(
    cx: &mut Context<M>,
    at: usize,
    from: u64,
    room: usize,
    taking: &mut Taking<'_, M::Block>,
) -> Ahead {
    let limit = end_for(cx, at, taking);
    let is_left = taking.parked.leaves.is_some();
    let may_leave = room_to_leave(cx, taking.parked.group, taking.wanted(at).id);
    let Context { log, index_pages, scratch, figures, state: State { queues, .. }, .. } = cx;
    let slot = taking.wanted(at).slot;
    let queue = queues.at(slot);
    let most = if taking.parked.filter.is_none() { room as u32 } else { u32::MAX };
    let (found, left, end) = (Vec::new(), Vec::new(), from.max(queue.min));
    let mut ahead = Ahead { found, left, end, why: Stop::End };
    while ahead.end < limit {
        if ahead.found.len() >= room {
            ahead.why = Stop::Enough;
            break;
        }
        let place = (slot, ahead.end);
        let (base, entries) = match locate(queues, log, index_pages, scratch, place, most) {
            Located::At(base, entries) => (base, entries),
            Located::Need(page) => {
                ahead.why = Stop::Need(Need::Page(page));
                break;
            }
            Located::Lost(_) if cx.repairs.awaits_rows(cx.now) => break,
            Located::Lost(next) => {
                let end = next.min(limit);
                figures.corrupt_reads += end - ahead.end;
                let queue = taking.wanted(at).id.queue;
                taking.parked.missed.add(queue, ahead.end..end, Status::Corrupt);
                ahead.end = end;
                continue;
            }
            Located::Unreadable => {
                ahead.why = Stop::Unreadable;
                break;
            }
            Located::Nowhere => break,
        };
        for entry in entries {
            if ahead.end >= limit || ahead.found.len() >= room {
                break;
            }
            if taking.parked.filter.as_ref().is_none_or(|filter| filter.admits(entry)) {
                ahead.found.push((ahead.end, position(base, entry), entry.bytes));
            } else if taking.filter_work >= WORK_MAX {
                ahead.why = Stop::CutShort;
                return ahead;
            } else if is_left && ahead.left.len() >= may_leave {
                ahead.why = Stop::Full;
                return ahead;
            } else {
                taking.filter_work += 1;
                ahead.left.extend(is_left.then_some(ahead.end));
            }
            ahead.end += 1;
        }
    }
    ahead
}
