//! MQTT: sessions that outlive connections, gateways and brokers.

use super::clients::{MQTT_VERSIONS, connect_mqtt, mqtt_address, open_mqtt};
use super::{METRICS_FLAG, new_gateway, one_broker, two_gateways};
use ringmq_test_kit::{ServerProcess, TestServer, eventually, sorted, until};
use ringmq_tests::mqtt::packet::{Packet, ReceiveMaximum, v5_0};
use ringmq_tests::mqtt::{MqttTestClient, Version};
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;

/// Connects with a persistent session, and asserts that the CONNACK's session-present flag equals
/// `expects_session_present`.
pub(crate) fn connect_persistent(
    gateway: &ServerProcess,
    version: Version,
    client: &str,
    expects_session_present: bool,
) -> MqttTestClient {
    let mut mqtt = MqttTestClient::open(mqtt_address(gateway), version);
    assert_eq!(
        mqtt.connect_finds_session(client, false),
        Some(expects_session_present),
        "{client}"
    );
    mqtt
}

fn receive_bodies(mqtt: &mut MqttTestClient, count: usize) -> Vec<String> {
    let next = || String::from_utf8(mqtt.next_message().expect("a message").body).unwrap();
    std::iter::repeat_with(next).take(count).collect()
}

#[test]
fn a_client_that_was_offline_gets_what_it_missed_also_from_another_gateway() {
    let site = one_broker();
    for version in MQTT_VERSIONS {
        let client = format!("device-{version:?}");
        let name = |kind: &str| format!("{version:?}/{kind}");
        let mut first = new_gateway(&site, &[]);
        let mut device = connect_persistent(&first, version, &client, false);
        assert_eq!(device.subscribe(&name("+"), 1), 1);
        device.disconnect();
        for round in 0..3 {
            let mut service = MqttTestClient::connect(mqtt_address(&first), version, "service");
            for number in 0..20 {
                // An offline session does not get QoS 0 messages.
                service.publish_without_waiting(&name("b"), 0, b"unimportant");
                service.publish(&name("a"), format!("{round}.{number}").as_bytes());
            }
            service.disconnect();
            // The session does not depend on any gateway's memory.
            first.stop();
            site.first_broker().kill_and_restart();
            first = new_gateway(&site, &[]);
            let mut device = connect_persistent(&first, version, &client, true);
            let expected: Vec<_> = (0..20).map(|number| format!("{round}.{number}")).collect();
            assert_eq!(receive_bodies(&mut device, 20), expected);
            // Once the client is connected, it gets QoS 0 messages too.
            device.publish_without_waiting(&name("c"), 0, b"now");
            assert_eq!(receive_bodies(&mut device, 1), ["now"]);
            device.disconnect();
        }
        // A clean start gives a new session without the earlier subscription.
        let mut device = MqttTestClient::open(mqtt_address(&first), version);
        assert_eq!(device.connect_finds_session(&client, true), Some(false));
        device.publish(&name("a"), b"for nobody");
        assert_eq!(device.subscribe(&name("a"), 1), 1);
        device.publish(&name("a"), b"mine");
        assert_eq!(receive_bodies(&mut device, 1), ["mine"]);
        device.disconnect();
        first.stop();
    }
    site.shut_down();
}

#[test]
fn a_clean_session_ends_the_persistent_one_that_was_left_a_moment_ago_at_any_gateway() {
    let site = one_broker();
    // In the first round, the second gateway has not seen any session.
    let gateways = [0, 1].map(|_| new_gateway(&site, &["--mqtt-checkpoint-interval=1m"]));
    for round in 0..40 {
        let mut device = connect_persistent(&gateways[round % 2], Version::V3_1_1, "device", false);
        assert_eq!(device.subscribe("commands", 1), 1);
        drop(device);
        let mut device =
            MqttTestClient::open(mqtt_address(&gateways[1 - round / 2 % 2]), Version::V3_1_1);
        assert_eq!(device.connect_finds_session("device", true), Some(false));
        device.disconnect();
    }
}

