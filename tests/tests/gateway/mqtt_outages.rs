//! `docs/internals/guarantees.md`, "MQTT": the broker of the messages is offline, and that of the sessions is not.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::lost_brokers::wait_for_masters;
use super::mqtt_gateways::two_brokers;
use super::mqtt_sessions::{address, resumed};
use ringmq::{Queue, TopicSpec};
use ringmq_schema::names::MQTT_SESSION_TOPIC;
use ringmq_tests::mqtt::packet::{MessageExpiryInterval, Qos, v3_1_1};
use ringmq_tests::mqtt::{Control, Mqtt, Socket, Version};
use ringmq_tests::remoting::gateway;
use ringmq_tests::server::Process;
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, until};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Sessions and `other/#` are on broker a. All other messages are on broker b, whose number is 1.
fn site(folder: &tempfile::TempDir) -> Site {
    let site = two_brokers(folder);
    for (topic, broker) in [("other", "a"), ("mqtt", "b")] {
        let spec = TopicSpec::new(topic).queues(1).on_broker(broker);
        site.run(async |client| client.admin().create_topic(spec).await.unwrap());
    }
    site
}

fn new_gateway(site: &Site, more: &[&str]) -> Process {
    gateway(&site.namesrv(), &[&["--mqtt-topics=#=mqtt;other/#=other"], more].concat())
}

fn stored(site: &Site) -> Vec<String> {
    let queue = Queue::new("mqtt", "b", 0);
    let pulled = site.run(async |client| client.admin().pull(&queue, 0, 100).await.unwrap());
    pulled.records.iter().map(|record| String::from_utf8_lossy(record.body()).into()).collect()
}

/// A connection of a persistent session that responds to nothing by itself.
struct Device {
    socket: Socket,
    packets: VecDeque<Control>,
}

impl Device {
    fn connect(gateway: &Process, client: &str) -> Device {
        let socket = Socket::connect(address(gateway), Version::V5_0, client, ("u", "p")).unwrap();
        let mut device = Device { socket, packets: VecDeque::new() };
        let connack = device.next();
        assert!(matches!(connack, Control::Connack { code: 0, .. }), "{connack:?}");
        device
    }

    fn next(&mut self) -> Control {
        eventually("a packet comes", || {
            if self.packets.is_empty() {
                self.packets.extend(self.socket.poll(Duration::from_millis(100)).unwrap());
            }
            !self.packets.is_empty()
        });
        self.packets.pop_front().unwrap()
    }

    fn ask(&mut self, packet: &Control) -> Control {
        self.socket.send(packet);
        self.next()
    }

    /// Returns when the gateway has given the message to its producer, or has tried for half a second.
    fn hand_in(&mut self, packet: &Control) {
        self.socket.send(packet);
        assert_eq!(self.ask(&Control::Pingreq), Control::Pingresp);
    }
}

fn publish(id: u16, qos: u8, body: &str, is_duplicate: bool) -> Control {
    Control::Publish { id, qos, is_duplicate, topic: "sensor".to_owned(), body: body.to_owned() }
}

#[test]
fn a_send_that_outlives_its_connection_is_not_stored_after_the_resent_message() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder);
    let [late, other] = [(); 2].map(|()| new_gateway(&site, &["--mqtt-send-timeout=5m"]));
    let [mut sensor, mut neighbour] = ["sensor", "neighbour"].map(|id| Device::connect(&late, id));
    assert_eq!(sensor.ask(&publish(9, 1, "first", false)), Control::Puback { id: 9, code: 0 });
    site.kill(1);
    // They share batches.
    for id in 1..=3 {
        sensor.hand_in(&publish(id, 2, &format!("s{id}"), false));
        neighbour.hand_in(&publish(id, 2, &format!("n{id}"), false));
    }
    late.freeze();
    site.restart(1);
    let mut moved = Device::connect(&other, "sensor");
    for id in 1..=3 {
        let resent = publish(id, 2, &format!("s{id}"), true);
        assert_eq!(moved.ask(&resent), Control::Pubrec { id, code: 0 });
    }
    site.kill(1);
    site.restart(1);
    late.thaw();
    (1..=3).for_each(|id| assert_eq!(neighbour.next(), Control::Pubrec { id, code: 0 }));
    assert_eq!(stored(&site), ["first", "s1", "s2", "s3", "n1", "n2", "n3"]);
    site.end();
}

#[test]
fn a_ping_overtakes_resent_messages_that_wait_for_their_broker() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder);
    let patient = new_gateway(&site, &["--mqtt-send-timeout=5m"]);
    let mut sensor = Device::connect(&patient, "sensor");
    assert_eq!(sensor.ask(&publish(9, 1, "first", false)), Control::Puback { id: 9, code: 0 });
    site.kill(1);
    for id in 1..=2 {
        sensor.socket.send(&publish(id, 2, &format!("s{id}"), true));
        assert_eq!(sensor.ask(&Control::Pingreq), Control::Pingresp);
    }
    site.restart(1);
    (1..=2).for_each(|id| assert_eq!(sensor.next(), Control::Pubrec { id, code: 0 }));
    assert_eq!(stored(&site), ["first", "s1", "s2"]);
    site.end();
}

