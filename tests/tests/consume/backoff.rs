//! `docs/internals/guarantees.md`, "concurrent result": exponential backoff.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, RetryPauses, TopicSpec};
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::WAIT_TIMEOUT;
use std::time::{Duration, Instant};

#[test]
fn exponential_backoff_grows_by_its_factor_up_to_its_maximum() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    cluster.run(async |client| {
        let admin = client.admin();
        let first = Duration::from_millis(10);
        let longest = Duration::from_millis(300);
        let group = |percent| GroupSpec::new("billing").retry_growing(first, percent, longest);
        assert_eq!(admin.create_group(group(99)).await.unwrap_err().kind(), ErrorKind::Invalid);
        admin.create_group(group(1000)).await.unwrap();
        let growing = RetryPauses::Growing { first, factor_percent: 1000, longest };
        assert_eq!(admin.group_settings("billing").await.unwrap()["billing"].retry, growing);

        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        let producer = client.producer("sender").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "fails")).await.unwrap();
        let (called, mut calls) = tokio::sync::mpsc::unbounded_channel();
        let consumer = client.push_consumer("billing").subscribe("orders", Filter::all());
        let consumer = consumer.from(ConsumeFrom::First).listen(move |_| {
            let _ = called.send(Instant::now());
            std::future::ready(Err::<(), _>("not now"))
        });
        let consumer = consumer.await.unwrap();
        let mut next_call =
            async || tokio::time::timeout(WAIT_TIMEOUT, calls.recv()).await.unwrap().unwrap();
        let mut failed_at = next_call().await;
        // Without the maximum, the last delay would be 100 s: longer than the test waits.
        for delay_ms in [10, 100, 300, 300, 300] {
            let called_at = next_call().await;
            let waited = called_at - failed_at;
            // The broker's clock counts whole milliseconds.
            assert!(waited.as_millis() + 1 >= delay_ms, "{waited:?} instead of {delay_ms} ms");
            failed_at = called_at;
        }
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}
