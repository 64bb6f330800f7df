//! Producers behind a link that is slow, or loses acknowledgements.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, Compression, Message, MessageType, TopicSpec};
use ringmq_tests::proxy::{Link, LinkState, Proxy};
use ringmq_tests::server::{BrokerOptions, PATIENCE};
use ringmq_tests::site::{Site, bounds, wait_for_topic};
use ringmq_tests::wait::until;
use std::sync::Arc;
use std::time::Duration;

/// Two brokers, which a client named `remote` reaches through this link.
fn site_behind(link: &Arc<Link>) -> Site {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::empty(folder.path(), &["names"]).owning(folder);
    for (index, name) in ["broker-a", "broker-b"].into_iter().enumerate() {
        let proxy = Proxy::without_target(site.runtime());
        let advertise = format!("--advertise={}", proxy.address);
        site.add_broker(BrokerOptions { shards: 8, ..site.broker_options(name, &[&advertise]) });
        proxy.set_target(Some(site.running(index).address()));
        proxy.attach("remote", link);
    }
    site
}

/// Sends over 10 Mbit/s for three times the default timeout. Each message must be stored once.
fn send_loop(body_bytes: usize) {
    let site = site_behind(&Link::new(Duration::from_millis(100), Some(10_000_000)));
    site.run(async |local| {
        local.admin().create_topic(TopicSpec::new("t").queues(8)).await.unwrap();
        wait_for_topic(&local, "t").await;
        let remote = Client::builder(site.namesrv()).name("remote").connect().await.unwrap();
        let producer = remote.producer("p").compression(Compression::None).build().await.unwrap();
        let count = (12 << 20) / body_bytes;
        for _ in 0..count {
            drop(producer.enqueue(Message::new("t", vec![0; body_bytes])).await.unwrap());
        }
        remote.shutdown(PATIENCE).await.unwrap();
        let stored: u64 = bounds(&local, "t").await.values().map(|(_, end)| end).sum();
        assert_eq!(stored, count as u64);
    });
    site.end();
}

#[test]
fn small_messages_over_a_slow_link_are_stored_once() {
    send_loop(1000);
}

#[test]
fn large_messages_over_a_slow_link_are_stored_once() {
    send_loop(1 << 20);
}

#[test]
fn messages_that_take_longer_than_the_timeout_are_stored_once() {
    send_loop(4 << 20);
}

#[test]
fn a_recall_leaves_no_copy_of_a_message_whose_acknowledgement_was_lost() {
    let link = Link::new(Duration::from_secs(1), None);
    let site = site_behind(&link);
    site.run(async |local| {
        let admin = local.admin();
        admin.create_topic(TopicSpec::new("t").message_type(MessageType::Delay)).await.unwrap();
        wait_for_topic(&local, "t").await;
        let pending = async || admin.pending_messages(None, 10).await.unwrap().total;
        let remote = Client::builder(site.namesrv()).name("remote").connect().await.unwrap();
        let producer = remote.producer("p").timeout(PATIENCE).build().await.unwrap();
        let message = Message::new("t", "x").deliver_after(Duration::from_secs(3600));
        let delivery = producer.enqueue(message).await.unwrap();
        until("the message is stored", async || pending().await == 1).await;
        link.set(LinkState::Down);
        let probe = remote.producer("probe").timeout(Duration::from_secs(1)).build().await.unwrap();
        probe.send(Message::new("t", "x")).await.unwrap_err();
        link.set(LinkState::Up);
        admin.recall(&delivery.await.unwrap().recall_handle().unwrap()).await.unwrap();
        assert_eq!(pending().await, 0);
    });
    site.end();
}
