//! Three name server processes elect the master of a replica set.
#![cfg(target_os = "linux")]

use crate::quorum::broker::{
    FakeBroker, FakeBrokerState, broker_state, send_registration, start_brokers, step_down,
};
use crate::quorum::client::ControllerTestClient;
use crate::quorum::{TestQuorum, WAIT_TIMEOUT, wait_until};

#[test]
fn a_silent_master_is_replaced_and_follows_when_it_returns() {
    let servers = TestQuorum::start();
    let brokers = start_brokers(&servers, 3);
    let first = brokers[0].state().master_epoch;
    brokers[0].state().unreachable_name_servers = servers.addresses.values().cloned().collect();
    let second = wait_until("another broker leads", || {
        let master_epoch = brokers[1..].iter().map(|broker| broker.state().master_epoch).max()?;
        (master_epoch > first).then_some(master_epoch)
    });
    assert_eq!(second, first + 1);
    brokers[0].state().unreachable_name_servers.clear();
    wait_until("the old master follows and is in sync again", || {
        let state = brokers[0].state();
        (state.master_epoch == 0 && state.newest_entry.in_sync() == [0, 1, 2]).then_some(())
    });
}

#[test]
fn a_name_server_that_lost_contact_deposes_nobody() {
    let servers = TestQuorum::start();
    let brokers = start_brokers(&servers, 2);
    let epoch = brokers[0].state().master_epoch;
    let leader = servers.wait_for_leader();
    brokers[0].state().unreachable_name_servers.insert(servers.addresses[&leader].clone());
    wait_until("the leader has missed the master for long", || {
        let (_, _, idle_ms) = servers.replica_set_entry(leader)?.replicas[&0];
        (idle_ms > 3_000).then_some(())
    });
    let entry = servers.replica_set_entry(leader).unwrap();
    assert_eq!((entry.epoch, entry.electing_epoch, entry.master), (epoch, 0, 0));
    // The master still reaches the leader, through the other name servers.
    let more = FakeBroker::start(&servers, broker_state(2));
    wait_until("the set grows", || (more.state().newest_entry.in_sync().len() == 3).then_some(()));
}

#[test]
fn one_name_server_may_be_gone_and_without_two_nothing_changes() {
    let mut servers = TestQuorum::start();
    let mut brokers = start_brokers(&servers, 3);
    let first = brokers[0].state().master_epoch;
    servers.kill(servers.wait_for_leader());
    let left = servers.wait_for_leader();
    let gone = (1..=3).find(|number| servers.status(*number).is_none()).unwrap();
    let mut disk = brokers.remove(0).kill();
    let second = wait_until("another broker leads", || {
        let master_epoch = brokers.iter().map(|broker| broker.state().master_epoch).max()?;
        (master_epoch > first).then_some(master_epoch)
    });
    let last = (1..=3).find(|number| ![left, gone].contains(number)).unwrap();
    wait_until("the other server knows it", || {
        (servers.replica_set_entry(last)?.epoch == second).then_some(())
    });
    servers.kill(left);
    // A broker that starts now waits, and the others keep running.
    disk.claims_master = true;
    let old = FakeBroker::start(&servers, disk);
    wait_until("the broker that starts is told why it waits", || {
        old.state().errors.iter().any(|error| error.contains("leader")).then_some(())
    });
    let entry = servers.replica_set_entry(last).unwrap();
    assert_eq!((entry.epoch, entry.electing_epoch), (second, 0));
    assert!(brokers.iter().any(|broker| broker.state().master_epoch == second));
    assert_eq!(old.state().master_epoch, 0);
    servers.start_node(left);
    servers.start_node(gone);
    wait_until("the old master follows", || {
        (old.state().newest_entry.in_sync().len() == 3).then_some(())
    });
    assert!(
        brokers.iter().any(|broker| broker.state().master_epoch == second),
        "nobody was deposed"
    );
}

#[test]
fn entries_survive_when_all_name_servers_lose_power() {
    let mut servers = TestQuorum::start();
    let brokers = start_brokers(&servers, 2);
    let before = servers.replica_set_entry(1).unwrap();
    for number in 1..=3 {
        servers.kill(number);
    }
    for number in 1..=3 {
        servers.start_node(number);
    }
    let leader = servers.wait_for_leader();
    wait_until("the leader heard of the master", || {
        let (_, _, idle_ms) = servers.replica_set_entry(leader)?.replicas[&0];
        (idle_ms < 600).then_some(())
    });
    let after = servers.replica_set_entry(leader).unwrap();
    assert_eq!((after.epoch, after.master_incarnation), (before.epoch, before.master_incarnation));
    let state = brokers[0].state().clone();
    wait_until("the master may leave", || step_down(&servers.addresses[&1], &state).ok());
    brokers[1].wait_until_master_after(before.epoch);
}

