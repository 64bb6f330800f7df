//! Hands out messages before they are durable, to pops that may wait. The record of the hand-out is
//! appended in the same turn as the messages, so it follows them in the same write unit, and one
//! write makes both durable. Otherwise a message would wait for two writes, one after the other.
//!
//! Invariants:
//! - the answer is sent when both are durable: no consumer sees a message that a power loss takes
//!   back (promise: prefix);
//! - only messages that can be selected by the index in memory are handed out this way. An
//!   expression or a message group needs the record, which cannot be read from a unit that is not
//!   closed. Where filters leave messages to others, these would get them too late.

use crate::context::Context;
use crate::filter::Filter;
use crate::pop::collect::Taking;
use crate::pop::parked::Poppers;
use crate::pop::{Answer, Piece};
use crate::queue::Waiter;
use crate::seam::{Block, Memory, Outbox, Slice};
use ringmq_schema::pop::Popped;

impl<B: Block> Poppers<B> {
    /// Serves pops that wait for messages of this turn, before these are written.
    pub(crate) fn pop_ahead<M: Memory<Block = B>>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let mut appended = std::mem::take(&mut cx.appended);
        for slot in appended.drain(..) {
            let queue = cx.state.queues.at(slot);
            let pop = |waiter: &Waiter| match waiter {
                Waiter::Pop(pop) => Some(*pop),
                Waiter::Fetch(_) => None,
            };
            let waiting: Vec<u64> = queue.waiting.iter().filter_map(pop).collect();
            for pop in waiting {
                let Some(parked) = self.parked.get(&pop) else { continue };
                let queue = cx.state.queues.at(slot);
                let flights = cx.state.pops.get(parked.group, queue.id);
                // Other pops of the group may have taken them.
                if flights.is_some_and(|flights| flights.next() < queue.next) {
                    self.serve_parked(cx, pop, out);
                }
            }
        }
        cx.appended = appended;
    }
}

/// The first offset of a queue that a pop cannot have yet.
pub(super) fn end_for<M: Memory>(cx: &Context<M>, at: usize, taking: &Taking<'_, M::Block>) -> u64 {
    let queue = cx.state.queues.at(taking.wanted(at).slot);
    let is_sql = matches!(taking.parked.filter, Some(Filter::Sql(_)));
    let by_index = !taking.has_lanes() && !is_sql && taking.parked.leaves.is_none();
    if taking.parked.may_wait && by_index { queue.next } else { queue.visible }
}

/// The records of an answer and their bytes. Records evicted from the tail cache are left out and
/// redelivered later. This needs a cache smaller than the units in flight.
pub(super) fn bytes_of_answer<M: Memory>(
    cx: &Context<M>,
    answer: Answer<M::Block>,
) -> (Vec<Popped>, Vec<Slice<M::Block>>) {
    let pairs = answer.records.into_iter().zip(answer.pieces);
    let found = pairs.filter_map(|(record, piece)| match piece {
        Piece::There(slice) => Some((record, slice)),
        Piece::Later(position, bytes) => {
            // promise: prefix
            assert!(position < cx.log.ends().watermark().0, "no pop above the watermark");
            Some((record, cx.log.tail.slice(position, bytes)?))
        }
    });
    found.unzip()
}
