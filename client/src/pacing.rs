//! Yielding by time. Tokio makes a task yield after 128 operations, however long the application
//! works between them. Until then the client's connections may not run.

use std::task::{Context, Waker};
use std::time::{Duration, Instant};
use tokio::task::coop;

/// A loop yields after this time. It is short against every timeout, and a loop that does not
/// block reaches the 128 operations first.
pub(crate) const TIME_SLICE: Duration = Duration::from_millis(20);
/// The first yield polls sockets and timers, and the second runs the tasks that they have woken.
const YIELDS: usize = 2;

/// Makes a loop yield once in each [`TIME_SLICE`].
pub(crate) struct YieldPacer {
    yield_at: Instant,
}

impl YieldPacer {
    pub(crate) fn new() -> YieldPacer {
        YieldPacer { yield_at: Instant::now() + TIME_SLICE }
    }

    /// For a loop that reads the clock anyway.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now >= self.yield_at
    }

    pub(crate) async fn yield_if_due(&mut self) {
        if self.is_due(Instant::now()) {
            // Also reset before yielding, so that a caller who always cancels the yield makes
            // progress.
            *self = YieldPacer::new();
            yield_to_io().await;
            *self = YieldPacer::new();
        }
    }
}

/// Lets sockets, timers and the tasks that they wake run.
pub(crate) async fn yield_to_io() {
    for _ in 0..YIELDS {
        // Without budget, the other futures of this task wait too, and do not overtake this one.
        exhaust_coop_budget();
        tokio::task::yield_now().await;
    }
}

/// Counts against Tokio's budget of the task, and never yields.
#[inline]
pub(crate) fn consume_coop_budget_unit() {
    let mut context = Context::from_waker(Waker::noop());
    let _ = coop::poll_proceed(&mut context).map(|operation| operation.made_progress());
}

/// Uses up the operations that Tokio allows the task before it must yield. Returns whether there is
/// such a budget, which Tokio counts in a byte.
fn exhaust_coop_budget() -> bool {
    (0..u8::MAX)
        .take_while(|_| coop::has_budget_remaining())
        .for_each(|_| consume_coop_budget_unit());
    !coop::has_budget_remaining()
}

/// Whether Tokio is polling async code on this thread. `spawn_blocking` and `block_in_place` have a
/// current runtime too, and differ only in having no budget.
#[cfg(feature = "blocking")]
pub(crate) fn is_in_async_code() -> bool {
    if tokio::runtime::Handle::try_current().is_err() {
        return false;
    }
    let _restores_budget = coop::poll_proceed(&mut Context::from_waker(Waker::noop()));
    exhaust_coop_budget()
}
