//! Decides when a group is lagging: its oldest unread message has exceeded the threshold for some
//! time. This hysteresis keeps the status from flapping.

use std::time::{Duration, Instant};

/// Tracks whether a group is lagging, with hysteresis.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LagDetector {
    is_lagging: bool,
    /// Since when the age of the oldest message has contradicted `is_lagging`.
    flip_pending_since: Option<Instant>,
}

/// The state changes after the lag threshold divided by this: 15 s for one minute.
const HYSTERESIS_DIVISOR: u32 = 4;

impl LagDetector {
    /// Records the age of the oldest message, and returns whether the group is lagging.
    pub(crate) fn update(
        &mut self,
        oldest_unconsumed_age: Duration,
        threshold: Duration,
        now: Instant,
    ) -> bool {
        if (oldest_unconsumed_age > threshold) == self.is_lagging {
            self.flip_pending_since = None;
            return self.is_lagging;
        }
        let since = *self.flip_pending_since.get_or_insert(now);
        // A message this old has been above the threshold for long enough.
        if now.duration_since(since) >= threshold / HYSTERESIS_DIVISOR
            || oldest_unconsumed_age > threshold + threshold / HYSTERESIS_DIVISOR
        {
            *self = LagDetector { is_lagging: !self.is_lagging, flip_pending_since: None };
        }
        self.is_lagging
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_state_changes_with_hysteresis_in_both_directions() {
        let threshold = Duration::from_secs(60);
        let begin = Instant::now();
        let after = |seconds| begin + Duration::from_secs(seconds);
        let old = Duration::from_secs(65);
        let mut detector = LagDetector::default();
        assert!(!detector.update(old, threshold, after(0)));
        assert!(
            !detector.update(Duration::ZERO, threshold, after(10)),
            "it was above it for a moment"
        );
        assert!(!detector.update(old, threshold, after(11)));
        assert!(!detector.update(old, threshold, after(25)));
        assert!(detector.update(old, threshold, after(26)));
        assert!(detector.update(Duration::ZERO, threshold, after(30)));
        assert!(!detector.update(Duration::ZERO, threshold, after(45)));
        assert!(
            detector.update(Duration::from_secs(76), threshold, after(46)),
            "it began 16 s ago"
        );
    }
}
