//! Times as the protocols carry them: milliseconds since 1970.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns 0 for a time before 1970.
pub fn unix_ms(at: SystemTime) -> i64 {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

pub fn now_ms() -> u64 {
    unix_ms(SystemTime::now()).unsigned_abs()
}
