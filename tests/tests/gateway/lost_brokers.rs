//! MQTT: a broker that the name servers do not know, and one that
//! is lost with the gateways' state.

use super::clients::{connect_mqtt, open_mqtt};
use super::mqtt_sessions::connect_persistent;
use super::{new_gateway, two_brokers};
use ringmq::{ErrorKind, Queue, TopicSpec};
use ringmq_schema::names::{KV_CONFIG_PREFIX, MQTT_RETAINED_TOPIC, MQTT_SESSION_TOPIC};
use ringmq_test_kit::{Cluster, TestServer, assert_contains, eventually, until};
use ringmq_tests::mqtt::packet::Packet;
use ringmq_tests::mqtt::{MqttTestClient, Version};

/// Starts two gateways whose state is on broker a, and connects a device whose messages are on
/// broker b.
fn start_gateways_and_device(site: &Cluster) -> ([TestServer; 2], MqttTestClient) {
    site.create_topic(TopicSpec::new("mqtt").queues(1).on_broker("b"));
    let flags = ["--mqtt-send-timeout=2s", "--mqtt-checkpoint-interval=500ms"];
    let gateways = [(); 2].map(|()| new_gateway(site, &flags));
    for (gateway, id) in gateways.iter().zip(["absent", "other"]) {
        let mut device = connect_persistent(gateway, Version::V5_0, id, false);
        device.publish_retained("state/old", b"on");
        device.disconnect();
    }
    let mut device = connect_persistent(&gateways[0], Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp", 1), 1);
    site.run(async |client| {
        until("broker b knows where the state is", async || {
            let kv_configs = client.admin().group_settings(KV_CONFIG_PREFIX).await.unwrap();
            let has = |topic| kv_configs.values().any(|config| config.note.contains(topic));
            has(MQTT_SESSION_TOPIC) && has(MQTT_RETAINED_TOPIC)
        })
        .await;
    });
    (gateways, device)
}

/// Asserts that the connected device keeps its session, and everything works at both gateways.
fn assert_recovered(gateways: &[TestServer; 2], mut device: MqttTestClient) {
    for gateway in gateways {
        for topic in [MQTT_SESSION_TOPIC, MQTT_RETAINED_TOPIC] {
            let is_replacement = |line: &str| line.contains("was replaced") && line.contains(topic);
            eventually("it has a new topic", || gateway.log().lines().any(is_replacement));
        }
    }
    let mut service = connect_persistent(&gateways[1], Version::V5_0, "absent", false);
    service.publish_retained("state/new", b"on");
    service.publish("lamp", b"first");
    assert_eq!(device.next_message().unwrap().body, b"first");
    let mut moved = connect_persistent(&gateways[1], Version::V5_0, "device", true);
    assert!(matches!(device.read(), Some(Packet::V5_0Disconnect(_))), "it is taken over");
    service.publish("lamp", b"second");
    while moved.next_message().unwrap().body != b"second" {}
    let mut watcher = connect_mqtt(&gateways[0], "watcher");
    assert_eq!(watcher.subscribe("state/+", 1), 1);
    service.publish("state/end", b"");
    assert_eq!([(); 2].map(|()| watcher.next_message().unwrap().topic), ["state/new", "state/end"]);
}

#[test]
fn gateways_recover_when_the_broker_with_their_state_is_forgotten_by_force() {
    let site = two_brokers();
    let (gateways, device) = start_gateways_and_device(&site);
    assert_contains(site.cli("cluster drain a").exits_with(0).stderr, &[MQTT_SESSION_TOPIC]);
    site.broker("a").stop();
    site.wait_for_registrations();
    let refused = site.cli("cluster forget a").output();
    let error = refused.stderr;
    assert_ne!(refused.code, Some(0), "{error}");
    assert!(error.contains(MQTT_RETAINED_TOPIC) && error.contains("--force"), "{error}");
    site.cli("cluster forget a --force --yes").succeeds();
    assert_recovered(&gateways, device);
}

#[test]
fn gateways_recover_when_the_broker_with_their_state_returns_with_an_empty_disk() {
    let site = two_brokers();
    let (gateways, device) = start_gateways_and_device(&site);
    site.broker("a").kill();
    std::fs::remove_dir_all(site.broker("a").directory()).unwrap();
    site.broker("a").start();
    site.broker("a").wait_for_output("by a different data directory");
    site.cli("cluster forget a --force --yes").eventually_succeeds();
    assert_recovered(&gateways, device);
}

#[test]
fn state_on_an_unregistered_broker_is_not_replaced_by_empty_state() {
    let site = two_brokers();
    let (gateways, _device) = start_gateways_and_device(&site);
    site.broker("a").kill();
    site.restart_name_servers_without_memory();
    site.wait_for_registrations();
    let late = new_gateway(&site, &["--mqtt-send-timeout=2s"]);
    assert_eq!(open_mqtt(&late).connect_finds_session("absent", false), None);
    for gateway in &gateways {
        eventually("it names the way out", || gateway.log().contains("cluster forget a --force"));
    }
    site.broker("a").start();
    site.wait_for_registrations();
    for gateway in gateways.iter().chain([&late]) {
        connect_persistent(gateway, Version::V5_0, "absent", true).disconnect();
    }
}

#[test]
fn a_session_keeps_its_offset_on_an_unregistered_broker() {
    let site = two_brokers();
    site.create_topic(TopicSpec::new("mqtt").queues(1));
    let first = new_gateway(&site, &[]);
    let mut device = connect_persistent(&first, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp/+", 1), 1);
    device.disconnect();
    let mut service = connect_mqtt(&first, "service");
    let mut names: Vec<_> = (0..20).map(|number| format!("lamp/{number}")).collect();
    names.iter().for_each(|name| service.publish(name, b"on"));
    let published = std::time::Instant::now();
    site.broker("b").kill();
    site.restart_name_servers_without_memory();
    site.wait_for_registrations();
    // On a broker that it reaches later, a gateway's reader begins one second before its own start
    // time. The messages must be older than that.
    eventually("no new reader brings them", || published.elapsed().as_secs() >= 2);
    let second = new_gateway(&site, &[]);
    let mut device = connect_persistent(&second, Version::V5_0, "device", true);
    let on_a = site.block_on(async {
        let admin = site.connect().await.admin();
        let gone = async |broker, id| admin.gone(&Queue::new("mqtt", broker, id)).await;
        assert_eq!(gone("b", 0).await.unwrap_err().kind(), ErrorKind::Unreachable);
        assert!(gone("a", 0).await.unwrap().is_none() && gone("a", 1).await.unwrap().is_some());
        admin.topic_stats("mqtt").await.unwrap()[0].max_offset
    });
    for number in 0..20 {
        if number == on_a {
            site.broker("b").start();
        }
        let name = device.next_message().unwrap().topic;
        names.retain(|other| *other != name);
    }
    assert!(on_a < 20 && names.is_empty(), "{on_a} {names:?}");
}
