//! Brokers that missed a deletion or were restored lose nothing silently.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Message, Queue};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::server::binary;
use ringmq_tests::site::{Site, bounds, read_topic, send_all};
use ringmq_tests::wait::{eventually, eventually_ok, until};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::Command;

fn start() -> Site {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--shards=2", "--segment-bytes=1MiB", "--unit-bytes=256KiB"];
    Site::of(folder.path(), &["a", "b"], &flags).owning(folder)
}

/// Runs a command once the name server lists exactly the running brokers.
fn ok(site: &Site, line: &str) -> String {
    let running = site.brokers.iter().flatten().count();
    site.run(async |client| {
        let is_listed = async || client.admin().brokers().await.is_ok_and(|it| it.len() == running);
        until("the brokers are listed", is_listed).await;
    });
    let ran = ringmq(&site.namesrv(), line);
    assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
    ran.out
}

fn wait_for_trash(site: &Site, reason: &str, messages: u64) {
    eventually_ok("the trash", || {
        let listed = ringmq(&site.namesrv(), "trash ls t -o json");
        let json: serde_json::Value = serde_json::from_str(&listed.out).unwrap_or_default();
        let rows = json["trash"].as_array().ok_or_else(|| format!("{listed:?}"))?;
        let rows = rows.iter().filter(|row| row["reason"] == reason);
        let found: u64 = rows.map(|row| row["messages"].as_u64().unwrap()).sum();
        if found == messages { Ok(()) } else { Err(listed.out) }
    });
}

fn wait_for_finding(site: &Site, kind: &str, is_expected: bool) {
    eventually_ok(kind, || {
        let found = ringmq(&site.namesrv(), "doctor -o json").out;
        if found.contains(kind) == is_expected { Ok(()) } else { Err(found) }
    });
}

/// Sends to both queues of a broker, and returns the IDs.
fn send(site: &Site, broker: &str, count: u32) -> BTreeSet<String> {
    let id = |number| format!("id-{number}");
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        let message = |number: u32| {
            Message::new("t", vec![7]).id(id(number)).queue(Queue::new("t", broker, number % 2))
        };
        send_all(&producer, (0..count).map(message)).await;
    });
    (0..count).map(id).collect()
}

fn ids(site: &Site) -> BTreeSet<String> {
    let queues = site.run(async |client| read_topic(&client, "t").await);
    queues.values().flatten().map(|record| record.id().to_string()).collect()
}

fn back_up(site: &Site, broker: usize) {
    let dir = site.options[broker].data_dir.display();
    ok(site, &format!("log copy {dir} {dir}.backup"));
}

fn restore(site: &mut Site, broker: usize) {
    site.stop(broker);
    let dir = &site.options[broker].data_dir;
    fs::remove_dir_all(dir).unwrap();
    fs::rename(format!("{}.backup", dir.display()), dir).unwrap();
    site.restart(broker);
}

/// Sends the trash of a broker to `t`, as the manual says.
fn recover(site: &Site, broker: usize) {
    let dir = site.options[broker].data_dir.display();
    let file = site.folder().join("t.json");
    fs::write(&file, ok(site, &format!("log trash {dir} --export t"))).unwrap();
    let mut produce = Command::new(binary("ringmq"));
    produce.args(["--namesrv", &site.namesrv(), "topic", "produce", "t", "--input", "json"]);
    let output = produce.stdin(File::open(file).unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_broker_that_missed_a_deletion_keeps_what_it_accepted_afterwards() {
    let mut site = start();
    ok(&site, "topic create t --queues 2");
    send(&site, "b", 30);
    site.stop(1);
    ok(&site, "topic rm t --yes");
    ok(&site, "topic create t --queues 2");
    site.stop(0);
    site.restart(1);
    ok(&site, "topic produce t --count 500");
    site.restart(0);
    wait_for_trash(&site, "deleted", 30);
    wait_for_finding(&site, "messages_trashed", true);
    wait_for_finding(&site, "topic_survived", false);
    let queues = site.run(async |client| bounds(&client, "t").await);
    assert_eq!(queues.values().map(|(min, max)| max - min).sum::<u64>(), 500);
    eventually("it is counted", || {
        site.running(1).metric("ringmq_discarded_messages_total") == 30.0
    });
    ok(&site, "topic purge t --yes");
    wait_for_trash(&site, "deleted", 0);
}

#[test]
fn a_deleted_topic_is_recovered_from_a_restored_backup() {
    let mut site = start();
    ok(&site, "topic create t --queues 2");
    let sent = send(&site, "a", 100);
    back_up(&site, 0);
    ok(&site, "topic rm t --yes");
    wait_for_trash(&site, "deleted", 0);
    restore(&mut site, 0);
    wait_for_trash(&site, "deleted", 100);
    eventually("it is deleted", || ringmq(&site.namesrv(), "topic describe t").code == Some(3));
    let mut site = site.kill_and_restart();
    ok(&site, "topic create t --queues 2 --broker a");
    recover(&site, 0);
    assert_eq!(ids(&site), sent);

    let mut slave = site.options[0].clone().with("--role", "slave").with("--broker-id", "1");
    slave.data_dir = site.folder().join("slave");
    let export = format!("log trash {} --export t", slave.data_dir.display());
    site.add_broker(slave);
    eventually("it is replicated", || ringmq(&site.namesrv(), &export).out.lines().count() == 100);
}

#[test]
fn backups_from_before_a_move_keep_its_queues_as_a_conflict() {
    let mut site = start();
    ok(&site, "topic create t --queues 2 --broker a");
    let sent = send(&site, "a", 100);
    (0..2).for_each(|broker| back_up(&site, broker));
    ok(&site, "cluster retire a --yes");
    wait_for_trash(&site, "moved", 100);
    ok(&site, "cluster undrain a");
    restore(&mut site, 1);
    eventually("it has the queues", || ringmq(&site.namesrv(), "topic stats t").code == Some(0));
    restore(&mut site, 0);
    wait_for_trash(&site, "conflict", 100);
    wait_for_finding(&site, "trash_conflict", true);
    assert_eq!(ringmq(&site.namesrv(), "doctor").code, Some(1));
    recover(&site, 0);
    assert_eq!(ids(&site), sent);
    assert_eq!(json(&site.namesrv(), "trash rm t --yes")["removed"]["messages"], 100);
    wait_for_finding(&site, "trash_conflict", false);
}
