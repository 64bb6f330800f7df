//! Decides whether a pop leaves the messages that its filter rejects to other consumers of its group.
//!
//! Invariants:
//! - promise: at-least-once. While a wider filter counts (`state/group_filters.rs`), a pop leaves
//!   unmatched messages to the others;
//! - when the messages that are left reach their limit, pops wait until that filter returns or ends.

use crate::context::ShardContext;
use crate::filter::MessageFilter;
use crate::interface::Outbox;
use crate::pop::pending::{PendingPop, PendingPops};
use crate::state::group_filters::IDLE_AFTER_MS;

impl PendingPops {
    /// Makes the filter of a new pop count for its group.
    pub(super) fn register_filter(
        &mut self,
        cx: &mut ShardContext,
        pop: &PendingPop,
        out: &mut Outbox,
    ) {
        let key = (pop.group, pop.topic);
        // A consumer that keeps unmatched messages does so for others, whose filters are unknown.
        let discarding = pop.filter.as_ref().filter(|_| pop.keep_unmatched_filter_id.is_none());
        let wait_ms = (pop.deadline_us - cx.now.mono_us) as i64 / 1000;
        // A consumer that works on its messages sends no pops for their invisible time.
        let until_ms = cx.state.pops.now_ms(cx.now) + wait_ms + pop.invisible_ms.max(IDLE_AFTER_MS);
        cx.state.pops.filters.record_pop(key, MessageFilter::selection(discarding), until_ms);
        match discarding {
            Some(filter) => _ = self.last_filters.insert(key, filter.clone()),
            None => _ = self.last_filters.remove(&key),
        }
        if cx.state.pops.filters.differ_for(pop.group) {
            cx.settle_filters(key, out);
        }
    }

    /// The filter by which the group's lag is counted. `None`: all messages count.
    pub(crate) fn lag_filter(
        &self,
        cx: &ShardContext,
        group: u32,
        topic: u32,
    ) -> Option<MessageFilter> {
        let is_uniform = cx.state.pops.filters.count((group, topic)) == 1;
        self.last_filters.get(&(group, topic)).filter(|_| is_uniform).cloned()
    }
}

/// Makes a pop leave unmatched messages if a wider filter counts. That one may have come while the pop waited.
pub(super) fn keep_unmatched_for_wider_filters(cx: &ShardContext, pop: &mut PendingPop) {
    let filters = &cx.state.pops.filters;
    if pop.keep_unmatched_filter_id.is_none() && filters.differ_for(pop.group) {
        let own = MessageFilter::selection(pop.filter.as_ref());
        if filters.wider_than((pop.group, pop.topic), &own).next().is_some() {
            pop.keep_unmatched_filter_id = pop.filter.as_ref().map(MessageFilter::identity);
        }
    }
}
