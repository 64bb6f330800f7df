//! Delays a rebalance while members join in quick succession, so that the group rebalances once
//! instead of for each.
//!
//! Invariant: no member waits longer than [`WINDOW_MAX_US`] for its queues, however many more join.

/// The window closes when no member has joined for this long. Consumers that are started together
/// join within about 10 ms of each other.
const QUIET_US: u64 = 200_000;
/// The first member that joined waits no longer than this.
const WINDOW_MAX_US: u64 = 1_000_000;

/// The period in which a group waits for more members before it rebalances.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct JoinWindow {
    /// Times of the first and the last join in the open window.
    first_and_last_join_us: Option<(u64, u64)>,
}

impl JoinWindow {
    /// Opens or extends the window for a member that joined.
    pub(super) fn record_join(&mut self, now_us: u64) {
        let (first_us, _) = self.first_and_last_join_us.unwrap_or((now_us, now_us));
        self.first_and_last_join_us = Some((first_us, now_us));
    }

    /// Closes the window, so that the queues are assigned to the present members at once.
    pub(crate) fn close(&mut self) {
        self.first_and_last_join_us = None;
    }

    /// Whether members wait for their queues. Until then every queue stays with its owner.
    pub(crate) fn is_open(&self) -> bool {
        self.first_and_last_join_us.is_some()
    }

    /// Closes the window if it is due; returns whether it did.
    pub(crate) fn close_if_due(&mut self, now_us: u64) -> bool {
        let ends = self.first_and_last_join_us.is_some_and(|(first_us, last_us)| {
            now_us >= last_us + QUIET_US || now_us >= first_us + WINDOW_MAX_US
        });
        if ends {
            self.first_and_last_join_us = None;
        }
        ends
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_closes_after_a_quiet_period_or_a_second() {
        let mut window = JoinWindow::default();
        assert!(!window.is_open() && !window.close_if_due(u64::MAX / 2));
        window.record_join(50);
        assert!(window.is_open() && !window.close_if_due(50 + QUIET_US - 1));
        assert!(window.close_if_due(50 + QUIET_US) && !window.is_open());
        let mut now_us = 50;
        window.record_join(now_us);
        while !window.close_if_due(now_us) {
            now_us += 100_000;
            if window.is_open() {
                window.record_join(now_us);
            }
        }
        assert_eq!(now_us, 50 + WINDOW_MAX_US);
        window.record_join(now_us);
        window.close();
        assert!(!window.is_open());
    }
}
