//! MQTT: the order of a publisher's messages, across MQTT topics.

use super::clients::connect_mqtt;
use super::{AUTO_CREATE, two_gateways};
use ringmq_test_kit::{Cluster, until, until_ok};

#[test]
fn a_publishers_messages_keep_their_order_across_topics_and_retain_flags() {
    assert_publisher_order(&[]);
    assert_publisher_order(&["--created-queues=8", "--mqtt-order=publisher"]);
}

fn assert_publisher_order(flags: &[&str]) {
    let site = two_gateways(flags);
    let mut host = connect_mqtt(&site.gateways()[1], "host");
    assert_eq!(host.subscribe("#", 1), 1);
    let mut node = connect_mqtt(site.gateway(), "node");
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
    let site = two_gateways(&[]);
    let mut service = connect_mqtt(site.gateway(), "service");
    let slow = &site.gateways()[1];
    let mut device = connect_mqtt(slow, "device");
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
    let builder = Cluster::builder().brokers(&["broker-a", "broker-b"]);
    let site = builder.broker_flags(&[AUTO_CREATE]).gateway().start();
    let mut device = connect_mqtt(site.gateway(), "device");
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
        owner.clone()
    });
    device.publish("b", b"while it is drained");
    site.broker(&owner).kill();
    site.restart_name_servers_without_memory();
    site.block_on(until_ok("the other broker names the queue", async || {
        let client = site.connect().await;
        let route = client.admin().route("mqtt").await.map_err(|error| error.to_string())?;
        assert_eq!(route.layout(), Some(&[(owner.clone(), 1)][..]));
        Ok::<_, String>(())
    }));
}
