//! Assigns messages before they are durable, to pops that may wait. The record of the delivery is
//! appended in the same event loop iteration as the messages, so it follows them in the same write
//! unit, and one write makes both durable. Otherwise a message would wait for two writes, one after
//! the other.
//!
//! Invariants:
//! - the response is sent when both are durable: no consumer sees a message that a power loss could
//!   undo (promise: prefix);
//! - only messages that can be selected by the index in memory are delivered this way. An
//!   expression, a split or a message group needs the record, which cannot be read from a unit that is not
//!   closed. Where filters leave messages to others, these would get them too late.

use crate::context::ShardContext;
use crate::filter::MessageFilter;
use crate::interface::Outbox;
use crate::pop::collector::PopCollector;
use crate::pop::pending::PendingPops;
use crate::queue::ConsumerWaiter;

impl PendingPops {
    /// Serves pops that wait for the messages just appended, before these are written.
    pub(crate) fn pop_before_flush(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let mut appended = std::mem::take(&mut cx.appended_pop_slots);
        for slot in appended.drain(..) {
            let queue = cx.state.queues.at(slot);
            let pop = |waiter: &ConsumerWaiter| match waiter {
                ConsumerWaiter::Pop(pop) => Some(*pop),
                ConsumerWaiter::Fetch(_) => None,
            };
            let waiting: Vec<u64> = queue.waiters.iter().filter_map(pop).collect();
            for pop in waiting {
                let Some(pending) = self.pops_by_id.get(&pop) else { continue };
                let queue = cx.state.queues.at(slot);
                let flights = cx.state.pops.get(pending.group, queue.id);
                // Other pops of the group may have taken the new messages.
                if flights.is_some_and(|flights| flights.next_offset() < queue.next) {
                    self.serve_parked(cx, pop, out);
                }
            }
        }
        cx.appended_pop_slots = appended;
    }
}

/// The first offset of a queue that a pop cannot receive yet.
pub(super) fn poppable_end(
    cx: &ShardContext,
    queue_index: usize,
    collector: &PopCollector<'_>,
) -> u64 {
    let queue = cx.state.queues.at(collector.queue(queue_index).slot);
    let is_sql = matches!(collector.pending.filter, Some(MessageFilter::Sql(_)));
    let by_index = !collector.may_have_ordering_lanes()
        && !is_sql
        && collector.pending.split.is_none()
        && collector.pending.keep_unmatched_filter_id.is_none();
    if collector.pending.accepts_unflushed && by_index { queue.next } else { queue.visible_end }
}
