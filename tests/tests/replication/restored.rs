//! Replicas that start from a backup, which has no replica page, in a replica set with the controller.
//! All but the first test need `TEST_ROUNDS=all`.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::candidates::{assert_stored, folder, numbers, send, start};
use ringmq_tests::cli::ringmq;
use ringmq_tests::damage;
use ringmq_tests::replica_set::Server::{self, Replica};
use ringmq_tests::replica_set::{ReplicaSet, SET};
use ringmq_tests::rounds;
use ringmq_tests::wire::Wire;
use std::path::Path;

/// All servers are down. Replica 0 has a backup with 200 of the 400 messages.
fn restored_set(folder: &Path) -> ReplicaSet {
    let mut set = ReplicaSet::new(folder);
    start(&mut set);
    let own = set.directory(Replica(0));
    let backup = folder.join("backup");
    let ran = ringmq(&set.namesrv(), &format!("log copy {} {}", own.display(), backup.display()));
    assert_eq!(ran.code, Some(0), "{ran:?}");
    send(&set, numbers(200..400));
    set.kill(&Server::ALL);
    damage::copy(&backup, &own);
    set
}

/// promise: ack-is-durable
#[test]
fn a_restored_master_serves_nobody_before_the_controller_has_decided() {
    let folder = folder();
    let mut set = restored_set(folder.path());
    set.log_more(Replica(0));
    set.start(Replica(0));
    set.wait("it waits for a name server", |set| {
        let connected = Wire::connect(set.address(Replica(0)), 0);
        assert!(connected.is_err(), "a producer with a cached route could send");
        let log = set.process(Replica(0)).log();
        if log.contains("no name server can tell") { Ok(()) } else { Err(log) }
    });
    Server::ALL.into_iter().for_each(|server| set.start(server));
    assert_ne!(set.wait_until_healed(), 0);
    assert!(set.process(Replica(0)).log().contains("starts as a slave"));
    assert_stored(&mut set, 400);
}

#[test]
fn a_restored_async_master_that_started_without_name_servers_steps_down() {
    if rounds("RINGMQ_RESTORE_CASES", 0, 2) == 0 {
        return;
    }
    let folder = folder();
    let mut set = restored_set(folder.path());
    set.add_flags(Replica(0), &["--role=async_master"]);
    set.start(Replica(0));
    set.wait("it runs", |set| {
        Wire::connect(set.address(Replica(0)), 0).map_err(|error| error.to_string())
    });
    set.process(Replica(0)).freeze();
    Server::NAMES.into_iter().chain([Replica(1), Replica(2)]).for_each(|server| set.start(server));
    set.wait("a slave is elected", |set| {
        let ran =
            ringmq(&set.namesrv(), &format!("cluster failover {SET} --to 1 --accept-loss --yes"));
        if set.master()? == 1 { Ok(()) } else { Err(ran.err) }
    });
    assert_stored(&mut set, 400);
    set.start(Replica(0));
    assert_ne!(set.wait_until_healed(), 0);
    assert_stored(&mut set, 400);
}

#[test]
fn a_replica_set_that_has_lost_all_disks_continues_from_one_backup() {
    let cases = rounds("RINGMQ_RESTORE_CASES", 0, 2) as usize;
    for has_lost_controller in [false, true].into_iter().take(cases) {
        let folder = folder();
        let mut set = restored_set(folder.path());
        let names = Server::NAMES.into_iter().filter(|_| has_lost_controller);
        for server in names.chain([Replica(1), Replica(2)]) {
            damage::wipe(&set.directory(server));
        }
        Server::ALL.into_iter().for_each(|server| set.start(server));
        if !has_lost_controller {
            set.wait("the controller knows the new disk", |set| {
                let status = set.status()?;
                if status.replicas[0].in_sync { Err(format!("{status:?}")) } else { Ok(()) }
            });
            let line = format!("cluster failover {SET} --to 0 --accept-loss --yes");
            let ran = ringmq(&set.namesrv(), &line);
            assert_eq!(ran.code, Some(0), "{ran:?}");
        }
        set.wait_until_healed();
        send(&set, numbers(200..210));
        assert_stored(&mut set, 210);
    }
}
