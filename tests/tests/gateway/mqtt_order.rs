//! `docs/internals/guarantees.md`, "MQTT": the order of a publisher's messages, across MQTT topics.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use super::gateway_cluster;
use ringmq::Client;
use ringmq_tests::mqtt::{MqttTestClient, Version};
use ringmq_tests::server::ServerProcess;
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::{until, until_ok};

fn connect(gateway: &ServerProcess, client: &str) -> MqttTestClient {
    MqttTestClient::connect(gateway.address_of("mqtt"), Version::V5_0, client)
}

#[test]
fn a_publishers_messages_keep_their_order_across_topics_and_retain_flags() {
    assert_publisher_order(&[]);
    assert_publisher_order(&["--created-queues=8", "--mqtt-order=publisher"]);
}

fn assert_publisher_order(flags: &[&str]) {
    let site = gateway_cluster(flags).with_gateway(flags);
    let mut host = connect(&site.gateways[1], "host");
    assert_eq!(host.subscribe("#", 1), 1);
    let mut node = connect(site.gateway(), "node");
    for round in 0..4 {
        let names: Vec<_> = (0..60).map(|number| format!("node/{}", number % 50)).collect();
        for (number, name) in names.iter().enumerate() {
            match number % 3 {
                0 => node.publish_without_waiting(name, 1, &[round, number as u8]),
                _ => node.publish_retained_no_wait(name, &[round, number as u8], Vec::new()),
            }
        }
        for (number, name) in names.iter().enumerate() {
            assert_eq!(node.wait_for_ack(), Some(0));
            let arrived = host.next_message().unwrap();
            assert_eq!((&arrived.topic, arrived.body), (name, vec![round, number as u8]));
        }
    }
    assert_eq!(host.subscribe("node/2", 1), 1);
    assert_eq!(host.next_message().unwrap().body, [3, 52], "the last one is retained");
    site.shut_down();
}

#[test]
fn a_subscription_gets_nothing_older_from_a_gateway_that_lags() {
    let site = gateway_cluster(&[]).with_gateway(&[]);
    let mut service = connect(site.gateway(), "service");
    let slow = &site.gateways[1];
    let mut device = connect(slow, "device");
    assert_eq!(device.subscribe("other", 1), 1);
    slow.freeze();
    for _ in 0..100 {
        (0..50).for_each(|_| service.publish_without_waiting("command", 1, b"old"));
        (0..50).for_each(|_| assert_eq!(service.wait_for_ack(), Some(0)));
    }
    slow.thaw();
    assert_eq!(device.subscribe("command", 1), 1);
    service.publish("command", b"new");
    assert_eq!(device.next_message().unwrap().body, b"new");
    site.shut_down();
}

#[test]
fn a_created_topic_keeps_its_one_queue_through_a_drain_and_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    let brokers = ["broker-a", "broker-b"];
    let mut site = TestCluster::from_brokers(dir.path(), &brokers, &["--auto-create-topics=true"]);
    site.run(async |client| {
        until("both register", async || client.admin().brokers().await.unwrap().len() == 2).await
    });
    site = site.with_gateway(&[]);
    let mut device = connect(site.gateway(), "device");
    device.publish("a", b"first");
    let owner = site.run(async |client| {
        let admin = client.admin();
        until("both know the topic", async || {
            admin.route("mqtt").await.unwrap().brokers.len() == 2
        })
        .await;
        let route = admin.route("mqtt").await.unwrap();
        let Some([(owner, 1)]) = route.layout() else { panic!("{route:?}") };
        admin.drain(owner).await.unwrap();
        brokers.iter().position(|name| **name == **owner).unwrap()
    });
    device.publish("b", b"while it is drained");
    site.kill_broker(owner);
    site.restart_name_servers();
    let namesrv = site.namesrv();
    site.runtime().block_on(until_ok("the other broker names the queue", async || {
        let client = Client::connect(&namesrv).await.map_err(|error| error.to_string())?;
        let route = client.admin().route("mqtt").await.map_err(|error| error.to_string())?;
        assert_eq!(route.layout(), Some(&[(brokers[owner].into(), 1)][..]));
        Ok::<_, String>(())
    }));
}
