//! When a group is late: when its oldest unread message has waited longer than the limit for a
//! while. The while keeps the headline from flickering.

use std::time::{Duration, Instant};

/// Whether a group is late.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Lateness {
    is_late: bool,
    /// Since when the oldest message says something else.
    since: Option<Instant>,
}

/// A group becomes late, or is on time again, after this part of the limit: 15 s of a minute.
const PART: u32 = 4;

impl Lateness {
    /// Notes the age of the oldest message, and returns whether the group is late.
    pub(crate) fn note(&mut self, oldest: Duration, limit: Duration, now: Instant) -> bool {
        if (oldest > limit) == self.is_late {
            self.since = None;
            return self.is_late;
        }
        let since = *self.since.get_or_insert(now);
        // A message this old has been above the limit for long enough.
        if now.duration_since(since) >= limit / PART || oldest > limit + limit / PART {
            *self = Lateness { is_late: !self.is_late, since: None };
        }
        self.is_late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_late_after_a_while_and_on_time_again_after_a_while() {
        let (limit, begin) = (Duration::from_secs(60), Instant::now());
        let after = |seconds| begin + Duration::from_secs(seconds);
        let old = Duration::from_secs(65);
        let mut lateness = Lateness::default();
        assert!(!lateness.note(old, limit, after(0)));
        assert!(!lateness.note(Duration::ZERO, limit, after(10)), "it was above it for a moment");
        assert!(!lateness.note(old, limit, after(11)));
        assert!(!lateness.note(old, limit, after(25)));
        assert!(lateness.note(old, limit, after(26)));
        assert!(lateness.note(Duration::ZERO, limit, after(30)));
        assert!(!lateness.note(Duration::ZERO, limit, after(45)));
        assert!(lateness.note(Duration::from_secs(76), limit, after(46)), "it began 16 s ago");
    }
}
