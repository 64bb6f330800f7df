//! Compacted topic: it keeps the latest message of each key.

use crate::consume::support::with_cluster;
use ringmq::{Client, ErrorKind, Message, Producer, TopicSpec};
use ringmq_test_kit::messages::{body_text, create_topic, read_topic, send_all};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_error, eventually, until_ok};
use std::collections::BTreeMap;

const KEYS: usize = 400;

/// Reads the latest value of each key, and checks that each key is in only one queue.
async fn read_latest_values(client: &Client, topic: &str) -> BTreeMap<String, String> {
    let mut table = BTreeMap::new();
    let mut queue_by_key = BTreeMap::new();
    for record in read_topic(client, topic).await.into_values().flatten() {
        let key = record.keys()[0].to_owned();
        let queue = record.queue().clone();
        let first_queue = queue_by_key.entry(key.clone()).or_insert_with(|| queue.clone());
        assert_eq!(*first_queue, queue, "{key}");
        let value = body_text(&record);
        if value.is_empty() {
            table.remove(&key)
        } else {
            table.insert(key, value)
        };
    }
    table
}

/// Waits until the latest values equal `written`. Compaction may meanwhile move messages past the
/// end offset of a read.
async fn wait_for_values(client: &Client, written: &BTreeMap<String, String>) {
    until_ok("the last values are read", async || {
        let found = read_latest_values(client, "prices").await;
        if found == *written {
            return Ok(());
        }
        let missing: Vec<_> = written.iter().filter(|(key, _)| !found.contains_key(*key)).collect();
        Err(format!("{} keys: {missing:?}", found.len()))
    })
    .await;
}

/// Sends about this many MiB that expire after a second.
async fn send_expiring_filler(producer: &Producer, mib: usize) {
    send_all(producer, (0..mib * 270).map(|n| Message::new("filler", vec![n as u8; 4000]))).await;
}

#[test]
fn every_key_survives_segment_deletion_and_a_broker_kill() {
    let flags = ["--retention=1s", "--snapshot-bytes=1 MiB", "--snapshot-pause=0s"];
    let cluster = Cluster::single().broker_flags(&flags).start();
    cluster.run(async |client| {
        let topic = TopicSpec::new("prices").queues(4).latest_per_key();
        client.admin().create_topic(topic).await.unwrap();
        create_topic(&client, "filler", 4).await;
        assert!(client.admin().describe_topic("prices").await.unwrap()[0].latest_per_key);
    });
    let mut written = BTreeMap::new();
    for round in 0..3 {
        let renewed = cluster.first_broker().metric("ringmq_latest_renewed_total");
        cluster.run(async |client| {
            let producer = client.producer("shop").build().await.unwrap();
            // The first round writes all keys, later rounds a tenth.
            let keys = (0..KEYS).filter(|key| round == 0 || key % 10 == round);
            let value = |key: usize| match (round, key % 20) {
                (1, 1) => String::new(),
                _ => format!("{key} costs {round}"),
            };
            for key in keys.clone() {
                let name = format!("key-{key}");
                let value = value(key);
                match value.is_empty() {
                    true => written.remove(&name),
                    false => written.insert(name, value),
                };
            }
            let message =
                |key: usize| Message::new("prices", value(key)).key(format!("key-{key}")).key("x");
            send_all(&producer, keys.map(message)).await;
            send_expiring_filler(&producer, 6).await;
            wait_for_values(&client, &written).await;
        });
        // Segments are deleted only after a later snapshot, which needs the log to grow.
        let has_compacted = || {
            cluster.run(async |client| {
                send_expiring_filler(&client.producer("more").build().await.unwrap(), 2).await;
            });
            let retired = cluster.first_broker().metric("ringmq_segments_retired_total");
            retired > 0.0 && cluster.first_broker().metric("ringmq_latest_renewed_total") > renewed
        };
        eventually("segments go, and their keys stay", has_compacted);
        cluster.first_broker().kill_and_restart();
        cluster.run(async |client| wait_for_values(&client, &written).await);
    }
    cluster.shut_down();
}

#[test]
fn a_message_without_a_key_is_rejected() {
    with_cluster(Cluster::single(), async |_, client| {
        client.admin().create_topic(TopicSpec::new("prices").latest_per_key()).await.unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        assert_error(
            producer.send(Message::new("prices", "5")).await,
            ErrorKind::Invalid,
            "has no key",
        );
        let _ = producer.send(Message::new("prices", "5").key("tea")).await.unwrap();
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
}
