//! From where on something needs attention. `ringmq doctor` and the alerts for Prometheus share
//! these: a test compares them with the CLI's `assets/alerts.yml`.

/// A disk is nearly full while less than this many times its watermark is free.
pub const WATERMARKS_FREE: u64 = 2;
/// A group is late when its oldest message has waited for this long, in seconds.
pub const GROUP_LATE_S: u64 = 600;
/// A slave is behind when it has lacked something for this long, in seconds.
pub const SLAVE_BEHIND_S: u64 = 30;
/// A certificate is to be renewed when it expires within this many days.
pub const CERTIFICATE_DAYS: u64 = 14;
/// A clock is wrong when it differs by more than this, in milliseconds. Ages and delays are wrong by
/// as much.
pub const CLOCK_WRONG_MS: i64 = 1_000;
