//! With one of two brokers frozen or offline, no tool shows that broker's data as zero or as
//! missing.

use super::dashboard::wait_for_text;
use super::operator_cli::OperatorCli;
use ringmq::{Message, Queue};
use ringmq_test_kit::dashboard::get;
use ringmq_test_kit::{Cluster, eventually};

/// Starts two brokers. The group `g` has a dead letter and an unread message on each.
fn start_two_brokers() -> Cluster {
    let cluster = Cluster::builder().brokers(&["broker-a", "broker-b"]).topic("t", 1).start();
    cluster.run(async |client| {
        let admin = client.admin();
        let group = client.group_access("g");
        admin.create_group("g").await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        for queue in ["broker-a", "broker-b"].map(|broker| Queue::new("t", broker, 0)) {
            let _ = producer.send(Message::new("t", "x").queue(queue.clone())).await.unwrap();
            group.commit(&queue, 0).await.unwrap();
            let failed = admin.pull(&queue, 0, 1).await.unwrap().records.remove(0);
            group.return_message(&failed, None, true, "it failed").await.unwrap();
        }
    });
    eventually("both count", || cluster.cli("dlq ls").json()["groups"][0]["messages"] == 2);
    cluster
}

#[test]
fn every_page_and_listing_names_an_offline_broker() {
    let cluster = start_two_brokers();
    cluster.broker("broker-b").kill();
    let dashboard = OperatorCli::new(cluster.namesrv()).start_dashboard(&["--writable"]);
    let pages =
        "groups groups/g groups/g/reset?to=last topics topics/t dead-letters delayed clients";
    for path in pages.split(' ') {
        wait_for_text(&dashboard, &format!("/{path}"), "Offline or not responding: broker-b");
    }
    assert!(!get(&dashboard, "/groups/g").2.contains("Keeping up"));
    assert_eq!(get(&dashboard, "/groups/only-there").0, 503);
    for line in ["top --once", "group reset g --to last --dry-run", "group reset g --to last -y"] {
        assert_eq!(cluster.cli(line).json()["brokers_away"][0], "broker-b", "{line}");
        assert!(cluster.cli(line).output().stderr.contains("broker-b"), "{line}");
    }
    assert!(cluster.cli("group pop p --topic t").output().stderr.contains("broker-b is offline"));
    let status = cluster.cli("cluster status").output().stdout;
    let row = status.lines().find(|row| row.starts_with("broker-b")).unwrap();
    assert!(row.split_whitespace().rev().take(3).eq(["-"; 3]), "{status}");
}

#[test]
fn a_frozen_broker_hides_no_group() {
    let cluster = start_two_brokers();
    eventually("it is sampled", || {
        cluster.first_broker().metric("rocketmq_consumer_lag_messages") > 0.0
    });
    cluster.broker("broker-b").freeze();
    for line in ["dlq ls --timeout 500ms", "top --once --timeout 2s"] {
        let output = cluster.cli(line).output();
        let has_group = output.stdout.lines().any(|row| row.starts_with("g "));
        // On a busy machine the other broker can miss the timeout too.
        let is_reported = output.stderr.contains(if has_group { "broker-b" } else { "broker-a" });
        assert!(output.code == Some(5) || is_reported, "{line}: {output:?}");
    }
}

#[test]
fn doctor_advises_no_retry_for_a_deleted_group() {
    let cluster = start_two_brokers();
    assert!(cluster.cli("doctor").output().stdout.contains("dlq retry g --all"));
    cluster.cli("group rm g -y").succeeds();
    assert!(cluster.cli("doctor").output().stdout.contains("dlq rm g --all"));
    cluster.cli("dlq rm g --all -y").succeeds();
}
