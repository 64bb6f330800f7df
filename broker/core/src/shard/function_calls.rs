//! Schedules the turns in which fetches, pops and counts call filter functions (`calls/`).

use crate::calls::runner::{FilterFunctionStats, FilterFunctionTurn};
use crate::calls::wait_queue::{FilteringRequestId, QueuedFilteringRequest};
use crate::fetch::FILTER_WORK_MAX;
use crate::interface::Outbox;
use crate::shard::Shard;

/// A turn ends once it has done this much work, or served `TURN_REQUESTS_MAX` requests.
const TURN_WORK_MAX: u32 = FILTER_WORK_MAX / 4;
const TURN_REQUESTS_MAX: usize = 32;

impl Shard {
    /// The counters of each function.
    pub fn function_usage(&self) -> Vec<FilterFunctionStats> {
        self.cx.function_usage()
    }

    /// When [`Shard::step_function_calls`] is due.
    pub(crate) fn next_calls_wake(&self) -> Option<u64> {
        let turn_us = self.cx.function_share.next_wake(!self.cx.function_queue.is_empty())?;
        Some(self.cx.function_queue.next_overdue_us().map_or(turn_us, |due_us| due_us.min(turn_us)))
    }

    /// Runs a turn of function calls if their CPU share allows it, and resumes requests that have
    /// waited too long.
    pub(crate) fn step_function_calls(&mut self, out: &mut Outbox) {
        let now_us = self.cx.now.mono_us;
        let config = self.cx.config.functions;
        self.cx.metrics.function_busy_us +=
            self.cx.function_share.charge_last_turn(now_us, config.shard_time_percent);
        let functions = self.cx.state.registry.functions();
        self.cx.function_runner.borrow_mut().retain_current(|name| functions.module(name));
        if !self.cx.function_queue.is_empty() && self.cx.function_share.allows_turn(now_us) {
            let turn = FilterFunctionTurn {
                functions_digest: functions.digest(),
                now_us,
                work_units_used: 0,
            };
            self.cx.function_runner.borrow_mut().turn =
                self.cx.may_call_functions().then_some(turn);
            let mut work = 0;
            for _ in 0..TURN_REQUESTS_MAX {
                let Some(queued) = self.cx.function_queue.dequeue() else { break };
                self.resume_caller(queued, out);
                work = self.cx.function_runner.borrow().turn.map_or(0, |turn| turn.work_units_used);
                if work >= TURN_WORK_MAX {
                    break;
                }
            }
            self.cx.function_runner.borrow_mut().turn = None;
            self.cx.function_share.record_turn(now_us, work);
        }
        while let Some(queued) = self.cx.function_queue.pop_overdue(now_us) {
            self.resume_caller(queued, out);
        }
    }

    /// Responds to the requests in the wait queue when the shard stops. Counts must already have
    /// ended.
    pub(crate) fn drain_call_queue(&mut self, out: &mut Outbox) {
        while let Some(queued) = self.cx.function_queue.dequeue() {
            self.resume_caller(queued, out);
        }
    }

    fn resume_caller(&mut self, queued: QueuedFilteringRequest, out: &mut Outbox) {
        let Shard { cx, fetches, pending_pops, lookups, .. } = self;
        cx.metrics.function_wait_us += cx.now.mono_us.saturating_sub(queued.since_us);
        match queued.caller {
            FilteringRequestId::Fetch(fetch) => {
                fetches.resume_function_wait(cx, fetch, queued.pinned_read_block, out)
            }
            FilteringRequestId::Pop(pop) => {
                pending_pops.resume_after_function_wait(cx, pop, queued.pinned_read_block, out)
            }
            FilteringRequestId::Count(count) => lookups.resume_count(cx, count, out),
        }
    }
}