#[test]
fn a_send_with_an_unknown_outcome_ends_the_connection_instead_of_being_refused() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let hasty = new_gateway(&site, &["--mqtt-send-timeout=3s"]);
    let other = new_gateway(&site, &[]);
    let mut watcher = resumed(&other, Version::V5_0, "watcher", false);
    assert_eq!(watcher.subscribe("sensor", 1), 1);
    let mut sensor = Device::connect(&hasty, "sensor");
    assert_eq!(sensor.ask(&publish(9, 1, "first", false)), Control::Puback { id: 9, code: 0 });
    site.running(1).freeze();
    assert_eq!(sensor.ask(&publish(1, 2, "on", false)), Control::Disconnect { code: 0x89 });
    site.running(1).thaw();
    let mut sensor = Device::connect(&other, "sensor");
    assert_eq!(sensor.ask(&publish(1, 2, "on", true)), Control::Pubrec { id: 1, code: 0 });
    assert_eq!(stored(&site), ["first", "on"]);
    site.end();
}

#[test]
fn sessions_resume_and_subscribe_while_their_topic_is_offline() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder);
    let [first, second, third] = [(); 3].map(|()| new_gateway(&site, &[]));
    let mut service = Mqtt::connect(address(&first), Version::V5_0, "service");
    let mut lamp = resumed(&first, Version::V5_0, "lamp", false);
    for filter in ["lamp", "other/lamp", "$share/lamps/jobs"] {
        assert_eq!(lamp.subscribe(filter, 1), 1);
    }
    lamp.leave();
    ["lamp", "other/lamp"].iter().for_each(|name| service.publish(name, b"missed"));
    service.publish("door", b"old");
    site.kill(1);
    wait_for_masters(&site, 1);

    let mut lamp = resumed(&second, Version::V5_0, "lamp", true);
    assert_eq!(lamp.arrived().unwrap().name, "other/lamp");
    let [mut door, mut absent] =
        ["door", "absent"].map(|id| resumed(&second, Version::V5_0, id, false));
    assert_eq!([door.subscribe("door", 1), absent.subscribe("door", 1)], [1, 1]);
    absent.leave();
    site.restart(1);
    service.publish("door", b"new");
    assert_eq!(door.arrived().unwrap().body, b"new");
    assert_eq!(lamp.arrived().unwrap().body, b"missed");
    service.publish("jobs", b"job");
    assert_eq!(lamp.arrived().unwrap().body, b"job");

    // It has never had a place in the queue, and its gateway has never read it.
    site.kill(1);
    wait_for_masters(&site, 1);
    let mut absent = resumed(&third, Version::V5_0, "absent", true);
    site.restart(1);
    service.publish("door", b"last");
    assert_eq!([(); 2].map(|()| absent.arrived().unwrap().body), [&b"new"[..], b"last"]);
    site.end();
}

#[test]
fn a_subscription_during_an_outage_gets_nothing_that_its_gateway_had_not_read() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder);
    let [lagging, other] = [(); 2].map(|()| new_gateway(&site, &[]));
    let mut service = Mqtt::connect(address(&other), Version::V5_0, "service");
    let mut door = resumed(&lagging, Version::V5_0, "door", false);
    assert_eq!(door.subscribe("bell", 1), 1);
    lagging.freeze();
    (0..5).for_each(|_| service.publish("door", b"old"));
    site.kill(1);
    lagging.thaw();
    assert_eq!(door.subscribe("door", 1), 1);
    site.restart(1);
    service.publish("door", b"new");
    assert_eq!(door.arrived().unwrap().body, b"new");
    site.end();
}

