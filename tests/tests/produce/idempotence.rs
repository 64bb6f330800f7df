//! `docs/internals/guarantees.md`, "idempotence": what is sent again is stored once, over `kill -9` too.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{ErrorKind, Message, TopicSpec};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, read_topic, wait_for_topic};
use ringmq_tests::wait::eventually;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// promise: ack-is-durable
#[test]
fn an_idempotent_producer_leaves_no_duplicates_over_kills() {
    let kills = ringmq_tests::rounds("RINGMQ_IDEMPOTENT_KILLS", 8, 100);
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["broker-a"], &[]).keeping_ports();
    let runtime = Runtime::new();
    let client = runtime.block_on(async {
        let client = site.client().await;
        client.admin().create_topic(TopicSpec::new("orders").queues(4)).await.unwrap();
        wait_for_topic(&client, "orders").await;
        client
    });
    let producer = client.producer("shop").idempotent(true).timeout(PATIENCE);
    let producer = runtime.block_on(producer.build()).unwrap();
    let (sent, is_over) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let tasks: Vec<_> = (0..32_u64)
        .map(|task| {
            let (producer, sent, is_over) =
                (producer.clone(), Arc::clone(&sent), Arc::clone(&is_over));
            runtime.spawn(async move {
                let mut number = task << 32;
                while !is_over.load(Ordering::Relaxed) {
                    let mut message = Message::new("orders", number.to_string());
                    if task % 4 == 0 {
                        message = message.group(task.to_string());
                    }
                    let _stored = producer.send(message).await.unwrap();
                    sent.fetch_add(1, Ordering::Relaxed);
                    number += 1;
                }
                task << 32..number
            })
        })
        .collect();
    for kill in 0..kills {
        let until = sent.load(Ordering::Relaxed) + 100 + kill * 37 % 500;
        eventually("messages are stored", || sent.load(Ordering::Relaxed) >= until);
        site = site.kill_and_restart();
    }
    is_over.store(true, Ordering::Relaxed);
    let repeated = site.broker().metric("ringmq_repeated_batches_total");
    runtime.block_on(async {
        let mut expected = BTreeSet::new();
        for task in tasks {
            expected.extend(task.await.unwrap());
        }
        let (mut found, mut count) = (BTreeSet::new(), 0);
        for record in read_topic(&client, "orders").await.into_values().flatten() {
            found.insert(std::str::from_utf8(record.body()).unwrap().parse::<u64>().unwrap());
            count += 1;
        }
        assert_eq!((found.len(), count), (expected.len(), expected.len()), "none lost, none twice");
        assert!(found == expected);
        client.shutdown(PATIENCE).await.unwrap();
    });
    ringmq_tests::say(format_args!(
        "idempotence: {kills} kills, {} messages stored once each; {repeated} batches came again since the last kill",
        sent.load(Ordering::Relaxed)
    ));
    site.end();
}

#[test]
fn what_became_of_an_idempotent_send_may_stay_unknown() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["broker-a", "broker-b"], &[]);
    let runtime = Runtime::new();
    runtime.block_on(async {
        let client = site.client().await;
        client.admin().create_topic(TopicSpec::new("orders").queues(2)).await.unwrap();
        wait_for_topic(&client, "orders").await;
        let producer = client.producer("shop").idempotent(true).timeout(Duration::from_secs(2));
        let producer = producer.build().await.unwrap();
        let queues = producer.queues("orders").await.unwrap();
        for queue in &queues {
            let message = Message::new("orders", "first").queue(queue.clone());
            let _stored = producer.send(message).await.unwrap();
        }
        // The broker takes these and does not answer before it dies.
        let frozen = site.take(0);
        frozen.freeze();
        let queue = queues.iter().find(|queue| &*queue.broker == "broker-a").unwrap();
        let message = Message::new("orders", "lost").queue(queue.clone());
        let error = producer.send(message).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
        frozen.kill();
        // New messages go to the other one.
        for _ in 0..20 {
            let receipt = producer.send(Message::new("orders", "next")).await.unwrap();
            assert_eq!(receipt.broker(), "broker-b");
        }
        client.shutdown(PATIENCE).await.unwrap();
    });
}
