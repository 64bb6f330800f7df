//! A learner replicates, and is nothing else to its cluster. Its promotion is refused unless it is safe.
#![cfg(target_os = "linux")]

use ringmq::{Compression, Message, Queue, SendStatus};
use ringmq_schema::placement::{HOME_SHARD, queue_on_shard};
use ringmq_test_kit::messages::send_all;
use ringmq_test_kit::{
    CliCommand, Cluster, ClusterBuilder, TestServer, WAIT_TIMEOUT, assert_contains, eventually,
    eventually_ok, kill_together, until_ok,
};
use std::time::Duration;

const SET: &str = "a";
const TOPIC: &str = "orders";
const LAG: &str = "ringmq_replica_lag_seconds";
/// A master that waited for a frozen replica would do so for longer than any test waits.
const PATIENT_BROKER: [&str; 3] =
    ["--replica-silence=10m", "--replica-lag=10m", "--replica-timeout=50s"];

fn replica_set(replicas: usize, has_controller: bool) -> ClusterBuilder {
    let builder = Cluster::builder().name_servers(1).replica_set(SET, replicas).topic(TOPIC, 2);
    let builder = builder.broker_flags(&["--busy-poll-us=0", "--ready-memory-bytes=0"]);
    if has_controller { builder.controller() } else { builder }
}

fn start_learner(cluster: &Cluster) -> TestServer {
    let learner = cluster.learner(SET, "learner").started();
    cluster.wait_for_learner(SET);
    learner
}

/// Sends some messages of this size, and asserts the status of each.
#[track_caller]
fn assert_sends(cluster: &Cluster, body_bytes: usize, expected: SendStatus) {
    let statuses = cluster.with_client(async |client| {
        let builder = || client.producer("p").topic(TOPIC).accept_weaker(true);
        let build = || builder().compression(Compression::None).timeout(WAIT_TIMEOUT).build();
        let producer = until_ok("the topic has a route", async || build().await).await;
        let messages = (0..16).map(|_| Message::new(TOPIC, vec![b'.'; body_bytes]));
        Vec::from_iter(send_all(&producer, messages).await.iter().map(|it| it.status))
    });
    assert_eq!(statuses, [expected; 16]);
}

fn wait_for_equal_logs(master: &TestServer, learner: &TestServer) {
    let directories = [master.directory(), learner.directory()];
    CliCommand::new("log diff").args(directories).eventually_succeeds();
}

fn epoch(cluster: &Cluster) -> u32 {
    cluster.with_client(async |client| client.admin().shards(SET).await).unwrap()[0].epoch
}

#[test]
fn a_sync_master_neither_waits_for_a_frozen_learner_nor_hands_over_to_it() {
    for has_controller in [false, true] {
        let cluster = replica_set(2, has_controller)
            .master_flags(&["--role=sync_master"])
            .broker_flags(&PATIENT_BROKER)
            .name_server_flags(&["--replica-silence=10m"])
            .start();
        // With the slave's ID, it must not take the slave's place.
        let learner = cluster.learner(SET, "learner").with_flags(&["--broker-id=1"]).started();
        cluster.wait_for_learner(SET);
        let first_epoch = epoch(&cluster);
        learner.freeze();
        // More than the learner's credits and its socket take.
        assert_sends(&cluster, 1 << 20, SendStatus::SendOk);
        assert_eq!(epoch(&cluster), first_epoch);

        if has_controller {
            cluster.cli("cluster failover a --yes").succeeds();
        } else {
            cluster.cli("cluster demote a --yes").succeeds();
            cluster.cli("cluster promote a --number 1 --yes").succeeds();
        }
        cluster.wait_until_in_sync(SET);
        assert_sends(&cluster, 10, SendStatus::SendOk);
        learner.thaw();
        cluster.wait_for_learner(SET);
        wait_for_equal_logs(&cluster.replicas(SET)[1], &learner);
    }
}

#[test]
fn a_frozen_learner_changes_no_status_and_follows_a_failover() {
    for has_controller in [false, true] {
        let cluster = replica_set(2, has_controller).broker_flags(&["--min-in-sync=1"]).start();
        let learner = start_learner(&cluster);
        learner.freeze();
        assert_sends(&cluster, 10, SendStatus::SendOk);
        cluster.wait_until_in_sync(SET);

        cluster.master(SET).kill();
        // On a busy machine, the slave may have counted as out of sync.
        let forced = ["cluster promote a --force", "cluster failover a --accept-loss"];
        let force = cluster.cli(forced[usize::from(has_controller)]).arg("--yes");
        let is_running = |number: usize| cluster.replicas(SET)[number].is_started();
        force.eventually(|it| {
            it.code == Some(0) || cluster.elected_master(SET).is_ok_and(is_running)
        });
        let new_master = cluster.master(SET);
        assert_sends(&cluster, 10, SendStatus::SendOk);
        learner.thaw();
        cluster.wait_for_learner(SET);
        wait_for_equal_logs(new_master, &learner);
    }
}

