//! `docs/internals/guarantees.md`, "MQTT": devices and services on real processes.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use crate::access::users::{Guarded, password};
use ringmq::{Client, ConsumeFrom, Filter, Message, Record, TopicSpec};
use ringmq_tests::mqtt::packet::{Packet, Qos, UserProperty, v3_1_1};
use ringmq_tests::mqtt::{Arrived, Mqtt, Version};
use ringmq_tests::remoting::gateway;
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, eventually_ok};
use std::collections::BTreeSet;
use std::net::SocketAddr;

const VERSIONS: [Version; 2] = [Version::V3_1_1, Version::V5_0];
const RULES: &str = "--mqtt-topics=#=mqtt;orders/#=orders;devices/+/cmd=device-commands";

fn mqtt_site(flags: &[&str]) -> Site {
    gateway_site(&[&[RULES, "--http-listen=127.0.0.1:0"], flags].concat())
}

fn address(site: &Site) -> SocketAddr {
    site.gateway().value("mqtt").parse().unwrap()
}

fn connect(site: &Site, version: Version, client: &str) -> Mqtt {
    Mqtt::connect(address(site), version, client)
}

async fn records(client: &Client, topic: &str, filter: Filter, count: usize) -> Vec<Record> {
    let consumer = client.pull_consumer("service").from(ConsumeFrom::First);
    let mut consumer = consumer.subscribe(topic, filter).build().await.unwrap();
    let mut records = Vec::new();
    while records.len() < count {
        let polled = consumer.poll(PATIENCE).await.unwrap();
        assert!(!polled.is_empty(), "{} of {count} came", records.len());
        records.extend(polled);
    }
    records
}

#[test]
fn devices_and_services_meet_on_the_same_topics() {
    let site = mqtt_site(&[]);
    for (version, paid) in VERSIONS.into_iter().zip(["paid", "paid-5"]) {
        let mut device = connect(&site, version, "device-17");
        device.publish(&format!("orders/{paid}"), b"from a device");
        assert_eq!(device.subscribe("devices/17/cmd", 1), 1);
        site.run(async |client| {
            let found = records(&client, "orders", Filter::tags(paid), 1).await;
            assert_eq!(found[0].body(), b"from a device");
            assert_eq!(
                (found[0].tag(), found[0].property("mqtt.client")),
                (Some(paid), Some("device-17"))
            );
            let producer = client.producer("service").build().await.unwrap();
            // Another device, and a name that no device can subscribe to.
            for (tag, body) in [("18/cmd", "other"), ("17", "nobody"), ("17/cmd", "restart")] {
                let message = Message::new("device-commands", body).tag(tag);
                let _ = producer.send(message.property("by", "ann")).await.unwrap();
            }
        });
        let is_5 = version == Version::V5_0;
        let properties = if is_5 { vec![("by".to_owned(), "ann".to_owned())] } else { Vec::new() };
        let name = "devices/17/cmd".to_owned();
        let body = b"restart".to_vec();
        let expected = Arrived { name, qos: 1, retain: false, body, properties };
        assert_eq!(device.arrived(), Some(expected));
        device.leave();
    }
    site.end();
}

#[test]
fn what_would_stall_the_gateway_or_end_a_subscriber_is_not_passed_on() {
    let site = mqtt_site(&[]);
    let mut device = connect(&site, Version::V5_0, "device");
    assert_eq!(device.subscribe("orders/#", 1), 1);
    let property = |value| UserProperty::new("k", value).unwrap().into();
    for (name, properties) in [
        ("orders/a\nb", Vec::new()),
        ("orders/a", vec![property("a\nb")]),
        ("orders/a", vec![property(""); 20_000]),
    ] {
        device.begin_retained(name, b"refused", properties);
        assert!(device.acknowledged().unwrap() >= 0x80, "{name}");
    }
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        let message = |body| Message::new("orders", body).group("one");
        let named = message("left out").tag("a\u{fdd0}b");
        let traced = message("comes").property("trace", "a\nb").property("k", "v");
        for message in [named, traced] {
            drop(producer.send(message).await.unwrap());
        }
    });
    let Arrived { body, properties, .. } = device.arrived().unwrap();
    assert_eq!((&*body, properties), (&b"comes"[..], vec![("k".to_owned(), "v".to_owned())]));
    site.end();
}

