//! The controller on a slow network, at new addresses, and when it cannot commit.
#![cfg(target_os = "linux")]

use crate::quorum::broker::{
    FakeBroker, FakeBrokerState, broker_state, register_and_wait, start_brokers,
};
use crate::quorum::{TestQuorum, wait_until};
use std::time::Duration;

#[test]
fn the_controller_works_at_a_round_trip_of_100_ms_with_tls_and_passwords() {
    let mut servers = TestQuorum::with_default_timeout();
    servers.add_latency(Duration::from_millis(100));
    servers.require_tls_and_auth();
    servers.start_all();
    let commit = |servers: &TestQuorum, replica: u32| {
        let leader = servers.wait_for_leader();
        let follower =
            servers.running_node_ids().into_iter().find(|number| *number != leader).unwrap();
        // A follower forwards the command.
        servers.wait_until_registered(follower, &broker_state(replica));
        for number in servers.running_node_ids() {
            wait_until("all have it", || {
                servers.replica_set_entry(number)?.replicas.remove(&replica)
            });
        }
        leader
    };
    let first = commit(&servers, 0);
    servers.kill(first);
    commit(&servers, 1);
    servers.start_node(first);
    commit(&servers, 2);
}

#[test]
fn a_master_is_replaced_at_a_round_trip_of_100_ms() {
    let mut servers = TestQuorum::with_default_timeout();
    servers.add_latency(Duration::from_millis(100));
    servers.start_all();
    let mut brokers = start_brokers(&servers, 2);
    let epoch = brokers[0].state().master_epoch;
    brokers.remove(0).kill();
    brokers[0].wait_until_master_after(epoch);
}

/// The round trip is longer than the default lease, election timer and read timeout.
#[test]
fn a_master_is_replaced_after_the_round_trip_has_risen_to_1500_ms() {
    let mut servers = TestQuorum::with_default_timeout();
    let proxies = servers.add_latency(Duration::ZERO);
    servers.start_all();
    let mut brokers = start_brokers(&servers, 2);
    let epoch = brokers[0].state().master_epoch;
    proxies.iter().for_each(|proxy| proxy.delay(Duration::from_millis(1_500)));
    brokers.remove(0).kill();
    brokers[0].wait_until_master_after(epoch);
}

#[test]
fn a_follower_that_was_cut_off_deposes_no_leader() {
    let mut servers = TestQuorum::prepare();
    let proxies = servers.add_latency(Duration::ZERO);
    servers.start_all();
    let leader = servers.wait_for_leader();
    let follower = leader % 3 + 1;
    let proxy = &proxies[follower as usize - 1];
    proxy.stall();
    wait_until("it has given up on the leader", || {
        servers.status(follower)?.fault.filter(|fault| fault.contains("has no leader"))
    });
    proxy.heal();
    assert_eq!(servers.wait_for_leader(), leader);
}

/// Waits until the others follow another leader than `old`, which names the cause.
fn wait_until_resigned(servers: &TestQuorum, old: u64, cause: &str) {
    wait_until("another name server leads", || {
        servers.status(old % 3 + 1).filter(|status| ![0, old].contains(&status.leader))
    });
    wait_until("it says why", || servers.status(old)?.warning.filter(|text| text.contains(cause)));
}

#[test]
fn a_leader_that_the_other_name_servers_cannot_call_resigns() {
    let mut servers = TestQuorum::with_default_timeout();
    let proxies = servers.add_latency(Duration::ZERO);
    servers.start_all();
    let leader = servers.wait_for_leader();
    proxies[leader as usize - 1].stall();
    wait_until_resigned(&servers, leader, "cannot be reached by name server");
    servers.wait_until_registered(leader % 3 + 1, &broker_state(0));
}

#[test]
fn a_leader_that_no_broker_reaches_resigns() {
    let mut servers = TestQuorum::with_default_timeout();
    servers.start_all();
    let brokers = start_brokers(&servers, 2);
    let leader = servers.wait_for_leader();
    for broker in &brokers {
        broker.state().unreachable_name_servers.insert(servers.addresses[&leader].clone());
    }
    wait_until_resigned(&servers, leader, "no heartbeats");
}

#[test]
fn a_master_is_replaced_by_a_slave_that_only_the_followers_hear() {
    let servers = TestQuorum::start();
    let mut brokers = start_brokers(&servers, 2);
    let epoch = brokers[0].state().master_epoch;
    let leader = servers.wait_for_leader();
    brokers[1].state().unreachable_name_servers.insert(servers.addresses[&leader].clone());
    wait_until("the leader misses the slave", || {
        (servers.replica_set_entry(leader)?.replicas[&1].2 > 600).then_some(())
    });
    brokers.remove(0).kill();
    // The registrations of a replica that is not in sync keep the leader from resigning.
    let mut client = servers.client(leader).unwrap();
    wait_until("the slave leads", || {
        let _ = register_and_wait(&mut client, &broker_state(2));
        (brokers[0].state().master_epoch > epoch).then_some(())
    });
}

#[test]
fn a_leader_whose_entries_do_not_arrive_is_not_shown_as_working() {
    let mut servers = TestQuorum::with_default_timeout();
    let proxies = servers.add_latency(Duration::ZERO);
    servers.start_all();
    // Heartbeats and votes still pass.
    proxies.iter().for_each(|proxy| proxy.link().drop_packets_with(b"\"Normal\""));
    let mut client = servers.client(1).unwrap();
    let status = wait_until("it says that it commits nothing", || {
        register_and_wait(&mut client, &broker_state(0)).unwrap_err();
        servers
            .status(1)
            .filter(|status| status.fault.as_ref().is_some_and(|f| f.contains("commits nothing")))
    });
    assert_eq!(status.leader, 0);
}

#[test]
fn name_servers_and_brokers_serve_again_at_new_addresses() {
    let mut servers = TestQuorum::with_default_timeout();
    servers.start_all();
    let before = start_brokers(&servers, 2);
    let epoch = before[0].state().master_epoch;
    (1..=3).for_each(|number| servers.kill(number));
    let disks: Vec<FakeBrokerState> = before.into_iter().map(FakeBroker::kill).collect();
    servers.addresses = TestQuorum::choose_addresses(11);

    // Brokers try to register while nothing can be committed.
    servers.start_node(1);
    let start = |disk: &FakeBrokerState, port_offset| {
        FakeBroker::start(&servers, FakeBrokerState { port_offset, ..disk.clone() })
    };
    let brokers: Vec<_> = disks.iter().map(|disk| start(disk, 100)).collect();
    let missing = format!("cannot reach 2 at {}", servers.addresses[&2]);
    wait_until("it says why", || servers.status(1)?.fault.filter(|fault| fault.contains(&missing)));
    servers.start_node(2);
    servers.start_node(3);
    wait_until("one leads, and both are in sync", || {
        let state =
            brokers.iter().map(|b| b.state().clone()).find(|state| state.master_epoch > epoch)?;
        (state.newest_entry.in_sync() == [0, 1]).then_some(())
    });

    // A copy of a directory whose broker runs.
    let copy = FakeBrokerState { incarnation: 999, port_offset: 200, ..disks[1].clone() };
    wait_until("its heartbeats arrive", || {
        (servers.replica_set_entry(1)?.replicas[&1].2 < 600).then_some(())
    });
    let error = register_and_wait(&mut servers.client(1).unwrap(), &copy).unwrap_err();
    assert!(error.contains("already runs at 127.0.0.1:102"), "{error}");
}
