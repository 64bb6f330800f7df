//! What the tests share: a fake cluster with the topic `t`, and ways to send to it.

#![allow(clippy::unwrap_used)]

use crate::fake::FakeCluster;
use ringmq::{Client, Delivery, Message, Producer, SendReceipt};

/// Brokers with these names, each with this number of queues of `t`, and a client.
pub(crate) async fn start(brokers: &[&str], queues: u32) -> (FakeCluster, Client) {
    let fake = FakeCluster::start(brokers).await;
    fake.create_topic("t", queues);
    let client = fake.client().await;
    (fake, client)
}

/// Like [`start`], with a producer that has the default settings.
pub(crate) async fn start_with_producer(brokers: &[&str], queues: u32) -> (FakeCluster, Producer) {
    let (fake, client) = start(brokers, queues).await;
    (fake, client.producer("p").build().await.unwrap())
}

pub(crate) fn message() -> Message {
    Message::new("t", "x")
}

pub(crate) async fn enqueue_all(
    producer: &Producer,
    messages: impl IntoIterator<Item = Message>,
) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    for message in messages {
        deliveries.push(producer.enqueue(message).await.unwrap());
    }
    deliveries
}

/// Waits for these deliveries, each of which must succeed.
pub(crate) async fn wait_for_receipts(deliveries: Vec<Delivery>) -> Vec<SendReceipt> {
    let mut receipts = Vec::new();
    for delivery in deliveries {
        receipts.push(delivery.await.unwrap());
    }
    receipts
}
