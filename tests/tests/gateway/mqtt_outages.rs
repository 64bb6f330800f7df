//! MQTT: the broker that stores the messages is offline, while
//! the one that stores the sessions is online.

use super::clients::{connect_mqtt, mqtt_address};
use super::mqtt_sessions::connect_persistent;
use super::{new_gateway, two_brokers};
use ringmq::{Queue, TopicSpec};
use ringmq_schema::names::MQTT_SESSION_TOPIC;
use ringmq_test_kit::messages::body_text;
use ringmq_test_kit::{Cluster, ServerProcess, TestServer, eventually, until};
use ringmq_tests::mqtt::packet::{MessageExpiryInterval, Qos, v3_1_1};
use ringmq_tests::mqtt::{ControlPacket, MqttTestClient, RawMqttClient, Version};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Sessions and `other/#` are on broker a. All other messages are on broker b.
fn start_cluster() -> Cluster {
    let site = two_brokers();
    for (topic, broker) in [("other", "a"), ("mqtt", "b")] {
        site.create_topic(TopicSpec::new(topic).queues(1).on_broker(broker));
    }
    site
}

fn mapped_gateway(site: &Cluster, flags: &[&str]) -> TestServer {
    new_gateway(site, &[&["--mqtt-topics=#=mqtt;other/#=other"], flags].concat())
}

fn stored_bodies(site: &Cluster) -> Vec<String> {
    let queue = Queue::new("mqtt", "b", 0);
    let pulled = site.run(async |client| client.admin().pull(&queue, 0, 100).await.unwrap());
    pulled.records.iter().map(body_text).collect()
}

/// A connection of a persistent session that sends no acknowledgements automatically.
struct ManualAckMqttClient {
    socket: RawMqttClient,
    packets: VecDeque<ControlPacket>,
}

impl ManualAckMqttClient {
    fn connect(gateway: &ServerProcess, client: &str) -> ManualAckMqttClient {
        let socket =
            RawMqttClient::connect(mqtt_address(gateway), Version::V5_0, client, "u", "p").unwrap();
        let mut device = ManualAckMqttClient { socket, packets: VecDeque::new() };
        let connack = device.next_packet();
        assert!(matches!(connack, ControlPacket::Connack { code: 0, .. }), "{connack:?}");
        device
    }

    fn next_packet(&mut self) -> ControlPacket {
        eventually("a packet comes", || {
            if self.packets.is_empty() {
                self.packets.extend(self.socket.poll(Duration::from_millis(100)).unwrap());
            }
            !self.packets.is_empty()
        });
        self.packets.pop_front().unwrap()
    }

    fn request(&mut self, packet: &ControlPacket) -> ControlPacket {
        self.socket.send(packet);
        self.next_packet()
    }

    /// Publishes the message `first`, and waits until it is acknowledged.
    fn publish_first(&mut self) {
        let response = self.request(&publish_packet(9, 1, "first", false));
        assert_eq!(response, ControlPacket::Puback { id: 9, code: 0 });
    }

    /// Returns when the gateway has given the message to its producer, or has tried for half a second.
    fn send_then_await_pingresp(&mut self, packet: &ControlPacket) {
        self.socket.send(packet);
        assert_eq!(self.request(&ControlPacket::Pingreq), ControlPacket::Pingresp);
    }
}

fn publish_packet(id: u16, qos: u8, body: &str, is_duplicate: bool) -> ControlPacket {
    ControlPacket::Publish {
        id,
        qos,
        is_duplicate,
        topic: "sensor".to_owned(),
        body: body.to_owned(),
    }
}

