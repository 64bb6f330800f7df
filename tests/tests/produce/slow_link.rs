//! Producers behind a link that is slow, or loses acknowledgements.

use ringmq::{Client, Compression, Message, MessageType, TopicSpec};
use ringmq_test_kit::link::{SimulatedLinkState, SimulatedNetworkLink};
use ringmq_test_kit::messages::{create_topic, queue_bounds, wait_for_topic};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, until};
use std::sync::Arc;
use std::time::Duration;

/// Two brokers, which a client named `remote` reaches through this link.
fn cluster_behind_link(link: &Arc<SimulatedNetworkLink>) -> Cluster {
    let builder = Cluster::builder().brokers(&["broker-a", "broker-b"]).proxies();
    let cluster = builder.broker_flags(&["--shards=8"]).start();
    cluster.brokers().for_each(|broker| broker.proxy().attach_link("remote", link));
    cluster
}

/// Sends over 10 Mbit/s for three times the default timeout. Each message must be stored once.
fn assert_stored_once_over_slow_link(body_bytes: usize) {
    let link = SimulatedNetworkLink::new(Duration::from_millis(100), Some(10_000_000));
    let cluster = cluster_behind_link(&link);
    cluster.run(async |local| {
        create_topic(&local, "t", 8).await;
        wait_for_topic(&local, "t").await;
        let remote = Client::builder(cluster.namesrv()).name("remote").connect().await.unwrap();
        let producer = remote.producer("p").compression(Compression::None).build().await.unwrap();
        let count = (12 << 20) / body_bytes;
        for _ in 0..count {
            drop(producer.enqueue(Message::new("t", vec![0; body_bytes])).await.unwrap());
        }
        remote.shutdown(WAIT_TIMEOUT).await.unwrap();
        let stored: u64 = queue_bounds(&local, "t").await.values().map(|(_, end)| end).sum();
        assert_eq!(stored, count as u64);
    });
    cluster.shut_down();
}

#[test]
fn small_messages_over_a_slow_link_are_stored_once() {
    assert_stored_once_over_slow_link(1000);
}

#[test]
fn large_messages_over_a_slow_link_are_stored_once() {
    assert_stored_once_over_slow_link(1 << 20);
}

#[test]
fn messages_that_take_longer_than_the_timeout_are_stored_once() {
    assert_stored_once_over_slow_link(4 << 20);
}

#[test]
fn a_recall_leaves_no_copy_of_a_message_whose_acknowledgement_was_lost() {
    let link = SimulatedNetworkLink::new(Duration::from_secs(1), None);
    let cluster = cluster_behind_link(&link);
    cluster.run(async |local| {
        let admin = local.admin();
        admin.create_topic(TopicSpec::new("t").message_type(MessageType::Delay)).await.unwrap();
        wait_for_topic(&local, "t").await;
        let pending = async || admin.pending_messages(None, 10).await.unwrap().total;
        let remote = Client::builder(cluster.namesrv()).name("remote").connect().await.unwrap();
        let producer = remote.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
        let message = Message::new("t", "x").deliver_after(Duration::from_secs(3600));
        let delivery = producer.enqueue(message).await.unwrap();
        until("the message is stored", async || pending().await == 1).await;
        link.set_state(SimulatedLinkState::Down);
        let probe = remote.producer("probe").timeout(Duration::from_secs(1)).build().await.unwrap();
        probe.send(Message::new("t", "x")).await.unwrap_err();
        link.set_state(SimulatedLinkState::Up);
        admin.recall(&delivery.await.unwrap().recall_handle().unwrap()).await.unwrap();
        assert_eq!(pending().await, 0);
    });
    cluster.shut_down();
}
