//! Modes and batch: the ways to send a message.

use crate::consume::support::with_cluster;
use ringmq::{Compression, ErrorKind, Message};
use ringmq_test_kit::messages::{queue_bounds, read_topic};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_error, sorted, until};
use std::sync::mpsc;
use std::time::Duration;

#[test]
fn a_send_is_awaited_or_has_a_callback_or_is_oneway() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        let producer = client.producer("sender").build().await.unwrap();
        let receipt = producer.send(Message::new("orders", "0")).await.unwrap();
        assert_eq!(receipt.offset, 0);
        let (called, calls) = mpsc::channel();
        let callback = move |number: u64, offset: u64| called.send((number, offset)).unwrap();
        for number in 1..100 {
            let message = Message::new("orders", number.to_string());
            let delivery = producer.enqueue(message).await.unwrap();
            let callback = callback.clone();
            tokio::spawn(async move { callback(number, delivery.await.unwrap().offset) });
        }
        producer.flush().await;
        drop(callback);
        let calls = sorted(calls.iter());
        assert!(calls.into_iter().eq((1..100).map(|number| (number, number))));
        producer.send_oneway(Message::new("orders", "100")).unwrap();
        until("it is stored", async || {
            queue_bounds(client, "orders").await.values().next().unwrap().1 >= 101
        })
        .await;
        let records = &read_topic(client, "orders").await[&0];
        let bodies = records.iter().map(|record| record.body().to_vec());
        assert!(bodies.eq((0..=100).map(|number: u64| number.to_string().into_bytes())));
    });
}

#[test]
fn a_batch_has_one_topic_and_at_most_four_mebibytes() {
    let flags = ["--segment-bytes=32 MiB", "--unit-bytes=1 MiB"];
    let builder = Cluster::single().broker_flags(&flags).topic("orders", 4).topic("others", 4);
    with_cluster(builder, async |_, client| {
        let producer = client.producer("sender").compression(Compression::None);
        let producer = producer.build().await.unwrap();
        let large_messages =
            |count: usize| (0..count).map(|n| Message::new("orders", vec![n as u8; 1 << 20]));
        let receipts = producer.send_batch(large_messages(4)).await.unwrap();
        assert!(receipts.iter().all(|receipt| receipt.queue == receipts[0].queue));
        let offsets: Vec<u64> = receipts.iter().map(|receipt| receipt.offset).collect();
        assert_eq!(offsets, [0, 1, 2, 3]);
        let mixed = large_messages(1).chain([Message::new("others", "x")]);
        for (messages, reason) in
            [(large_messages(5).collect(), "at most 4259840"), (mixed.collect(), "same topic")]
        {
            let messages: Vec<Message> = messages;
            assert_error(producer.send_batch(messages).await, ErrorKind::Invalid, reason);
        }
        let stored = read_topic(client, "orders").await;
        assert_eq!(stored.values().map(Vec::len).sum::<usize>(), 4, "all or none");
    });
}

#[test]
fn no_setting_makes_a_batch_larger_than_brokers_accept() {
    let builder = Cluster::builder()
        .broker("broker-a")
        .broker_flags(&["--segment-bytes=16 MiB"])
        .topic("t", 1);
    with_cluster(builder, async |_, client| {
        let builder = client.producer("p").topic("t").timeout(WAIT_TIMEOUT).batch_bytes(usize::MAX);
        let builder = builder.linger(Duration::from_millis(500)).compression(Compression::None);
        let producer = builder.build().await.unwrap();
        let send = || producer.send(Message::new("t", vec![0; 2_000_000]));
        let _receipts = tokio::try_join!(send(), send(), send()).unwrap();
    });
}
