//! Name servers elect the next master of a set, and nothing that was acknowledged is lost.

use ringmq_tests::elections::{Cluster, Hosts};
use ringmq_tests::wait::eventually;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// One cluster at a time: on a busy machine masters seem silent.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// promise: ack-is-durable
#[test]
fn another_broker_leads_when_a_master_is_killed_frozen_or_stopped() {
    let rounds = ringmq_tests::rounds("RINGMQ_ELECTIONS", 4, 200);
    let _alone = alone();
    let folder = tempfile::tempdir().expect("there is room");
    let mut cluster = Cluster::new(folder.path(), &Hosts::local(), &[]);
    let lose = |cluster: &mut Cluster, round: u64, master: usize| {
        let broker = cluster.broker(master);
        match round % 4 {
            0 | 2 => broker.take().expect("it runs").kill(),
            1 => broker.as_ref().expect("it runs").freeze(),
            _ => broker.as_ref().expect("it runs").ask_to_stop(),
        }
    };
    let bring_back = |cluster: &mut Cluster, round: u64, master: usize| {
        if round % 4 == 1 {
            return cluster.broker(master).as_ref().expect("it is frozen").thaw();
        }
        if let Some(mut broker) = cluster.broker(master).take() {
            eventually("the broker ends", || broker.has_left());
        }
        cluster.start(master);
    };
    let mut losses = cluster.lose_masters(rounds, lose, bring_back);
    ringmq_tests::say(format_args!("elections: {}", losses.describe()));
}

/// promise: ack-is-durable
#[test]
fn a_set_with_access_control_fails_over_and_loses_nothing() {
    let _alone = alone();
    for has_tls in [false, true] {
        let folder = tempfile::tempdir().expect("there is room");
        let mut cluster = Cluster::guarded(folder.path(), has_tls);
        let kill = |cluster: &mut Cluster, _, master: usize| {
            cluster.broker(master).take().expect("it runs").kill();
        };
        let mut losses = cluster.lose_masters(2, kill, |cluster, _, master| cluster.start(master));
        assert!(losses.acknowledged > 0);
        ringmq_tests::say(format_args!(
            "with access control, TLS {has_tls}: {}",
            losses.describe()
        ));
    }
}

/// A slave that led once is no rival of the master that it follows.
#[test]
fn a_set_gets_a_controller_while_it_runs() {
    let _alone = alone();
    let folder = tempfile::tempdir().expect("there is room");
    let mut cluster = Cluster::without_controller(folder.path());
    cluster.command(&["cluster", "demote", "broker-a"]);
    cluster.command(&["cluster", "promote", "broker-a", "--number", "1", "--force"]);
    cluster.broker(1).take().expect("it runs").kill();
    cluster.command(&["cluster", "promote", "broker-a", "--number", "0", "--force"]);
    cluster.start(1);
    cluster.add_controller();
    let kill = |cluster: &mut Cluster, _, master: usize| {
        assert_eq!(master, 0, "the controller takes over the set as it is");
        cluster.broker(master).take().expect("it runs").kill();
    };
    let losses = cluster.lose_masters(1, kill, |cluster, _, master| cluster.start(master));
    assert!(losses.acknowledged > 0);
}

/// promise: ack-is-durable
#[test]
fn a_master_goes_on_alone_when_nobody_can_take_its_slaves_out() {
    let _alone = alone();
    let folder = tempfile::tempdir().expect("there is room");
    let mut cluster = Cluster::new(folder.path(), &Hosts::local(), &[("--min-in-sync", "1")]);
    let lose = |cluster: &mut Cluster, round: u64, master: usize| {
        if round == 1 {
            return cluster.broker(master).take().expect("it runs").kill();
        }
        cluster.lose_name_servers();
        cluster.broker((master + 1) % 3).take().expect("it runs").kill();
        cluster.command(&["cluster", "isr", "broker-a", "--alone", "--yes"]);
    };
    let bring_back = |cluster: &mut Cluster, round: u64, master: usize| {
        cluster.return_name_servers();
        cluster.start(if round == 1 { master } else { (master + 1) % 3 });
    };
    let losses = cluster.lose_masters(2, lose, bring_back);
    assert!(losses.acknowledged > 0);
}
