//! Three name server processes decide which broker of a set leads.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use crate::group::broker::{Broker, State, brokers, disk, register, step_down};
use crate::group::client::Client;
use crate::group::{PATIENCE, Servers, until};

#[test]
fn a_silent_master_is_replaced_and_follows_when_it_returns() {
    let servers = Servers::start();
    let brokers = brokers(&servers, 3);
    let first = brokers[0].state().leads;
    brokers[0].state().cut_off = servers.addresses.values().cloned().collect();
    let second = until("another broker leads", || {
        let leads = brokers[1..].iter().map(|broker| broker.state().leads).max()?;
        (leads > first).then_some(leads)
    });
    assert_eq!(second, first + 1);
    brokers[0].state().cut_off.clear();
    until("the old master follows and is in sync again", || {
        let state = brokers[0].state();
        (state.leads == 0 && state.entry.in_sync() == [0, 1, 2]).then_some(())
    });
}

#[test]
fn a_name_server_that_lost_contact_deposes_nobody() {
    let servers = Servers::start();
    let brokers = brokers(&servers, 2);
    let epoch = brokers[0].state().leads;
    let leader = servers.elected();
    brokers[0].state().cut_off.insert(servers.addresses[&leader].clone());
    until("the leader has missed the master for long", || {
        let (_, _, idle_ms) = servers.entry(leader)?.replicas[&0];
        (idle_ms > 3_000).then_some(())
    });
    let entry = servers.entry(leader).unwrap();
    assert_eq!((entry.epoch, entry.electing, entry.master), (epoch, 0, 0));
    // The master still reaches the leader, by way of the others.
    let more = Broker::start(servers.addresses.values(), disk(2));
    until("the set grows", || (more.state().entry.in_sync().len() == 3).then_some(()));
}

#[test]
fn one_name_server_may_be_gone_and_without_two_nothing_changes() {
    let mut servers = Servers::start();
    let mut brokers = brokers(&servers, 3);
    let first = brokers[0].state().leads;
    servers.kill(servers.elected());
    let left = servers.elected();
    let gone = (1..=3).find(|number| servers.status(*number).is_none()).unwrap();
    let mut disk = brokers.remove(0).kill();
    let second = until("another broker leads", || {
        let leads = brokers.iter().map(|broker| broker.state().leads).max()?;
        (leads > first).then_some(leads)
    });
    let last = (1..=3).find(|number| ![left, gone].contains(number)).unwrap();
    until("the other server knows it", || (servers.entry(last)?.epoch == second).then_some(()));
    servers.kill(left);
    // A broker that starts now waits, and the others go on.
    disk.claims = true;
    let old = Broker::start(servers.addresses.values(), disk);
    until("the broker that starts is told why it waits", || {
        old.state().refusals.iter().any(|refusal| refusal.contains("leader")).then_some(())
    });
    let entry = servers.entry(last).unwrap();
    assert_eq!((entry.epoch, entry.electing), (second, 0));
    assert!(brokers.iter().any(|broker| broker.state().leads == second));
    assert_eq!(old.state().leads, 0);
    servers.run(left);
    servers.run(gone);
    until("the old master follows", || (old.state().entry.in_sync().len() == 3).then_some(()));
    assert!(brokers.iter().any(|broker| broker.state().leads == second), "nobody was deposed");
}

#[test]
fn entries_survive_when_all_name_servers_lose_power() {
    let mut servers = Servers::start();
    let brokers = brokers(&servers, 2);
    let before = servers.entry(1).unwrap();
    for number in 1..=3 {
        servers.kill(number);
    }
    for number in 1..=3 {
        servers.run(number);
    }
    let leader = servers.elected();
    until("the leader heard of the master", || {
        let (_, _, idle_ms) = servers.entry(leader)?.replicas[&0];
        (idle_ms < 600).then_some(())
    });
    let after = servers.entry(leader).unwrap();
    assert_eq!((after.epoch, after.master_run), (before.epoch, before.master_run));
    let state = brokers[0].state().clone();
    until("the master may leave", || step_down(&servers.addresses[&1], &state).ok());
    brokers[1].leads_after(before.epoch);
}

