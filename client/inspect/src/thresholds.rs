//! From where on something needs attention, for `ringmq doctor` and the dashboard.
//!
//! Invariant: where a Prometheus alert has a threshold, it is the one here. A test of the command line
//! compares them.

use std::time::Duration;

/// A disk is nearly full while less than this many times its minimum is free.
pub const WATERMARKS_FREE: u64 = 2;
/// A group is lagging when its oldest message has waited for longer than this.
pub const GROUP_LAG: Duration = Duration::from_secs(600);
/// A group is failing when most of its recent attempts have failed, and at least this many.
pub const GROUP_FAILURES: u64 = 10;
/// A slave is lagging when it has been behind for longer than this.
pub const SLAVE_LAG: Duration = Duration::from_secs(30);
/// A certificate is to be renewed when it expires within this time.
pub const CERTIFICATE_LEFT: Duration = Duration::from_secs(14 * 86_400);
/// A clock has jumped when it is ahead of the time that retention uses by more than this.
pub const CLOCK_JUMP: Duration = Duration::from_secs(60);

// No alert has the following ones.

/// A clock is wrong when it differs by more than this. Ages and delays are wrong by as much.
pub const CLOCK_SKEW: Duration = Duration::from_secs(1);
/// A disk is reported when it will be full within this time.
pub const DISK_FULL_IN: Duration = Duration::from_secs(72 * 3600);
/// Older dead letters were seen by somebody, or will not be missed.
pub const DEAD_LETTERS_NEW: Duration = Duration::from_secs(86_400);
/// An election takes less than this.
pub const ELECTION: Duration = Duration::from_secs(5);
/// A replica is offline when the controller has had no heartbeat for longer than this.
pub const REPLICA_SILENCE: Duration = Duration::from_secs(3);
/// A function is failing if its last fault is younger than this.
pub const FUNCTION_FAULT_NEW: Duration = Duration::from_secs(600);
/// A broker reads the definitions of an online peer within this time.
pub const PEER_WAIT: Duration = Duration::from_secs(30);
