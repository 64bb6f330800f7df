//! Times as the wire, the log and JSON have them: milliseconds since 1970. Earlier times become 0.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Converts a time to milliseconds since 1970.
#[inline]
pub fn unix_ms(at: SystemTime) -> i64 {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// [`unix_ms`] without a sign.
#[inline]
pub fn epoch_ms(at: SystemTime) -> u64 {
    unix_ms(at).unsigned_abs()
}

/// [`unix_ms`] of the current time.
#[inline]
pub fn wall_ms() -> i64 {
    unix_ms(SystemTime::now())
}

/// The inverse of [`unix_ms`].
#[inline]
pub fn from_unix_ms(ms: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(u64::try_from(ms).unwrap_or(0))
}
