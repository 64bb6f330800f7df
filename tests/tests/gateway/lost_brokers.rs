//! `docs/internals/guarantees.md`, "MQTT": a broker that the name servers do not know, and one that
//! is lost with the gateways' state.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::mqtt_gateways::two_brokers;
use super::mqtt_sessions::{address, resumed};
use crate::cluster::fixed_topics::ringmq;
use ringmq::{ErrorKind, Queue, TopicSpec};
use ringmq_schema::names::{MQTT_RETAINED_TOPIC, MQTT_SESSION_TOPIC, PAIR_PREFIX};
use ringmq_tests::mqtt::packet::Packet;
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::remoting::gateway;
use ringmq_tests::server::Process;
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, until};

pub(super) fn wait_for_masters(site: &Site, count: usize) {
    site.runtime().block_on(until("the name servers know them", async || {
        let Ok(client) = ringmq::Client::connect(&site.namesrv()).await else { return false };
        client.admin().brokers().await.is_ok_and(|brokers| brokers.len() == count)
    }));
}

/// Two gateways whose state is on broker a, and a connected device. Its messages are on broker b.
fn fleet(site: &Site) -> ([Process; 2], Mqtt) {
    let spec = TopicSpec::new("mqtt").queues(1).on_broker("b");
    site.run(async |client| client.admin().create_topic(spec).await.unwrap());
    let flags = ["--mqtt-send-timeout=2s", "--mqtt-checkpoint-interval=500ms"];
    let gateways = [(); 2].map(|()| gateway(&site.namesrv(), &flags));
    for (gateway, id) in gateways.iter().zip(["absent", "other"]) {
        let mut device = resumed(gateway, Version::V5_0, id, false);
        device.retain("state/old", b"on");
        device.leave();
    }
    let mut device = resumed(&gateways[0], Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp", 1), 1);
    site.run(async |client| {
        until("broker b knows where the state is", async || {
            let pairs = client.admin().group_settings(PAIR_PREFIX).await.unwrap();
            let has = |topic| pairs.values().any(|pair| pair.note.contains(topic));
            has(MQTT_SESSION_TOPIC) && has(MQTT_RETAINED_TOPIC)
        })
        .await;
    });
    (gateways, device)
}

/// The connected device keeps its session, and everything works at both gateways.
fn assert_recovered(gateways: &[Process; 2], mut device: Mqtt) {
    for gateway in gateways {
        for topic in [MQTT_SESSION_TOPIC, MQTT_RETAINED_TOPIC] {
            let is_it = |line: &str| line.contains("was replaced") && line.contains(topic);
            eventually("it has a new topic", || gateway.log().lines().any(is_it));
        }
    }
    let mut service = resumed(&gateways[1], Version::V5_0, "absent", false);
    service.retain("state/new", b"on");
    service.publish("lamp", b"first");
    assert_eq!(device.arrived().unwrap().body, b"first");
    let mut moved = resumed(&gateways[1], Version::V5_0, "device", true);
    assert!(matches!(device.read(), Some(Packet::V5_0Disconnect(_))), "it is taken over");
    service.publish("lamp", b"second");
    while moved.arrived().unwrap().body != b"second" {}
    let mut watcher = Mqtt::connect(address(&gateways[0]), Version::V5_0, "watcher");
    assert_eq!(watcher.subscribe("state/+", 1), 1);
    service.publish("state/end", b"");
    assert_eq!([(); 2].map(|()| watcher.arrived().unwrap().name), ["state/new", "state/end"]);
}

#[test]
fn gateways_go_on_when_the_broker_of_their_state_is_forgotten_by_force() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&folder);
    let (gateways, device) = fleet(&site);
    let (is_done, _, warning) = ringmq(&site, "cluster drain a");
    assert!(is_done && warning.contains(MQTT_SESSION_TOPIC), "{warning}");
    site.stop(0);
    wait_for_masters(&site, 1);
    let (is_done, _, error) = ringmq(&site, "cluster forget a");
    assert!(
        !is_done && error.contains(MQTT_RETAINED_TOPIC) && error.contains("--force"),
        "{error}"
    );
    let (is_done, _, note) = ringmq(&site, "cluster forget a --force");
    assert!(is_done, "{note}");
    assert_recovered(&gateways, device);
}

#[test]
fn gateways_go_on_when_the_broker_of_their_state_returns_with_an_empty_disk() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&folder);
    let (gateways, device) = fleet(&site);
    site.kill(0);
    std::fs::remove_dir_all(site.broker_options("a", &[]).data_dir).unwrap();
    site.restart(0);
    assert_recovered(&gateways, device);
}

#[test]
fn no_empty_state_replaces_that_of_a_broker_that_the_name_servers_do_not_know() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&folder);
    let (gateways, _device) = fleet(&site);
    site.kill(0);
    site.restart_name_servers();
    wait_for_masters(&site, 1);
    let late = gateway(&site.namesrv(), &["--mqtt-send-timeout=2s"]);
    assert_eq!(Mqtt::open(address(&late), Version::V5_0).resume("absent", false), None);
    for gateway in &gateways {
        eventually("it names the way out", || gateway.log().contains("cluster forget a --force"));
    }
    site.restart(0);
    wait_for_masters(&site, 2);
    for gateway in gateways.iter().chain([&late]) {
        resumed(gateway, Version::V5_0, "absent", true).leave();
    }
}

#[test]
fn a_session_keeps_its_place_at_a_broker_that_the_name_servers_do_not_know() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&folder);
    let spec = TopicSpec::new("mqtt").queues(1);
    site.run(async |client| client.admin().create_topic(spec).await.unwrap());
    let first = gateway(&site.namesrv(), &[]);
    let mut device = resumed(&first, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp/+", 1), 1);
    device.leave();
    let mut service = Mqtt::connect(address(&first), Version::V5_0, "service");
    let mut names: Vec<_> = (0..20).map(|number| format!("lamp/{number}")).collect();
    names.iter().for_each(|name| service.publish(name, b"on"));
    let published = std::time::Instant::now();
    site.kill(1);
    site.restart_name_servers();
    wait_for_masters(&site, 1);
    // At a broker that it reaches later, a reader begins a second before its own start.
    eventually("no new reader brings them", || published.elapsed().as_secs() >= 2);
    let second = gateway(&site.namesrv(), &[]);
    let mut device = resumed(&second, Version::V5_0, "device", true);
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
        let name = device.arrived().unwrap().name;
        names.retain(|other| *other != name);
    }
    assert!(on_a < 20 && names.is_empty(), "{on_a} {names:?}");
}
