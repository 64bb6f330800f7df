//! MQTT: devices and services on real processes.

use super::clients::{MQTT_VERSIONS, connect_mqtt, disconnect_reason, mqtt_address, produce};
use super::{METRICS_FLAG, gateway_cluster, new_gateway, secured_gateway};
use crate::access::secured_cluster;
use ringmq::{Client, ConsumeFrom, Filter, Message, Record, TopicSpec};
use ringmq_test_kit::messages::poll_all;
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, eventually};
use ringmq_tests::mqtt::packet::{Packet, Qos, UserProperty, v3_1_1};
use ringmq_tests::mqtt::{MqttTestClient, ReceivedPublish, Version};
use std::collections::BTreeSet;
use std::net::SocketAddr;

const TOPIC_MAPPING: &str = "--mqtt-topics=#=mqtt;orders/#=orders;devices/+/cmd=device-commands";

fn mqtt_cluster(flags: &[&str]) -> Cluster {
    gateway_cluster(&[&[TOPIC_MAPPING, METRICS_FLAG], flags].concat())
}

fn address(site: &Cluster) -> SocketAddr {
    mqtt_address(site.gateway())
}

fn connect(site: &Cluster, version: Version, client: &str) -> MqttTestClient {
    MqttTestClient::connect(address(site), version, client)
}

async fn read_records(client: &Client, topic: &str, filter: Filter, count: usize) -> Vec<Record> {
    let consumer = client.pull_consumer("service").from(ConsumeFrom::First);
    let mut consumer = consumer.subscribe(topic, filter).build().await.unwrap();
    poll_all(&mut consumer, count).await
}

#[test]
fn mqtt_and_native_clients_share_topics() {
    let site = mqtt_cluster(&[]);
    for (version, paid) in MQTT_VERSIONS.into_iter().zip(["paid", "paid-5"]) {
        let mut device = connect(&site, version, "device-17");
        device.publish(&format!("orders/{paid}"), b"from a device");
        assert_eq!(device.subscribe("devices/17/cmd", 1), 1);
        site.run(async |client| {
            let found = read_records(&client, "orders", Filter::tags(paid), 1).await;
            assert_eq!(found[0].body(), b"from a device");
            assert_eq!(
                (found[0].tag(), found[0].property("mqtt.client")),
                (Some(paid), Some("device-17"))
            );
            let producer = client.producer("service").build().await.unwrap();
            // The first two go to another device, and to an MQTT topic that no device can subscribe
            // to.
            for (tag, body) in [("18/cmd", "other"), ("17", "nobody"), ("17/cmd", "restart")] {
                let message = Message::new("device-commands", body).tag(tag);
                let _ = producer.send(message.property("by", "ann")).await.unwrap();
            }
        });
        let is_5 = version == Version::V5_0;
        let properties = if is_5 { vec![("by".to_owned(), "ann".to_owned())] } else { Vec::new() };
        let name = "devices/17/cmd".to_owned();
        let body = b"restart".to_vec();
        let expected = ReceivedPublish { topic: name, qos: 1, retain: false, body, properties };
        assert_eq!(device.next_message(), Some(expected));
        device.disconnect();
    }
    site.shut_down();
}

#[test]
fn input_that_would_stall_the_gateway_or_disconnect_a_subscriber_is_not_forwarded() {
    let site = mqtt_cluster(&[]);
    let mut device = connect(&site, Version::V5_0, "device");
    assert_eq!(device.subscribe("orders/#", 1), 1);
    let property = |value| UserProperty::new("k", value).unwrap().into();
    for (name, properties) in [
        ("orders/a\nb", Vec::new()),
        ("orders/a", vec![property("a\nb")]),
        ("orders/a", vec![property(""); 20_000]),
    ] {
        device.publish_retained_no_wait(name, b"refused", properties);
        assert!(device.wait_for_ack().unwrap() >= 0x80, "{name}");
    }
    let message = |body| Message::new("orders", body).group("one");
    let named = message("left out").tag("a\u{fdd0}b");
    let traced = message("comes").property("trace", "a\nb").property("k", "v");
    produce(&site, [named, traced]);
    let ReceivedPublish { body, properties, .. } = device.next_message().unwrap();
    assert_eq!((&*body, properties), (&b"comes"[..], vec![("k".to_owned(), "v".to_owned())]));
    site.shut_down();
}

