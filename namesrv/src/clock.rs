//! The time of day of a name server.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the time of day, in ms since 1970.
pub(crate) fn wall_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}
