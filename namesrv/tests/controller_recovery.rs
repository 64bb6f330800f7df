//! The controller after a crash in the middle of a change, and after the loss of disks.
#![cfg(target_os = "linux")]

use crate::quorum::broker::{
    FakeBrokerState, broker_state, send_registration, start_brokers, step_down,
};
use crate::quorum::{TestQuorum, WAIT_TIMEOUT, wait_until};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{EntryPayload, Membership};
use ringmq_namesrv::controller::store::{self, log::LogStore};
use ringmq_namesrv::controller::types::{LeaderId, LogEntry, LogId, RaftNode, Vote};
use ringmq_schema::error::Status;
use ringmq_test_support::output::report_skipped;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Starts three name servers whose first log entries have been replaced by a snapshot.
fn start_with_snapshots() -> TestQuorum {
    let servers = TestQuorum::start();
    let mut client = servers.client(servers.wait_for_leader()).unwrap();
    let mut runs = 1..;
    let mut written = 0;
    // Each start of a broker is an entry of the log.
    wait_until("the logs are long", || {
        for run in runs.by_ref().take(50) {
            send_registration(
                &mut client,
                &FakeBrokerState { incarnation: run, claims_master: false, ..broker_state(0) },
            )
            .unwrap();
        }
        let responses = (0..50).map(|_| client.receive(WAIT_TIMEOUT).unwrap().unwrap());
        written += responses.filter(|(_, _, status, _)| *status == Status::Ok).count();
        (written >= 1_100).then_some(())
    });
    for number in 1..=3 {
        wait_until("it has a snapshot", || {
            servers.data_dir(number).join("snapshot").exists().then_some(())
        });
    }
    servers
}

#[test]
fn a_name_server_that_stops_while_it_installs_a_snapshot_starts_again() {
    let mut servers = start_with_snapshots();
    servers.kill(3);
    let address = servers.addresses.remove(&3).unwrap();
    servers.addresses.insert(4, address);
    // Make the new name server fail when it writes the snapshot.
    let obstacle = servers.data_dir(4).join("snapshot.new");
    std::fs::create_dir_all(&obstacle).unwrap();
    servers.start_node(4);
    wait_until("the write fails", || {
        servers.status(4)?.fault.filter(|reason| reason.contains("has stopped"))
    });
    [4, 1, 2].into_iter().for_each(|number| servers.kill(number));
    std::fs::remove_dir(obstacle).unwrap();
    // Name server 4 starts first, so it cannot rely on its peers.
    [4, 1, 2].into_iter().for_each(|number| servers.start_node(number));
    wait_until("it has the sets", || servers.replica_set_entry(4));
    wait_until("it is in the group", || (servers.status(4)?.voters == [1, 2, 4]).then_some(()));
}

#[test]
fn a_missing_or_corrupt_snapshot_is_copied_from_another_name_server() {
    let mut servers = start_with_snapshots();
    for (number, is_missing) in [(3, true), (2, false)] {
        servers.kill(number);
        let path = servers.data_dir(number).join("snapshot");
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[30] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        if is_missing {
            std::fs::remove_file(&path).unwrap();
        }
        servers.start_node(number);
        wait_until("it has the sets", || servers.replica_set_entry(number));
    }
    // The two are a majority.
    servers.kill(1);
    servers.wait_until_registered(2, &broker_state(1));
    wait_until("nothing is lost", || {
        (servers.replica_set_entry(3)?.replicas.len() == 2).then_some(())
    });
}

/// Registers a replica, and waits until every name server has it and those with lower numbers.
fn register_replica_on_all(servers: &TestQuorum, replica: u32) {
    let state = FakeBrokerState { claims_master: false, ..broker_state(replica) };
    servers.wait_until_registered(1, &state);
    for number in 1..=3 {
        let has_all =
            || Some(servers.replica_set_entry(number)?.replicas.len() == replica as usize + 1);
        wait_until("all have the same replicas", || has_all()?.then_some(()));
    }
}

/// Restores an old log of one name server, while those in `stopped` are down.
fn restore_stale_log(mut servers: TestQuorum, node_id: u64, stopped: &[u64]) {
    register_replica_on_all(&servers, 0);
    let path = servers.data_dir(node_id).join("log");
    let old = std::fs::read(&path).unwrap();
    (1..4).for_each(|replica| register_replica_on_all(&servers, replica));
    stopped.iter().for_each(|node_id| servers.kill(*node_id));
    std::fs::write(path, old).unwrap();
    stopped.iter().for_each(|node_id| servers.start_node(*node_id));
    // The first may be committed before the leader meets the old log.
    (4..6).for_each(|replica| register_replica_on_all(&servers, replica));
}

#[test]
fn a_leader_on_an_old_copy_of_its_disk_catches_up() {
    let servers = TestQuorum::start();
    let leader = servers.wait_for_leader();
    restore_stale_log(servers, leader, &[leader, leader % 3 + 1, (leader + 1) % 3 + 1]);
}

