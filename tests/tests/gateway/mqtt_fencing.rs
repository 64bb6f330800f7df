//! A client continues at another gateway while its own is frozen or killed.

use super::clients::mqtt_address;
use super::{new_gateway, one_broker};
use crate::gateway::mqtt_sessions::connect_persistent;
use ringmq_test_kit::{ServerProcess, eventually};
use ringmq_tests::mqtt::{ControlPacket, RawMqttClient, Version};
use std::time::Duration;

#[test]
fn a_thawed_gateway_neither_reverts_a_session_nor_stores_a_qos_2_message_again() {
    let site = one_broker();
    let [frozen, other] = [(); 2].map(|()| new_gateway(&site, &[]));
    let mut watcher = connect_persistent(&other, Version::V5_0, "watcher", false);
    assert_eq!(watcher.subscribe("sensors/#", 2), 2);
    let mut lamp = connect_persistent(&frozen, Version::V5_0, "lamp", false);
    assert_eq!(lamp.subscribe("lamps/old", 1), 1);
    let mut sensor = connect_persistent(&frozen, Version::V3_1_1, "sensor", false);
    frozen.freeze();
    // UNSUBSCRIBE, with packet id 9.
    lamp.send_raw(b"\xa2\x0e\0\x09\0\0\x09lamps/old");
    let mut moved = connect_persistent(&other, Version::V5_0, "lamp", true);
    assert_eq!(moved.subscribe("lamps/new", 1), 1);
    moved.disconnect();
    sensor.publish_without_waiting("sensors/1", 2, b"once");
    sensor.reconnect(mqtt_address(&other));
    assert_eq!(sensor.connect_finds_session("sensor", false), Some(true));
    assert_eq!(sensor.wait_for_ack(), Some(0));

    frozen.thaw();
    while lamp.read().is_some() {}
    // The gateway exits only after it has finished all its writes.
    frozen.stop();
    sensor.publish("sensors/1", b"last");
    assert_eq!([(); 2].map(|()| watcher.next_message().unwrap().body), [b"once", b"last"]);
    let mut lamp = connect_persistent(&other, Version::V5_0, "lamp", true);
    sensor.publish("lamps/new", b"on");
    assert_eq!(lamp.next_message().unwrap().body, b"on");
    other.stop();
    site.shut_down();
}

#[test]
fn a_thawed_gateway_does_not_revert_a_retained_message() {
    let site = one_broker();
    let [frozen, other] = [(); 2].map(|()| new_gateway(&site, &[]));
    let mut sensors: Vec<_> = (0..4)
        .map(|n| format!("sensor-{n}"))
        .map(|name| {
            let mut sensor = connect_persistent(&frozen, Version::V5_0, &name, false);
            sensor.publish_retained(&name, b"first");
            (name, sensor)
        })
        .collect();
    frozen.freeze();
    for (name, sensor) in &mut sensors {
        sensor.publish_retained_no_wait(name, b"stale", Vec::new());
        connect_persistent(&other, Version::V5_0, name, true).publish_retained(name, b"last");
    }
    frozen.thaw();
    for (_, sensor) in &mut sensors {
        while sensor.read().is_some() {}
    }
    frozen.stop();
    let mut watcher = connect_persistent(&other, Version::V5_0, "watcher", false);
    for (name, _) in &sensors {
        assert_eq!(watcher.subscribe(name, 1), 1);
        assert_eq!(watcher.next_message().unwrap().body, b"last", "{name}");
    }
    other.stop();
    site.shut_down();
}

/// Sends one packet on a new connection of a persistent session. Returns the connection and the response.
fn connect_and_send(
    gateway: &ServerProcess,
    client: &str,
    packet: &ControlPacket,
) -> (RawMqttClient, ControlPacket) {
    let mut socket =
        RawMqttClient::connect(mqtt_address(gateway), Version::V3_1_1, client, "u", "p").unwrap();
    socket.send(packet);
    let mut packets = Vec::new();
    eventually("the CONNACK and the response come", || {
        packets.extend(socket.poll(Duration::from_millis(100)).unwrap());
        packets.len() == 2
    });
    (socket, packets.remove(1))
}

#[test]
fn a_qos_2_message_is_not_mistaken_for_an_earlier_one_with_its_packet_id() {
    let site = one_broker();
    let [killed, other] = [(); 2].map(|()| new_gateway(&site, &[]));
    let mut watcher = connect_persistent(&other, Version::V5_0, "watcher", false);
    assert_eq!(watcher.subscribe("sensor", 2), 2);
    let publish = |gateway: &ServerProcess, client, body: &str, is_duplicate| {
        let topic = "sensor".to_owned();
        let body = body.to_owned();
        let packet = ControlPacket::Publish { id: 1, qos: 2, is_duplicate, topic, body };
        let (socket, response) = connect_and_send(gateway, client, &packet);
        assert!(matches!(response, ControlPacket::Pubrec { id: 1, code: 0 }), "{response:?}");
        socket
    };
    // The connections stay open, so no session record mentions these messages.
    let _open =
        [publish(&killed, "released", "on", false), publish(&killed, "refused", "a", false)];
    killed.kill();
    let (_, response) = connect_and_send(&other, "released", &ControlPacket::Pubrel { id: 1 });
    assert!(matches!(response, ControlPacket::Pubcomp { id: 1 }), "{response:?}");
    // The next messages have the DUP flag, as if their first PUBLISH had reached no gateway.
    publish(&other, "released", "on", true);
    // A client that got an error code for a stored message uses its id again without a PUBREL.
    publish(&other, "refused", "b", true);
    publish(&other, "last", "end", false);
    let mut bodies = Vec::new();
    while bodies.last().is_none_or(|last| last != "end") {
        bodies.push(String::from_utf8(watcher.next_message().unwrap().body).unwrap());
    }
    assert_eq!(bodies, ["on", "a", "on", "b", "end"]);
    site.shut_down();
}