#[test]
fn order_wildcards_and_large_messages() {
    let site = mqtt_cluster(&[]);
    let mut all = connect(&site, Version::V5_0, "all");
    let mut some = connect(&site, Version::V3_1_1, "some");
    assert_eq!((all.subscribe("#", 1), some.subscribe("a/+", 0)), (1, 0));
    let mut device = connect(&site, Version::V3_1_1, "device");
    // Publish without waiting for each PUBACK.
    for number in 0..500_u32 {
        device.publish_without_waiting("a/b", 1, &number.to_le_bytes());
    }
    for _ in 0..500 {
        assert_eq!(device.wait_for_ack(), Some(0));
    }
    for number in 0..500_u32 {
        let one = all.next_message().unwrap();
        let other = some.next_message().unwrap();
        assert_eq!((&*one.topic, one.qos, &one.body[..]), ("a/b", 1, &number.to_le_bytes()[..]));
        assert_eq!((other.qos, other.body), (0, one.body));
    }
    let large: Vec<u8> = (0..1 << 20).map(|at: u32| (at.wrapping_mul(at) >> 7) as u8).collect();
    device.publish("orders/large", &large);
    let arrived = all.next_message().unwrap();
    assert_eq!(arrived.topic, "orders/large");
    assert!(arrived.body == large, "the body has changed");
    // A QoS 0 message is delivered too, and is not acknowledged.
    device.publish_without_waiting("a/c", 0, b"");
    assert_eq!(
        some.next_message().map(|arrived| (arrived.topic, arrived.qos)),
        Some(("a/c".to_owned(), 0))
    );
    site.shut_down();
}

#[test]
fn a_restart_of_the_broker_costs_no_acknowledged_message() {
    let site = mqtt_cluster(&[]);
    let address = address(&site);
    // Each start of the broker takes a new port.
    site.first_broker().set_flag("--port", 0);
    let mut subscriber = MqttTestClient::connect(address, Version::V5_0, "subscriber");
    assert_eq!(subscriber.subscribe("t", 1), 1);
    let mut device = MqttTestClient::connect(address, Version::V3_1_1, "device");
    let mut published = 0_u32;
    for _ in 0..3 {
        for _ in 0..20 {
            device.publish_without_waiting("t", 1, &published.to_le_bytes());
            published += 1;
        }
        // Some messages are in flight. The device only sees a longer wait.
        site.first_broker().kill_and_restart();
        for _ in 0..20 {
            assert_eq!(device.wait_for_ack(), Some(0));
        }
    }
    for number in 0..published {
        assert_eq!(subscriber.next_message().unwrap().body, number.to_le_bytes());
    }
    site.shut_down();
}

#[test]
fn a_client_that_reads_nothing_for_a_while_gets_everything_later() {
    let site = mqtt_cluster(&["--mqtt-waiting-max=10", "--mqtt-unacknowledged-max=5"]);
    let mut slow = connect(&site, Version::V5_0, "slow");
    assert_eq!(slow.subscribe("a/#", 1), 1);
    let mut quick = connect(&site, Version::V5_0, "quick");
    assert_eq!(quick.subscribe("a/#", 1), 1);
    let mut device = connect(&site, Version::V5_0, "device");
    for number in 0..200_u32 {
        device.publish("a/b", &number.to_le_bytes());
        // The slow subscriber delays nobody.
        assert_eq!(quick.next_message().unwrap().body, number.to_le_bytes());
    }
    for number in 0..200_u32 {
        assert_eq!(slow.next_message().unwrap().body, number.to_le_bytes());
    }
    device.publish("a/b", b"now");
    assert_eq!(slow.next_message().unwrap().body, b"now");
    site.shut_down();
}

#[test]
fn a_lost_connection_publishes_its_will_and_a_newer_connection_takes_over() {
    let site = mqtt_cluster(&[]);
    let mut watcher = connect(&site, Version::V5_0, "watcher");
    assert_eq!(watcher.subscribe("gone/+", 1), 1);
    let with_will = || {
        let mut device = MqttTestClient::open(address(&site), Version::V3_1_1);
        let connect = v3_1_1::Connect::builder().client_id("device").unwrap();
        let will = connect.will_message("gone/device", b"", Qos::AtLeastOnce, false).unwrap();
        device.send(will.build().unwrap());
        assert!(matches!(device.read(), Some(Packet::V3_1_1Connack(_))));
        device
    };
    // A clean DISCONNECT publishes no will.
    with_will().disconnect();
    let mut older = with_will();
    let newer = with_will();
    assert_eq!(older.read(), None);
    assert_eq!(watcher.next_message().unwrap().topic, "gone/device");
    drop(newer);
    assert_eq!(watcher.next_message().unwrap().topic, "gone/device");
    // An MQTT 5 client gets the reason code "session taken over".
    let mut second = connect(&site, Version::V5_0, "watcher");
    assert_eq!(disconnect_reason(watcher), 0x8e);
    assert_eq!(second.subscribe("gone/+", 1), 1);
    eventually("the others are gone", || {
        site.gateway().metric("ringmq_gateway_connections") == 1.0
            && site.gateway().metric("ringmq_gateway_mqtt_messages_in_total") == 2.0
    });
    // A stopping gateway sends the reason code "server shutting down".
    site.gateway().stop();
    assert_eq!(disconnect_reason(second), 0x8b);
    site.shut_down();
}

