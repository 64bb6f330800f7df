//! The name server's wall clock.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the wall-clock time, in ms since 1970.
pub(crate) fn wall_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}