#[test]
fn a_send_that_outlives_its_connection_is_not_stored_after_the_resent_message() {
    let site = start_cluster();
    let [late, other] = [(); 2].map(|()| mapped_gateway(&site, &["--mqtt-send-timeout=5m"]));
    let [mut sensor, mut neighbour] =
        ["sensor", "neighbour"].map(|id| ManualAckMqttClient::connect(&late, id));
    sensor.publish_first();
    site.broker("b").kill();
    // The messages of both clients share producer batches.
    for id in 1..=3 {
        sensor.send_then_await_pingresp(&publish_packet(id, 2, &format!("s{id}"), false));
        neighbour.send_then_await_pingresp(&publish_packet(id, 2, &format!("n{id}"), false));
    }
    late.freeze();
    site.broker("b").start();
    let mut moved = ManualAckMqttClient::connect(&other, "sensor");
    for id in 1..=3 {
        let resent = publish_packet(id, 2, &format!("s{id}"), true);
        assert_eq!(moved.request(&resent), ControlPacket::Pubrec { id, code: 0 });
    }
    site.broker("b").kill_and_restart();
    late.thaw();
    (1..=3)
        .for_each(|id| assert_eq!(neighbour.next_packet(), ControlPacket::Pubrec { id, code: 0 }));
    assert_eq!(stored_bodies(&site), ["first", "s1", "s2", "s3", "n1", "n2", "n3"]);
    site.shut_down();
}

#[test]
fn a_ping_overtakes_resent_messages_that_wait_for_their_broker() {
    let site = start_cluster();
    let patient = mapped_gateway(&site, &["--mqtt-send-timeout=5m"]);
    let mut sensor = ManualAckMqttClient::connect(&patient, "sensor");
    sensor.publish_first();
    site.broker("b").kill();
    for id in 1..=2 {
        sensor.socket.send(&publish_packet(id, 2, &format!("s{id}"), true));
        assert_eq!(sensor.request(&ControlPacket::Pingreq), ControlPacket::Pingresp);
    }
    site.broker("b").start();
    (1..=2).for_each(|id| assert_eq!(sensor.next_packet(), ControlPacket::Pubrec { id, code: 0 }));
    assert_eq!(stored_bodies(&site), ["first", "s1", "s2"]);
    site.shut_down();
}

#[test]
fn a_send_with_an_unknown_outcome_closes_the_connection_instead_of_being_rejected() {
    let site = start_cluster();
    let short_timeout = mapped_gateway(&site, &["--mqtt-send-timeout=3s"]);
    let other = mapped_gateway(&site, &[]);
    let mut watcher = connect_persistent(&other, Version::V5_0, "watcher", false);
    assert_eq!(watcher.subscribe("sensor", 1), 1);
    let mut sensor = ManualAckMqttClient::connect(&short_timeout, "sensor");
    sensor.publish_first();
    site.broker("b").freeze();
    assert_eq!(
        sensor.request(&publish_packet(1, 2, "on", false)),
        ControlPacket::Disconnect { code: 0x89 }
    );
    site.broker("b").thaw();
    let mut sensor = ManualAckMqttClient::connect(&other, "sensor");
    assert_eq!(
        sensor.request(&publish_packet(1, 2, "on", true)),
        ControlPacket::Pubrec { id: 1, code: 0 }
    );
    assert_eq!(stored_bodies(&site), ["first", "on"]);
    site.shut_down();
}

