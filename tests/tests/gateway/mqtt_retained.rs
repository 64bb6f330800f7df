//! `docs/internals/guarantees.md`, "MQTT": messages that are kept for later subscribers, on real processes.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use ringmq_tests::mqtt::packet::{MessageExpiryInterval, Qos, RetainHandling, SubOpts};
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::remoting::gateway;
use ringmq_tests::site::Site;
use ringmq_tests::wait::eventually;

const VERSIONS: [Version; 2] = [Version::V3_1_1, Version::V5_0];

fn two_gateways(flags: &[&str]) -> Site {
    gateway_site(flags).with_gateway(flags)
}

fn connect(site: &Site, gateway: usize, version: Version, client: &str) -> Mqtt {
    Mqtt::connect(site.gateways[gateway].value("mqtt").parse().unwrap(), version, client)
}

/// The next messages, sorted: their names, bodies and flags.
fn arrived(client: &mut Mqtt, count: usize) -> Vec<(String, Vec<u8>, bool)> {
    let mut all: Vec<_> = (0..count).map(|_| client.arrived().unwrap()).collect();
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all.into_iter().map(|arrived| (arrived.name, arrived.body, arrived.retain)).collect()
}

fn kept(name: &str, body: &[u8]) -> (String, Vec<u8>, bool) {
    (name.to_owned(), body.to_vec(), true)
}

#[test]
fn later_subscribers_get_the_newest_message_of_each_name_at_every_gateway() {
    let mut site = two_gateways(&[]);
    let large = vec![7; 100_000];
    for (version, room) in VERSIONS.into_iter().zip(["r3", "r5"]) {
        let name = |rest: &str| format!("{room}/{rest}");
        let mut device = connect(&site, 0, version, "device");
        device.retain(&name("a/lamp"), b"off");
        device.retain(&name("a/lamp"), b"on");
        device.retain(&name("b/lamp"), &large);
        device.retain(&name("b/door"), b"open");
        device.publish(&name("b/lamp"), b"not kept");
        for (gateway, client) in [(0, "here"), (1, "there")] {
            let mut client = connect(&site, gateway, version, client);
            assert_eq!(client.subscribe(&name("+/lamp"), 1), 1);
            let lamps = [kept(&name("a/lamp"), b"on"), kept(&name("b/lamp"), &large)];
            assert_eq!(arrived(&mut client, 2), lamps);
            assert_eq!(client.subscribe(&name("b/door"), 0), 0);
            assert_eq!(arrived(&mut client, 1), [kept(&name("b/door"), b"open")]);
            // To whoever is connected, a new message is one like any other.
            device.retain(&name("a/lamp"), b"on");
            assert_eq!(arrived(&mut client, 1), [(name("a/lamp"), b"on".to_vec(), false)]);
            client.leave();
        }
        // Without a body, it deletes what is kept.
        device.retain(&name("b/lamp"), b"");
        device.leave();
    }
    site = site.kill_and_restart();
    site.gateways.remove(0).kill();
    site.gateways.insert(0, gateway(&site.namesrv(), &[]));
    for gateway in 0..2 {
        let mut client =
            connect(&site, gateway, Version::V5_0, &format!("after a crash {gateway}"));
        assert_eq!(client.subscribe("#", 1), 1);
        let names = [("r3/a/lamp", "on"), ("r3/b/door", "open"), ("r5/a/lamp", "on")];
        let mut expected: Vec<_> = names.map(|(name, body)| kept(name, body.as_bytes())).into();
        expected.push(kept("r5/b/door", b"open"));
        assert_eq!(arrived(&mut client, 4), expected);
        client.leave();
    }
    site.end();
}

#[test]
fn subscribers_of_version_5_choose_when_they_get_kept_messages_and_how() {
    let site = two_gateways(&[]);
    let mut device = connect(&site, 0, Version::V5_0, "device");
    device.retain("a", b"1");
    let brief = MessageExpiryInterval::new(1).unwrap().into();
    device.begin_retained("b", b"brief", vec![brief]);
    assert_eq!(device.acknowledged(), Some(0));
    let options = |handling| SubOpts::new().set_qos(Qos::AtLeastOnce).set_rh(handling);
    let mut client = connect(&site, 1, Version::V5_0, "client");
    client.subscribe_as("a", options(RetainHandling::DoNotSendRetained));
    client.subscribe_as("a", options(RetainHandling::SendRetainedIfNotExists));
    device.publish("a", b"2");
    assert_eq!(arrived(&mut client, 1), [("a".to_owned(), b"2".to_vec(), false)]);
    client.subscribe_as("a", options(RetainHandling::SendRetained));
    assert_eq!(arrived(&mut client, 1), [kept("a", b"1")]);
    client.subscribe_as("a", options(RetainHandling::DoNotSendRetained).set_rap(true));
    device.retain("a", b"3");
    assert_eq!(arrived(&mut client, 1), [kept("a", b"3")]);
    let mut round = 0;
    eventually("the message expires", || {
        let mut late = connect(&site, 1, Version::V5_0, "late");
        late.subscribe("#", 1);
        // The gateway may read the mark of the last round only now.
        let first = std::iter::from_fn(|| late.arrived()).find(|one| one.retain).unwrap();
        // Messages come in the order of their names.
        assert_eq!((&*first.name, &*first.body), ("a", &b"3"[..]));
        round += 1;
        let mark = round.to_string();
        device.publish("c", mark.as_bytes());
        let mut rest = std::iter::from_fn(|| late.arrived());
        rest.find(|one| one.retain || one.body == mark.as_bytes()).unwrap().name == "c"
    });
    site.end();
}

#[test]
fn kept_messages_have_limits_and_operators_may_keep_none() {
    let site = two_gateways(&["--mqtt-retained-max=2", "--mqtt-retained-bytes-max=10 B"]);
    let mut device = connect(&site, 0, Version::V5_0, "device");
    device.retain("a", b"1");
    device.retain("b", b"1");
    for (name, body, code) in [("c", &b"1"[..], 0x97), ("a", &[0; 11], 0x97), ("a", b"2", 0)] {
        device.begin_retained(name, body, Vec::new());
        assert_eq!(device.acknowledged(), Some(code), "{name}");
    }
    device.retain("b", b"");
    device.retain("c", b"1");
    let forgetful = gateway(&site.namesrv(), &["--mqtt-forget-retained=true"]);
    let address = forgetful.value("mqtt").parse().unwrap();
    let mut device = Mqtt::connect(address, Version::V3_1_1, "device");
    let mut client = connect(&site, 0, Version::V3_1_1, "client");
    assert_eq!(client.subscribe("d", 1), 1);
    device.retain("d", b"delivered");
    assert_eq!(client.arrived().unwrap().body, b"delivered");
    assert_eq!(client.subscribe("c", 1), 1);
    assert_eq!(client.subscribe("+", 1), 1);
    assert_eq!(arrived(&mut client, 3), [kept("a", b"2"), kept("c", b"1"), kept("c", b"1")]);
    assert_eq!(forgetful.terminate(), Some(0));
    site.end();
}