#[test]
fn a_learner_does_not_count_as_a_copy_of_a_sync_master() {
    let cluster = replica_set(1, false).start();
    let learner = start_learner(&cluster);
    cluster.broker(SET).set_flags(&["--role=sync_master", "--reject-under-replicated=false"]);
    cluster.broker(SET).stop_and_restart();
    cluster.wait_for_learner(SET);
    assert_sends(&cluster, 10, SendStatus::SlaveNotAvailable);
    learner.freeze();
    assert_sends(&cluster, 10, SendStatus::SlaveNotAvailable);
}

#[test]
fn no_route_leads_to_a_learner_and_no_command_elects_it() {
    for has_controller in [false, true] {
        let cluster = replica_set(2, has_controller).start();
        let learner = cluster.learner(SET, "learner").with_flags(&["--broker-id=2"]).started();
        let address = learner.address().to_string();
        let assert_unknown = || {
            for command in ["topic route orders", "cluster brokers", "cluster controller"] {
                let text = cluster.cli(command).args(["-o", "json"]).output().text();
                assert!(!text.contains(&address), "{command}: {text}");
            }
        };
        assert_unknown();
        assert_contains(cluster.cli("cluster status").eventually_prints("learner"), &[&address]);
        assert_sends(&cluster, 10, SendStatus::SendOk);
        cluster.wait_until_in_sync(SET);
        cluster.wait_for_learner(SET);

        // The learner has the only log that is online.
        kill_together(cluster.brokers());
        cluster.wait_for_registrations();
        let (command, choice) = match has_controller {
            true => ("cluster failover a --accept-loss --yes", "--to"),
            false => ("cluster promote a --force --yes", "--number"),
        };
        for line in [command.to_owned(), format!("{command} {choice} 2")] {
            let output = cluster.cli(&line).output();
            assert_ne!(output.code, Some(0), "{line}: {output:?}");
        }
        assert_unknown();
        cluster.start_all();
        cluster.wait_for_learner(SET);
        wait_for_equal_logs(cluster.master(SET), &learner);
    }
}

#[test]
fn the_lag_of_a_learner_grows_while_it_is_disconnected_also_across_its_restart() {
    let cluster = replica_set(1, false).broker_flags(&["--shards=1"]).start();
    let learner = cluster.learner_behind_proxy(SET, "learner").started();
    let wait_for_growth = || {
        let before = learner.metric(LAG);
        eventually("the lag grows", || learner.metric(LAG) >= before + 2.0);
        before + 2.0
    };
    let wait_for_recovery = |lag: f64| {
        learner.proxy().heal();
        cluster.wait_for_learner(SET);
        eventually("the lag falls", || learner.metric(LAG) < lag);
    };
    cluster.wait_for_learner(SET);
    learner.proxy().stall();
    wait_for_recovery(wait_for_growth());

    learner.proxy().cut();
    let lag = wait_for_growth();
    learner.stop_and_restart();
    // Until a shard has published its metrics, they are 0.
    let first = eventually_ok("it has a lag", || {
        Some(learner.metric(LAG)).filter(|it| *it > 0.0).ok_or_else(String::new)
    });
    assert!(first >= lag, "the restart has lowered the lag from {lag} to {first}");
    wait_for_recovery(wait_for_growth());
}

#[test]
fn a_learner_is_promoted_only_when_it_has_stopped_and_its_master_is_gone() {
    let cluster = replica_set(1, false).start();
    let learner = start_learner(&cluster);
    let promote = learner.promote_command().arg("--accept-loss");
    promote.fails_with(1, "a running broker");
    learner.stop();
    promote.fails_with(1, "still responds");
    cluster.broker(SET).kill();
    learner.promote_command().fails_with(1, "--accept-loss");

    // No refusal has changed the directory.
    cluster.broker(SET).start();
    learner.start();
    cluster.wait_for_learner(SET);
    learner.stop();
    cluster.broker(SET).kill();
    learner.promote();
    assert_contains(learner.try_start().unwrap_err(), &["give the learner an empty directory"]);
}

#[test]
fn a_master_that_refuses_the_learners_key_counts_as_responding() {
    let cluster = replica_set(1, false).administrator().start();
    let learner = start_learner(&cluster);
    learner.stop();
    let key = learner.flag("--cluster-key-file").unwrap();
    std::fs::write(key, "a-cluster-key-that-the-first-site-does-not-have").unwrap();
    learner.promote_command().arg("--accept-loss").fails_with(1, "responds");
}

