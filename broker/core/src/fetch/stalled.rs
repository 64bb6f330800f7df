//! Detects stalled requests: those that wait although they could be served.
//!
//! A fetch, a pop or a look-up may wait for a read that is in flight, or because nothing is ready
//! for it. Anything else is a bug in this crate that leaves a consumer without messages. Tests and
//! the simulation call `Shard::describe_lost_wake_ups` after each step. A shard in service checks some of its
//! waiting fetches each second, counts those that could have completed, and serves them.

use crate::context::ShardContext;
use crate::fetch::cursors::FetchQueueCursor;
use crate::fetch::pending::{PendingFetch, PendingFetches};
use crate::interface::Outbox;
use std::ops::Bound;

/// Time between two checks of waiting fetches.
const CHECK_INTERVAL_US: u64 = 1_000_000;
/// One check ends after this many queues of waiting fetches: some 20 µs.
const QUEUES_PER_CHECK: usize = 4096;

impl PendingFetches {
    /// Checks the next waiting fetches, and serves those that are stalled.
    pub(crate) fn serve_stalled(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now = cx.now;
        if now.mono_us < self.stall_check_us {
            return;
        }
        self.stall_check_us = now.mono_us + CHECK_INTERVAL_US;
        let mut left = QUEUES_PER_CHECK;
        let mut stalled = Vec::new();
        let from = (Bound::Excluded(self.stall_cursor), Bound::Unbounded);
        self.stall_cursor = (0, 0);
        for &(due, fetch_id) in self.deadlines.range(from) {
            let Some(pending) = self.pending.get(&fetch_id) else { continue };
            if is_stalled(cx, pending) {
                stalled.push(fetch_id);
            }
            left = left.saturating_sub(pending.queues.len());
            if left == 0 {
                self.stall_cursor = (due, fetch_id);
                break;
            }
        }
        cx.metrics.stalled_fetches += stalled.len() as u64;
        for fetch_id in stalled {
            self.serve_pending(cx, fetch_id, false, out);
        }
    }
}

/// Whether a fetch waits although records are ready for it.
pub(crate) fn is_stalled(cx: &ShardContext, pending: &PendingFetch) -> bool {
    let is_ready = |queue: &FetchQueueCursor| {
        queue.is_served() && queue.offset < cx.state.queues.at(queue.slot).visible_end
    };
    !pending.is_reading()
        && !pending.awaits_read_or_function_turn()
        && !pending.is_below_min_bytes
        && pending.queues.iter().any(is_ready)
}
