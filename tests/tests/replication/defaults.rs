//! Replica sets whose master has no `role`.

use super::replicas::{SET, TOPIC};
use ringmq::{Message, Producer};
use ringmq_test_kit::messages::{body_number, stored_bodies};
use ringmq_test_kit::{Cluster, TestServer, eventually, eventually_ok};
use ringmq_tests::corruption::copy_directory;
use ringmq_tests::elected::wait_for_next_master;
use ringmq_tests::elected_set;
use std::collections::BTreeSet;

fn producer(cluster: &Cluster) -> Producer {
    cluster.block_on(cluster.client().producer("p").topic(TOPIC).build()).unwrap()
}

/// promise: two-copies
#[test]
fn three_replicas_acknowledge_only_what_survives_their_master() {
    let set = elected_set().topic(TOPIC, 1).build();
    set.replicas(SET)[0].remove_flag("--role");
    set.start_all();
    let old = set.wait_until_healed(SET);
    let master = &set.replicas(SET)[old];
    let slaves = || set.brokers().filter(|it| it.name() != master.name());
    let producer = producer(&set);
    let send = |number: u64| set.block_on(producer.send(Message::new(TOPIC, number.to_string())));
    let _ = eventually_ok("it serves", || send(0).map_err(|error| error.to_string()));

    slaves().for_each(TestServer::kill);
    assert!(send(1).is_err(), "the master would have the only copy");
    slaves().for_each(TestServer::spawn);
    let old = set.wait_until_healed(SET);
    let _ = eventually_ok("it serves", || send(2).map_err(|error| error.to_string()));
    set.replicas(SET)[old].kill();
    wait_for_next_master(&set, old);
    eventually("the next master has what was acknowledged", || {
        let stored = BTreeSet::from_iter(set.pull_topic(TOPIC).iter().flatten().map(body_number));
        stored.is_superset(&[0, 2].into())
    });
}

#[test]
fn two_replicas_reject_sends_while_one_is_offline_until_it_is_forgotten() {
    let set = Cluster::builder().replica_set(SET, 2).topic(TOPIC, 2).start();
    let [master, slave] = set.replicas(SET) else { panic!("there are two replicas") };
    let producer = producer(&set);
    let send = |body: &'static str| set.block_on(producer.send(Message::new(TOPIC, body)));
    slave.stop();
    eventually("the alert fires", || master.metric("ringmq_shard_refuses_messages") == 2.0);
    let error = send("rejected").unwrap_err().to_string();
    assert!(error.contains(&format!("ringmq cluster forget {SET} --number N")), "{error}");
    set.wait_for_finding("under_replicated", true);

    master.stop_and_restart();
    set.master(SET);
    set.wait_for_finding("under_replicated", true);
    assert!(send("rejected").is_err());
    set.cli(&format!("cluster forget {SET} --number 1")).fails_with(2, "a single copy");
    set.cli(&format!("cluster forget {SET} --number 7 --yes")).exits_with(3);
    set.cli(&format!("cluster forget {SET} --number 1 --yes")).succeeds();
    let _ = send("accepted").unwrap();
    assert_eq!(set.block_on(stored_bodies(set.client(), TOPIC)), ["accepted"]);
    set.wait_for_finding("under_replicated", false);
}

#[test]
fn replicas_without_a_role_start_in_any_order_and_begin_one_log() {
    let set = Cluster::builder().replica_set(SET, 2).build();
    let [first, second] = set.replicas(SET) else { panic!("there are two replicas") };
    set.name_servers()[0].start();
    second.remove_flag("--role");
    second.set_env("RINGMQ_LOG", "info");
    second.spawn();
    eventually("it waits", || second.log().contains("waiting for the master"));
    first.start();
    set.wait_until_in_sync(SET);
    assert_eq!(set.master(SET).name(), first.name());
    let shown = set.cli(&format!("config show {SET} role")).eventually_succeeds();
    assert!(shown.contains(" auto ") && !shown.contains("async_master"), "{shown}");
}

#[test]
fn doctor_lists_the_unsafe_settings_that_are_in_force() {
    let listed = |set: &Cluster| {
        let report = set.cli("doctor -o json").output().json();
        let findings = report["doctor"]["findings"].as_array().unwrap().iter();
        let findings = findings.filter(|it| it["kind"] == "unsafe_setting");
        let key = |found: &str| found.split(' ').next().unwrap().to_owned();
        Vec::from_iter(findings.map(|it| key(it["found"].as_str().unwrap())))
    };
    assert_eq!(listed(&Cluster::builder().replica_set(SET, 2).start()), [""; 0]);
    let forgetful = Cluster::builder().name_server_flags(&["--data-dir=", "--remember-brokers=1h"]);
    assert_eq!(listed(&forgetful.replica_set(SET, 2).start()), ["data_dir", "remember_brokers"]);
    for (flags, expected) in [
        (["--role=async_master", "--flush=async"], ["role", "flush"]),
        (["--min-in-sync=1", "--skip-unrepaired=true"], ["min_in_sync", "skip_unrepaired"]),
        (
            ["--reject-under-replicated=false", "--flush=async"],
            ["reject_under_replicated", "flush"],
        ),
    ] {
        let set = Cluster::builder().replica_set(SET, 2).master_flags(&flags).start();
        eventually_ok("they are listed", || match listed(&set) {
            found if found == expected => Ok(()),
            found => Err(format!("{found:?}")),
        });
    }
}

/// promise: repair
#[test]
fn a_crashed_master_waits_for_a_stopped_slave_although_another_runs() {
    let set = Cluster::builder().replica_set(SET, 3).topic(TOPIC, 1).start();
    let [master, stopped, _] = set.replicas(SET) else { panic!("there are three replicas") };
    set.wait_until_in_sync(SET);
    let sent = set.send_numbered(TOPIC, 100);
    master.kill();
    stopped.stop();
    master.spawn();
    master.wait_for_output("after a crash, the end of the log may be lost");
    stopped.start();
    set.wait_until_in_sync(SET);
    set.assert_stored(&sent);
}

/// promise: repair
#[test]
fn a_master_from_a_snapshot_before_its_first_slave_steps_down_although_it_starts_first() {
    let mut set = Cluster::builder().broker(SET).topic(TOPIC, 1).start();
    let snapshot = set.directory().join("snapshot");
    set.broker(SET).stop();
    copy_directory(&set.broker(SET).directory(), &snapshot);
    set.broker(SET).start();
    set.add_broker(SET, &[]);
    set.wait_until_in_sync(SET);
    let sent = set.send_numbered(TOPIC, 100);
    let old = &set.replicas(SET)[0];
    old.kill();
    set.cli(&format!("cluster promote {SET} --number 1 --force --yes")).eventually_succeeds();
    set.assert_stored(&sent);

    set.name_servers()[0].kill();
    copy_directory(&snapshot, &old.directory());
    old.start();
    set.name_servers()[0].start();
    old.wait_for_output("starts as a slave");
    // Its log has an epoch of its own and no replica page, so it may refuse to truncate.
    old.kill();
    std::fs::remove_dir_all(old.directory()).unwrap();
    old.start();
    set.wait_until_in_sync(SET);
    assert_eq!(set.master(SET).name(), set.replicas(SET)[1].name());
    set.assert_stored(&sent);
}