#[test]
fn an_elected_master_gets_the_route_at_once() {
    let servers = Servers::start();
    let brokers = brokers(&servers, 2);
    let address = &servers.addresses[&1];
    let (mut old, mut new) = (Client::connect(address).unwrap(), Client::connect(address).unwrap());
    assert_eq!(old.register_route("s", "127.0.0.1:1"), Ok(()));
    let refused = new.register_route("s", "127.0.0.1:2").unwrap_err();
    assert!(refused.contains("already runs at 127.0.0.1:1"), "{refused}");
    let state = brokers[0].state().clone();
    until("the master may leave", || step_down(address, &state).ok());
    brokers[1].leads_after(state.leads);
    until("the name server knows the election", || (servers.entry(1)?.master == 1).then_some(()));
    // The old one still sends heartbeats.
    assert_eq!(old.register_route("s", "127.0.0.1:1"), Ok(()));
    assert_eq!(new.register_route("s", "127.0.0.1:2"), Ok(()));
    assert!(old.register_route("s", "127.0.0.1:1").is_err());
}

#[test]
fn a_name_server_that_lost_its_disk_returns_under_a_new_number() {
    let mut servers = Servers::start();
    let brokers = brokers(&servers, 2);
    servers.kill(3);
    std::fs::remove_dir_all(servers.data(3)).unwrap();
    servers.run(3);
    let fault = until("it takes no part", || servers.status(3)?.fault);
    assert!(fault.contains("has lost its disk") && fault.contains("--controller 4"), "{fault}");
    servers.kill(3);
    let address = servers.addresses.remove(&3).unwrap();
    servers.addresses.insert(4, address);
    servers.run(4);
    until("it is in the group", || (servers.status(1)?.voters == [1, 2, 4]).then_some(()));
    until("it has the sets", || servers.entry(4));
    // It is as good as the old one.
    servers.kill(1);
    servers.elected();
    let state = brokers[0].state().clone();
    until("the master may leave", || step_down(&servers.addresses[&4], &state).ok());
    brokers[1].leads_after(state.leads);
}

#[test]
fn what_a_master_did_alone_is_taken_over() {
    let mut servers = Servers::start();
    let mut brokers = brokers(&servers, 2);
    let epoch = brokers[0].state().leads;
    servers.kill(1);
    servers.kill(2);
    let slave = brokers.remove(1).kill();
    // `isr --alone`
    {
        let mut master = brokers[0].state();
        (master.leads, master.log_epoch, master.alone) = (epoch + 1, epoch + 1, true);
    }
    servers.run(1);
    servers.run(2);
    until("the controller knows of it", || {
        let entry = servers.entry(1)?;
        (entry.epoch == epoch + 1 && entry.master == 0).then_some(())
    });
    let slave = Broker::start(servers.addresses.values(), slave);
    until("the slave is in sync", || (slave.state().entry.in_sync() == [0, 1]).then_some(()));
}

#[test]
fn two_masters_of_one_set_wait_until_an_operator_chooses() {
    let servers = Servers::start();
    let one = Broker::start(servers.addresses.values(), disk(0));
    let two = Broker::start(servers.addresses.values(), State { claims: true, ..disk(1) });
    until("both are refused", || (servers.entry(1)?.rivals == [0, 1]).then_some(()));
    let refused = servers.fail_over(1, -1, false).unwrap_err();
    assert!(refused.contains("failover SET --to N"), "{refused}");
    until("one is chosen", || servers.fail_over(2, 1, false).ok());
    two.leads_after(0);
    until("the other one follows", || (one.state().leads == 0).then_some(()));
}

#[test]
fn a_name_server_that_joins_late_gets_a_snapshot() {
    let mut servers = Servers::start();
    let address = servers.addresses[&1].clone();
    let mut client = Client::connect(&address).unwrap();
    // Each start of a broker is an entry of the log. Old ones are dropped at some time.
    let starts = 1_300;
    for run in 1..=starts {
        let disk = State { run, claims: false, ..disk(0) };
        register(&mut client, &disk).unwrap();
        if run > 50 {
            client.receive(PATIENCE).unwrap().unwrap();
        }
    }
    until("the log is cut", || servers.data(1).join("snapshot").exists().then_some(()));
    servers.kill(3);
    std::fs::remove_dir_all(servers.data(3)).unwrap();
    let address = servers.addresses.remove(&3).unwrap();
    servers.addresses.insert(4, address);
    servers.run(4);
    until("it has the sets", || servers.entry(4));
    assert!(servers.data(4).join("snapshot").exists());
    for number in [1, 2, 4] {
        servers.kill(number);
    }
    for number in [1, 2, 4] {
        servers.run(number);
    }
    servers.elected();
    let known = until("the set is there again", || servers.entry(1));
    assert_eq!(known.replicas.len(), 1);
}
