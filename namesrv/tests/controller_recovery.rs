//! The controller after a crash in the middle of a change, and after the loss of disks.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use crate::group::broker::{State, brokers, disk, register, registered, step_down};
use crate::group::{PATIENCE, Servers, until};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{CommittedLeaderId, EntryPayload, Membership};
use ringmq_namesrv::controller::store::{self, log::LogStore};
use ringmq_namesrv::controller::types::{LogEntry, LogId, Node, Vote};
use ringmq_schema::error::Status;
use std::collections::{BTreeMap, BTreeSet};

/// Starts three that have dropped the first entries of their logs.
fn with_snapshots() -> Servers {
    let servers = Servers::start();
    let mut client = servers.client(servers.elected()).unwrap();
    let (mut runs, mut written) = (1.., 0);
    // Each start of a broker is an entry of the log.
    until("the logs are long", || {
        for run in runs.by_ref().take(50) {
            register(&mut client, &State { run, claims: false, ..disk(0) }).unwrap();
        }
        let responses = (0..50).map(|_| client.receive(PATIENCE).unwrap().unwrap());
        written += responses.filter(|(_, _, status, _)| *status == Status::Ok).count();
        (written >= 1_100).then_some(())
    });
    for number in 1..=3 {
        until("it has a snapshot", || servers.data(number).join("snapshot").exists().then_some(()));
    }
    servers
}

#[test]
fn a_name_server_that_stops_while_it_installs_a_snapshot_starts_again() {
    let mut servers = with_snapshots();
    servers.kill(3);
    let address = servers.addresses.remove(&3).unwrap();
    servers.addresses.insert(4, address);
    // It gets as far as writing the snapshot.
    let obstacle = servers.data(4).join("snapshot.new");
    std::fs::create_dir_all(&obstacle).unwrap();
    servers.run(4);
    until("the write fails", || servers.status(4)?.fault.filter(|why| why.contains("has stopped")));
    [4, 1, 2].into_iter().for_each(|number| servers.kill(number));
    std::fs::remove_dir(obstacle).unwrap();
    // It needs nobody to start.
    [4, 1, 2].into_iter().for_each(|number| servers.run(number));
    until("it has the sets", || servers.entry(4));
    until("it is in the group", || (servers.status(4)?.voters == [1, 2, 4]).then_some(()));
}

#[test]
fn a_missing_or_corrupt_snapshot_is_copied_from_another_name_server() {
    let mut servers = with_snapshots();
    for (number, is_missing) in [(3, true), (2, false)] {
        servers.kill(number);
        let path = servers.data(number).join("snapshot");
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[30] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        if is_missing {
            std::fs::remove_file(&path).unwrap();
        }
        servers.run(number);
        until("it has the sets", || servers.entry(number));
    }
    // The two are a majority.
    servers.kill(1);
    until("a command is committed", || registered(&mut servers.client(2).ok()?, &disk(1)).ok());
    until("nothing is lost", || (servers.entry(3)?.replicas.len() == 2).then_some(()));
}

/// Registers a replica, and waits until every name server has it and those with lower numbers.
fn commit_everywhere(servers: &Servers, replica: u32) {
    let state = State { claims: false, ..disk(replica) };
    until("it is committed", || registered(&mut servers.client(1).ok()?, &state).ok());
    for number in 1..=3 {
        let has_all = || Some(servers.entry(number)?.replicas.len() == replica as usize + 1);
        until("all have the same replicas", || has_all()?.then_some(()));
    }
}

/// Restores an old log of one name server, while those in `stopped` are down.
fn restore(mut servers: Servers, number: u64, stopped: &[u64]) {
    commit_everywhere(&servers, 0);
    let path = servers.data(number).join("log");
    let old = std::fs::read(&path).unwrap();
    (1..4).for_each(|replica| commit_everywhere(&servers, replica));
    stopped.iter().for_each(|number| servers.kill(*number));
    std::fs::write(path, old).unwrap();
    stopped.iter().for_each(|number| servers.run(*number));
    // The first may be committed before the leader meets the old log.
    (4..6).for_each(|replica| commit_everywhere(&servers, replica));
}

