//! Exponential backoff with jitter, so that the clients of a server that restarts do not all
//! reconnect at once.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// Retry delays that double from `first` to `max`. Each is shortened by a random part, at most a
/// quarter.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    /// The delay after the first failure.
    pub first: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl Backoff {
    /// The backoff for finding name servers and connecting to them.
    pub const NAME_SERVERS: Backoff =
        Backoff { first: Duration::from_millis(100), max: Duration::from_secs(2) };

    /// The delay after this many failures in a row.
    pub fn delay_after(self, failures: u32) -> Duration {
        let delay = self.without_jitter(failures);
        let random = RandomState::new().hash_one(failures) as u8;
        delay - delay / 1024 * u32::from(random)
    }

    /// The longest result of [`Backoff::delay_after`].
    pub fn without_jitter(self, failures: u32) -> Duration {
        self.first.saturating_mul(2u32.saturating_pow(failures.saturating_sub(1))).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn delays_double_up_to_the_limit_and_have_jitter() {
        for (failures, ms) in [(0, 100), (1, 100), (2, 200), (5, 1600), (u32::MAX, 2000)] {
            let delays: BTreeSet<_> =
                (0..100).map(|_| Backoff::NAME_SERVERS.delay_after(failures).as_millis()).collect();
            assert!(delays.len() > 1 && delays.iter().all(|it| (ms * 3 / 4..=ms).contains(it)));
        }
    }
}
