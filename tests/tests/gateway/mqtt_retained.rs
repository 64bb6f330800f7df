//! MQTT: retained messages, on real processes.

use super::clients::{MQTT_VERSIONS, mqtt_address};
use super::{new_gateway, two_gateways};
use ringmq_test_kit::{Cluster, eventually};
use ringmq_tests::mqtt::packet::{MessageExpiryInterval, Qos, RetainHandling, SubOpts};
use ringmq_tests::mqtt::{MqttTestClient, Version};

fn connect(site: &Cluster, gateway: usize, version: Version, client: &str) -> MqttTestClient {
    MqttTestClient::connect(mqtt_address(&site.gateways()[gateway]), version, client)
}

/// Receives `count` messages, and returns the topic, body and retain flag of each, sorted by topic.
fn receive_sorted(client: &mut MqttTestClient, count: usize) -> Vec<(String, Vec<u8>, bool)> {
    let mut all: Vec<_> = (0..count).map(|_| client.next_message().unwrap()).collect();
    all.sort_by(|a, b| a.topic.cmp(&b.topic));
    all.into_iter().map(|arrived| (arrived.topic, arrived.body, arrived.retain)).collect()
}

fn retained_message(topic: &str, body: &[u8]) -> (String, Vec<u8>, bool) {
    (topic.to_owned(), body.to_vec(), true)
}

#[test]
fn later_subscribers_get_the_retained_message_of_each_topic_at_every_gateway() {
    let site = two_gateways(&[]);
    let large = vec![7; 100_000];
    for (version, room) in MQTT_VERSIONS.into_iter().zip(["r3", "r5"]) {
        let name = |rest: &str| format!("{room}/{rest}");
        let mut device = connect(&site, 0, version, "device");
        device.publish_retained(&name("a/lamp"), b"off");
        device.publish_retained(&name("a/lamp"), b"on");
        device.publish_retained(&name("b/lamp"), &large);
        device.publish_retained(&name("b/door"), b"open");
        device.publish(&name("b/lamp"), b"not kept");
        for (gateway, client) in [(0, "here"), (1, "there")] {
            let mut client = connect(&site, gateway, version, client);
            assert_eq!(client.subscribe(&name("+/lamp"), 1), 1);
            let lamps = [
                retained_message(&name("a/lamp"), b"on"),
                retained_message(&name("b/lamp"), &large),
            ];
            assert_eq!(receive_sorted(&mut client, 2), lamps);
            assert_eq!(client.subscribe(&name("b/door"), 0), 0);
            assert_eq!(
                receive_sorted(&mut client, 1),
                [retained_message(&name("b/door"), b"open")]
            );
            // Existing subscribers get a new retained message without the retain flag.
            device.publish_retained(&name("a/lamp"), b"on");
            assert_eq!(receive_sorted(&mut client, 1), [(name("a/lamp"), b"on".to_vec(), false)]);
            client.disconnect();
        }
        // An empty payload deletes the retained message.
        device.publish_retained(&name("b/lamp"), b"");
        device.disconnect();
    }
    site.first_broker().kill_and_restart();
    site.gateway().kill_and_restart();
    for gateway in 0..2 {
        let mut client =
            connect(&site, gateway, Version::V5_0, &format!("after a crash {gateway}"));
        assert_eq!(client.subscribe("#", 1), 1);
        let names = [("r3/a/lamp", "on"), ("r3/b/door", "open"), ("r5/a/lamp", "on")];
        let mut expected: Vec<_> =
            names.map(|(name, body)| retained_message(name, body.as_bytes())).into();
        expected.push(retained_message("r5/b/door", b"open"));
        assert_eq!(receive_sorted(&mut client, 4), expected);
        client.disconnect();
    }
    site.shut_down();
}

#[test]
fn mqtt_5_subscription_options_control_retained_messages() {
    let site = two_gateways(&[]);
    let mut device = connect(&site, 0, Version::V5_0, "device");
    device.publish_retained("a", b"1");
    let brief = MessageExpiryInterval::new(1).unwrap().into();
    device.publish_retained_no_wait("b", b"brief", vec![brief]);
    assert_eq!(device.wait_for_ack(), Some(0));
    let options = |handling| SubOpts::new().set_qos(Qos::AtLeastOnce).set_rh(handling);
    let mut client = connect(&site, 1, Version::V5_0, "client");
    client.subscribe_with("a", options(RetainHandling::DoNotSendRetained));
    client.subscribe_with("a", options(RetainHandling::SendRetainedIfNotExists));
    device.publish("a", b"2");
    assert_eq!(receive_sorted(&mut client, 1), [("a".to_owned(), b"2".to_vec(), false)]);
    client.subscribe_with("a", options(RetainHandling::SendRetained));
    assert_eq!(receive_sorted(&mut client, 1), [retained_message("a", b"1")]);
    client.subscribe_with("a", options(RetainHandling::DoNotSendRetained).set_rap(true));
    device.publish_retained("a", b"3");
    assert_eq!(receive_sorted(&mut client, 1), [retained_message("a", b"3")]);
    let mut round = 0;
    eventually("the message expires", || {
        let mut late = connect(&site, 1, Version::V5_0, "late");
        late.subscribe("#", 1);
        // The gateway may read the previous round's marker only now.
        let first = std::iter::from_fn(|| late.next_message()).find(|one| one.retain).unwrap();
        // Retained messages arrive sorted by MQTT topic.
        assert_eq!((&*first.topic, &*first.body), ("a", &b"3"[..]));
        round += 1;
        let mark = round.to_string();
        device.publish("c", mark.as_bytes());
        let mut rest = std::iter::from_fn(|| late.next_message());
        rest.find(|one| one.retain || one.body == mark.as_bytes()).unwrap().topic == "c"
    });
    site.shut_down();
}

#[test]
fn retained_messages_have_limits_and_can_be_disabled() {
    let site = two_gateways(&["--mqtt-retained-max=2", "--mqtt-retained-bytes-max=10 B"]);
    let mut device = connect(&site, 0, Version::V5_0, "device");
    device.publish_retained("a", b"1");
    device.publish_retained("b", b"1");
    for (name, body, code) in [("c", &b"1"[..], 0x97), ("a", &[0; 11], 0x97), ("a", b"2", 0)] {
        device.publish_retained_no_wait(name, body, Vec::new());
        assert_eq!(device.wait_for_ack(), Some(code), "{name}");
    }
    device.publish_retained("b", b"");
    device.publish_retained("c", b"1");
    let non_retaining = new_gateway(&site, &["--mqtt-forget-retained=true"]);
    let address = mqtt_address(&non_retaining);
    let mut device = MqttTestClient::connect(address, Version::V3_1_1, "device");
    let mut client = connect(&site, 0, Version::V3_1_1, "client");
    assert_eq!(client.subscribe("d", 1), 1);
    device.publish_retained("d", b"delivered");
    assert_eq!(client.next_message().unwrap().body, b"delivered");
    assert_eq!(client.subscribe("c", 1), 1);
    assert_eq!(client.subscribe("+", 1), 1);
    assert_eq!(
        receive_sorted(&mut client, 3),
        [retained_message("a", b"2"), retained_message("c", b"1"), retained_message("c", b"1")]
    );
    non_retaining.stop();
    site.shut_down();
}
