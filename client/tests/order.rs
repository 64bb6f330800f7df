//! What a failed send does to the later messages of its message group, against servers in memory.

#![allow(clippy::unwrap_used, unused_must_use)]

use crate::fake::FakeCluster;
use crate::support::{enqueue_all, message, start};
use ringmq::{Delivery, ErrorKind, Message, Producer, Status};
use ringmq_schema::produce::SendStatus;
use ringmq_test_kit::WAIT_TIMEOUT;
use std::time::Duration;

fn of(group: &str) -> Message {
    message().group(group)
}

/// One queue, and a producer that sends each message as a batch of its own.
async fn start_producer() -> (FakeCluster, Producer) {
    let (fake, client) = start(&["a"], 1).await;
    (
        fake,
        client.producer("p").topic("t").timeout(WAIT_TIMEOUT).batch_bytes(1).build().await.unwrap(),
    )
}

/// Enqueues a message of each of these message groups, of which the broker rejects the first.
async fn enqueue_after_failure<const N: usize>(
    fake: &FakeCluster,
    producer: &Producer,
    groups: [&str; N],
) -> [Delivery; N] {
    // The messages wait for the connection.
    fake.with_broker(0, |broker| {
        broker.is_frozen = true;
        broker.produce_errors.push_back(Status::Denied);
    });
    let deliveries = enqueue_all(producer, groups.map(of)).await;
    fake.with_broker(0, |broker| broker.is_frozen = false);
    producer.flush().await;
    deliveries.try_into().ok().unwrap()
}

async fn assert_stopped(producer: &Producer, group: &str) {
    assert_eq!(producer.send(of(group)).await.unwrap_err().kind(), ErrorKind::EarlierSendFailed);
}

#[tokio::test]
async fn a_message_group_stops_until_its_first_failure_is_seen() {
    let (fake, producer) = start_producer().await;
    let [first, other, second] =
        enqueue_after_failure(&fake, &producer, ["ada", "ben", "ada"]).await;
    assert_eq!(other.await.unwrap().offset, 0);
    assert_eq!(second.await.unwrap_err().kind(), ErrorKind::EarlierSendFailed);
    for _ in 0..2 {
        assert_stopped(&producer, "ada").await;
    }
    assert_eq!(
        producer.send_batch([of("ada")]).await.unwrap_err().kind(),
        ErrorKind::EarlierSendFailed
    );
    assert_eq!(producer.send(of("ben")).await.unwrap().offset, 1);
    assert_eq!(first.await.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(producer.send(of("ada")).await.unwrap().offset, 2);
    producer.close(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn the_next_send_reports_the_failure_of_a_dropped_delivery() {
    let (fake, producer) = start_producer().await;
    drop(enqueue_after_failure(&fake, &producer, ["ada", "ada"]).await);
    assert_stopped(&producer, "ada").await;
    assert_eq!(producer.send(of("ada")).await.unwrap().offset, 0);
    let error = producer.close(WAIT_TIMEOUT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied);
    assert!(error.to_string().contains("2 messages failed"), "{error}");
}

#[tokio::test]
async fn deliveries_that_are_dropped_at_an_error_can_be_sent_again() {
    let (fake, producer) = start_producer().await;
    let [first, second] = enqueue_after_failure(&fake, &producer, ["ada", "ada"]).await;
    assert_stopped(&producer, "ada").await;
    drop((first, second));
    assert_eq!(producer.send(of("ada")).await.unwrap().offset, 0);
}

#[tokio::test]
async fn nothing_is_stored_after_a_message_that_has_timed_out() {
    let (fake, client) = start(&["a"], 1).await;
    let producer = client.producer("p").topic("t").build().await.unwrap();
    producer.send(of("ada")).await.unwrap();
    fake.with_broker(0, |broker| broker.stalls_produce = true);
    let first = producer.enqueue(of("ada")).await.unwrap();
    let mut later = Vec::new();
    while let Ok(delivery) = producer.enqueue(of("ada")).await {
        later.push(delivery);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    fake.with_broker(0, |broker| broker.stalls_produce = false);
    for delivery in later {
        assert_eq!(delivery.await.unwrap_err().kind(), ErrorKind::EarlierSendFailed);
    }
    assert_eq!(first.await.unwrap_err().kind(), ErrorKind::Unknown);
    producer.send(of("ada")).await.unwrap();
    let flags = fake.with_broker(0, |broker| broker.produce_ends_earlier.clone());
    assert!(flags.iter().all(|it| *it), "each batch has a late copy of the one before rejected");
}

#[tokio::test]
async fn an_under_replicated_message_stops_its_message_group() {
    let (fake, producer) = start_producer().await;
    fake.with_broker(0, |broker| broker.send_status = SendStatus::FlushSlaveTimeout);
    let first = producer.enqueue(of("ada")).await.unwrap();
    producer.flush().await;
    assert_stopped(&producer, "ada").await;
    assert_eq!(first.await.unwrap_err().kind(), ErrorKind::StoredWeaker);
}

#[tokio::test]
async fn a_batch_that_was_rejected_until_it_was_too_old_gets_a_new_sequence_number() {
    let (fake, producer) = start_producer().await;
    fake.with_broker(0, |broker| {
        broker.produce_errors.extend([Status::Busy, Status::OutOfSequence])
    });
    producer.send(message()).await.unwrap();
    assert_eq!(fake.stored_count("t"), 1);
}

#[tokio::test]
async fn a_retry_that_is_in_flight_at_the_deadline_keeps_the_rejection_in_its_error() {
    let (fake, client) = start(&["a"], 1).await;
    let producer = client.producer("p").topic("t").build().await.unwrap();
    producer.send(of("ada")).await.unwrap();
    fake.with_broker(0, |broker| {
        broker.produce_errors.push_back(Status::Busy);
        broker.stalls_produce = true;
    });
    let error = producer.send(of("ada")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
    assert!(error.to_string().contains("as the test wants"), "{error}");
}
