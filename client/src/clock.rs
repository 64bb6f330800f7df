//! Clocks of servers, which may differ from ours and from each other.
//!
//! A moment is kept in monotonic time, and converted to a server's wall clock. Servers send their
//! time in the greeting and in answers to pings.

use crate::types::unix_ms;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Moments are counted from here.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
/// A moment can stand in the place of a time in ms: as this number plus its distance from the
/// origin in ms. That is far below every real time, and below every number with a special meaning.
const MOMENTS: i64 = i64::MIN / 2;
const MOMENTS_END: i64 = MOMENTS / 2;

/// An answer with a server's time is at most this old when it arrives.
const DISTANCE_MS: i64 = 250;

/// Encodes a moment in the place of a time, for [`ServerClock::reckon`].
pub(crate) fn moment(at: Instant) -> i64 {
    MOMENTS + since_origin(at)
}

/// Encodes a moment as a time long before 1970, which no message has.
pub(crate) fn time_of_moment(at: Instant) -> SystemTime {
    UNIX_EPOCH - Duration::from_millis(moment(at).unsigned_abs())
}

/// Converts a time to ms since 1970, or to the moment that it encodes.
pub(crate) fn ms_or_moment(time: SystemTime) -> i64 {
    let before = UNIX_EPOCH.duration_since(time).unwrap_or_default();
    match i64::try_from(before.as_millis()) {
        Ok(ms) if -ms < MOMENTS_END => -ms,
        _ => unix_ms(time),
    }
}

fn since_origin(at: Instant) -> i64 {
    let ms = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX / 8);
    match at.checked_duration_since(*ORIGIN) {
        Some(after) => ms(after),
        None => -ms(ORIGIN.duration_since(at)),
    }
}

/// The wall clock of a server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ServerClock {
    /// Time that it showed at the origin, in ms since 1970.
    at_origin_ms: i64,
}

impl ServerClock {
    /// A clock that shows this time now.
    pub(crate) fn showing(ms: i64) -> ServerClock {
        ServerClock { at_origin_ms: ms - since_origin(Instant::now()) }
    }

    /// Time that it shows now.
    pub(crate) fn now_ms(self) -> i64 {
        self.at_origin_ms + since_origin(Instant::now())
    }

    /// Converts a moment to the time that this clock showed then. Returns real times unchanged.
    pub(crate) fn reckon(self, at_ms: i64) -> i64 {
        match at_ms {
            ..MOMENTS_END => (at_ms - MOMENTS + self.at_origin_ms).max(0),
            _ => at_ms,
        }
    }

    /// How far it is ahead of our clock, in ms. 0 if the difference is within the measuring error.
    pub(crate) fn ahead_ms(self) -> i64 {
        let ahead_ms = self.now_ms() - unix_ms(SystemTime::now());
        // The time was read before the answer arrived, so the clock is ahead by more than it seems.
        if ahead_ms.abs() <= DISTANCE_MS { 0 } else { ahead_ms + DISTANCE_MS }
    }

    /// How long ago it showed this time.
    pub(crate) fn age(self, at_ms: i64) -> Duration {
        Duration::from_millis(u64::try_from(self.now_ms() - at_ms).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_converted_by_the_clock_of_each_server() {
        let now = Instant::now();
        let minute_ago = moment(now - Duration::from_secs(60));
        for shown_ms in [1_769_860_805_250, 1_769_860_505_250] {
            let clock = ServerClock::showing(shown_ms);
            let reckoned = clock.reckon(minute_ago);
            assert!((shown_ms - 61_000..=shown_ms - 59_000).contains(&reckoned), "{reckoned}");
            let as_a_time = time_of_moment(now - Duration::from_secs(60));
            assert_eq!(ms_or_moment(as_a_time), minute_ago);
            assert!(clock.age(shown_ms - 5_000) >= Duration::from_secs(5));
            for as_it_is in [shown_ms, 0, -1, -2] {
                assert_eq!(clock.reckon(as_it_is), as_it_is);
            }
        }
        assert_eq!(ServerClock::showing(0).reckon(minute_ago), 0, "before 1970 there was nothing");
    }
}