#[test]
fn workers_share_the_messages_of_a_subscription() {
    let site = mqtt_cluster(&[]);
    let filter = "$share/workers/jobs/+";
    let mut workers =
        MQTT_VERSIONS.map(|version| connect(&site, version, &format!("worker-{version:?}")));
    for worker in &mut workers {
        assert_eq!(worker.subscribe(filter, 1), 1);
    }
    let mut device = connect(&site, Version::V5_0, "device");
    for number in 0..100_u32 {
        device.publish("jobs/a", &number.to_le_bytes());
    }
    // One worker receives a message, and disconnects while it holds others.
    let [mut first, mut second] = workers;
    let mut done = BTreeSet::from([first.next_message().unwrap().body]);
    drop(first);
    while done.len() < 100 {
        done.insert(second.next_message().unwrap().body);
    }
    // A message published while no worker is connected waits for the next one.
    second.disconnect();
    device.publish("jobs/b", b"later");
    let mut third = connect(&site, Version::V5_0, "third");
    assert_eq!(third.subscribe(filter, 0), 0);
    while third.next_message().unwrap().topic != "jobs/b" {}
    site.shut_down();
}

#[test]
fn a_topic_may_be_created_after_its_subscribers_came() {
    let site = Cluster::single().start();
    let gateway = new_gateway(&site, &[]);
    let mut subscriber = connect_mqtt(&gateway, "subscriber");
    assert_eq!(subscriber.subscribe("a", 1), 1);
    let mut device = connect_mqtt(&gateway, "device");
    device.publish_without_waiting("a", 1, b"too early");
    assert_eq!(device.wait_for_ack(), Some(0x90), "no broker has the topic");
    site.create_topic(TopicSpec::new("mqtt"));
    device.publish("a", b"in time");
    assert_eq!(subscriber.next_message().unwrap().body, b"in time");
    gateway.stop();
    site.shut_down();
}

#[test]
fn clients_have_the_rights_of_the_user_whose_password_they_send() {
    let cluster = secured_cluster(&["a"]);
    for topic in ["orders", "mqtt"] {
        cluster.cli(&format!("topic create {topic}")).eventually_succeeds();
    }
    cluster.create_user("shop", &[]);
    for action in ["publish", "subscribe"] {
        cluster.cli(&format!("acl create shop --allow {action} --topic orders")).succeeds();
    }
    let gateway = secured_gateway(&cluster, &[TOPIC_MAPPING]);
    let address = mqtt_address(&gateway);
    let login = |version, user| {
        let mut client = MqttTestClient::open(address, version);
        (client.handshake_connack_code("c", user), client)
    };
    let correct = password("shop");
    let wrong = password("root");
    // No credentials, another user's password, and the cluster key, which servers do not use over
    // MQTT.
    for (user, codes) in [
        (None, [5, 0x87]),
        (Some(("shop", &*wrong)), [4, 0x86]),
        (Some(("$server", cluster.cluster_key())), [4, 0x86]),
    ] {
        for (version, code) in MQTT_VERSIONS.into_iter().zip(codes) {
            assert_eq!(login(version, user).0, code, "{user:?}");
        }
    }
    let (code, mut client) = login(Version::V5_0, Some(("shop", &correct)));
    assert_eq!(code, 0);
    assert_eq!((client.subscribe("orders/#", 1), client.subscribe("#", 1)), (1, 0x87));
    client.publish("orders/paid", b"x");
    assert_eq!(client.next_message().unwrap().topic, "orders/paid");
    client.publish_without_waiting("other", 1, b"x");
    assert_eq!(client.wait_for_ack(), Some(0x87));
    client.publish_retained("orders/kept", b"x");
    assert_eq!(client.next_message().unwrap().topic, "orders/kept");
    // This must be checked too: the gateway would store the retained message with its own rights.
    client.publish_retained_no_wait("other", b"x", Vec::new());
    assert_eq!(client.wait_for_ack(), Some(0x87));
    // A user who loses a permission, or is deleted, is disconnected.
    cluster.cli("acl create shop --deny subscribe --topic orders").succeeds();
    assert_eq!(disconnect_reason(client), 0x87);
    cluster.cli("user rm shop --yes").succeeds();
    eventually("the user is unknown", || login(Version::V5_0, Some(("shop", &correct))).0 == 0x86);
    gateway.stop();
}

#[test]
fn a_client_may_have_hundreds_of_subscriptions() {
    let site = mqtt_cluster(&[]);
    let mut hub = connect(&site, Version::V5_0, "hub");
    for number in 0..500 {
        assert_eq!(hub.subscribe(&format!("rooms/{number}/#"), 1), 1, "subscription {number}");
    }
    hub.publish("rooms/499/lamp", b"on");
    assert_eq!(hub.next_message().unwrap().body, b"on");
    site.shut_down();
}
