//! Idle connections that a firewall drops: a proxy stops forwarding without closing them.

#![allow(clippy::unwrap_used, unused_must_use)]

use crate::fake::{FakeCluster, eventually};
use ringmq::{Client, Message, Producer};
use ringmq_test_kit::link::SimulatedNetworkLink;
use ringmq_test_kit::proxy::TcpProxy;
use ringmq_test_kit::{TestRuntime, WAIT_TIMEOUT};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

static PROXY_RUNTIME: LazyLock<TestRuntime> = LazyLock::new(TestRuntime::new);

/// A producer that has sent one message through a proxy and is idle now, and its link.
async fn idle_producer(fake: &FakeCluster) -> (Arc<SimulatedNetworkLink>, Client, Producer) {
    fake.create_topic("t", 1);
    let target = fake.with_broker(0, |broker| broker.address.parse().unwrap());
    let proxy = TcpProxy::start(&PROXY_RUNTIME, target);
    fake.with_broker(0, |broker| broker.address = proxy.address().to_string());
    let client = Client::builder(&*fake.name_server).ping_interval(Duration::from_millis(100));
    let client = client.connect().await.unwrap();
    let producer = client.producer("p").build().await.unwrap();
    producer.send(Message::new("t", "x")).await.unwrap();
    (Arc::clone(proxy.link()), client, producer)
}

#[tokio::test]
async fn dead_connections_are_closed_before_the_next_message() {
    let fake = FakeCluster::start(&["a"]).await;
    let (link, _, producer) = idle_producer(&fake).await;
    link.hold_open_connections(true);
    let held = link.open_connections().len();
    eventually("no dead connection is left", || !link.open_connections()[..held].contains(&true))
        .await;
    producer.send(Message::new("t", "y")).await.unwrap();
    assert_eq!(fake.stored_count("t"), 2);
}

#[tokio::test]
async fn a_paused_broker_keeps_idle_connections() {
    let fake = FakeCluster::start(&["a"]).await;
    let (link, _, producer) = idle_producer(&fake).await;
    let before = link.open_connections().len();
    fake.with_broker(0, |broker| broker.is_frozen = true);
    eventually("another connection is tried", || link.open_connections().len() > before).await;
    fake.with_broker(0, |broker| broker.is_frozen = false);
    eventually("it is closed", || !link.open_connections()[before]).await;
    // Give the client time to close the original connections by mistake.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(link.open_connections()[..before].iter().all(|is_open| *is_open));
    producer.send(Message::new("t", "y")).await.unwrap();
    assert_eq!(fake.stored_count("t"), 2);
}

#[tokio::test]
async fn a_cancelled_probe_closes_its_connection() {
    let fake = FakeCluster::start(&["a"]).await;
    let (link, client, _producer) = idle_producer(&fake).await;
    let before = link.open_connections().len();
    fake.with_broker(0, |broker| broker.ignored_pings = Some(0));
    // Each connection sends one ping, so any further ping is a probe's.
    eventually("a probe waits", || {
        fake.with_broker(0, |broker| broker.ignored_pings > Some(before))
    })
    .await;
    client.shutdown(WAIT_TIMEOUT).await.unwrap();
    let closed = eventually("all are closed", || !link.open_connections().contains(&true));
    // A probe that is left running ends by itself after 15 s.
    tokio::time::timeout(Duration::from_secs(10), closed).await.expect("the probe is cancelled");
}