#[test]
fn order_wildcards_and_large_messages() {
    let site = mqtt_site(&[]);
    let mut all = connect(&site, Version::V5_0, "all");
    let mut some = connect(&site, Version::V3_1_1, "some");
    assert_eq!((all.subscribe("#", 1), some.subscribe("a/+", 0)), (1, 0));
    let mut device = connect(&site, Version::V3_1_1, "device");
    // Without waiting for each.
    for number in 0..500_u32 {
        device.begin_publish("a/b", 1, &number.to_le_bytes());
    }
    for _ in 0..500 {
        assert_eq!(device.acknowledged(), Some(0));
    }
    for number in 0..500_u32 {
        let (one, other) = (all.arrived().unwrap(), some.arrived().unwrap());
        assert_eq!((&*one.name, one.qos, &one.body[..]), ("a/b", 1, &number.to_le_bytes()[..]));
        assert_eq!((other.qos, other.body), (0, one.body));
    }
    let large: Vec<u8> = (0..1 << 20).map(|at: u32| (at.wrapping_mul(at) >> 7) as u8).collect();
    device.publish("orders/large", &large);
    let arrived = all.arrived().unwrap();
    assert_eq!(arrived.name, "orders/large");
    assert!(arrived.body == large, "the body has changed");
    // Quality of service 0 arrives too, and nothing comes back.
    device.begin_publish("a/c", 0, b"");
    assert_eq!(
        some.arrived().map(|arrived| (arrived.name, arrived.qos)),
        Some(("a/c".to_owned(), 0))
    );
    site.end();
}

#[test]
fn a_restart_of_the_broker_costs_no_acknowledged_message() {
    let mut site = mqtt_site(&[]);
    let address = site.gateway().value("mqtt").parse().unwrap();
    let mut subscriber = Mqtt::connect(address, Version::V5_0, "subscriber");
    assert_eq!(subscriber.subscribe("t", 1), 1);
    let mut device = Mqtt::connect(address, Version::V3_1_1, "device");
    let mut published = 0_u32;
    for _ in 0..3 {
        for _ in 0..20 {
            device.begin_publish("t", 1, &published.to_le_bytes());
            published += 1;
        }
        // Some are on their way. The device only waits for longer.
        site = site.kill_and_restart();
        for _ in 0..20 {
            assert_eq!(device.acknowledged(), Some(0));
        }
    }
    for number in 0..published {
        assert_eq!(subscriber.arrived().unwrap().body, number.to_le_bytes());
    }
    site.end();
}

#[test]
fn a_client_that_reads_nothing_for_a_while_gets_everything_later() {
    let site = mqtt_site(&["--mqtt-waiting-max=10", "--mqtt-unacknowledged-max=5"]);
    let mut slow = connect(&site, Version::V5_0, "slow");
    assert_eq!(slow.subscribe("a/#", 1), 1);
    let mut quick = connect(&site, Version::V5_0, "quick");
    assert_eq!(quick.subscribe("a/#", 1), 1);
    let mut device = connect(&site, Version::V5_0, "device");
    for number in 0..200_u32 {
        device.publish("a/b", &number.to_le_bytes());
        // The slow one delays nobody.
        assert_eq!(quick.arrived().unwrap().body, number.to_le_bytes());
    }
    for number in 0..200_u32 {
        assert_eq!(slow.arrived().unwrap().body, number.to_le_bytes());
    }
    device.publish("a/b", b"now");
    assert_eq!(slow.arrived().unwrap().body, b"now");
    site.end();
}

#[test]
fn a_lost_client_leaves_its_will_and_a_newer_connection_takes_over() {
    let mut site = mqtt_site(&[]);
    let mut watcher = connect(&site, Version::V5_0, "watcher");
    assert_eq!(watcher.subscribe("gone/+", 1), 1);
    let with_will = || {
        let mut device = Mqtt::open(address(&site), Version::V3_1_1);
        let connect = v3_1_1::Connect::builder().client_id("device").unwrap();
        let will = connect.will_message("gone/device", b"", Qos::AtLeastOnce, false).unwrap();
        device.send(will.build().unwrap());
        assert!(matches!(device.read(), Some(Packet::V3_1_1Connack(_))));
        device
    };
    // Nobody hears of a client that takes leave.
    with_will().leave();
    let mut older = with_will();
    let newer = with_will();
    assert_eq!(older.read(), None);
    assert_eq!(watcher.arrived().unwrap().name, "gone/device");
    drop(newer);
    assert_eq!(watcher.arrived().unwrap().name, "gone/device");
    // Version 5 is told why.
    let mut second = connect(&site, Version::V5_0, "watcher");
    let Some(Packet::V5_0Disconnect(disconnect)) = watcher.read() else { panic!("a DISCONNECT") };
    assert_eq!(disconnect.reason_code().unwrap() as u8, 0x8e);
    assert_eq!(second.subscribe("gone/+", 1), 1);
    eventually("the others are gone", || {
        site.gateway().metric("ringmq_gateway_connections") == 1.0
            && site.gateway().metric("ringmq_gateway_mqtt_messages_in_total") == 2.0
    });
    // A gateway that stops says so.
    assert_eq!(site.gateways.remove(0).terminate(), Some(0));
    let Some(Packet::V5_0Disconnect(disconnect)) = second.read() else { panic!("a DISCONNECT") };
    assert_eq!(disconnect.reason_code().unwrap() as u8, 0x8b);
    site.end();
}

