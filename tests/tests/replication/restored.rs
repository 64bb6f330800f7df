//! Replicas that start from a backup, which has no replica page, in a replica set with the controller.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::candidates::{
    assert_stored, numbered_messages, send_until_acked, start_with_messages, tempdir_on_build_disk,
};
use ringmq_tests::cli::ringmq;
use ringmq_tests::corruption;
use ringmq_tests::replica_set::ServerId::{self, Replica};
use ringmq_tests::replica_set::{FIRST_SET, SupervisedCluster};
use ringmq_tests::wire::WireClient;
use std::path::Path;

/// Returns a replica set whose servers are all down. Replica 0 is restored from a backup with 200
/// of the 400 messages.
fn restored_replica_set(dir: &Path) -> SupervisedCluster {
    let mut set = SupervisedCluster::new(dir);
    start_with_messages(&mut set);
    let data_dir = set.directory(Replica(0));
    let backup = dir.join("backup");
    let output =
        ringmq(&set.namesrv(), &format!("log copy {} {}", data_dir.display(), backup.display()));
    assert_eq!(output.code, Some(0), "{output:?}");
    send_until_acked(&set, numbered_messages(200..400));
    set.kill(&ServerId::ALL);
    corruption::copy_directory(&backup, &data_dir);
    set
}

/// promise: ack-is-durable
#[test]
fn a_restored_master_serves_nobody_before_the_controller_has_decided() {
    assert_restored_master_waits("--role=sync_master");
}

#[test]
fn a_restored_async_master_waits_for_the_name_servers_too() {
    assert_restored_master_waits("--role=async_master");
}

fn assert_restored_master_waits(role: &str) {
    let dir = tempdir_on_build_disk();
    let mut set = restored_replica_set(dir.path());
    set.add_flags(Replica(0), &[role]);
    set.enable_info_log(Replica(0));
    set.start_or_resume(Replica(0));
    set.wait_until("it waits for a name server", |set| {
        let connected = WireClient::connect(set.address(Replica(0)), 0);
        assert!(connected.is_err(), "a producer with a cached route could send");
        let log = set.process(Replica(0)).log();
        if log.contains("no name server can tell") { Ok(()) } else { Err(log) }
    });
    ServerId::ALL.into_iter().for_each(|server| set.start_or_resume(server));
    assert_ne!(set.wait_until_in_sync(), 0);
    assert!(set.process(Replica(0)).log().contains("starts as a slave"));
    assert_stored(&mut set, 400);
}

#[test]
fn a_restored_async_master_that_started_without_name_servers_steps_down() {
    let dir = tempdir_on_build_disk();
    let mut set = restored_replica_set(dir.path());
    set.add_flags(Replica(0), &["--role=async_master"]);
    // A snapshot of the disk has this file, and so cannot be told from a broker without slaves.
    std::fs::write(set.directory(Replica(0)).join("lock"), "").unwrap();
    set.start_or_resume(Replica(0));
    set.wait_until("it runs", |set| {
        WireClient::connect(set.address(Replica(0)), 0).map_err(|error| error.to_string())
    });
    set.process(Replica(0)).freeze();
    ServerId::NAME_SERVERS
        .into_iter()
        .chain([Replica(1), Replica(2)])
        .for_each(|server| set.start_or_resume(server));
    set.wait_until("a slave is elected", |set| {
        let output = ringmq(
            &set.namesrv(),
            &format!("cluster failover {FIRST_SET} --to 1 --accept-loss --yes"),
        );
        if set.master()? == 1 { Ok(()) } else { Err(output.stderr) }
    });
    assert_stored(&mut set, 400);
    set.start_or_resume(Replica(0));
    assert_ne!(set.wait_until_in_sync(), 0);
    assert_stored(&mut set, 400);
}

#[test]
fn a_replica_set_that_has_lost_all_disks_continues_from_one_backup() {
    for has_lost_controller in [false, true] {
        let dir = tempdir_on_build_disk();
        let mut set = restored_replica_set(dir.path());
        let name_servers = ServerId::NAME_SERVERS.into_iter().filter(|_| has_lost_controller);
        for server in name_servers.chain([Replica(1), Replica(2)]) {
            corruption::wipe(&set.directory(server));
        }
        ServerId::ALL.into_iter().for_each(|server| set.start_or_resume(server));
        if !has_lost_controller {
            set.wait_until("the controller knows the new disk", |set| {
                let status = set.first_set_status()?;
                if status.replicas[0].in_sync { Err(format!("{status:?}")) } else { Ok(()) }
            });
            let line = format!("cluster failover {FIRST_SET} --to 0 --accept-loss --yes");
            let output = ringmq(&set.namesrv(), &line);
            assert_eq!(output.code, Some(0), "{output:?}");
        }
        set.wait_until_in_sync();
        send_until_acked(&set, numbered_messages(200..210));
        assert_stored(&mut set, 210);
    }
}