#[test]
fn a_qos_2_delivery_is_completed_after_its_expiry_and_after_an_unsubscribe() {
    const EXPIRY: u32 = 3;
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [first, second] = [(); 2].map(|()| new_gateway(&site, &[]));
    let mut service = Mqtt::connect(address(&first), Version::V5_0, "service");
    let mut lamp = Device::connect(&first, "lamp");
    let mut sent = Vec::new();
    // No subscription is left for the RingMQ topic of the first.
    for name in ["other/ended", "ended", "expired"] {
        let subscribe = Control::Subscribe { id: 1, filter: name.to_owned(), qos: 2 };
        assert_eq!(lamp.ask(&subscribe), Control::Suback { id: 1, code: 2 });
        let expiry = MessageExpiryInterval::new(if name == "expired" { EXPIRY } else { 600 });
        service.begin(name, 2, false, b"on", vec![expiry.unwrap().into()]);
        assert_eq!(service.acknowledged(), Some(0));
        let Control::Publish { id, topic, body, .. } = lamp.next() else { panic!("a message") };
        sent.push(Control::Publish { id, qos: 2, is_duplicate: true, topic, body });
    }
    let published = Instant::now();
    for filter in ["other/ended", "ended"].map(str::to_owned) {
        assert_eq!(lamp.ask(&Control::Unsubscribe { id: 1, filter }), Control::Unsuback { id: 1 });
    }
    eventually("the last one has expired", || published.elapsed().as_secs() >= EXPIRY.into());
    for gateway in [&second, &first] {
        let mut lamp = Device::connect(gateway, "lamp");
        let again = [(); 3].map(|()| lamp.next());
        assert!(sent.iter().all(|one| again.contains(one)), "{again:?}");
    }
    site.end();
}

#[test]
fn a_resent_message_does_not_wait_for_a_broker_without_queues_of_its_topic() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder);
    site.run(async |client| client.admin().fix_topic("mqtt").await.unwrap());
    site.stop(0);
    site.start(0);
    site.run(async |client| {
        let is_on_both = async || client.admin().route("mqtt").await.unwrap().brokers.len() == 2;
        until("broker a has the topic too", is_on_both).await;
    });
    let gateway = new_gateway(&site, &[]);
    let mut sensor = Device::connect(&gateway, "sensor");
    assert_eq!(sensor.ask(&publish(1, 2, "on", true)), Control::Pubrec { id: 1, code: 0 });
    assert_eq!(stored(&site), ["on"]);
    site.end();
}

#[test]
fn a_will_outlasts_an_outage_that_is_longer_than_the_send_timeout() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder);
    let gateway = new_gateway(&site, &["--mqtt-send-timeout=2s"]);
    let mut watcher = Mqtt::connect(address(&gateway), Version::V5_0, "watcher");
    assert_eq!(watcher.subscribe("state", 1), 1);
    let mut lamp = Mqtt::open(address(&gateway), Version::V3_1_1);
    let connect = v3_1_1::Connect::builder().client_id("lamp").unwrap();
    let connect = connect.will_message("state", b"offline".to_vec(), Qos::AtLeastOnce, false);
    lamp.send(connect.unwrap().build().unwrap());
    assert!(lamp.read().is_some());
    site.kill(1);
    drop(lamp);
    eventually("the first attempt fails", || gateway.log().contains("the will of an MQTT client"));
    site.restart(1);
    assert_eq!(watcher.arrived().unwrap().body, b"offline");
    site.end();
}

#[test]
fn a_connect_that_fails_at_its_last_write_costs_the_session_no_message() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder);
    let first = new_gateway(&site, &[]);
    let second =
        new_gateway(&site, &["--mqtt-send-timeout=3s", "--mqtt-checkpoint-interval=200ms"]);
    let mut lamp = resumed(&first, Version::V5_0, "lamp", false);
    assert_eq!([lamp.subscribe("lamp", 1), lamp.subscribe("other/lamp", 1)], [1, 1]);
    lamp.leave();
    assert_eq!(first.terminate(), Some(0));
    // For its sake, the gateway reads the topic and writes checkpoints.
    let mut service = resumed(&second, Version::V5_0, "service", false);
    assert_eq!(service.subscribe("other/replies", 1), 1);
    service.publish("other/lamp", b"missed");
    site.kill(1);
    wait_for_masters(&site, 1);

    let (runtime, client) = (site.runtime(), site.runtime().block_on(site.client()));
    let admin = client.admin();
    let records = || {
        let found = runtime.block_on(admin.find_messages(MQTT_SESSION_TOPIC, "session//lamp"));
        found.unwrap().records.len()
    };
    let before = records();
    // Between its claim and its last write, the gateway waits for the offline topic.
    let socket = Socket::connect(address(&second), Version::V5_0, "lamp", ("u", "p")).unwrap();
    let written = || {
        let stats = runtime.block_on(admin.topic_stats(MQTT_SESSION_TOPIC)).unwrap();
        stats.iter().map(|queue| queue.max_offset).sum::<u64>()
    };
    let wait_for_checkpoints = |count| {
        let before = written();
        eventually("checkpoints are written", || written() >= before + count);
    };
    eventually("the session is claimed", || records() > before);
    wait_for_checkpoints(1);
    site.running(0).freeze();
    Device { socket, packets: VecDeque::new() }.next();
    site.running(0).thaw();
    wait_for_checkpoints(25);

    let mut lamp = resumed(&second, Version::V5_0, "lamp", true);
    service.publish("other/lamp", b"new");
    assert_eq!(lamp.arrived().unwrap().body, b"missed");
    site.end();
}
