//! What `flush`, `close` and `shutdown` promise about sends, against servers in memory.

#![allow(clippy::unwrap_used, unused_must_use)]

use crate::fake::{FakeCluster, eventually};
use crate::support::{enqueue_all, message, start};
use futures_util::FutureExt as _;
use ringmq::{Client, ErrorKind, Message, Producer, Status};
use ringmq_schema::produce::SendStatus;
use ringmq_test_kit::WAIT_TIMEOUT;
use std::pin::pin;
use std::time::Duration;

async fn start_patient_producer() -> (FakeCluster, Client, Producer) {
    let (fake, client) = start(&["a"], 1).await;
    let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
    (fake, client, producer)
}

fn reject_all(fake: &FakeCluster) {
    fake.with_broker(0, |broker| broker.produce_errors.extend([Status::Denied; 100]));
}

#[tokio::test]
async fn shutdown_reports_messages_that_time_out_while_it_waits() {
    let (fake, client, _) = start_patient_producer().await;
    fake.with_broker(0, |broker| broker.is_frozen = true);
    let producer = client.producer("p").topic("t").timeout(Duration::from_millis(200));
    let producer = producer.build().await.unwrap();
    for _ in 0..1000 {
        producer.enqueue(message()).await.unwrap();
    }
    let error = client.shutdown(WAIT_TIMEOUT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    assert!(error.to_string().contains("1000 messages failed"), "{error}");
}

#[tokio::test]
async fn a_gateway_stops_cleanly_after_failures_whose_senders_have_gone() {
    let (fake, client, _) = start_patient_producer().await;
    let producer = client.producer("gateway").timeout(WAIT_TIMEOUT).build().await.unwrap();
    reject_all(&fake);
    assert!(producer.enqueue(message()).await.unwrap().await.is_err());
    producer.enqueue(message()).await.unwrap();
    producer.flush().await;
    ringmq::gateway::shutdown(&client, WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn shutdown_reports_earlier_failures_of_a_dropped_producer() {
    let (fake, client, producer) = start_patient_producer().await;
    reject_all(&fake);
    producer.enqueue(message()).await.unwrap();
    producer.flush().await;
    drop(producer);
    client.admin().route("t").await.unwrap();
    assert_eq!(client.shutdown(WAIT_TIMEOUT).await.unwrap_err().status(), Some(Status::Denied));
}

#[tokio::test]
async fn a_failure_is_reported_once() {
    let (fake, client, producer) = start_patient_producer().await;
    reject_all(&fake);
    producer.send(message()).await.unwrap_err();
    producer.send_batch([message()]).await.unwrap_err();
    producer.send_oneway(message().group("g")).unwrap();
    let mut deliveries = enqueue_all(&producer, (0..10).map(|_| message())).await;
    for delivery in deliveries.drain(3..) {
        delivery.await.unwrap_err();
    }
    producer.flush().await;
    let error = producer.close(WAIT_TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains(" 3 messages failed"), "{error}");
    client.shutdown(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn every_failed_delivery_that_was_dropped_is_reported() {
    let (fake, _, producer) = start_patient_producer().await;
    reject_all(&fake);
    drop(producer.enqueue(message()).await.unwrap());
    let first = producer.enqueue(message()).await.unwrap();
    let failed = producer.enqueue(message()).await.unwrap();
    producer.flush().await;
    let pending = producer.enqueue(message()).await.unwrap();
    first.await.unwrap_err();
    drop((failed, pending));
    drop(producer.enqueue(message()).await.unwrap());
    let error = producer.close(WAIT_TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains(" 4 messages failed"), "{error}");
}

#[tokio::test]
async fn close_reports_a_message_that_is_not_flushed() {
    let (fake, _, producer) = start_patient_producer().await;
    fake.with_broker(0, |broker| broker.send_status = SendStatus::FlushDiskTimeout);
    producer.enqueue(message()).await.unwrap();
    assert_eq!(producer.close(WAIT_TIMEOUT).await.unwrap_err().kind(), ErrorKind::StoredWeaker);
}

#[tokio::test]
async fn close_reports_a_one_way_message_that_it_cannot_send() {
    let (_fake, _, producer) = start_patient_producer().await;
    producer.send_oneway(Message::new("nowhere", "x")).unwrap();
    producer.close(WAIT_TIMEOUT).await.unwrap_err();
    assert_eq!(producer.in_flight(), (0, 0));
}

#[tokio::test]
async fn an_abandoned_message_that_may_be_stored_has_an_unknown_outcome() {
    let (fake, _, producer) = start_patient_producer().await;
    producer.send(message()).await.unwrap();
    fake.with_broker(0, |broker| broker.is_frozen = true);
    let delivery = producer.enqueue(message()).await.unwrap();
    eventually("it is stored", || fake.stored_count("t") == 2).await;
    let connections = fake.with_broker(0, |broker| broker.connections);
    fake.close_connections();
    fake.wait_until("it is retried", |world| world.brokers[0].connections > connections).await;
    producer.close(Duration::ZERO).await.unwrap_err();
    assert_eq!(delivery.await.unwrap_err().kind(), ErrorKind::Unknown);
}

#[tokio::test]
async fn flush_neither_blocks_later_messages_nor_waits_for_them() {
    let fake = FakeCluster::start(&["a", "b"]).await;
    fake.create_topic("t", 1);
    let producer = fake.client().await.producer("p").timeout(Duration::MAX).fail_fast(true);
    let producer = producer.build().await.unwrap();
    let to = |broker| message().queue(ringmq::Queue::new("t", broker, 0));
    fake.with_broker(1, |broker| broker.stalls_produce = true);
    let earlier = producer.enqueue(to("a")).await.unwrap();
    let mut flush = pin!(producer.flush());
    assert!(flush.as_mut().now_or_never().is_none());
    producer.send_oneway(to("b")).unwrap();
    producer.enqueue(to("b")).await.unwrap();
    tokio::time::timeout(WAIT_TIMEOUT, flush).await.unwrap();
    earlier.now_or_never().unwrap().unwrap();
}

#[tokio::test]
async fn flush_ends_the_linger_time_and_no_message_lingers_until_its_deadline() {
    let (fake, client, _) = start_patient_producer().await;
    let lingering = client.producer("p").linger(100 * WAIT_TIMEOUT);
    lingering.clone().build().await.unwrap().send(message()).await.unwrap();
    let producer = lingering.linger(Duration::MAX).timeout(Duration::MAX).build().await.unwrap();
    producer.enqueue(message()).await.unwrap();
    fake.create_topic("new", 1);
    producer.send_oneway(Message::new("new", "x").group("g")).unwrap();
    tokio::time::timeout(WAIT_TIMEOUT, producer.flush()).await.unwrap();
    assert_eq!((fake.stored_count("t"), fake.stored_count("new")), (2, 1));
    client.shutdown(Duration::MAX).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_way_messages_keep_their_order_while_their_route_is_queried() {
    let (fake, _, producer) = start_patient_producer().await;
    let numbered = |number: u32| Message::new("t", format!("<{number:04}>")).group("g");
    for number in 0..2000 {
        producer.send_oneway(numbered(number)).unwrap();
    }
    assert_eq!(producer.send(numbered(2000)).await.unwrap().offset, 2000);
    let records = fake.with_broker(0, |broker| broker.queues.values().next().unwrap().clone());
    for (number, record) in records.iter().enumerate() {
        assert!(String::from_utf8_lossy(record).contains(&format!("<{number:04}>")), "{number}");
    }
}