#[test]
fn a_new_subscription_gets_nothing_of_what_its_session_has_missed() {
    let site = one_broker();
    let flags = ["--mqtt-waiting-max=4", "--mqtt-unacknowledged-max=1", "--created-queues=8"];
    let gateways = [(); 2].map(|()| new_gateway(&site, &flags));
    let mut device = connect_persistent(&gateways[0], Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp/a", 1), 1);
    device.disconnect();
    let mut service = connect_mqtt(&gateways[0], "service");
    // The MQTT topics are spread over all queues.
    for number in 0..40 {
        service.publish("lamp/a", b"missed");
        service.publish(&format!("lamp/b/{number}"), b"old");
    }
    let mut device = connect_persistent(&gateways[0], Version::V5_0, "device", true);
    assert_eq!([device.subscribe("lamp/b/+", 1), device.subscribe("lamp/a", 1)], [1, 1]);
    drop(device);
    (0..40).for_each(|number| service.publish(&format!("lamp/b/{number}"), b"new"));
    let mut device = connect_persistent(&gateways[1], Version::V5_0, "device", true);
    let got = sorted(receive_bodies(&mut device, 80));
    assert_eq!(got, [["missed"; 40], ["new"; 40]].concat());
    site.shut_down();
}

#[test]
fn a_fleet_that_reconnects_reads_the_log_once() {
    const DEVICES: usize = 40;
    let site = one_broker();
    let gateways = ["--mqtt-index-bytes=1MiB", "--mqtt-index-bytes=2KiB"]
        .map(|flag| new_gateway(&site, &[flag, METRICS_FLAG]));
    let id = |number| format!("device-{number}");
    // These subscribers keep each gateway's reader of the topic running, as other clients would.
    let mut services =
        gateways.each_ref().map(|at| connect_mqtt(at, &id(at.pid() as usize + DEVICES)));
    services.iter_mut().for_each(|service| assert_eq!(service.subscribe("replies", 1), 1));
    for number in 0..DEVICES {
        let mut device = connect_persistent(&gateways[0], Version::V5_0, &id(number), false);
        assert_eq!(device.subscribe(&format!("lamps/{number}/#"), 1), 1);
        device.disconnect();
    }
    // With an index that is full, sessions read the rest of the log themselves.
    for (at, gateway) in gateways.iter().enumerate() {
        let expected: Vec<_> = (0..10).map(|round| format!("{at}.{round}")).collect();
        for body in &expected {
            let service = &mut services[at];
            (0..DEVICES).for_each(|n| {
                service.publish_without_waiting(&format!("lamps/{n}/on"), 1, body.as_bytes())
            });
            (0..DEVICES).for_each(|_| assert_eq!(service.wait_for_ack(), Some(0)));
        }
        services[at].publish("replies", b"last");
        for service in &mut services {
            assert_eq!(receive_bodies(service, 1), ["last"]);
        }
        for number in 0..DEVICES {
            let mut device = connect_persistent(gateway, Version::V5_0, &id(number), true);
            assert_eq!(receive_bodies(&mut device, expected.len()), expected);
            device.disconnect();
        }
    }
    let [indexed, full] = gateways.map(|at| at.metric("ringmq_gateway_mqtt_messages_reread_total"));
    assert!(indexed <= (3 * 10 * DEVICES) as f64 && full > 3.0 * indexed, "{indexed} {full}");
    site.shut_down();
}

#[test]
fn a_client_that_exceeds_the_receive_maximum_is_disconnected_with_the_reason() {
    let site = one_broker();
    let gateway = new_gateway(&site, &["--mqtt-receive-max=2"]);
    let mut device = std::net::TcpStream::connect(mqtt_address(&gateway)).unwrap();
    let mut sent = b"\x10\x0e\0\x04MQTT\x05\x02\0\0\0\0\x01c".to_vec();
    // QoS 2 messages that never get a PUBREL: more than the gateway reads at once.
    (1..=20_000_u16)
        .for_each(|id| sent.extend([&b"\x34\x06\0\x01a"[..], &id.to_be_bytes(), &[0]].concat()));
    device.write_all(&sent).unwrap();
    let mut got = Vec::new();
    device.read_to_end(&mut got).unwrap();
    assert!(got.windows(3).any(|bytes| matches!(bytes, [0xe0, _, 0x93])), "{got:?}");
    site.shut_down();
}

#[test]
fn a_session_moves_to_the_gateway_that_its_client_connects_to() {
    let site = one_broker();
    let gateways = [new_gateway(&site, &[]), new_gateway(&site, &[])];
    let mut service = connect_mqtt(&gateways[0], "service");
    let mut device = connect_persistent(&gateways[0], Version::V5_0, "device", false);
    assert_eq!(device.subscribe("a", 1), 1);
    for round in 0..10 {
        for number in 0..10 {
            service.publish("a", format!("{round}.{number}").as_bytes());
        }
        // The device receives some messages, then reconnects without a DISCONNECT, to the same
        // gateway or the other one.
        assert_eq!(receive_bodies(&mut device, 5).len(), 5);
        let elsewhere = &gateways[usize::from(round % 3 != 0)];
        let mut next = connect_persistent(elsewhere, Version::V5_0, "device", true);
        let end = loop {
            match device.read() {
                Some(Packet::V5_0Disconnect(disconnect)) => break disconnect,
                Some(_) => {}
                None => panic!("the older connection is not told why it ends"),
            }
        };
        assert_eq!(end.reason_code().unwrap() as u8, 0x8e);
        // The session state was handed over, so only unacknowledged messages are delivered again.
        let expected: Vec<_> = (5..10).map(|number| format!("{round}.{number}")).collect();
        assert_eq!(receive_bodies(&mut next, 5), expected);
        device = next;
    }
    gateways.iter().for_each(TestServer::stop);
    site.shut_down();
}

#[test]
fn a_session_continues_with_what_its_client_has_not_acknowledged() {
    let site = one_broker();
    let one = new_gateway(&site, &[]);
    let mut service = connect_mqtt(&one, "service");
    service.publish_retained("kept", b"on");
    let mut device = connect_persistent(&one, Version::V5_0, "device", false);
    assert_eq!([device.subscribe("kept", 1), device.subscribe("a", 1)], [1, 1]);
    service.publish("a", b"sent");
    assert!(device.read().is_some() && device.read().is_some());
    // The device downgrades to QoS 0 while two PUBACKs are still outstanding.
    assert_eq!(device.subscribe("a", 0), 0);
    drop(device);
    // Without a session expiry interval, the session ends with this connection.
    let mut device = open_mqtt(&one);
    let connect = v5_0::Connect::builder().client_id("device").unwrap().clean_start(false);
    device.send(connect.build().unwrap());
    let Some(Packet::V5_0Connack(connack)) = device.read() else { panic!("a CONNACK") };
    assert!(connack.session_present());
    let received = [device.next_message().unwrap(), device.next_message().unwrap()];
    let mut received = received.map(|one| (one.topic, one.qos));
    received.sort();
    assert_eq!(received, [("a".to_owned(), 1), ("kept".to_owned(), 1)]);
    device.disconnect();
    connect_persistent(&one, Version::V5_0, "device", false).disconnect();
    one.stop();
    site.shut_down();
}

#[test]
fn a_session_is_handed_over_when_its_client_is_lost_while_a_record_is_written() {
    let site = one_broker();
    let one = new_gateway(&site, &[METRICS_FLAG]);
    let mut device = connect_persistent(&one, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("a", 2), 2);
    device.publish_without_waiting("a", 2, b"x");
    assert_eq!(device.wait_for_ack(), Some(0));
    let Some(Packet::V5_0Publish(received)) = device.read() else { panic!("a message") };
    site.first_broker().freeze();
    // The gateway must persist this PUBREC.
    device.send(v5_0::Pubrec::builder().packet_id(received.packet_id().unwrap()).build().unwrap());
    device.disconnect();
    site.first_broker().thaw();
    eventually("the connection has ended", || one.metric("ringmq_gateway_connections") == 0.0);
    one.stop();
    site.shut_down();
}

#[test]
fn a_shared_subscription_keeps_a_backlog_only_if_it_had_qos_1() {
    let site = two_gateways(&[]);
    let mut service = connect_mqtt(site.gateway(), "service");
    assert_eq!(service.subscribe("$SYS/#", 0), 0x87, "nothing would ever come");
    let mut expected = Vec::new();
    for (round, qos) in [0, 0, 1, 0].into_iter().enumerate() {
        let mut worker = connect_mqtt(&site.gateways()[round % 2], "worker");
        assert_eq!(worker.subscribe("$share/workers/jobs", qos), qos);
        service.publish("jobs", b"new");
        expected.push("new");
        assert_eq!(receive_bodies(&mut worker, expected.len()), expected, "round {round}");
        worker.disconnect();
        site.run(async |client| {
            let is_member =
                |it: &ringmq::ConnectedClient| it.through.is_none() && it.consumes("mqtt");
            until("it has left", async || {
                !client.admin().clients().await.unwrap().iter().any(is_member)
            })
            .await
        });
        service.publish("jobs", b"old");
        expected = if qos == 1 { vec!["old"] } else { Vec::new() };
    }
    site.shut_down();
}

#[test]
fn a_busy_worker_holds_no_more_shared_messages_than_its_receive_maximum() {
    let site = one_broker();
    let one = new_gateway(&site, &[]);
    let mut busy = open_mqtt(&one);
    let connect = v5_0::Connect::builder().client_id("busy").unwrap();
    busy.send(connect.props(vec![ReceiveMaximum::new(1).unwrap().into()]).build().unwrap());
    assert!(matches!(busy.read(), Some(Packet::V5_0Connack(_))));
    assert_eq!(busy.subscribe("$share/workers/jobs/+", 1), 1);
    let mut idle = connect_mqtt(&one, "idle");
    (0..20).for_each(|number| idle.publish(&format!("jobs/{number}"), b"job"));
    assert!(busy.read().is_some());
    assert_eq!(idle.subscribe("$share/workers/jobs/+", 1), 1);
    assert_eq!(receive_bodies(&mut idle, 19).len(), 19);
    one.stop();
    site.shut_down();
}

/// An MQTT client that resumes its session when its connection is lost.
struct ReconnectingClient {
    mqtt: MqttTestClient,
    client_id: &'static str,
}

impl ReconnectingClient {
    fn new(address: SocketAddr, version: Version, client: &'static str) -> ReconnectingClient {
        let mut mqtt = MqttTestClient::open(address, version);
        assert_eq!(mqtt.connect_finds_session(client, false), Some(false));
        ReconnectingClient { mqtt, client_id: client }
    }

    fn reconnect(&mut self, address: SocketAddr) {
        eventually("a session goes on", || {
            self.mqtt.reconnect(address);
            self.mqtt.connect_finds_session(self.client_id, false) == Some(true)
        });
    }

    /// Sends a message, and returns when it is acknowledged.
    fn publish(&mut self, qos: u8, number: u32, address: SocketAddr) {
        self.mqtt.publish_without_waiting(&format!("numbers/{qos}"), qos, &number.to_le_bytes());
        while self.mqtt.wait_for_ack().is_none() {
            self.reconnect(address);
        }
    }
}

#[test]
fn killed_gateways_and_brokers_lose_no_message_and_duplicate_none_with_qos_2() {
    const ROUNDS: u32 = 8;
    const PER_ROUND: u32 = 30;
    let site = one_broker();
    for version in MQTT_VERSIONS {
        let mut current = new_gateway(&site, &[]);
        let mut spare = new_gateway(&site, &[]);
        let here = mqtt_address(&current);
        let clients = ["device-3", "service-3", "device-5", "service-5"];
        let [device, service] = match version {
            Version::V3_1_1 => [clients[0], clients[1]],
            _ => [clients[2], clients[3]],
        };
        let mut device = ReconnectingClient::new(here, version, device);
        // The MQTT crate cannot resend with MQTT 5.
        let mut service = ReconnectingClient::new(here, Version::V3_1_1, service);
        assert_eq!(device.mqtt.subscribe("numbers/+", 2), 2);
        let mut received: [Vec<u32>; 2] = Default::default();
        for round in 0..ROUNDS {
            let next = mqtt_address(&spare);
            std::thread::scope(|scope| {
                // Kill the gateway at a different point in each round.
                let delay = std::time::Duration::from_millis(u64::from(round * 7 % 40));
                scope.spawn(move || {
                    std::thread::sleep(delay);
                    current.kill();
                });
                for number in round * PER_ROUND..(round + 1) * PER_ROUND {
                    service.publish(2, number, next);
                    service.publish(1, number, next);
                }
            });
            if round % 3 == 2 {
                site.first_broker().kill_and_restart();
            }
            current = spare;
            spare = new_gateway(&site, &[]);
            let last = (round + 1) * PER_ROUND - 1;
            while !received.iter().all(|numbers| numbers.contains(&last)) {
                match device.mqtt.next_message() {
                    Some(one) => {
                        let number = u32::from_le_bytes(one.body.try_into().unwrap());
                        received[usize::from(one.qos - 1)].push(number);
                    }
                    None => device.reconnect(mqtt_address(&current)),
                }
            }
        }
        let all: Vec<u32> = (0..ROUNDS * PER_ROUND).collect();
        assert_eq!(received[1], all, "once each, and in order");
        received[0].sort_unstable();
        received[0].dedup();
        assert_eq!(received[0], all);
        current.kill();
        spare.kill();
    }
    site.shut_down();
}