#[test]
fn sessions_resume_and_subscribe_while_their_topic_is_offline() {
    let site = start_cluster();
    let [first, second, third] = [(); 3].map(|()| mapped_gateway(&site, &[]));
    let mut service = connect_mqtt(&first, "service");
    let mut lamp = connect_persistent(&first, Version::V5_0, "lamp", false);
    for filter in ["lamp", "other/lamp", "$share/lamps/jobs"] {
        assert_eq!(lamp.subscribe(filter, 1), 1);
    }
    lamp.disconnect();
    ["lamp", "other/lamp"].iter().for_each(|name| service.publish(name, b"missed"));
    service.publish("door", b"old");
    site.broker("b").kill();
    site.wait_for_registrations();

    let mut lamp = connect_persistent(&second, Version::V5_0, "lamp", true);
    assert_eq!(lamp.next_message().unwrap().topic, "other/lamp");
    let [mut door, mut absent] =
        ["door", "absent"].map(|id| connect_persistent(&second, Version::V5_0, id, false));
    assert_eq!([door.subscribe("door", 1), absent.subscribe("door", 1)], [1, 1]);
    absent.disconnect();
    site.broker("b").start();
    service.publish("door", b"new");
    assert_eq!(door.next_message().unwrap().body, b"new");
    assert_eq!(lamp.next_message().unwrap().body, b"missed");
    service.publish("jobs", b"job");
    assert_eq!(lamp.next_message().unwrap().body, b"job");

    // The session `absent` has never had an offset in the queue, and its new gateway has never read
    // that queue.
    site.broker("b").kill();
    site.wait_for_registrations();
    let mut absent = connect_persistent(&third, Version::V5_0, "absent", true);
    site.broker("b").start();
    service.publish("door", b"last");
    assert_eq!([(); 2].map(|()| absent.next_message().unwrap().body), [&b"new"[..], b"last"]);
    site.shut_down();
}

#[test]
fn a_subscription_during_an_outage_gets_nothing_that_its_gateway_had_not_read() {
    let site = start_cluster();
    let [lagging, other] = [(); 2].map(|()| mapped_gateway(&site, &[]));
    let mut service = connect_mqtt(&other, "service");
    let mut door = connect_persistent(&lagging, Version::V5_0, "door", false);
    assert_eq!(door.subscribe("bell", 1), 1);
    lagging.freeze();
    (0..5).for_each(|_| service.publish("door", b"old"));
    site.broker("b").kill();
    lagging.thaw();
    assert_eq!(door.subscribe("door", 1), 1);
    site.broker("b").start();
    service.publish("door", b"new");
    assert_eq!(door.next_message().unwrap().body, b"new");
    site.shut_down();
}

#[test]
fn a_qos_2_delivery_is_completed_after_its_expiry_and_after_an_unsubscribe() {
    const EXPIRY: u32 = 3;
    let site = start_cluster();
    let [first, second] = [(); 2].map(|()| mapped_gateway(&site, &[]));
    let mut service = connect_mqtt(&first, "service");
    let mut lamp = ManualAckMqttClient::connect(&first, "lamp");
    let mut sent = Vec::new();
    // After the UNSUBSCRIBEs, no subscription is left for the RingMQ topic of `other/ended`.
    for name in ["other/ended", "ended", "expired"] {
        let subscribe = ControlPacket::Subscribe { id: 1, filter: name.to_owned(), qos: 2 };
        assert_eq!(lamp.request(&subscribe), ControlPacket::Suback { id: 1, code: 2 });
        let expiry = MessageExpiryInterval::new(if name == "expired" { EXPIRY } else { 600 });
        service.send_publish(name, 2, false, b"on", vec![expiry.unwrap().into()]);
        assert_eq!(service.wait_for_ack(), Some(0));
        let ControlPacket::Publish { id, topic, body, .. } = lamp.next_packet() else {
            panic!("a message")
        };
        sent.push(ControlPacket::Publish { id, qos: 2, is_duplicate: true, topic, body });
    }
    let published = Instant::now();
    for filter in ["other/ended", "ended"].map(str::to_owned) {
        assert_eq!(
            lamp.request(&ControlPacket::Unsubscribe { id: 1, filter }),
            ControlPacket::Unsuback { id: 1 }
        );
    }
    eventually("the last one has expired", || published.elapsed().as_secs() >= EXPIRY.into());
    for gateway in [&second, &first] {
        let mut lamp = ManualAckMqttClient::connect(gateway, "lamp");
        let again = [(); 3].map(|()| lamp.next_packet());
        assert!(sent.iter().all(|one| again.contains(one)), "{again:?}");
    }
    site.shut_down();
}

