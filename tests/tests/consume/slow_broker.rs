//! A consumer that joins a group with another filter waits until a slow broker knows its own.

use super::support::GROUP;
use ringmq::{Client, ConsumeFrom, Filter};
use ringmq_test_kit::Cluster;
use std::time::Duration;

/// Longer than a consumer waits for a slow broker if no filters differ.
const STALL: Duration = Duration::from_millis(2_500);

fn two_brokers() -> Cluster {
    Cluster::builder().brokers(&["a", "b"]).proxies().topic("orders", 2).start()
}

/// Asserts that a consumer starts only after the stall of one broker has ended.
async fn start_beside_stall<T>(cluster: &Cluster, start: impl Future<Output = T>) -> T {
    let mut start = std::pin::pin!(start);
    cluster.broker("b").proxy().stall();
    let early = tokio::time::timeout(STALL, &mut start).await;
    assert!(early.is_err(), "the old consumer can still skip what the new one wants");
    cluster.broker("b").proxy().heal();
    start.await
}

#[test]
fn a_simple_consumer_with_another_filter_waits_for_a_slow_broker() {
    let cluster = two_brokers();
    cluster.with_client(async |client: &Client| {
        let build = |tags| {
            let builder = client.simple_consumer(GROUP).subscribe("orders", Filter::tags(tags));
            builder.from(ConsumeFrom::First).build()
        };
        let _old = build("paid").await.unwrap();
        start_beside_stall(&cluster, build("paid || refunded")).await.unwrap();
    });
}

/// No queue is revoked for a narrower filter, so only the response's flag makes the member wait.
#[test]
fn a_member_with_another_filter_waits_for_a_slow_broker() {
    let cluster = two_brokers();
    cluster.with_client(async |client: &Client| {
        let build = |tags| {
            let builder = client.pull_consumer(GROUP).subscribe("orders", Filter::tags(tags));
            builder.from(ConsumeFrom::First).build()
        };
        let _old = build("paid || refunded").await.unwrap();
        start_beside_stall(&cluster, build("paid")).await.unwrap();
    });
}
