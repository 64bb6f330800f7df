//! Times as the protocols carry them: milliseconds since 1970.

use std::time::SystemTime;

pub use ringmq_units::unix_ms;

pub fn now_ms() -> u64 {
    unix_ms(SystemTime::now()).unsigned_abs()
}
