//! With one of two brokers frozen or offline, no tool shows that broker's data as zero or as
//! missing.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::dashboard::{get, start_dashboard, wait_for_text};
use ringmq::{Message, Queue, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::eventually;
use std::path::Path;

/// Starts two brokers. The group `g` has a dead letter and an unread message on each.
fn start_two_brokers(dir: &Path) -> TestCluster {
    let cluster = TestCluster::from_brokers(dir, &["broker-a", "broker-b"], &[]);
    cluster.run(async |client| {
        let admin = client.admin();
        let group = client.group_access("g");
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
    eventually("both count", || json(&cluster.namesrv(), "dlq ls")["groups"][0]["messages"] == 2);
    cluster
}

#[test]
fn every_page_and_listing_names_an_offline_broker() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start_two_brokers(dir.path());
    let namesrv = cluster.namesrv();
    cluster.kill_broker(1);
    let dashboard = start_dashboard(&cluster, &["--writable"]);
    let pages =
        "groups groups/g groups/g/reset?to=last topics topics/t dead-letters delayed clients";
    for path in pages.split(' ') {
        wait_for_text(&dashboard, &format!("/{path}"), "Offline or not responding: broker-b");
    }
    assert!(!get(&dashboard, "/groups/g").2.contains("Keeping up"));
    assert_eq!(get(&dashboard, "/groups/only-there").0, 503);
    for line in ["top --once", "group reset g --to last --dry-run", "group reset g --to last -y"] {
        assert_eq!(json(&namesrv, line)["brokers_away"][0], "broker-b", "{line}");
        assert!(ringmq(&namesrv, line).stderr.contains("broker-b"), "{line}");
    }
    assert!(ringmq(&namesrv, "group pop p --topic t").stderr.contains("broker-b is offline"));
    let status = ringmq(&namesrv, "cluster status").stdout;
    let row = status.lines().find(|row| row.starts_with("broker-b")).unwrap();
    assert!(row.split_whitespace().rev().take(3).eq(["-"; 3]), "{status}");
}

#[test]
fn a_frozen_broker_hides_no_group() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start_two_brokers(dir.path());
    eventually("it is sampled", || cluster.broker().metric("rocketmq_consumer_lag_messages") > 0.0);
    cluster.broker_at(1).freeze();
    for line in ["dlq ls --timeout 500ms", "top --once --timeout 2s"] {
        let output = ringmq(&cluster.namesrv(), line);
        let has_group = output.stdout.lines().any(|row| row.starts_with("g "));
        // On a busy machine the other broker can miss the timeout too.
        let is_reported = output.stderr.contains(if has_group { "broker-b" } else { "broker-a" });
        assert!(output.code == Some(5) || is_reported, "{line}: {output:?}");
    }
}

#[test]
fn doctor_advises_no_retry_for_a_deleted_group() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start_two_brokers(dir.path());
    let run = |line| ringmq(&cluster.namesrv(), line);
    assert!(run("doctor").stdout.contains("dlq retry g --all"));
    assert_eq!(run("group rm g -y").code, Some(0));
    assert!(run("doctor").stdout.contains("dlq rm g --all"));
    assert_eq!(run("dlq rm g --all -y").code, Some(0));
}
