//! How the latest delivery attempts of each consumer group ended. A group that fails every message has
//! no lag, so this is what shows it.
//!
//! Invariants:
//! - the counts are estimates for monitoring: they are not in the log, and no delivery depends on them;
//! - a window ends only when it is old and full enough, so a backoff does not clear it;
//! - counting costs a lookup for each request or failure, and nothing for each consumed message.

use std::collections::BTreeMap;

/// A window lasts at least this long, and has at least [`WINDOW_ATTEMPTS_MIN`].
const WINDOW_US: u64 = 20_000_000;
const WINDOW_ATTEMPTS_MIN: u64 = 10;
/// Counts are dropped after this long without an attempt.
const IDLE_US: u64 = 600_000_000;
/// A filter's selectivity is measured over about this many messages.
const FILTER_SAMPLE: u64 = 100_000;

/// Delivery attempts that have ended.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct DeliveryAttemptCounts {
    /// All attempts, whatever their result.
    pub total: u64,
    /// Attempts that failed, or whose invisible time expired.
    pub failed: u64,
}

impl std::ops::AddAssign for DeliveryAttemptCounts {
    fn add_assign(&mut self, other: DeliveryAttemptCounts) {
        self.total += other.total;
        self.failed += other.failed;
    }
}

/// The recent delivery attempts of one group in one topic.
#[derive(Debug, Default)]
pub(crate) struct DeliveryAttemptWindow {
    previous: DeliveryAttemptCounts,
    current: DeliveryAttemptCounts,
    begun_us: u64,
    last_us: u64,
    /// Failed messages that the committed offset has not passed yet. When it does, they do not
    /// count as successes.
    uncommitted_failures: u64,
    /// Messages that the group's filter has examined, and selected. A commit passes the others too.
    filter_examined: u64,
    filter_selected: u64,
}

impl DeliveryAttemptWindow {
    pub(crate) fn record_successes(&mut self, count: u64, now_us: u64) {
        self.add(DeliveryAttemptCounts { total: count, failed: 0 }, now_us);
    }

    /// Records failed attempts whose messages stay in their queue.
    pub(crate) fn record_failures(&mut self, count: u64, now_us: u64) {
        self.add(DeliveryAttemptCounts { total: count, failed: count }, now_us);
    }

    /// Records that a failed message went to the retry or dead-letter topic.
    pub(crate) fn record_send_back(&mut self, now_us: u64) {
        self.record_failures(1, now_us);
        self.uncommitted_failures += 1;
    }

    pub(crate) fn record_filter_sample(&mut self, examined: u64, selected: u64) {
        let divisor = 1 + self.filter_examined / FILTER_SAMPLE;
        self.filter_examined = self.filter_examined / divisor + examined.max(selected);
        self.filter_selected = self.filter_selected / divisor + selected;
    }

    /// Records a commit that advanced by this many offsets. They count as successes, less filtered
    /// and failed messages.
    pub(crate) fn record_commit(&mut self, offsets_advanced: u64, now_us: u64) {
        let scaled = offsets_advanced
            .saturating_mul(self.filter_selected)
            .saturating_add(self.filter_examined / 2);
        let delivered = scaled.checked_div(self.filter_examined).unwrap_or(offsets_advanced);
        let failures = delivered.min(self.uncommitted_failures);
        self.uncommitted_failures -= failures;
        self.record_successes(delivered - failures, now_us);
    }

    fn add(&mut self, counts: DeliveryAttemptCounts, now_us: u64) {
        if counts.total == 0 {
            return;
        }
        if self.current.total == 0 || self.is_complete(now_us) || self.is_idle(now_us) {
            self.previous = self.recent_counts(now_us);
            self.current = DeliveryAttemptCounts::default();
            self.begun_us = now_us;
        }
        self.current += counts;
        self.last_us = now_us;
    }

    fn is_complete(&self, now_us: u64) -> bool {
        self.current.total >= WINDOW_ATTEMPTS_MIN && now_us >= self.begun_us + WINDOW_US
    }

    fn is_idle(&self, now_us: u64) -> bool {
        now_us >= self.last_us + IDLE_US
    }

    fn recent_counts(&self, now_us: u64) -> DeliveryAttemptCounts {
        let mut counts = self.current;
        if !self.is_complete(now_us) {
            counts += self.previous;
        }
        if self.is_idle(now_us) { DeliveryAttemptCounts::default() } else { counts }
    }
}

/// The delivery attempt windows of a shard, by group and topic.
#[derive(Debug, Default)]
pub(crate) struct AttemptWindowsByGroupTopic(BTreeMap<(u32, u32), DeliveryAttemptWindow>);

impl AttemptWindowsByGroupTopic {
    pub(crate) fn window_mut(&mut self, group: u32, topic: u32) -> &mut DeliveryAttemptWindow {
        self.0.entry((group, topic)).or_default()
    }

    pub(crate) fn recent_counts(
        &self,
        group: u32,
        topic: u32,
        now_us: u64,
    ) -> DeliveryAttemptCounts {
        self.0.get(&(group, topic)).map(|window| window.recent_counts(now_us)).unwrap_or_default()
    }

    /// Keeps the windows of the groups and topics that exist.
    pub(crate) fn retain(&mut self, exists: impl Fn(u32, u32) -> bool) {
        self.0.retain(|(group, topic), _| exists(*group, *topic));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    #[test]
    fn a_busy_group_that_begins_to_fail_shows_within_two_windows() {
        for failing_from in 30..50 {
            let mut window = DeliveryAttemptWindow::default();
            (0..failing_from).for_each(|second| window.record_commit(100_000, second * SECOND));
            for second in failing_from..failing_from + 40 {
                window.record_send_back(second * SECOND);
                window.record_commit(1, second * SECOND);
            }
            let counts = window.recent_counts((failing_from + 40) * SECOND);
            assert!(
                counts.failed == counts.total && counts.total >= WINDOW_ATTEMPTS_MIN,
                "{counts:?}"
            );
        }
    }

    #[test]
    fn failures_outlast_a_backoff_and_end_with_successes_or_idleness() {
        let mut window = DeliveryAttemptWindow::default();
        window.record_failures(100, 0);
        assert_eq!(window.recent_counts(IDLE_US - 1).failed, 100);
        assert_eq!(window.recent_counts(IDLE_US).total, 0);
        window.record_successes(10, 60 * SECOND);
        assert_eq!(
            window.recent_counts(60 * SECOND + WINDOW_US),
            DeliveryAttemptCounts { total: 10, failed: 0 }
        );
    }

    #[test]
    fn messages_that_a_filter_skips_are_no_successes() {
        let mut window = DeliveryAttemptWindow::default();
        (0..3).for_each(|_| window.record_filter_sample(FILTER_SAMPLE, FILTER_SAMPLE / 50));
        (0..15).for_each(|_| window.record_send_back(0));
        window.record_commit(1000, 0);
        assert_eq!(window.recent_counts(0), DeliveryAttemptCounts { total: 20, failed: 15 });
    }
}
