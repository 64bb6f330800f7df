//! Idempotence: a retried send is stored once, across `kill -9`
//! too.

use ringmq::{ErrorKind, Message};
use ringmq_test_kit::messages::{body_number, read_topic};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_error_kind, eventually, eventually_ok};
use ringmq_test_support::extent::scaled;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// promise: ack-is-durable
#[test]
fn a_default_producer_leaves_no_duplicates_across_kills() {
    let kills = scaled(8);
    let cluster = Cluster::builder().broker("broker-a").topic("orders", 4).start();
    let (client, runtime) = (cluster.client(), cluster.runtime());
    let producer = client.producer("shop").timeout(WAIT_TIMEOUT);
    let producer = runtime.block_on(producer.build()).unwrap();
    let sent = Arc::new(AtomicU64::new(0));
    let should_stop = Arc::new(AtomicBool::new(false));
    let tasks: Vec<_> = (0..32_u64)
        .map(|task| {
            let producer = producer.clone();
            let sent = Arc::clone(&sent);
            let should_stop = Arc::clone(&should_stop);
            runtime.spawn(async move {
                let mut number = task << 32;
                while !should_stop.load(Ordering::Relaxed) {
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
        let target_count = sent.load(Ordering::Relaxed) + 100 + kill * 37 % 500;
        eventually("messages are stored", || sent.load(Ordering::Relaxed) >= target_count);
        cluster.first_broker().kill_and_restart();
    }
    should_stop.store(true, Ordering::Relaxed);
    let duplicate_batches = cluster.first_broker().metric("ringmq_repeated_batches_total");
    runtime.block_on(async {
        let mut expected = BTreeSet::new();
        for task in tasks {
            expected.extend(task.await.unwrap());
        }
        let mut found = BTreeSet::new();
        let mut count = 0;
        for record in read_topic(client, "orders").await.into_values().flatten() {
            found.insert(body_number(&record));
            count += 1;
        }
        assert_eq!((found.len(), count), (expected.len(), expected.len()), "none lost, none twice");
        assert!(found == expected);
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    ringmq_tests::print_uncaptured(format_args!(
        "idempotence: {kills} kills, {} messages stored once each; {duplicate_batches} batches came again since the last kill",
        sent.load(Ordering::Relaxed)
    ));
    cluster.shut_down();
}

#[test]
fn the_outcome_of_an_idempotent_send_may_stay_unknown() {
    let cluster = Cluster::builder().brokers(&["broker-a", "broker-b"]).topic("orders", 2).start();
    cluster.with_client(async |client| {
        let producer = client.producer("shop").idempotent(true).timeout(Duration::from_secs(2));
        let producer = producer.build().await.unwrap();
        let queues = producer.queues("orders").await.unwrap();
        for queue in &queues {
            let message = Message::new("orders", "first").queue(queue.clone());
            let _stored = producer.send(message).await.unwrap();
        }
        // The request reaches the frozen broker, which is killed before it responds.
        let frozen = cluster.broker("broker-a");
        frozen.freeze();
        let queue = queues.iter().find(|queue| &*queue.broker == "broker-a").unwrap();
        let message = Message::new("orders", "lost").queue(queue.clone());
        assert_error_kind(producer.send(message).await, ErrorKind::Unknown);
        frozen.kill();
        // New messages go to the other broker.
        for _ in 0..20 {
            let receipt = producer.send(Message::new("orders", "next")).await.unwrap();
            assert_eq!(receipt.broker(), "broker-b");
        }
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_send_that_has_timed_out_is_not_stored_after_later_ones() {
    let cluster = Cluster::builder().broker("a").proxies().topic("orders", 1).start();
    let (broker, proxy) = (cluster.broker("a"), cluster.broker("a").proxy());
    let producer = cluster.block_on(cluster.client().producer("shop").build()).unwrap();
    let next = AtomicU64::new(0);
    let send = || {
        let number = next.fetch_add(1, Ordering::Relaxed);
        let message = Message::new("orders", number.to_string()).group("ada");
        cluster.block_on(producer.send(message)).map(|_| number).map_err(|it| it.to_string())
    };
    let first = eventually_ok("a message is stored", send);

    // The request stays in its connection, and no other connection can take a retry.
    proxy.link().hold_open_connections(true);
    proxy.stall();
    assert!(send().unwrap_err().contains("may be stored"));
    proxy.heal();
    let later = eventually_ok("a new connection is used", send);
    let rejected = || broker.metric("ringmq_produces_refused_total");
    let before = rejected();
    proxy.link().hold_open_connections(false);
    eventually("the broker rejects the late request", || rejected() > before);

    let stored = cluster.run(async |client| read_topic(&client, "orders").await);
    let numbers = Vec::from_iter(stored.values().flatten().map(body_number));
    assert!(numbers.is_sorted() && numbers.last() == Some(&later), "{numbers:?}");
    assert!(!numbers.contains(&(first + 1)), "{numbers:?}");
}
