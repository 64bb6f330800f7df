//! The controller on a slow network, at new addresses, and when it cannot commit.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use crate::group::broker::{Broker, State, brokers, disk, registered};
use crate::group::{Servers, until};
use std::time::Duration;

#[test]
fn the_controller_works_at_a_round_trip_of_100_ms_with_tls_and_passwords() {
    let mut servers = Servers::prepare();
    servers.election_timeout = None;
    let _proxies = servers.delay(Duration::from_millis(100));
    servers.secure();
    servers.run_all();
    let commit = |servers: &Servers, replica: u32| {
        let leader = servers.elected();
        let follower = servers.running().into_iter().find(|number| *number != leader).unwrap();
        until("a follower forwards a command", || {
            registered(&mut servers.client(follower).ok()?, &disk(replica)).ok()
        });
        for number in servers.running() {
            until("all have it", || servers.entry(number)?.replicas.remove(&replica));
        }
        leader
    };
    let first = commit(&servers, 0);
    servers.kill(first);
    commit(&servers, 1);
    servers.run(first);
    commit(&servers, 2);
}

#[test]
fn a_master_is_replaced_at_a_round_trip_of_100_ms() {
    let mut servers = Servers::prepare();
    servers.election_timeout = None;
    let _proxies = servers.delay(Duration::from_millis(100));
    servers.run_all();
    let mut brokers = brokers(&servers, 2);
    let epoch = brokers[0].state().leads;
    brokers.remove(0).kill();
    brokers[0].leads_after(epoch);
}

#[test]
fn a_leader_whose_entries_do_not_arrive_is_not_shown_as_working() {
    let mut servers = Servers::prepare();
    servers.election_timeout = None;
    let proxies = servers.delay(Duration::ZERO);
    servers.run_all();
    // Heartbeats and votes still pass.
    proxies.iter().for_each(|proxy| proxy.lose("\"Normal\""));
    let mut client = servers.client(1).unwrap();
    let status = until("it says that it commits nothing", || {
        registered(&mut client, &disk(0)).unwrap_err();
        servers
            .status(1)
            .filter(|status| status.fault.as_ref().is_some_and(|f| f.contains("commits nothing")))
    });
    assert_eq!(status.leader, 0);
}

#[test]
fn name_servers_and_brokers_serve_again_at_new_addresses() {
    let mut servers = Servers::prepare();
    servers.election_timeout = None;
    servers.run_all();
    let before = brokers(&servers, 2);
    let epoch = before[0].state().leads;
    (1..=3).for_each(|number| servers.kill(number));
    let disks: Vec<State> = before.into_iter().map(Broker::kill).collect();
    servers.addresses = Servers::addresses(11);

    // Brokers knock while nothing can be committed.
    servers.run(1);
    let start = |disk: &State, moved| {
        Broker::start(servers.addresses.values(), State { moved, ..disk.clone() })
    };
    let brokers: Vec<_> = disks.iter().map(|disk| start(disk, 100)).collect();
    let missing = format!("cannot reach 2 at {}", servers.addresses[&2]);
    until("it says why", || servers.status(1)?.fault.filter(|fault| fault.contains(&missing)));
    servers.run(2);
    servers.run(3);
    until("one leads, and both are in sync", || {
        let state = brokers.iter().map(|b| b.state().clone()).find(|state| state.leads > epoch)?;
        (state.entry.in_sync() == [0, 1]).then_some(())
    });

    // A copy of a directory whose broker runs.
    let copy = State { run: 999, moved: 200, ..disks[1].clone() };
    until("its heartbeats arrive", || (servers.entry(1)?.replicas[&1].2 < 600).then_some(()));
    let refused = registered(&mut servers.client(1).unwrap(), &copy).unwrap_err();
    assert!(refused.contains("already runs at 127.0.0.1:102"), "{refused}");
}