#[test]
fn a_follower_on_an_old_copy_of_its_disk_catches_up() {
    let servers = TestQuorum::start();
    let follower = servers.wait_for_leader() % 3 + 1;
    restore_stale_log(servers, follower, &[follower]);
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

/// Kills a name server, and returns a copy of its directory.
fn back_up(servers: &mut TestQuorum, number: u64) -> tempfile::TempDir {
    let directory = servers.data_dir(number);
    wait_until("it has marked its directory", || directory.join("origin").exists().then_some(()));
    servers.kill(number);
    let backup = tempfile::tempdir().unwrap();
    copy_files(&directory, backup.path());
    backup
}

fn restore(servers: &TestQuorum, number: u64, backup: &Path) {
    std::fs::remove_dir_all(servers.data_dir(number)).unwrap();
    copy_files(backup, &servers.data_dir(number));
}

#[test]
fn a_restored_and_a_lagging_name_server_wait_for_the_third() {
    let mut servers = TestQuorum::start();
    if std::fs::metadata(servers.data_dir(1)).unwrap().created().is_err() {
        return report_skipped("the file system has no creation times");
    }
    register_replica_on_all(&servers, 0);
    let backup = back_up(&mut servers, 2);
    servers.kill(3);
    servers.start_node(2);
    // Only 1 and 2 get this entry.
    servers.wait_until_registered(1, &broker_state(1));
    [1, 2].into_iter().for_each(|number| servers.kill(number));
    restore(&servers, 2, backup.path());
    [2, 3].into_iter().for_each(|number| servers.start_node(number));
    let fault = |number, part: &str| servers.status(number)?.fault.filter(|it| it.contains(part));
    wait_until("the copy waits", || fault(2, "old copy, so it waits for name server 1"));
    wait_until("the other one stays without a leader", || fault(3, "has no leader"));
    servers.start_node(1);
    register_replica_on_all(&servers, 2);
    servers.wait_for_leader();
}

#[test]
fn name_servers_whose_directories_were_all_moved_elect_a_leader() {
    let mut servers = TestQuorum::start();
    register_replica_on_all(&servers, 0);
    for number in 1..=3 {
        let backup = back_up(&mut servers, number);
        restore(&servers, number, backup.path());
    }
    servers.start_all();
    register_replica_on_all(&servers, 1);
}

/// Writes the directories of 1, 2 and 4 as they are after these steps of replacing 3 by 4.
fn prepare_partial_voter_change(memberships: &[&[&[u64]]]) -> TestQuorum {
    let mut servers = TestQuorum::prepare();
    let gone = servers.addresses.remove(&3).unwrap();
    servers.addresses.insert(4, gone.clone());
    let node = |id: u64| {
        (id, RaftNode { address: servers.addresses.get(&id).unwrap_or(&gone).clone(), disk: id })
    };
    let entry = |(index, voters): (u64, &&[&[u64]])| {
        let voters: Vec<BTreeSet<u64>> =
            voters.iter().map(|ids| ids.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, RaftNode> = (1..=4).map(node).collect();
        let payload = EntryPayload::Membership(Membership::new(voters, nodes).unwrap());
        LogEntry { log_id: LogId::new(LeaderId { term: 1, node_id: 1 }, index), payload }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for number in [1, 2, 4] {
        let _directory = store::open(&servers.data_dir(number), number, number).unwrap();
        let mut log = LogStore::open(&servers.data_dir(number)).unwrap();
        let entries: Vec<LogEntry> = (0..).zip(memberships).map(entry).collect();
        runtime.block_on(async {
            log.save_vote(&Vote::new(2, 1)).await.unwrap();
            log.blocking_append(entries).await.unwrap();
        });
    }
    servers
}

#[test]
fn an_interrupted_replacement_of_a_name_server_is_resumed() {
    let learner: &[&[u64]] = &[&[1, 2, 3]];
    let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 2, 4]];
    for steps in [&[learner][..], &[learner, joint]] {
        let mut servers = prepare_partial_voter_change(steps);
        servers.start_all();
        wait_until("it is in the group", || (servers.status(4)?.voters == [1, 2, 4]).then_some(()));
    }
}

#[test]
fn a_controller_that_lost_two_disks_is_rebuilt_from_the_running_brokers() {
    let mut servers = TestQuorum::start();
    let brokers = start_brokers(&servers, 3);
    let state = brokers[0].state().clone();
    wait_until("the master may leave", || step_down(&servers.addresses[&1], &state).ok());
    let epoch = brokers[1].wait_until_master_after(state.master_epoch);
    wait_until("the old master follows", || (brokers[0].state().master_epoch == 0).then_some(()));
    // A real broker stops claiming when it becomes a slave.
    brokers[0].state().claims_master = false;
    let wipe = |servers: &mut TestQuorum, numbers: &[u64]| {
        numbers.iter().for_each(|number| servers.kill(*number));
        numbers
            .iter()
            .for_each(|number| std::fs::remove_dir_all(servers.data_dir(*number)).unwrap());
        numbers.iter().for_each(|number| servers.start_node(*number));
    };
    wipe(&mut servers, &[2, 3]);
    wait_until("it names the way out", || {
        servers.status(2)?.fault.filter(|fault| fault.contains("Rebuild the controller"))
    });
    wipe(&mut servers, &[1, 2, 3]);
    let entry = wait_until("all are in sync", || {
        servers.replica_set_entry(1).filter(|e| e.in_sync() == [0, 1, 2])
    });
    assert_eq!((entry.master, entry.epoch), (1, epoch), "the master stays");
    wait_until("the master may leave", || {
        let state = brokers[1].state().clone();
        step_down(&servers.addresses[&2], &state).ok()
    });
    wait_until("another broker leads", || {
        brokers.iter().find(|broker| broker.state().master_epoch > epoch)
    });
}
