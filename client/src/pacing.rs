//! Yielding by time. Tokio makes a task yield after 128 operations, however long the application
//! works between them. Until then the client's connections may not run.

use std::time::{Duration, Instant};
use tokio::task::coop;

/// A loop yields after this time. Yielding takes a few microseconds.
pub(crate) const TIME_SLICE: Duration = Duration::from_millis(2);
/// The first yield polls sockets and timers, and the second runs the tasks that they have woken.
const YIELDS: usize = 2;
/// Tokio's budget of operations. A task without a budget never uses it up.
const BUDGET: usize = 128;

/// Makes a loop yield once in each [`TIME_SLICE`].
pub(crate) struct Pacer {
    yield_at: Instant,
}

impl Pacer {
    pub(crate) fn new() -> Pacer {
        Pacer { yield_at: Instant::now() + TIME_SLICE }
    }

    pub(crate) async fn pace(&mut self) {
        if Instant::now() >= self.yield_at {
            // Also before, so that a caller who always cancels the yield makes progress.
            *self = Pacer::new();
            yield_to_io().await;
            *self = Pacer::new();
        }
    }
}

/// Lets sockets, timers and the tasks that they wake run.
pub(crate) async fn yield_to_io() {
    for _ in 0..YIELDS {
        // Without budget, the other futures of this task wait too, and do not overtake this one.
        for _ in (0..BUDGET).take_while(|_| coop::has_budget_remaining()) {
            coop::consume_budget().await;
        }
        tokio::task::yield_now().await;
    }
}
