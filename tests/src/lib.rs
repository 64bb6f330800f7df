//! What tries to break RingMQ's promises: real processes, and a simulated world around the shard core.
//!
//! The simulation (`ringmq-sim`) uses only the core's interface and the schema, so a bug in the
//! broker cannot hide behind the same bug in its oracle.

pub mod amqp;
pub mod backup;
pub mod browser;
pub mod chaos;
pub mod consume;
pub mod corruption;
pub mod durability;
pub mod elected;
pub mod elections;
pub mod fake_s3;
#[cfg(target_os = "linux")]
pub mod faulty;
pub mod grpc;
pub mod hand_over;
pub mod http;
pub mod member;
pub mod mirror;
#[path = "../sim/src/modules.rs"]
pub mod modules;
pub mod mqtt;
pub mod remoting;
pub mod signatures;
pub mod transactions;
pub mod tunnel;
pub mod wire;

pub use elected::{FIRST_SET, RETURN_WAIT, elected_set, elected_sets};
pub use ringmq_test_support::output::print_uncaptured;
pub use ringmq_test_support::random;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Waits until no other test of this program holds the guard. It is for tests that saturate a small
/// machine, or whose servers appear unresponsive on a busy one.
pub fn serialize_tests() -> MutexGuard<'static, ()> {
    static TEST_LOCK: Mutex<()> = Mutex::new(());
    TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}