#[test]
fn a_leader_on_an_old_copy_of_its_disk_catches_up() {
    let servers = Servers::start();
    let leader = servers.elected();
    restore(servers, leader, &[leader, leader % 3 + 1, (leader + 1) % 3 + 1]);
}

#[test]
fn a_follower_on_an_old_copy_of_its_disk_catches_up() {
    let servers = Servers::start();
    let follower = servers.elected() % 3 + 1;
    restore(servers, follower, &[follower]);
}

/// Writes the directories of 1, 2 and 4 as they are after these steps of replacing 3 by 4.
fn interrupted(steps: &[&[&[u64]]]) -> Servers {
    let mut servers = Servers::prepare();
    let gone = servers.addresses.remove(&3).unwrap();
    servers.addresses.insert(4, gone.clone());
    let node = |id: u64| {
        (id, Node { address: servers.addresses.get(&id).unwrap_or(&gone).clone(), disk: id })
    };
    let entry = |(index, voters): (u64, &&[&[u64]])| {
        let voters: Vec<BTreeSet<u64>> =
            voters.iter().map(|ids| ids.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, Node> = (1..=4).map(node).collect();
        let payload = EntryPayload::Membership(Membership::new(voters, nodes));
        LogEntry { log_id: LogId::new(CommittedLeaderId::new(1, 1), index), payload }
    };
    for number in [1, 2, 4] {
        let _directory = store::open(&servers.data(number), number, number).unwrap();
        let mut log = LogStore::open(&servers.data(number)).unwrap();
        let entries: Vec<LogEntry> = (0..).zip(steps).map(entry).collect();
        futures_executor::block_on(async {
            log.save_vote(&Vote::new(2, 1)).await.unwrap();
            log.blocking_append(entries).await.unwrap();
        });
    }
    servers
}

#[test]
fn an_interrupted_replacement_of_a_name_server_is_resumed() {
    let (learner, joint): (&[&[u64]], &[&[u64]]) = (&[&[1, 2, 3]], &[&[1, 2, 3], &[1, 2, 4]]);
    for steps in [&[learner][..], &[learner, joint]] {
        let mut servers = interrupted(steps);
        servers.run_all();
        until("it is in the group", || (servers.status(4)?.voters == [1, 2, 4]).then_some(()));
    }
}

#[test]
fn a_controller_that_lost_two_disks_is_rebuilt_from_the_running_brokers() {
    let mut servers = Servers::start();
    let brokers = brokers(&servers, 3);
    let state = brokers[0].state().clone();
    until("the master may leave", || step_down(&servers.addresses[&1], &state).ok());
    let epoch = brokers[1].leads_after(state.leads);
    until("the old master follows", || (brokers[0].state().leads == 0).then_some(()));
    // A real broker stops claiming when it becomes a slave.
    brokers[0].state().claims = false;
    let wipe = |servers: &mut Servers, numbers: &[u64]| {
        numbers.iter().for_each(|number| servers.kill(*number));
        numbers.iter().for_each(|number| std::fs::remove_dir_all(servers.data(*number)).unwrap());
        numbers.iter().for_each(|number| servers.run(*number));
    };
    wipe(&mut servers, &[2, 3]);
    until("it names the way out", || {
        servers.status(2)?.fault.filter(|fault| fault.contains("Rebuild the controller"))
    });
    wipe(&mut servers, &[1, 2, 3]);
    let entry = until("all are in sync", || servers.entry(1).filter(|e| e.in_sync() == [0, 1, 2]));
    assert_eq!((entry.master, entry.epoch), (1, epoch), "the master stays");
    until("the master may leave", || {
        let state = brokers[1].state().clone();
        step_down(&servers.addresses[&2], &state).ok()
    });
    until("another broker leads", || brokers.iter().find(|broker| broker.state().leads > epoch));
}
