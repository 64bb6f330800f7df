//! What tests do with the servers of an [`elected_set`](crate::elected_set).
#![allow(clippy::missing_panics_doc)] // Test support reports failures by panicking.

use crate::{FIRST_SET, corruption};
use ringmq_test_kit::{Cluster, ClusterBuilder, TestServer};
use std::path::Path;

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
