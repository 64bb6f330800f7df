//! Sending faster than a broker acknowledges, against servers in memory.

#![allow(clippy::unwrap_used, unused_must_use)]

use crate::fake::FakeCluster;
use futures_util::future::join_all;
use ringmq::{Compression, Message, Producer, Queue};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Each message is a batch of its own.
const BODY_BYTES: usize = 125_000;

/// Brokers that read 10 Mbit/s each, and a producer with the default limits.
async fn slow_brokers(names: &[&str]) -> (FakeCluster, Producer) {
    let fake = FakeCluster::start(names).await;
    fake.create_topic("t", 1);
    fake.lock().brokers.iter_mut().for_each(|broker| broker.latency = Duration::from_millis(100));
    let producer = fake.client().await.producer("p").compression(Compression::None);
    (fake, producer.build().await.unwrap())
}

fn message() -> Message {
    Message::new("t", vec![0; BODY_BYTES])
}

#[tokio::test]
async fn a_send_loop_is_slowed_down_and_nothing_fails() {
    let send_loop = async |message: Message| {
        let (fake, producer) = slow_brokers(&["a"]).await;
        for _ in 0..60 {
            producer.enqueue(message.clone()).await.unwrap();
            assert!(producer.in_flight().0 < 30, "more than 3 s of messages are buffered");
        }
        producer.close(TIMEOUT).await.unwrap();
        assert_eq!(fake.stored_count("t"), 60);
    };
    tokio::join!(send_loop(message()), send_loop(message().group("g")));
}

#[tokio::test]
async fn concurrent_sends_are_slowed_down_too() {
    let (fake, producer) = slow_brokers(&["a"]).await;
    let send = async |_| {
        producer.send(message()).await.unwrap();
        assert!(producer.in_flight().0 < 30, "more than 3 s of messages are buffered");
    };
    join_all((0..60).map(send)).await;
    assert_eq!(fake.stored_count("t"), 60);
}

#[tokio::test]
async fn sends_neither_time_out_nor_are_repeated_behind_others_that_succeed() {
    let burst = async |message: Message, count: usize| {
        let (fake, producer) = slow_brokers(&["a", "b"]).await;
        for sent in join_all((0..count).map(|_| producer.send(message.clone()))).await {
            sent.unwrap();
        }
        assert_eq!(fake.stored_count("t"), count);
    };
    tokio::join!(burst(message(), 100), burst(message().group("g"), 50));
}

#[tokio::test]
async fn a_backlog_for_a_dead_broker_times_out_while_another_broker_responds() {
    let (fake, producer) = slow_brokers(&["a", "b"]).await;
    let to = |broker| message().queue(Queue::new("t", broker, 0));
    producer.send(to("a")).await.unwrap();
    fake.with_broker(0, |broker| broker.is_frozen = true);
    // If the sends timed out one after the other, they would take 300 s.
    let backlog = join_all((0..100).map(|_| producer.send(to("a"))));
    let others = async {
        loop {
            producer.send(to("b")).await.unwrap();
        }
    };
    tokio::select! {
        sent = tokio::time::timeout(TIMEOUT, backlog) => assert!(sent.unwrap().iter().all(Result::is_err)),
        () = others => {}
    }
}

#[tokio::test]
async fn the_whole_window_buffers_messages_during_an_outage() {
    let fake = FakeCluster::start(&["a"]).await;
    fake.create_topic("t", 1);
    let producer = fake.client().await.producer("p").compression(Compression::None);
    let producer = producer.timeout(TIMEOUT).build().await.unwrap();
    // First without a connection, and then with one.
    for _ in 0..2 {
        fake.with_broker(0, |broker| broker.is_frozen = true);
        for _ in 0..200 {
            producer.enqueue(message()).await.unwrap();
        }
        assert_eq!(producer.in_flight().0, 200);
        fake.with_broker(0, |broker| broker.is_frozen = false);
        producer.flush().await;
    }
    producer.close(TIMEOUT).await.unwrap();
}
