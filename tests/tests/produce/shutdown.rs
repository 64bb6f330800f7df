//! `docs/internals/guarantees.md`, "closing": a client whose listeners send.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{ConsumeFrom, Filter, Message, TopicSpec};
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, read_topic};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Barrier;

/// A cluster with one message in `requests`, and none in `results`.
fn site_with_request() -> Site {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]).owning(folder);
    site.run(async |client| {
        for topic in ["requests", "results"] {
            client.admin().create_topic(TopicSpec::new(topic).queues(1)).await.unwrap();
        }
        let producer = client.producer("p").timeout(PATIENCE).build().await.unwrap();
        let _stored = producer.send(Message::new("requests", "x")).await.unwrap();
    });
    site
}

fn assert_committed_with_results(site: Site, count: usize) {
    site.run(async |client| {
        assert_eq!(read_topic(&client, "results").await.values().flatten().count(), count);
        let lag = client.admin().lag("g").await.unwrap();
        assert_eq!(lag.iter().filter_map(|queue| queue.committed).sum::<u64>(), 1);
    });
    site.end();
}

#[test]
fn a_running_listener_can_send_during_shutdown() {
    let site = site_with_request();
    site.run(async |client| {
        let producer = client.producer("p").timeout(PATIENCE).build().await.unwrap();
        let step = Arc::new(Barrier::new(2));
        let listener_step = Arc::clone(&step);
        let consumer = client.push_consumer("g").subscribe("requests", Filter::all());
        let consumer = consumer.from(ConsumeFrom::First).listen(move |_| {
            let producer = producer.clone();
            let step = Arc::clone(&listener_step);
            async move {
                step.wait().await;
                step.wait().await;
                producer.enqueue(Message::new("results", "x")).await.map(drop)
            }
        });
        let _consumer = consumer.await.unwrap();
        step.wait().await;
        tokio::join!(biased; client.shutdown(PATIENCE), step.wait()).0.unwrap();
    });
    assert_committed_with_results(site, 1);
}

#[test]
fn dropping_a_blocking_client_flushes_and_commits_although_a_listener_holds_a_producer() {
    let site = site_with_request();
    let client = ringmq::blocking::Client::builder(site.namesrv()).drop_timeout(PATIENCE);
    let client = client.connect().unwrap();
    // Only closing sends its messages.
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
    calls.recv_timeout(PATIENCE).unwrap();
    for _ in 0..100 {
        drop(producer.enqueue(Message::new("results", "x")).unwrap());
    }
    drop((consumer, producer, client));
    assert_committed_with_results(site, 101);
}
