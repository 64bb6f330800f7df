//! Gives fetches, pops and counts their turns to call functions (`calls/`).

use crate::calls::line::{Caller, Queued};
use crate::calls::runner::{FunctionUsage, Turn};
use crate::fetch::WORK_MAX;
use crate::seam::{Memory, Outbox};
use crate::shard::Shard;

/// No further request is served in a turn that has done this much work, or served this many.
const TURN_WORK: u32 = WORK_MAX / 4;
const TURN_REQUESTS_MAX: usize = 32;

impl<M: Memory> Shard<M> {
    /// The counters of each function.
    pub fn function_usage(&self) -> Vec<FunctionUsage> {
        self.cx.function_usage()
    }

    /// When [`Shard::step_calls`] is due.
    pub(crate) fn calls_wake(&self) -> Option<u64> {
        let turn_us = self.cx.share.next_wake(!self.cx.line.is_empty())?;
        Some(self.cx.line.next_overdue_us().map_or(turn_us, |due_us| due_us.min(turn_us)))
    }

    /// Runs a turn if the share allows it, and continues the requests that have waited for too long.
    pub(crate) fn step_calls(&mut self, out: &mut Outbox<M::Block>) {
        let (now_us, config) = (self.cx.now.mono_us, self.cx.config.functions);
        self.cx.figures.function_busy_us += self.cx.share.measure(now_us, config.share_percent);
        let functions = self.cx.state.registry.functions();
        self.cx.runner.borrow_mut().keep(|name| functions.module(name));
        if !self.cx.line.is_empty() && self.cx.share.allows_turn(now_us) {
            let turn = Turn { digest: functions.digest(), now_us, work: 0 };
            self.cx.runner.borrow_mut().turn = self.cx.calls_functions().then_some(turn);
            let mut work = 0;
            for _ in 0..TURN_REQUESTS_MAX {
                let Some(queued) = self.cx.line.next() else { break };
                self.continue_caller(queued, out);
                work = self.cx.runner.borrow().turn.map_or(0, |turn| turn.work);
                if work >= TURN_WORK {
                    break;
                }
            }
            self.cx.runner.borrow_mut().turn = None;
            self.cx.share.note_turn(now_us, work);
        }
        while let Some(queued) = self.cx.line.overdue(now_us) {
            self.continue_caller(queued, out);
        }
    }

    /// Answers the requests in the line, because the shard stops. Counts must have ended.
    pub(crate) fn end_calls(&mut self, out: &mut Outbox<M::Block>) {
        while let Some(queued) = self.cx.line.next() {
            self.continue_caller(queued, out);
        }
    }

    fn continue_caller(&mut self, queued: Queued<M::Block>, out: &mut Outbox<M::Block>) {
        let Shard { cx, fetches, poppers, lookups, .. } = self;
        cx.figures.function_wait_us += cx.now.mono_us.saturating_sub(queued.since_us);
        match queued.caller {
            Caller::Fetch(fetch) => fetches.leave_line(cx, fetch, queued.block, out),
            Caller::Pop(pop) => poppers.leave_line(cx, pop, queued.block, out),
            Caller::Count(count) => lookups.leave_line(cx, count, out),
        }
    }
}
