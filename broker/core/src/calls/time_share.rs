//! Limits the share of a shard's time that filter functions use, by delaying their next turn.
//!
//! Fuel bounds a call, but says little about its time: an instruction that misses the CPU's caches
//! takes a hundred times as long as another. So the shard requests a tick right after each turn,
//! and measures the elapsed time.

/// A turn counts as at least 1 ns for each unit of its work. Simulated turns take no time.
const WORK_PER_US: u64 = 1_000;
/// A turn counts as at most this many µs per unit of work. A longer one was interrupted, as by
/// SIGSTOP.
const US_PER_WORK_MAX: u64 = 4;
const SECOND_US: u64 = 1_000_000;

/// Keeps the turns of one shard within `function_share`.
#[derive(Debug, Default)]
pub(crate) struct FunctionTimeShare {
    /// Start time and work of the turn whose duration is not measured yet.
    unmeasured_turn: Option<(u64, u64)>,
    next_turn_at_us: u64,
    /// The current second, and how many µs of it turns and the gaps after them have used.
    second_and_used_us: (u64, u64),
    saturated_until_us: u64,
}

impl FunctionTimeShare {
    /// When the shard needs a tick, with or without requests in the wait queue.
    pub(crate) fn next_wake(&self, has_requests: bool) -> Option<u64> {
        (has_requests || self.unmeasured_turn.is_some()).then_some(self.next_turn_at_us)
    }

    /// Accounts for the last turn, and returns its duration.
    pub(crate) fn charge_last_turn(&mut self, now_us: u64, share_percent: u32) -> u64 {
        let Some((began_us, work)) = self.unmeasured_turn.take() else { return 0 };
        let busy_us = now_us
            .saturating_sub(began_us)
            .clamp(work.div_ceil(WORK_PER_US), work * US_PER_WORK_MAX);
        let period_us = busy_us * 100 / u64::from(share_percent.max(1));
        self.next_turn_at_us = began_us + period_us;
        let second = now_us / SECOND_US;
        self.second_and_used_us = (
            second,
            period_us
                + if self.second_and_used_us.0 == second { self.second_and_used_us.1 } else { 0 },
        );
        if self.second_and_used_us.1 > SECOND_US / 2 {
            self.saturated_until_us = self.next_turn_at_us + 2 * SECOND_US;
        }
        busy_us
    }

    pub(crate) fn allows_turn(&self, now_us: u64) -> bool {
        self.next_turn_at_us <= now_us
    }

    pub(crate) fn record_turn(&mut self, began_us: u64, work: u32) {
        self.unmeasured_turn = (work > 0).then_some((began_us, work.into()));
    }

    /// Whether functions have used more than half of their share lately.
    pub(crate) fn is_saturated(&self, now_us: u64) -> bool {
        now_us < self.saturated_until_us
    }
}
