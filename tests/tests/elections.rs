//! Name servers elect the next master of a replica set, and nothing that was acknowledged is lost.

use ringmq_test_kit::TestServer;
use ringmq_test_kit::users::ADMINISTRATOR;
use ringmq_test_support::extent::scaled;
use ringmq_tests::elected::replica;
use ringmq_tests::elections::{failover_set, run_failovers};
use ringmq_tests::{print_uncaptured, serialize_tests};

/// promise: ack-is-durable
#[test]
fn a_new_master_is_elected_when_the_master_is_killed_frozen_or_stopped() {
    let rounds = scaled(4);
    let _serial = serialize_tests();
    let cluster = failover_set().controller().start();
    let lose = |round: u64, master| match round % 4 {
        0 | 2 => replica(&cluster, master).kill(),
        1 => replica(&cluster, master).freeze(),
        _ => replica(&cluster, master).send_sigterm(),
    };
    let restore = |round: u64, master| {
        let broker = replica(&cluster, master);
        if round % 4 == 1 {
            return broker.thaw();
        }
        broker.wait_for_exit();
        broker.start();
    };
    let mut losses = run_failovers(&cluster, cluster.client_builder(), rounds, lose, restore);
    print_uncaptured(format_args!("elections: {}", losses.describe()));
}

/// promise: ack-is-durable
#[test]
fn a_replica_set_with_access_control_fails_over_and_loses_nothing() {
    let _serial = serialize_tests();
    for has_tls in [false, true] {
        let builder = failover_set().controller().administrator();
        let cluster = if has_tls { builder.tls() } else { builder }.start();
        let kill = |_, master| replica(&cluster, master).kill();
        let start = |_, master| replica(&cluster, master).start();
        let client = cluster.client_builder_as(ADMINISTRATOR);
        let mut losses = run_failovers(&cluster, client, 2, kill, start);
        assert!(losses.acknowledged > 0);
        print_uncaptured(format_args!("with access control, TLS {has_tls}: {}", losses.describe()));
    }
}

/// A slave that was once the master must not count as a second master.
#[test]
fn a_controller_can_be_added_to_a_running_replica_set() {
    let _serial = serialize_tests();
    let mut cluster = failover_set().broker_flags(&["--replica-silence=10 s"]).start();
    cluster.cli("cluster demote broker-a").eventually_succeeds();
    cluster.cli("cluster promote broker-a --number 1 --force --yes").eventually_succeeds();
    replica(&cluster, 1).kill();
    cluster.cli("cluster promote broker-a --number 0 --force --yes").eventually_succeeds();
    replica(&cluster, 1).start();
    cluster.enable_controller();
    cluster.restart_name_servers();
    let kill = |_, master| {
        assert_eq!(master, 0, "the controller takes over the set as it is");
        replica(&cluster, master).kill();
    };
    let start = |_, master| replica(&cluster, master).start();
    assert!(run_failovers(&cluster, cluster.client_builder(), 1, kill, start).acknowledged > 0);
}

/// promise: ack-is-durable
#[test]
fn a_master_can_be_forced_to_continue_alone_when_no_controller_can_shrink_the_isr() {
    let _serial = serialize_tests();
    let cluster = failover_set().controller().start();
    let lose = |round, master: usize| {
        if round == 1 {
            return replica(&cluster, master).kill();
        }
        // The controller then has no majority.
        cluster.name_servers()[1..].iter().for_each(TestServer::kill);
        replica(&cluster, (master + 1) % 3).kill();
        cluster.cli("cluster isr broker-a --alone --yes").eventually_succeeds();
    };
    let restore =
        |_, _| cluster.servers().filter(|it| !it.is_started()).for_each(TestServer::start);
    assert!(run_failovers(&cluster, cluster.client_builder(), 2, lose, restore).acknowledged > 0);
}
