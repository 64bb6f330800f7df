//! Which broker gets a message while one is slow, unresponsive or offline, against servers in
//! memory.

#![allow(clippy::unwrap_used, unused_must_use)]

use crate::fake::eventually;
use crate::support::{message, start, start_with_producer};
use ringmq::{Message, Producer, Queue};
use ringmq_schema::record::RecordHeader;
use ringmq_schema::zerocopy::FromBytes as _;
use std::time::Duration;

/// Timeout of sends that are expected to succeed.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn broker_of_next_send(producer: &Producer) -> String {
    producer.send(message()).await.unwrap().broker().to_owned()
}

#[tokio::test]
async fn slow_brokers_are_avoided_only_if_the_producer_asks_for_that() {
    let (fake, client) = start(&["a", "b"], 1).await;
    for (avoid, expected) in [(false, ["a", "a", "b", "b"]), (true, ["b"; 4])] {
        let producer = client.producer("p").timeout(TIMEOUT).avoid_slow_brokers(avoid);
        let producer = producer.build().await.unwrap();
        // A broker is avoided for 5 s after this.
        fake.with_broker(0, |broker| broker.latency = Duration::from_secs(2));
        while broker_of_next_send(&producer).await != "a" {}
        fake.with_broker(0, |broker| broker.latency = Duration::ZERO);
        let mut brokers = Vec::new();
        for _ in expected {
            brokers.push(broker_of_next_send(&producer).await);
        }
        // A retry or a slow connection shifts the round robin.
        brokers.sort();
        assert_eq!(brokers, expected, "avoid_slow_brokers: {avoid}");
    }
}

#[tokio::test]
async fn messages_for_a_silent_broker_do_not_hold_up_the_others() {
    let (fake, client) = start(&["a", "b"], 1).await;
    let build = |name| client.producer(name).max_in_flight(100).timeout(TIMEOUT);
    let producer = build("p").build().await.unwrap();
    let failing = build("f").fail_fast(true).build().await.unwrap();
    fake.with_broker(0, |broker| (broker.alive, broker.is_frozen) = (false, true));
    while producer.queues("t").await.unwrap().len() > 1 {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let stuck = || message().queue(Queue::new("t", "a", 0));
    // Send twice as many messages as the in-flight window holds.
    let sending: Vec<_> = (0..200)
        .map(|_| {
            let producer = producer.clone();
            tokio::spawn(async move { producer.send(stuck()).await.map(drop) })
        })
        .collect();
    eventually("half of the window waits", || producer.in_flight().0 >= 50).await;
    for _ in 0..100 {
        assert_eq!(broker_of_next_send(&producer).await, "b");
    }
    assert_eq!(producer.in_flight().0, 50);
    for _ in 0..50 {
        drop(failing.enqueue(stuck()).await.unwrap());
    }
    let error = failing.send(stuck()).await.unwrap_err();
    assert_eq!(error.kind(), ringmq::ErrorKind::WindowFull, "{error}");
    assert!(error.to_string().contains("half of the window waits for broker a"), "{error}");
    assert_eq!(broker_of_next_send(&failing).await, "b");
    fake.with_broker(0, |broker| (broker.alive, broker.is_frozen) = (true, false));
    for sent in sending {
        sent.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_message_that_is_sent_again_elsewhere_keeps_its_id() {
    let (fake, client) = start(&["a", "b"], 1).await;
    let producer = client.producer("p").timeout(TIMEOUT).build().await.unwrap();
    // Afterwards both brokers are connected, and broker a is next in the round robin.
    for broker in ["a", "b"] {
        while broker_of_next_send(&producer).await != broker {}
    }
    // Broker a stores the message, but does not acknowledge it.
    fake.with_broker(0, |broker| broker.is_frozen = true);
    let receipt = producer.send(Message::new("t", "again")).await.unwrap();
    assert_eq!(receipt.broker(), "b");
    let last_id = |broker: usize| {
        fake.with_broker(broker, |broker| {
            let record = broker.queues.values().flatten().last().unwrap();
            RecordHeader::read_from_prefix(record).unwrap().0.message_id
        })
    };
    assert_eq!(last_id(0), last_id(1), "both copies have the same id");
}

#[tokio::test]
async fn a_message_that_may_be_stored_is_sent_again_to_its_own_queue() {
    let (fake, client) = start(&["a", "b"], 2).await;
    let producer = client.producer("p").timeout(TIMEOUT).build().await.unwrap();
    for broker in ["a", "b"] {
        while broker_of_next_send(&producer).await != broker {}
    }
    let before = fake.stored_count("t");
    fake.with_broker(0, |broker| broker.latency = TIMEOUT);
    let delivery = producer.enqueue(message()).await.unwrap();
    eventually("a stores it", || fake.stored_count("t") > before).await;
    fake.with_broker(0, |broker| broker.latency = Duration::ZERO);
    fake.close_connections();
    let receipt = delivery.await.unwrap();
    assert_eq!(receipt.broker(), "a");
    // These servers do not deduplicate.
    let copies: Vec<_> = fake.with_broker(0, |broker| {
        let headers = broker
            .queues
            .values()
            .flatten()
            .map(|it| RecordHeader::read_from_prefix(it).unwrap().0);
        let copies = headers.filter(|it| it.message_id == receipt.message_id.0);
        copies
            .map(|it| (it.queue.get(), it.producer_id.get(), it.producer_sequence.get()))
            .collect()
    });
    assert!(matches!(copies[..], [first, second] if first == second && first.1 != 0), "{copies:?}");
}

#[tokio::test]
async fn the_application_may_choose_the_queue() {
    let (_fake, producer) = start_with_producer(&["a", "b"], 3).await;
    let queues = producer.queues("t").await.unwrap();
    assert_eq!(queues.len(), 6);
    for order in 0..60 {
        let chosen = &queues[order % 5];
        let message = Message::new("t", order.to_string()).queue(chosen.clone());
        let receipt = producer.send(message).await.unwrap();
        assert_eq!((&*receipt.queue, receipt.offset), (chosen, order as u64 / 5));
    }
}
