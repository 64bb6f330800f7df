//! Clocks of servers, which may differ from ours and from each other.
//!
//! An instant is kept in monotonic time, and converted to a server's wall clock. Servers send their
//! time in the responses to `Hello` and to pings.

use crate::types::unix_ms;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The reference point from which instants are measured.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
/// An instant is encoded in a timestamp field as this number plus its distance from the origin in
/// ms. That is far below every real timestamp and every sentinel value.
const ENCODED_INSTANT_BASE: i64 = i64::MIN / 2;
const ENCODED_INSTANT_END: i64 = ENCODED_INSTANT_BASE / 2;

/// A response with a server's time is at most this old when it arrives.
const RESPONSE_DELAY_MAX_MS: i64 = 250;

/// Encodes an instant as a timestamp, which [`ServerClock::to_server_timestamp_ms`] converts.
pub(crate) fn encode_instant(at: Instant) -> i64 {
    ENCODED_INSTANT_BASE + ms_since_origin(at)
}

/// Encodes an instant as a time long before 1970, which no message has.
pub(crate) fn encode_instant_as_time(at: Instant) -> SystemTime {
    UNIX_EPOCH - Duration::from_millis(encode_instant(at).unsigned_abs())
}

/// Converts a time to ms since 1970, or to the encoded instant that it holds.
pub(crate) fn to_ms_or_encoded_instant(time: SystemTime) -> i64 {
    let before = UNIX_EPOCH.duration_since(time).unwrap_or_default();
    match i64::try_from(before.as_millis()) {
        Ok(ms) if -ms < ENCODED_INSTANT_END => -ms,
        _ => unix_ms(time),
    }
}

fn ms_since_origin(at: Instant) -> i64 {
    let ms = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX / 8);
    match at.checked_duration_since(*ORIGIN) {
        Some(after) => ms(after),
        None => -ms(ORIGIN.duration_since(at)),
    }
}

/// The wall clock of a server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ServerClock {
    /// The server's time at the origin, in ms since 1970.
    at_origin_ms: i64,
}

impl ServerClock {
    /// Creates the clock from the server's current time.
    pub(crate) fn from_now_ms(ms: i64) -> ServerClock {
        ServerClock { at_origin_ms: ms - ms_since_origin(Instant::now()) }
    }

    /// The server's current time, in ms since 1970.
    pub(crate) fn now_ms(self) -> i64 {
        self.at_origin_ms + ms_since_origin(Instant::now())
    }

    /// Converts an encoded instant to the server's time at that instant. Returns real timestamps
    /// unchanged.
    pub(crate) fn to_server_timestamp_ms(self, at_ms: i64) -> i64 {
        match at_ms {
            ..ENCODED_INSTANT_END => (at_ms - ENCODED_INSTANT_BASE + self.at_origin_ms).max(0),
            _ => at_ms,
        }
    }

    /// How far the server's clock is ahead of ours, in ms. 0 if the difference is within the
    /// measuring error.
    pub(crate) fn ahead_ms(self) -> i64 {
        let ahead_ms = self.now_ms() - unix_ms(SystemTime::now());
        // The time was read before the response arrived, so the clock is ahead by more than it
        // seems.
        if ahead_ms.abs() <= RESPONSE_DELAY_MAX_MS { 0 } else { ahead_ms + RESPONSE_DELAY_MAX_MS }
    }

    /// The age of a timestamp, by the server's clock.
    pub(crate) fn age(self, at_ms: i64) -> Duration {
        Duration::from_millis(u64::try_from(self.now_ms() - at_ms).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instant_is_converted_by_the_clock_of_each_server() {
        let now = Instant::now();
        let minute_ago = encode_instant(now - Duration::from_secs(60));
        for server_ms in [1_769_860_805_250, 1_769_860_505_250] {
            let clock = ServerClock::from_now_ms(server_ms);
            let converted = clock.to_server_timestamp_ms(minute_ago);
            assert!((server_ms - 61_000..=server_ms - 59_000).contains(&converted), "{converted}");
            let as_a_time = encode_instant_as_time(now - Duration::from_secs(60));
            assert_eq!(to_ms_or_encoded_instant(as_a_time), minute_ago);
            assert!(clock.age(server_ms - 5_000) >= Duration::from_secs(5));
            for unchanged in [server_ms, 0, -1, -2] {
                assert_eq!(clock.to_server_timestamp_ms(unchanged), unchanged);
            }
        }
        assert_eq!(
            ServerClock::from_now_ms(0).to_server_timestamp_ms(minute_ago),
            0,
            "before 1970 there was nothing"
        );
    }
}
