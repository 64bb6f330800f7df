//! Brokers that missed a deletion or were restored lose nothing silently.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{Message, Queue};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::server::binary;
use ringmq_tests::test_cluster::{TestCluster, queue_bounds, read_topic, send_all};
use ringmq_tests::wait::{eventually, eventually_ok, until};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::Command;

fn start_cluster() -> TestCluster {
    let directory = tempfile::tempdir().unwrap();
    let flags = ["--shards=2", "--segment-bytes=1MiB", "--unit-bytes=256KiB"];
    TestCluster::from_brokers(directory.path(), &["a", "b"], &flags).with_temp_dir(directory)
}

/// Runs a command once the name server lists exactly the running brokers.
fn run_ok(cluster: &TestCluster, line: &str) -> String {
    let running = cluster.brokers.iter().flatten().count();
    cluster.run(async |client| {
        let is_listed = async || client.admin().brokers().await.is_ok_and(|it| it.len() == running);
        until("the brokers are listed", is_listed).await;
    });
    let output = ringmq(&cluster.namesrv(), line);
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output.stdout
}

fn wait_for_trash(cluster: &TestCluster, reason: &str, messages: u64) {
    eventually_ok("the trash", || {
        let listed = ringmq(&cluster.namesrv(), "trash ls t -o json");
        let json: serde_json::Value = serde_json::from_str(&listed.stdout).unwrap_or_default();
        let rows = json["trash"].as_array().ok_or_else(|| format!("{listed:?}"))?;
        let rows = rows.iter().filter(|row| row["reason"] == reason);
        let found: u64 = rows.map(|row| row["messages"].as_u64().unwrap()).sum();
        if found == messages { Ok(()) } else { Err(listed.stdout) }
    });
}

fn wait_for_doctor_finding(cluster: &TestCluster, kind: &str, is_expected: bool) {
    eventually_ok(kind, || {
        let found = ringmq(&cluster.namesrv(), "doctor -o json").stdout;
        if found.contains(kind) == is_expected { Ok(()) } else { Err(found) }
    });
}

/// Sends to both queues of a broker, and returns the IDs.
fn send(cluster: &TestCluster, broker: &str, count: u32) -> BTreeSet<String> {
    let id = |number| format!("id-{number}");
    cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        let message = |number: u32| {
            Message::new("t", vec![7]).id(id(number)).queue(Queue::new("t", broker, number % 2))
        };
        send_all(&producer, (0..count).map(message)).await;
    });
    (0..count).map(id).collect()
}

fn stored_ids(cluster: &TestCluster) -> BTreeSet<String> {
    let queues = cluster.run(async |client| read_topic(&client, "t").await);
    queues.values().flatten().map(|record| record.id().to_string()).collect()
}

fn back_up(cluster: &TestCluster, broker: usize) {
    let dir = cluster.options[broker].data_dir.display();
    run_ok(cluster, &format!("log copy {dir} {dir}.backup"));
}

fn restore(cluster: &mut TestCluster, broker: usize) {
    cluster.stop_broker(broker);
    let dir = &cluster.options[broker].data_dir;
    fs::remove_dir_all(dir).unwrap();
    fs::rename(format!("{}.backup", dir.display()), dir).unwrap();
    cluster.restart(broker);
}

/// Sends the trash of a broker to `t`, as the manual says.
fn recover_from_trash(cluster: &TestCluster, broker: usize) {
    let dir = cluster.options[broker].data_dir.display();
    let file = cluster.directory().join("t.json");
    fs::write(&file, run_ok(cluster, &format!("log trash {dir} --export t"))).unwrap();
    let mut produce = Command::new(binary("ringmq"));
    produce.args(["--namesrv", &cluster.namesrv(), "topic", "produce", "t", "--input", "json"]);
    let output = produce.stdin(File::open(file).unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_broker_that_missed_a_deletion_keeps_what_it_accepted_afterwards() {
    let mut cluster = start_cluster();
    run_ok(&cluster, "topic create t --queues 2");
    send(&cluster, "b", 30);
    cluster.stop_broker(1);
    run_ok(&cluster, "topic rm t --yes");
    run_ok(&cluster, "topic create t --queues 2");
    cluster.stop_broker(0);
    cluster.restart(1);
    run_ok(&cluster, "topic produce t --count 500");
    cluster.restart(0);
    wait_for_trash(&cluster, "deleted", 30);
    wait_for_doctor_finding(&cluster, "messages_trashed", true);
    wait_for_doctor_finding(&cluster, "topic_survived", false);
    let queues = cluster.run(async |client| queue_bounds(&client, "t").await);
    assert_eq!(queues.values().map(|(min, max)| max - min).sum::<u64>(), 500);
    eventually("it is counted", || {
        cluster.broker_at(1).metric("ringmq_discarded_messages_total") == 30.0
    });
    run_ok(&cluster, "topic purge t --yes");
    wait_for_trash(&cluster, "deleted", 0);
}

#[test]
fn a_deleted_topic_is_recovered_from_a_restored_backup() {
    let mut cluster = start_cluster();
    run_ok(&cluster, "topic create t --queues 2");
    let sent = send(&cluster, "a", 100);
    back_up(&cluster, 0);
    run_ok(&cluster, "topic rm t --yes");
    wait_for_trash(&cluster, "deleted", 0);
    restore(&mut cluster, 0);
    wait_for_trash(&cluster, "deleted", 100);
    eventually("it is deleted", || ringmq(&cluster.namesrv(), "topic describe t").code == Some(3));
    let mut cluster = cluster.kill_and_restart();
    run_ok(&cluster, "topic create t --queues 2 --broker a");
    recover_from_trash(&cluster, 0);
    assert_eq!(stored_ids(&cluster), sent);

    let mut slave =
        cluster.options[0].clone().with_flag("--role", "slave").with_flag("--broker-id", "1");
    slave.data_dir = cluster.directory().join("slave");
    let export = format!("log trash {} --export t", slave.data_dir.display());
    cluster.add_broker(slave);
    eventually("it is replicated", || {
        ringmq(&cluster.namesrv(), &export).stdout.lines().count() == 100
    });
}

#[test]
fn backups_from_before_a_move_keep_its_queues_as_a_conflict() {
    let mut cluster = start_cluster();
    run_ok(&cluster, "topic create t --queues 2 --broker a");
    let sent = send(&cluster, "a", 100);
    (0..2).for_each(|broker| back_up(&cluster, broker));
    run_ok(&cluster, "cluster retire a --yes");
    wait_for_trash(&cluster, "moved", 100);
    run_ok(&cluster, "cluster undrain a");
    restore(&mut cluster, 1);
    eventually("it has the queues", || ringmq(&cluster.namesrv(), "topic stats t").code == Some(0));
    restore(&mut cluster, 0);
    wait_for_trash(&cluster, "conflict", 100);
    wait_for_doctor_finding(&cluster, "trash_conflict", true);
    assert_eq!(ringmq(&cluster.namesrv(), "doctor").code, Some(1));
    recover_from_trash(&cluster, 0);
    assert_eq!(stored_ids(&cluster), sent);
    assert_eq!(json(&cluster.namesrv(), "trash rm t --yes")["removed"]["messages"], 100);
    wait_for_doctor_finding(&cluster, "trash_conflict", false);
}
