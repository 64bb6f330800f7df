//! `docs/internals/guarantees.md`, "compacted topic": it keeps the latest message of each key.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ErrorKind, Message, Producer, TopicSpec};
use ringmq_tests::site::{Site, read_topic, send_all};
use ringmq_tests::wait::{eventually, until_ok};
use std::collections::BTreeMap;
use std::time::Duration;

const KEYS: usize = 400;

/// Reads the topic from its first offsets on, and checks that each key is in one queue.
async fn table(client: &Client, topic: &str) -> BTreeMap<String, String> {
    let (mut table, mut places) = (BTreeMap::new(), BTreeMap::new());
    for record in read_topic(client, topic).await.into_values().flatten() {
        let key = record.keys()[0].to_owned();
        let queue = record.queue().clone();
        assert_eq!(*places.entry(key.clone()).or_insert_with(|| queue.clone()), queue, "{key}");
        let value = String::from_utf8(record.body().to_vec()).unwrap();
        if value.is_empty() {
            table.remove(&key)
        } else {
            table.insert(key, value)
        };
    }
    table
}

/// Waits until the table is as it was written. Meanwhile messages may move behind the end up to which
/// it is read.
async fn check(client: &Client, written: &BTreeMap<String, String>) {
    until_ok("the last values are read", async || {
        let found = table(client, "prices").await;
        if found == *written {
            return Ok(());
        }
        let missing: Vec<_> = written.iter().filter(|(key, _)| !found.contains_key(*key)).collect();
        Err(format!("{} keys: {missing:?}", found.len()))
    })
    .await;
}

/// Sends about this many MiB that expire after a second.
async fn fill(producer: &Producer, mib: usize) {
    send_all(producer, (0..mib * 270).map(|n| Message::new("filler", vec![n as u8; 4000]))).await;
}

#[test]
fn every_key_is_there_when_its_segment_is_gone_and_the_broker_was_killed() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--retention=1s", "--snapshot-bytes=1 MiB", "--snapshot-pause=0s"];
    let mut site = Site::new(folder.path(), &flags);
    site.run(async |client| {
        let topic = TopicSpec::new("prices").queues(4).latest_per_key();
        client.admin().create_topic(topic).await.unwrap();
        client.admin().create_topic(TopicSpec::new("filler").queues(4)).await.unwrap();
        assert!(client.admin().describe_topic("prices").await.unwrap()[0].latest_per_key);
    });
    let mut written = BTreeMap::new();
    for round in 0..3 {
        let renewed = site.broker().metric("ringmq_latest_renewed_total");
        site.run(async |client| {
            let producer = client.producer("shop").build().await.unwrap();
            // All keys at first, and later a few.
            let keys = (0..KEYS).filter(|key| round == 0 || key % 10 == round);
            let value = |key: usize| match (round, key % 20) {
                (1, 1) => String::new(),
                _ => format!("{key} costs {round}"),
            };
            for key in keys.clone() {
                let (name, value) = (format!("key-{key}"), value(key));
                match value.is_empty() {
                    true => written.remove(&name),
                    false => written.insert(name, value),
                };
            }
            let message =
                |key: usize| Message::new("prices", value(key)).key(format!("key-{key}")).key("x");
            send_all(&producer, keys.map(message)).await;
            fill(&producer, 6).await;
            check(&client, &written).await;
        });
        // Segments go once a later snapshot is there, which the log has to grow for.
        let has_moved = || {
            site.run(async |client| {
                fill(&client.producer("more").build().await.unwrap(), 2).await;
            });
            let retired = site.broker().metric("ringmq_segments_retired_total");
            retired > 0.0 && site.broker().metric("ringmq_latest_renewed_total") > renewed
        };
        eventually("segments go, and their keys stay", has_moved);
        site = site.kill_and_restart();
        site.run(async |client| check(&client, &written).await);
    }
    site.end();
}

#[test]
fn a_message_without_a_key_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("prices").latest_per_key()).await.unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        let refused = producer.send(Message::new("prices", "5")).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Invalid);
        assert!(refused.to_string().contains("has no key"), "{refused}");
        let _ = producer.send(Message::new("prices", "5").key("tea")).await.unwrap();
        producer.close(Duration::from_secs(10)).await.unwrap();
    });
    site.end();
}
