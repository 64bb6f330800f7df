//! Name servers elect the next master of a replica set, and nothing that was acknowledged is lost.

use ringmq_tests::elections::{ClusterHosts, FailoverCluster};
use ringmq_tests::serialize_tests;
use ringmq_tests::wait::eventually;

/// promise: ack-is-durable
#[test]
fn a_new_master_is_elected_when_the_master_is_killed_frozen_or_stopped() {
    let rounds = ringmq_tests::rounds("RINGMQ_ELECTIONS", 4, 200);
    let _serial = serialize_tests();
    let dir = tempfile::tempdir().expect("there is room");
    let mut cluster = FailoverCluster::new(dir.path(), &ClusterHosts::local(), &[]);
    let lose = |cluster: &mut FailoverCluster, round: u64, master: usize| {
        let broker = cluster.broker(master);
        match round % 4 {
            0 | 2 => broker.take().expect("it runs").kill(),
            1 => broker.as_ref().expect("it runs").freeze(),
            _ => broker.as_ref().expect("it runs").send_sigterm(),
        }
    };
    let restore = |cluster: &mut FailoverCluster, round: u64, master: usize| {
        if round % 4 == 1 {
            return cluster.broker(master).as_ref().expect("it is frozen").thaw();
        }
        if let Some(broker) = cluster.broker(master).take() {
            eventually("the broker ends", || broker.has_exited());
        }
        cluster.start(master);
    };
    let mut losses = cluster.run_failovers(rounds, lose, restore);
    ringmq_tests::print_uncaptured(format_args!("elections: {}", losses.describe()));
}

/// promise: ack-is-durable
#[test]
fn a_replica_set_with_access_control_fails_over_and_loses_nothing() {
    let _serial = serialize_tests();
    for has_tls in [false, true] {
        let dir = tempfile::tempdir().expect("there is room");
        let mut cluster = FailoverCluster::with_access_control(dir.path(), has_tls);
        let kill = |cluster: &mut FailoverCluster, _, master: usize| {
            cluster.broker(master).take().expect("it runs").kill();
        };
        let mut losses = cluster.run_failovers(2, kill, |cluster, _, master| cluster.start(master));
        assert!(losses.acknowledged > 0);
        ringmq_tests::print_uncaptured(format_args!(
            "with access control, TLS {has_tls}: {}",
            losses.describe()
        ));
    }
}

/// A slave that was once the master must not count as a second master.
#[test]
fn a_controller_can_be_added_to_a_running_replica_set() {
    let _serial = serialize_tests();
    let dir = tempfile::tempdir().expect("there is room");
    let mut cluster = FailoverCluster::without_controller(dir.path());
    cluster.run_cli(&["cluster", "demote", "broker-a"]);
    cluster.run_cli(&["cluster", "promote", "broker-a", "--number", "1", "--force"]);
    cluster.broker(1).take().expect("it runs").kill();
    cluster.run_cli(&["cluster", "promote", "broker-a", "--number", "0", "--force"]);
    cluster.start(1);
    cluster.restart_namesrvs_with_controller();
    let kill = |cluster: &mut FailoverCluster, _, master: usize| {
        assert_eq!(master, 0, "the controller takes over the set as it is");
        cluster.broker(master).take().expect("it runs").kill();
    };
    let losses = cluster.run_failovers(1, kill, |cluster, _, master| cluster.start(master));
    assert!(losses.acknowledged > 0);
}

/// promise: ack-is-durable
#[test]
fn a_master_can_be_forced_to_continue_alone_when_no_controller_can_shrink_the_isr() {
    let _serial = serialize_tests();
    let dir = tempfile::tempdir().expect("there is room");
    let mut cluster =
        FailoverCluster::new(dir.path(), &ClusterHosts::local(), &[("--min-in-sync", "1")]);
    let lose = |cluster: &mut FailoverCluster, round: u64, master: usize| {
        if round == 1 {
            return cluster.broker(master).take().expect("it runs").kill();
        }
        cluster.kill_name_server_majority();
        cluster.broker((master + 1) % 3).take().expect("it runs").kill();
        cluster.run_cli(&["cluster", "isr", "broker-a", "--alone", "--yes"]);
    };
    let restore = |cluster: &mut FailoverCluster, round: u64, master: usize| {
        cluster.restart_name_servers();
        cluster.start(if round == 1 { master } else { (master + 1) % 3 });
    };
    let losses = cluster.run_failovers(2, lose, restore);
    assert!(losses.acknowledged > 0);
}
