//! A replica set whose master the controller elects, and what tests do with its servers.

use crate::corruption;
use ringmq_test_kit::{Cluster, ClusterBuilder, TestServer};
use std::path::Path;
use std::time::Duration;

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

/// Starts a cluster, and waits until the controller too counts all replicas as in sync.
pub fn start_healed(builder: ClusterBuilder) -> Cluster {
    let set = builder.start();
    set.wait_until_healed(FIRST_SET);
    set
}

/// The replica with this number.
pub fn replica(set: &Cluster, number: usize) -> &TestServer {
    &set.replicas(FIRST_SET)[number]
}

/// Starts or thaws the name servers and these replicas, without waiting.
pub fn resume_with_name_servers(set: &Cluster, replicas: &[usize]) {
    set.name_servers().iter().for_each(TestServer::spawn_or_thaw);
    replicas.iter().for_each(|number| replica(set, *number).spawn_or_thaw());
}

/// Copies the directory of a running server, like a snapshot of its disk.
pub fn back_up(server: &TestServer, to: &Path) {
    server.freeze();
    corruption::copy_directory(&server.directory(), to);
    server.thaw();
}

/// Waits until a replica other than `old` is the master, and returns its number.
pub fn wait_for_next_master(set: &Cluster, old: usize) -> usize {
    set.supervise_until("another replica is elected", || match set.elected_master(FIRST_SET)? {
        master if master == old => Err(format!("replica {old} is still the master")),
        master => Ok(master),
    })
}

/// kill -9 of the master, and [`wait_for_next_master`].
pub fn kill_master(set: &Cluster, master: usize) -> usize {
    replica(set, master).kill();
    wait_for_next_master(set, master)
}
