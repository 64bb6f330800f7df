//! Thresholds of the findings of `ringmq doctor` and the dashboard.
//!
//! Invariant: where a Prometheus alert has a threshold, it is the one here. A test of the command line
//! compares them.

use std::time::Duration;

/// A disk is nearly full while less than this many times its minimum free space is left.
pub const MIN_FREE_FACTOR: u64 = 2;
/// A group is lagging when its oldest message has waited for longer than this.
pub const GROUP_LAG: Duration = Duration::from_secs(600);
/// A group is failing when most of its recent attempts have failed, and at least this many.
pub const FAILING_GROUP_MIN_FAILURES: u64 = 10;
/// A slave is lagging when it has been behind for longer than this.
pub const SLAVE_LAG: Duration = Duration::from_secs(30);
/// A certificate is to be renewed when it expires within this time.
pub const CERTIFICATE_EXPIRY_WARNING: Duration = Duration::from_secs(14 * 86_400);
/// A clock has jumped when it is ahead of the time that retention uses by more than this.
pub const CLOCK_JUMP: Duration = Duration::from_secs(60);

// The following thresholds have no Prometheus alert.

/// A clock is wrong when it differs by more than this. Ages and delays are wrong by as much.
pub const CLOCK_SKEW: Duration = Duration::from_secs(1);
/// A disk is reported when it will be full within this time.
pub const DISK_FULL_IN: Duration = Duration::from_secs(72 * 3600);
/// Dead letters cause a warning for this long. Older ones were seen by somebody, or will not be
/// missed.
pub const DEAD_LETTER_WARNING_WINDOW: Duration = Duration::from_secs(86_400);
/// An election takes less than this.
pub const ELECTION_TIME_MAX: Duration = Duration::from_secs(5);
/// A replica is offline when the controller has had no heartbeat for longer than this.
pub const REPLICA_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
/// A filter function is failing if its last fault is more recent than this.
pub const FUNCTION_FAULT_WINDOW: Duration = Duration::from_secs(600);
/// A broker reads the definitions of an online peer within this time.
pub const PEER_WAIT: Duration = Duration::from_secs(30);