#[test]
fn a_directory_that_has_served_since_its_promotion_reports_no_time() {
    let cluster = replica_set(1, false).start();
    let learner = start_learner(&cluster);
    learner.stop();
    kill_together(cluster.servers());
    assert_eq!(learner.promote(), learner.promote());
    learner.set_flags(&["--role=async_master", "--namesrv="]);
    learner.start();
    learner.stop();
    learner.promote_command().fails_with(1, "not the data directory of a learner");
}

/// No restore has a shard that is ahead of shard 0, where a move begins.
#[test]
fn a_move_that_only_a_later_shard_has_takes_no_queue_in_silence() {
    let mut cluster = Cluster::builder().broker(SET).topic("backlog", 2).start();
    cluster.cli("topic create orders --queues 4 --fixed").succeeds();
    let sent = cluster.send_numbered(TOPIC, 80);
    cluster.add_broker("b", &[]);
    cluster.wait_for_registrations();
    let source = cluster.learner_behind_proxy(SET, "source").started();
    let target = cluster.learner("b", "target").started();
    [SET, "b"].into_iter().for_each(|set| cluster.wait_for_learner(set));
    target.stop();

    // Shard 0 would take minutes to catch up.
    source.proxy().throttle_responses(32 << 10);
    cluster.with_client(async |client| {
        let route = client.admin().route("backlog").await.unwrap();
        let topic = route.brokers.iter().find(|it| &*it.broker == SET).unwrap().topic_id;
        let queue = Queue::new("backlog", SET, queue_on_shard(topic, HOME_SHARD, 2));
        let producer = client.producer("p").compression(Compression::None).timeout(WAIT_TIMEOUT);
        let message = |_| Message::new("backlog", vec![b'.'; 1 << 20]).queue(queue.clone());
        send_all(&producer.build().await.unwrap(), (0..4).map(message)).await;
    });
    cluster.cli("cluster rebalance --topic orders --yes").eventually_succeeds();
    cluster.cli("trash ls").eventually(|it| it.stdout.matches("moved").count() == 2);
    let end =
        |server: &TestServer| server.metric_with("ringmq_log_flushed_position", "shard=\"1\"");
    eventually("shard 1 has the move", || {
        // A broker publishes its metrics once a second.
        std::thread::sleep(Duration::from_millis(1_500));
        end(&source) >= end(cluster.broker(SET))
    });
    kill_together(cluster.servers());
    source.stop();

    let report = source.promote_command().arg("--accept-loss").json();
    target.promote();
    let next = Cluster::builder().brokers(&[SET, "b"]).build();
    next.broker(SET).set_flag("--data-dir", source.directory().display());
    next.broker("b").set_flag("--data-dir", target.directory().display());
    next.start_all();
    if report["moves"][0]["target"] != "b" {
        next.assert_stored(&sent);
    }
}

#[test]
fn a_learner_is_not_promoted_before_its_first_sync_is_complete() {
    let cluster = replica_set(1, false).start();
    assert_sends(&cluster, 256 << 10, SendStatus::SendOk);
    let learner = cluster.learner_behind_proxy(SET, "learner");
    // The log would take minutes.
    learner.proxy().throttle(16 << 10);
    learner.start();
    cluster.cli("cluster status").eventually_prints("learner");
    learner.stop();
    kill_together(cluster.servers());
    learner.promote_command().arg("--accept-loss").fails_with(1, "initial sync is incomplete");
}

#[test]
fn the_directory_of_a_master_or_a_slave_is_neither_a_learners_nor_promoted() {
    let cluster = replica_set(2, false).broker("single").start();
    cluster.brokers().for_each(TestServer::stop);
    for broker in cluster.brokers() {
        let role = broker.flag("--role").unwrap_or("auto".to_owned());
        broker.set_flag("--role", "learner");
        assert_contains(broker.try_start().unwrap_err(), &["give the learner an empty directory"]);
        broker
            .promote_command()
            .arg("--accept-loss")
            .fails_with(1, "not the data directory of a learner");
        broker.set_flag("--role", role);
    }
    cluster.start_all();
}

#[test]
fn the_directory_of_a_learner_serves_as_no_master_and_no_slave() {
    let cluster = replica_set(1, false).start();
    let learner = start_learner(&cluster);
    learner.stop();
    for role in ["auto", "slave", "async_master", "sync_master"] {
        learner.set_flag("--role", role);
        let error = learner.try_start().unwrap_err();
        assert!(error.contains("log promote"), "{role}: {error}");
    }
}