#[test]
fn an_elected_master_gets_the_route_at_once() {
    let servers = TestQuorum::start();
    let brokers = start_brokers(&servers, 2);
    let address = &servers.addresses[&1];
    let mut old = ControllerTestClient::connect(address).unwrap();
    let mut new = ControllerTestClient::connect(address).unwrap();
    assert_eq!(old.register_route("s", "127.0.0.1:1"), Ok(()));
    let error = new.register_route("s", "127.0.0.1:2").unwrap_err();
    assert!(error.contains("already runs at 127.0.0.1:1"), "{error}");
    let state = brokers[0].state().clone();
    wait_until("the master may leave", || step_down(address, &state).ok());
    brokers[1].wait_until_master_after(state.master_epoch);
    wait_until("the name server knows the election", || {
        (servers.replica_set_entry(1)?.master == 1).then_some(())
    });
    // The old master still sends heartbeats.
    assert_eq!(old.register_route("s", "127.0.0.1:1"), Ok(()));
    assert_eq!(new.register_route("s", "127.0.0.1:2"), Ok(()));
    assert!(old.register_route("s", "127.0.0.1:1").is_err());
}

#[test]
fn a_name_server_that_lost_its_disk_returns_under_a_new_number() {
    let mut servers = TestQuorum::start();
    let brokers = start_brokers(&servers, 2);
    servers.kill(3);
    std::fs::remove_dir_all(servers.data_dir(3)).unwrap();
    servers.start_node(3);
    let fault = wait_until("it takes no part", || servers.status(3)?.fault);
    assert!(fault.contains("has lost its disk") && fault.contains("--controller 4"), "{fault}");
    servers.kill(3);
    let address = servers.addresses.remove(&3).unwrap();
    servers.addresses.insert(4, address);
    servers.start_node(4);
    wait_until("it is in the group", || (servers.status(1)?.voters == [1, 2, 4]).then_some(()));
    wait_until("it has the sets", || servers.replica_set_entry(4));
    // The new name server counts towards the majority.
    servers.kill(1);
    servers.wait_for_leader();
    let state = brokers[0].state().clone();
    wait_until("the master may leave", || step_down(&servers.addresses[&4], &state).ok());
    brokers[1].wait_until_master_after(state.master_epoch);
}

#[test]
fn an_epoch_begun_without_the_controller_is_accepted() {
    let mut servers = TestQuorum::start();
    let mut brokers = start_brokers(&servers, 2);
    let epoch = brokers[0].state().master_epoch;
    servers.kill(1);
    servers.kill(2);
    let slave = brokers.remove(1).kill();
    // `isr --alone`
    {
        let mut master = brokers[0].state();
        (master.master_epoch, master.log_epoch, master.began_without_controller) =
            (epoch + 1, epoch + 1, true);
    }
    servers.start_node(1);
    servers.start_node(2);
    wait_until("the controller knows of it", || {
        let entry = servers.replica_set_entry(1)?;
        (entry.epoch == epoch + 1 && entry.master == 0).then_some(())
    });
    let slave = FakeBroker::start(&servers, slave);
    wait_until("the slave is in sync", || {
        (slave.state().newest_entry.in_sync() == [0, 1]).then_some(())
    });
}

#[test]
fn two_masters_of_one_set_wait_until_an_operator_chooses() {
    let servers = TestQuorum::start();
    let one = FakeBroker::start(&servers, broker_state(0));
    let two =
        FakeBroker::start(&servers, FakeBrokerState { claims_master: true, ..broker_state(1) });
    wait_until("both are refused", || {
        (servers.replica_set_entry(1)?.rival_masters == [0, 1]).then_some(())
    });
    let error = servers.fail_over(1, -1, false).unwrap_err();
    assert!(error.contains("failover SET --to N"), "{error}");
    wait_until("one is chosen", || servers.fail_over(2, 1, false).ok());
    two.wait_until_master_after(0);
    wait_until("the other one follows", || (one.state().master_epoch == 0).then_some(()));
}

#[test]
fn a_name_server_that_joins_late_gets_a_snapshot() {
    let mut servers = TestQuorum::start();
    let address = servers.addresses[&1].clone();
    let mut client = ControllerTestClient::connect(&address).unwrap();
    // Each start of a broker is an entry of the log. Old ones are purged eventually.
    let starts = 1_300;
    for run in 1..=starts {
        let disk = FakeBrokerState { incarnation: run, claims_master: false, ..broker_state(0) };
        send_registration(&mut client, &disk).unwrap();
        if run > 50 {
            client.receive(WAIT_TIMEOUT).unwrap().unwrap();
        }
    }
    wait_until("the log is cut", || servers.data_dir(1).join("snapshot").exists().then_some(()));
    servers.kill(3);
    std::fs::remove_dir_all(servers.data_dir(3)).unwrap();
    let address = servers.addresses.remove(&3).unwrap();
    servers.addresses.insert(4, address);
    servers.start_node(4);
    wait_until("it has the sets", || servers.replica_set_entry(4));
    assert!(servers.data_dir(4).join("snapshot").exists());
    for number in [1, 2, 4] {
        servers.kill(number);
    }
    for number in [1, 2, 4] {
        servers.start_node(number);
    }
    servers.wait_for_leader();
    let known = wait_until("the set is there again", || servers.replica_set_entry(1));
    assert_eq!(known.replicas.len(), 1);
}
