//! Concurrent result: exponential backoff.

use super::support::with_cluster;
use ringmq::{ErrorKind, GroupSpec, RetryPauses, TopicSpec};
use ringmq_test_kit::messages::{push_from_first, send_bodies};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT};
use std::future::ready;
use std::time::{Duration, Instant};

#[test]
fn exponential_backoff_grows_by_its_factor_up_to_its_maximum() {
    with_cluster(Cluster::single(), async |_, client| {
        let admin = client.admin();
        let first = Duration::from_millis(10);
        let longest = Duration::from_millis(300);
        let group = |percent| GroupSpec::new("billing").retry_growing(first, percent, longest);
        assert_eq!(admin.create_group(group(99)).await.unwrap_err().kind(), ErrorKind::Invalid);
        admin.create_group(group(1000)).await.unwrap();
        let growing = RetryPauses::Growing { first, factor_percent: 1000, longest };
        assert_eq!(admin.group_settings("billing").await.unwrap()["billing"].retry, growing);

        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        send_bodies(client, "orders", ["fails"]).await;
        let (called, mut calls) = tokio::sync::mpsc::unbounded_channel();
        let consumer = push_from_first(client, "billing", "orders");
        let consumer = consumer.listen(move |_| {
            let _ = called.send(Instant::now());
            ready(Err::<(), _>("not now"))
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
}
