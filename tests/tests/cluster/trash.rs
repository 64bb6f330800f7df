//! Brokers that missed a deletion or were restored lose nothing silently.

use super::topic_restore::{back_up, restore};
use ringmq::{Message, Queue};
use ringmq_test_kit::messages::{queue_bounds, read_topic, send_messages};
use ringmq_test_kit::{Cluster, eventually};
use std::collections::BTreeSet;

/// The brokers share one clock, so nothing that is older than a deletion is a conflict.
fn start_cluster() -> Cluster {
    Cluster::builder()
        .brokers(&["a", "b"])
        .small_segments()
        .broker_flags(&["--max-clock-skew=0s"])
        .start()
}

/// Runs a command once the name server lists exactly the running brokers.
fn run_ok(cluster: &Cluster, line: &str) -> String {
    cluster.wait_for_registrations();
    cluster.cli(line).succeeds()
}

fn wait_for_trash(cluster: &Cluster, reason: &str, messages: u64) {
    cluster.cli("trash ls t").eventually_json(|listed| {
        let Some(rows) = listed["trash"].as_array() else { return false };
        let rows = rows.iter().filter(|row| row["reason"] == reason);
        rows.map(|row| row["messages"].as_u64().unwrap()).sum::<u64>() == messages
    });
}

/// Sends to both queues of a broker, and returns the IDs.
fn send(cluster: &Cluster, broker: &str, count: u32) -> BTreeSet<String> {
    let id = |number| format!("id-{number}");
    let message = |number: u32| {
        Message::new("t", vec![7]).id(id(number)).queue(Queue::new("t", broker, number % 2))
    };
    cluster.run(async |client| send_messages(&client, (0..count).map(message)).await);
    (0..count).map(id).collect()
}

fn stored_ids(cluster: &Cluster) -> BTreeSet<String> {
    let queues = cluster.run(async |client| read_topic(&client, "t").await);
    queues.values().flatten().map(|record| record.id().to_string()).collect()
}

/// Sends the trash of a broker to `t`, as the manual says.
fn recover_from_trash(cluster: &Cluster, broker: &str) {
    let directory = cluster.broker(broker).directory();
    let exported = run_ok(cluster, &format!("log trash {} --export t", directory.display()));
    cluster.cli("topic produce t --input json").stdin(exported).succeeds();
}

#[test]
fn a_broker_that_missed_a_deletion_keeps_what_it_accepted_afterwards() {
    let cluster = start_cluster();
    run_ok(&cluster, "topic create t --queues 2");
    send(&cluster, "b", 30);
    cluster.broker("b").stop();
    run_ok(&cluster, "topic rm t --yes");
    run_ok(&cluster, "topic create t --queues 2");
    cluster.broker("a").stop();
    cluster.broker("b").start();
    run_ok(&cluster, "topic produce t --count 500");
    cluster.broker("a").start();
    wait_for_trash(&cluster, "deleted", 30);
    cluster.wait_for_finding("messages_trashed", true);
    cluster.wait_for_finding("topic_survived", false);
    let queues = cluster.run(async |client| queue_bounds(&client, "t").await);
    assert_eq!(queues.values().map(|(min, max)| max - min).sum::<u64>(), 500);
    eventually("it is counted", || {
        cluster.broker("b").metric("ringmq_discarded_messages_total") == 30.0
    });
    run_ok(&cluster, "topic purge t --yes");
    wait_for_trash(&cluster, "deleted", 0);
}

#[test]
fn a_deleted_topic_is_recovered_from_a_restored_backup() {
    let mut cluster = start_cluster();
    run_ok(&cluster, "topic create t --queues 2");
    let sent = send(&cluster, "a", 100);
    let backup = back_up(&cluster, "a");
    run_ok(&cluster, "topic rm t --yes");
    wait_for_trash(&cluster, "deleted", 0);
    restore(&cluster, "a", &backup);
    wait_for_trash(&cluster, "deleted", 100);
    cluster.cli("topic describe t").eventually(|output| output.code == Some(3));
    cluster.broker("a").kill_and_restart();
    run_ok(&cluster, "topic create t --queues 2 --broker a");
    recover_from_trash(&cluster, "a");
    assert_eq!(stored_ids(&cluster), sent);

    let slave = cluster.add_broker("a", &[]).directory();
    let export = cluster.cli("log trash --export t").arg(slave);
    export.eventually(|output| output.stdout.lines().count() == 100);
}

#[test]
fn backups_from_before_a_move_keep_its_queues_as_a_conflict() {
    let cluster = start_cluster();
    run_ok(&cluster, "topic create t --queues 2 --broker a");
    let sent = send(&cluster, "a", 100);
    let [of_a, of_b] = ["a", "b"].map(|broker| back_up(&cluster, broker));
    run_ok(&cluster, "cluster retire a --yes");
    wait_for_trash(&cluster, "moved", 100);
    run_ok(&cluster, "cluster undrain a");
    restore(&cluster, "b", &of_b);
    cluster.cli("topic stats t").eventually_succeeds();
    restore(&cluster, "a", &of_a);
    wait_for_trash(&cluster, "conflict", 100);
    cluster.wait_for_finding("trash_conflict", true);
    cluster.cli("doctor").exits_with(1);
    recover_from_trash(&cluster, "a");
    assert_eq!(stored_ids(&cluster), sent);
    assert_eq!(cluster.cli("trash rm t --yes").json()["removed"]["messages"], 100);
    cluster.wait_for_finding("trash_conflict", false);
}
