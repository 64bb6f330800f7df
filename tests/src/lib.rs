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
#[cfg(all(feature = "faults", target_os = "linux"))]
pub mod faulty;
pub mod grpc;
pub mod hand_over;
pub mod http;
pub mod member;
pub mod mirror;
#[path = "../sim/src/modules.rs"]
pub mod modules;
pub mod mqtt;
pub mod proxy;
pub mod remoting;
pub mod replica_set;
pub mod signatures;
pub mod test_cluster;
pub mod transactions;
pub mod tunnel;
pub mod wire;

pub use ringmq_test_kit::{certificates, cli, runtime, server, wait};
pub use ringmq_test_support::output::print_uncaptured;
pub use ringmq_test_support::random;

use ringmq_test_kit::{Cluster, ClusterBuilder};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Waits until no other test of this program holds the guard. It is for tests that saturate a small
/// machine, or whose servers appear unresponsive on a busy one.
pub fn serialize_tests() -> MutexGuard<'static, ()> {
    static TEST_LOCK: Mutex<()> = Mutex::new(());
    TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The number of rounds for a long test: the value of `variable`, or `full` with `TEST_ROUNDS=all`
/// (`.ci/run --all`), otherwise `short`.
pub fn rounds(variable: &str, short: u64, full: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable}={text} is no number")),
        Err(_) if std::env::var("TEST_ROUNDS").is_ok_and(|text| text == "all") => full,
        Err(_) => short,
    }
}

/// The name of the replica set of [`elected_set`].
pub const FIRST_SET: &str = "broker-a";
/// The `return_wait` of its name servers.
pub const RETURN_WAIT: Duration = Duration::from_millis(500);

/// Three name servers with the controller, and a `sync_master` with two slaves.
pub fn elected_set() -> ClusterBuilder {
    elected_sets(&[FIRST_SET], 3)
}

/// Like [`elected_set`], with these replica sets. Gateways have the usual ports at their own
/// addresses, so that clients find them after a restart.
pub fn elected_sets(names: &[&str], replicas: usize) -> ClusterBuilder {
    names
        .iter()
        .fold(Cluster::builder(), |builder, name| builder.replica_set(name, replicas))
        .controller()
        .name_server_flags(&[&format!("--return-wait={}ms", RETURN_WAIT.as_millis())])
        .small_segments()
        .broker_flags(&["--busy-poll-us=0", "--ready-memory-bytes=0"])
        .master_flags(&["--role=sync_master"])
        .gateway_flags(&["--broker-port=10921", "--grpc-port=8081"])
        .gateway_flags(&["--mqtt-port=1883", "--amqp-port=5672"])
}
