//! `docs/internals/guarantees.md`, "MQTT": a broker that the name servers do not know, and one that
//! is lost with the gateways' state.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use super::mqtt_gateways::two_brokers;
use super::mqtt_sessions::{connect_persistent, mqtt_address};
use ringmq::{ErrorKind, Queue, TopicSpec};
use ringmq_schema::names::{KV_CONFIG_PREFIX, MQTT_RETAINED_TOPIC, MQTT_SESSION_TOPIC};
use ringmq_tests::mqtt::packet::Packet;
use ringmq_tests::mqtt::{MqttTestClient, Version};
use ringmq_tests::remoting::start_gateway;
use ringmq_tests::server::ServerProcess;
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::{eventually, until};

pub(super) fn wait_for_masters(site: &TestCluster, count: usize) {
    site.runtime().block_on(until("the name servers know them", async || {
        let Ok(client) = ringmq::Client::connect(&site.namesrv()).await else { return false };
        client.admin().brokers().await.is_ok_and(|brokers| brokers.len() == count)
    }));
}

/// Starts two gateways whose state is on broker a, and connects a device whose messages are on
/// broker b.
fn start_gateways_and_device(site: &TestCluster) -> ([ServerProcess; 2], MqttTestClient) {
    let spec = TopicSpec::new("mqtt").queues(1).on_broker("b");
    site.run(async |client| client.admin().create_topic(spec).await.unwrap());
    let flags = ["--mqtt-send-timeout=2s", "--mqtt-checkpoint-interval=500ms"];
    let gateways = [(); 2].map(|()| start_gateway(&site.namesrv(), &flags));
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
fn assert_recovered(gateways: &[ServerProcess; 2], mut device: MqttTestClient) {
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
    let mut watcher = MqttTestClient::connect(mqtt_address(&gateways[0]), Version::V5_0, "watcher");
    assert_eq!(watcher.subscribe("state/+", 1), 1);
    service.publish("state/end", b"");
    assert_eq!([(); 2].map(|()| watcher.next_message().unwrap().topic), ["state/new", "state/end"]);
}

#[test]
fn gateways_recover_when_the_broker_with_their_state_is_forgotten_by_force() {
    let dir = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&dir);
    let (gateways, device) = start_gateways_and_device(&site);
    let output = ringmq_tests::cli::ringmq(&site.namesrv(), "cluster drain a");
    let (succeeded, warning) = (output.code == Some(0), output.stderr);
    assert!(succeeded && warning.contains(MQTT_SESSION_TOPIC), "{warning}");
    site.stop_broker(0);
    wait_for_masters(&site, 1);
    let output = ringmq_tests::cli::ringmq(&site.namesrv(), "cluster forget a");
    let (succeeded, error) = (output.code == Some(0), output.stderr);
    assert!(
        !succeeded && error.contains(MQTT_RETAINED_TOPIC) && error.contains("--force"),
        "{error}"
    );
    let output = ringmq_tests::cli::ringmq(&site.namesrv(), "cluster forget a --force");
    let (succeeded, note) = (output.code == Some(0), output.stderr);
    assert!(succeeded, "{note}");
    assert_recovered(&gateways, device);
}

#[test]
fn gateways_recover_when_the_broker_with_their_state_returns_with_an_empty_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&dir);
    let (gateways, device) = start_gateways_and_device(&site);
    site.kill_broker(0);
    std::fs::remove_dir_all(site.broker_options("a", &[]).data_dir).unwrap();
    site.restart(0);
    assert_recovered(&gateways, device);
}

#[test]
fn state_on_an_unregistered_broker_is_not_replaced_by_empty_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&dir);
    let (gateways, _device) = start_gateways_and_device(&site);
    site.kill_broker(0);
    site.restart_name_servers();
    wait_for_masters(&site, 1);
    let late = start_gateway(&site.namesrv(), &["--mqtt-send-timeout=2s"]);
    assert_eq!(
        MqttTestClient::open(mqtt_address(&late), Version::V5_0)
            .connect_finds_session("absent", false),
        None
    );
    for gateway in &gateways {
        eventually("it names the way out", || gateway.log().contains("cluster forget a --force"));
    }
    site.restart(0);
    wait_for_masters(&site, 2);
    for gateway in gateways.iter().chain([&late]) {
        connect_persistent(gateway, Version::V5_0, "absent", true).disconnect();
    }
}

#[test]
fn a_session_keeps_its_offset_on_an_unregistered_broker() {
    let dir = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&dir);
    let spec = TopicSpec::new("mqtt").queues(1);
    site.run(async |client| client.admin().create_topic(spec).await.unwrap());
    let first = start_gateway(&site.namesrv(), &[]);
    let mut device = connect_persistent(&first, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp/+", 1), 1);
    device.disconnect();
    let mut service = MqttTestClient::connect(mqtt_address(&first), Version::V5_0, "service");
    let mut names: Vec<_> = (0..20).map(|number| format!("lamp/{number}")).collect();
    names.iter().for_each(|name| service.publish(name, b"on"));
    let published = std::time::Instant::now();
    site.kill_broker(1);
    site.restart_name_servers();
    wait_for_masters(&site, 1);
    // On a broker that it reaches later, a gateway's reader begins one second before its own start
    // time. The messages must be older than that.
    eventually("no new reader brings them", || published.elapsed().as_secs() >= 2);
    let second = start_gateway(&site.namesrv(), &[]);
    let mut device = connect_persistent(&second, Version::V5_0, "device", true);
    let on_a = site.runtime().block_on(async {
        let admin = ringmq::Client::connect(&site.namesrv()).await.unwrap().admin();
        let gone = async |broker, id| admin.gone(&Queue::new("mqtt", broker, id)).await;
        assert_eq!(gone("b", 0).await.unwrap_err().kind(), ErrorKind::Unreachable);
        assert!(gone("a", 0).await.unwrap().is_none() && gone("a", 1).await.unwrap().is_some());
        admin.topic_stats("mqtt").await.unwrap()[0].max_offset
    });
    for number in 0..20 {
        if number == on_a {
            site.restart(1);
        }
        let name = device.next_message().unwrap().topic;
        names.retain(|other| *other != name);
    }
    assert!(on_a < 20 && names.is_empty(), "{on_a} {names:?}");
}
