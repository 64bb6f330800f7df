//! Replicas that start from a backup or empty, and so without a replica page, in a replica set with the controller.
#![cfg(target_os = "linux")]

use super::candidates::{
    assert_stored, numbered_messages, send_until_acked, start_with_messages, wipe,
};
use ringmq_test_kit::{Cluster, TestServer, kill_together};
use ringmq_tests::elected::replica;
use ringmq_tests::wire::WireClient;
use ringmq_tests::{FIRST_SET, corruption, elected_set};

/// Returns a replica set whose servers are all down. Replica 0 is restored from a backup with 200
/// of the 400 messages.
fn restored_replica_set() -> Cluster {
    let set = start_with_messages(elected_set().build());
    let data_dir = replica(&set, 0).directory();
    let backup = set.directory().join("backup");
    set.cli("log copy").args([&data_dir, &backup]).succeeds();
    send_until_acked(&set, numbered_messages(200..400));
    kill_together(set.servers());
    corruption::copy_directory(&backup, &data_dir);
    set
}

/// promise: ack-is-durable
#[test]
fn a_restored_master_serves_nobody_before_the_controller_has_decided() {
    let log = assert_master_waits_and_follows(&restored_replica_set(), "--role=sync_master");
    assert!(log.contains("starts as a slave"));
}

#[test]
fn a_restored_async_master_waits_for_the_name_servers_too() {
    let log = assert_master_waits_and_follows(&restored_replica_set(), "--role=async_master");
    assert!(log.contains("starts as a slave"));
}

#[test]
fn an_empty_async_master_that_starts_before_its_name_servers_joins_as_a_slave() {
    let set = start_with_messages(elected_set().build());
    kill_together(set.servers());
    wipe([replica(&set, 0)]);
    start_waiting_master(&set, "--role=async_master");
    set.servers().for_each(TestServer::spawn_or_thaw);
    assert_ne!(set.wait_until_healed(FIRST_SET), 0);
    assert_stored(&set, 200);
}

/// Starts replica 0 while all other servers are down.
fn start_waiting_master(set: &Cluster, role: &str) {
    replica(set, 0).set_flags(&[role]);
    replica(set, 0).set_env("RINGMQ_LOG", "info");
    replica(set, 0).spawn_or_thaw();
    set.supervise_until("it waits for a name server", || {
        let connected = WireClient::connect(replica(set, 0).address(), 0);
        assert!(connected.is_err(), "a producer with a cached route could send");
        let log = replica(set, 0).log();
        if log.contains("no name server can tell") { Ok(()) } else { Err(log) }
    });
}

/// Starts the restored replica 0 before all other servers. Returns its log.
fn assert_master_waits_and_follows(set: &Cluster, role: &str) -> String {
    start_waiting_master(set, role);
    set.servers().for_each(TestServer::spawn_or_thaw);
    assert_ne!(set.wait_until_healed(FIRST_SET), 0);
    assert_stored(set, 400);
    // The master has all of the backup, so the replica has nothing to save.
    let saved = std::fs::read_dir(replica(set, 0).directory().join("truncated"));
    let saved = Vec::from_iter(saved.into_iter().flatten().map(|it| it.unwrap().path()));
    assert!(saved.is_empty(), "{saved:?}");
    replica(set, 0).log()
}

#[test]
fn a_master_on_an_old_snapshot_of_its_disk_waits_for_the_controller() {
    let set = restored_replica_set();
    // A snapshot of the disk has this file, and so cannot be told from a broker without slaves.
    std::fs::write(replica(&set, 0).directory().join("lock"), "").unwrap();
    let log = assert_master_waits_and_follows(&set, "--role=auto");
    assert!(log.contains("starts as a slave"));
}

#[test]
fn a_replica_set_that_has_lost_all_disks_continues_from_one_backup() {
    for has_lost_controller in [false, true] {
        let set = restored_replica_set();
        let name_servers = set.name_servers().iter().filter(|_| has_lost_controller);
        wipe(name_servers.chain(&set.replicas(FIRST_SET)[1..]));
        set.servers().for_each(TestServer::spawn_or_thaw);
        if !has_lost_controller {
            set.supervise_until("the controller knows the new disk", || {
                let status = set.controller_status(FIRST_SET)?;
                if status.replicas[0].in_sync { Err(format!("{status:?}")) } else { Ok(()) }
            });
            set.cli(&format!("cluster failover {FIRST_SET} --to 0 --accept-loss --yes")).succeeds();
        }
        set.wait_until_healed(FIRST_SET);
        send_until_acked(&set, numbered_messages(200..210));
        assert_stored(&set, 210);
    }
}