#[test]
fn workers_share_the_messages_of_a_subscription() {
    let site = mqtt_site(&[]);
    let filter = "$share/workers/jobs/+";
    let mut workers =
        VERSIONS.map(|version| connect(&site, version, &format!("worker-{version:?}")));
    for worker in &mut workers {
        assert_eq!(worker.subscribe(filter, 1), 1);
    }
    let mut device = connect(&site, Version::V5_0, "device");
    for number in 0..100_u32 {
        device.publish("jobs/a", &number.to_le_bytes());
    }
    // One takes some, and leaves while it has others.
    let [mut first, mut second] = workers;
    let mut done = BTreeSet::from([first.arrived().unwrap().body]);
    drop(first);
    while done.len() < 100 {
        done.insert(second.arrived().unwrap().body);
    }
    // What came while nobody was there waits for the next one.
    second.leave();
    device.publish("jobs/b", b"later");
    let mut third = connect(&site, Version::V5_0, "third");
    assert_eq!(third.subscribe(filter, 0), 0);
    while third.arrived().unwrap().name != "jobs/b" {}
    site.end();
}

#[test]
fn a_topic_may_be_created_after_its_subscribers_came() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |_| {});
    let gateway = gateway(&site.namesrv(), &[]);
    let address = gateway.value("mqtt").parse().unwrap();
    let mut subscriber = Mqtt::connect(address, Version::V5_0, "subscriber");
    assert_eq!(subscriber.subscribe("a", 1), 1);
    let mut device = Mqtt::connect(address, Version::V5_0, "device");
    device.begin_publish("a", 1, b"too early");
    assert_eq!(device.acknowledged(), Some(0x90), "no broker has the topic");
    site.run(async |client| client.admin().create_topic(TopicSpec::new("mqtt")).await.unwrap());
    device.publish("a", b"in time");
    assert_eq!(subscriber.arrived().unwrap().body, b"in time");
    assert_eq!(gateway.terminate(), Some(0));
    site.end();
}

#[test]
fn clients_have_the_rights_of_the_user_whose_password_they_send() {
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    for topic in ["orders", "mqtt"] {
        eventually_ok("a topic", || match cluster.run("root", &["topic", "create", topic]) {
            (Some(0), ..) => Ok(()),
            (_, _, error) => Err(error),
        });
    }
    assert_eq!(cluster.create_user("root", "shop", &[]).0, Some(0));
    for action in ["publish", "subscribe"] {
        cluster.ok(&["acl", "create", "shop", "--allow", action, "--topic", "orders"]);
    }
    let key = format!("--cluster-key-file={}", cluster.site.folder().join("key").display());
    let gateway = gateway(&cluster.site.namesrv(), &["--access=on", &key, RULES]);
    let address = gateway.value("mqtt").parse().unwrap();
    let greet = |version, user| {
        let mut client = Mqtt::open(address, version);
        (client.greet("c", user), client)
    };
    let (right, wrong) = (password("shop"), password("root"));
    // Nobody, and somebody with the password of another user. Servers connect in another way.
    let cluster_key = std::fs::read_to_string(cluster.site.folder().join("key")).unwrap();
    for (user, codes) in [
        (None, [5, 0x87]),
        (Some(("shop", &*wrong)), [4, 0x86]),
        (Some(("$server", cluster_key.trim())), [4, 0x86]),
    ] {
        for (version, code) in VERSIONS.into_iter().zip(codes) {
            assert_eq!(greet(version, user).0, code, "{user:?}");
        }
    }
    let (code, mut client) = greet(Version::V5_0, Some(("shop", &right)));
    assert_eq!(code, 0);
    assert_eq!((client.subscribe("orders/#", 1), client.subscribe("#", 1)), (1, 0x87));
    client.publish("orders/paid", b"x");
    assert_eq!(client.arrived().unwrap().name, "orders/paid");
    client.begin_publish("other", 1, b"x");
    assert_eq!(client.acknowledged(), Some(0x87));
    client.retain("orders/kept", b"x");
    assert_eq!(client.arrived().unwrap().name, "orders/kept");
    // The gateway would keep it with its own rights.
    client.begin_retained("other", b"x", Vec::new());
    assert_eq!(client.acknowledged(), Some(0x87));
    // Who loses a right, or is deleted, is disconnected.
    cluster.ok(&["acl", "create", "shop", "--deny", "subscribe", "--topic", "orders"]);
    let Some(Packet::V5_0Disconnect(disconnect)) = client.read() else { panic!("a DISCONNECT") };
    assert_eq!(disconnect.reason_code().unwrap() as u8, 0x87);
    cluster.ok(&["user", "rm", "shop"]);
    eventually("the user is unknown", || greet(Version::V5_0, Some(("shop", &right))).0 == 0x86);
    assert_eq!(gateway.terminate(), Some(0));
}

#[test]
fn a_client_may_have_hundreds_of_subscriptions() {
    let site = mqtt_site(&[]);
    let mut hub = connect(&site, Version::V5_0, "hub");
    for number in 0..500 {
        assert_eq!(hub.subscribe(&format!("rooms/{number}/#"), 1), 1, "subscription {number}");
    }
    hub.publish("rooms/499/lamp", b"on");
    assert_eq!(hub.arrived().unwrap().body, b"on");
    site.end();
}