#[test]
fn a_resent_message_does_not_wait_for_a_broker_without_queues_of_its_topic() {
    let site = start_cluster();
    site.run(async |client| client.admin().fix_topic("mqtt").await.unwrap());
    site.broker("a").stop_and_restart();
    site.run(async |client| {
        let is_on_both = async || client.admin().route("mqtt").await.unwrap().brokers.len() == 2;
        until("broker a has the topic too", is_on_both).await;
    });
    let gateway = mapped_gateway(&site, &[]);
    let mut sensor = ManualAckMqttClient::connect(&gateway, "sensor");
    assert_eq!(
        sensor.request(&publish_packet(1, 2, "on", true)),
        ControlPacket::Pubrec { id: 1, code: 0 }
    );
    assert_eq!(stored_bodies(&site), ["on"]);
    site.shut_down();
}

#[test]
fn a_will_outlasts_an_outage_that_is_longer_than_the_send_timeout() {
    let site = start_cluster();
    let gateway = mapped_gateway(&site, &["--mqtt-send-timeout=2s"]);
    let mut watcher = connect_mqtt(&gateway, "watcher");
    assert_eq!(watcher.subscribe("state", 1), 1);
    let mut lamp = MqttTestClient::open(mqtt_address(&gateway), Version::V3_1_1);
    let connect = v3_1_1::Connect::builder().client_id("lamp").unwrap();
    let connect = connect.will_message("state", b"offline".to_vec(), Qos::AtLeastOnce, false);
    lamp.send(connect.unwrap().build().unwrap());
    assert!(lamp.read().is_some());
    site.broker("b").kill();
    drop(lamp);
    eventually("the first attempt fails", || gateway.log().contains("the will of an MQTT client"));
    site.broker("b").start();
    assert_eq!(watcher.next_message().unwrap().body, b"offline");
    site.shut_down();
}

#[test]
fn a_connect_that_fails_at_its_last_write_costs_the_session_no_message() {
    let site = start_cluster();
    let first = mapped_gateway(&site, &[]);
    let second =
        mapped_gateway(&site, &["--mqtt-send-timeout=3s", "--mqtt-checkpoint-interval=200ms"]);
    let mut lamp = connect_persistent(&first, Version::V5_0, "lamp", false);
    assert_eq!([lamp.subscribe("lamp", 1), lamp.subscribe("other/lamp", 1)], [1, 1]);
    lamp.disconnect();
    first.stop();
    // This session makes the gateway read the topic and write checkpoints.
    let mut service = connect_persistent(&second, Version::V5_0, "service", false);
    assert_eq!(service.subscribe("other/replies", 1), 1);
    service.publish("other/lamp", b"missed");
    site.broker("b").kill();
    site.wait_for_registrations();

    let admin = site.client().admin();
    let records = || {
        let found = site.block_on(admin.find_messages(MQTT_SESSION_TOPIC, "session//lamp"));
        found.unwrap().records.len()
    };
    let before = records();
    // Between its claim and its last write, the gateway waits for the offline topic.
    let socket =
        RawMqttClient::connect(mqtt_address(&second), Version::V5_0, "lamp", "u", "p").unwrap();
    let written = || {
        let stats = site.block_on(admin.topic_stats(MQTT_SESSION_TOPIC)).unwrap();
        stats.iter().map(|queue| queue.max_offset).sum::<u64>()
    };
    let wait_for_checkpoints = |count| {
        let before = written();
        eventually("checkpoints are written", || written() >= before + count);
    };
    eventually("the session is claimed", || records() > before);
    wait_for_checkpoints(1);
    site.broker("a").freeze();
    ManualAckMqttClient { socket, packets: VecDeque::new() }.next_packet();
    site.broker("a").thaw();
    wait_for_checkpoints(25);

    let mut lamp = connect_persistent(&second, Version::V5_0, "lamp", true);
    service.publish("other/lamp", b"new");
    assert_eq!(lamp.next_message().unwrap().body, b"missed");
    site.shut_down();
}
