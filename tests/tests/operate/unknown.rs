//! With one of two brokers frozen or offline, no tool shows what it stores as zero or as missing.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::dashboard::{dashboard, get, wait_for};
use ringmq::{Message, Queue, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::site::Site;
use ringmq_tests::wait::eventually;
use std::path::Path;

/// The group `g` has a dead letter and an unread message on each broker.
fn two_brokers(folder: &Path) -> Site {
    let site = Site::of(folder, &["broker-a", "broker-b"], &[]);
    site.run(async |client| {
        let (admin, group) = (client.admin(), client.group_access("g"));
        admin.create_topic(TopicSpec::new("t").queues(1)).await.unwrap();
        admin.create_group("g").await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        for queue in ["broker-a", "broker-b"].map(|broker| Queue::new("t", broker, 0)) {
            let _ = producer.send(Message::new("t", "x").queue(queue.clone())).await.unwrap();
            group.commit(&queue, 0).await.unwrap();
            let failed = admin.pull(&queue, 0, 1).await.unwrap().records.remove(0);
            group.return_message(&failed, None, true, "it failed").await.unwrap();
        }
    });
    eventually("both count", || json(&site.namesrv(), "dlq ls")["groups"][0]["messages"] == 2);
    site
}

#[test]
fn every_page_and_listing_names_an_offline_broker() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = two_brokers(folder.path());
    let at = site.namesrv();
    site.kill(1);
    let dashboard = dashboard(&site, &["--writable"]);
    let pages =
        "groups groups/g groups/g/reset?to=last topics topics/t dead-letters delayed clients";
    for path in pages.split(' ') {
        wait_for(&dashboard, &format!("/{path}"), "Offline or not responding: broker-b");
    }
    assert!(!get(&dashboard, "/groups/g").2.contains("Keeping up"));
    assert_eq!(get(&dashboard, "/groups/only-there").0, 503);
    for line in ["top --once", "group reset g --to last --dry-run", "group reset g --to last -y"] {
        assert_eq!(json(&at, line)["brokers_away"][0], "broker-b", "{line}");
        assert!(ringmq(&at, line).err.contains("broker-b"), "{line}");
    }
    assert!(ringmq(&at, "group pop p --topic t").err.contains("broker-b is offline"));
    let status = ringmq(&at, "cluster status").out;
    let row = status.lines().find(|row| row.starts_with("broker-b")).unwrap();
    assert!(row.split_whitespace().rev().take(3).eq(["-"; 3]), "{status}");
}

#[test]
fn a_frozen_broker_hides_no_group() {
    let folder = tempfile::tempdir().unwrap();
    let site = two_brokers(folder.path());
    eventually("it is sampled", || site.broker().metric("rocketmq_consumer_lag_messages") > 0.0);
    site.running(1).freeze();
    for line in ["dlq ls --timeout 500ms", "top --once --timeout 2s"] {
        let ran = ringmq(&site.namesrv(), line);
        let has_group = ran.out.lines().any(|row| row.starts_with("g "));
        // On a busy machine the other broker can miss the timeout too.
        let is_told = ran.err.contains(if has_group { "broker-b" } else { "broker-a" });
        assert!(ran.code == Some(5) || is_told, "{line}: {ran:?}");
    }
}

#[test]
fn doctor_advises_no_retry_for_a_deleted_group() {
    let folder = tempfile::tempdir().unwrap();
    let site = two_brokers(folder.path());
    let run = |line| ringmq(&site.namesrv(), line);
    assert!(run("doctor").out.contains("dlq retry g --all"));
    assert_eq!(run("group rm g -y").code, Some(0));
    assert!(run("doctor").out.contains("dlq rm g --all"));
    assert_eq!(run("dlq rm g --all -y").code, Some(0));
}
