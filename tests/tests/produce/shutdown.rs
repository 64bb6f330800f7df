//! Closing: shutdown of a client whose listeners send messages.

use ringmq::{ConsumeFrom, Filter, Message};
use ringmq_test_kit::messages::{committed_total, push_from_first, read_topic, send_bodies};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Barrier;

/// A cluster with one message in `requests`, and none in `results`.
fn cluster_with_request() -> Cluster {
    let cluster = Cluster::single().topic("requests", 1).topic("results", 1).start();
    cluster.run(async |client| send_bodies(&client, "requests", ["x"]).await);
    cluster
}

fn assert_committed_with_results(cluster: Cluster, count: usize) {
    cluster.run(async |client| {
        assert_eq!(read_topic(&client, "results").await.values().flatten().count(), count);
        assert_eq!(committed_total(&client, "g").await, 1);
    });
    cluster.shut_down();
}

#[test]
fn a_running_listener_can_send_during_shutdown() {
    let cluster = cluster_with_request();
    cluster.run(async |client| {
        let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
        let barrier = Arc::new(Barrier::new(2));
        let listener_barrier = Arc::clone(&barrier);
        let consumer = push_from_first(&client, "g", "requests");
        let consumer = consumer.listen(move |_| {
            let producer = producer.clone();
            let barrier = Arc::clone(&listener_barrier);
            async move {
                barrier.wait().await;
                barrier.wait().await;
                producer.enqueue(Message::new("results", "x")).await.map(drop)
            }
        });
        let _consumer = consumer.await.unwrap();
        barrier.wait().await;
        tokio::join!(biased; client.shutdown(WAIT_TIMEOUT), barrier.wait()).0.unwrap();
    });
    assert_committed_with_results(cluster, 1);
}

#[test]
fn dropping_a_blocking_client_flushes_and_commits_although_a_listener_holds_a_producer() {
    let cluster = cluster_with_request();
    let client = ringmq::blocking::Client::builder(cluster.namesrv()).drop_timeout(WAIT_TIMEOUT);
    let client = client.connect().unwrap();
    // With unlimited linger, the producer sends only when it is closed.
    let producer = client.producer("p").linger(Duration::MAX).timeout(Duration::MAX);
    let producer = producer.build().unwrap();
    let listener_producer = producer.clone();
    let (called, calls) = std::sync::mpsc::channel();
    let consumer = client.push_consumer("g").subscribe("requests", Filter::all());
    let consumer = consumer.from(ConsumeFrom::First).listen(move |_| {
        called.send(()).unwrap();
        std::thread::sleep(Duration::from_secs(1));
        listener_producer.enqueue(Message::new("results", "x")).map(drop)
    });
    let consumer = consumer.unwrap();
    calls.recv_timeout(WAIT_TIMEOUT).unwrap();
    for _ in 0..100 {
        drop(producer.enqueue(Message::new("results", "x")).unwrap());
    }
    drop((consumer, producer, client));
    assert_committed_with_results(cluster, 101);
}
