//! A client goes on elsewhere while its gateway is frozen or killed.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::gateway::mqtt_sessions::{address, resumed, site};
use ringmq_tests::mqtt::{Control, Socket, Version};
use ringmq_tests::remoting::gateway;
use ringmq_tests::server::Process;
use ringmq_tests::wait::eventually;
use std::time::Duration;

#[test]
fn a_thawed_gateway_neither_reverts_a_session_nor_stores_a_qos_2_message_again() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [frozen, other] = [(); 2].map(|()| gateway(&site.namesrv(), &[]));
    let mut watcher = resumed(&other, Version::V5_0, "watcher", false);
    assert_eq!(watcher.subscribe("sensors/#", 2), 2);
    let mut lamp = resumed(&frozen, Version::V5_0, "lamp", false);
    assert_eq!(lamp.subscribe("lamps/old", 1), 1);
    let mut sensor = resumed(&frozen, Version::V3_1_1, "sensor", false);
    frozen.freeze();
    // UNSUBSCRIBE, with packet id 9.
    lamp.send_raw(b"\xa2\x0e\0\x09\0\0\x09lamps/old");
    let mut moved = resumed(&other, Version::V5_0, "lamp", true);
    assert_eq!(moved.subscribe("lamps/new", 1), 1);
    moved.leave();
    sensor.begin_publish("sensors/1", 2, b"once");
    sensor.reconnect(address(&other));
    assert_eq!(sensor.resume("sensor", false), Some(true));
    assert_eq!(sensor.acknowledged(), Some(0));

    frozen.thaw();
    while lamp.read().is_some() {}
    // It ends when it has written everything.
    assert_eq!(frozen.terminate(), Some(0));
    sensor.publish("sensors/1", b"last");
    assert_eq!([(); 2].map(|()| watcher.arrived().unwrap().body), [b"once", b"last"]);
    let mut lamp = resumed(&other, Version::V5_0, "lamp", true);
    sensor.publish("lamps/new", b"on");
    assert_eq!(lamp.arrived().unwrap().body, b"on");
    assert_eq!(other.terminate(), Some(0));
    site.end();
}

#[test]
fn a_thawed_gateway_does_not_revert_a_retained_message() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [frozen, other] = [(); 2].map(|()| gateway(&site.namesrv(), &[]));
    let mut sensors: Vec<_> = (0..4)
        .map(|n| format!("sensor-{n}"))
        .map(|name| {
            let mut sensor = resumed(&frozen, Version::V5_0, &name, false);
            sensor.retain(&name, b"first");
            (name, sensor)
        })
        .collect();
    frozen.freeze();
    for (name, sensor) in &mut sensors {
        sensor.begin_retained(name, b"stale", Vec::new());
        resumed(&other, Version::V5_0, name, true).retain(name, b"last");
    }
    frozen.thaw();
    for (_, sensor) in &mut sensors {
        while sensor.read().is_some() {}
    }
    assert_eq!(frozen.terminate(), Some(0));
    let mut watcher = resumed(&other, Version::V5_0, "watcher", false);
    for (name, _) in &sensors {
        assert_eq!(watcher.subscribe(name, 1), 1);
        assert_eq!(watcher.arrived().unwrap().body, b"last", "{name}");
    }
    assert_eq!(other.terminate(), Some(0));
    site.end();
}

/// Sends one packet on a new connection of a persistent session. Returns the connection and the response.
fn exchange(gateway: &Process, client: &str, packet: &Control) -> (Socket, Control) {
    let mut socket =
        Socket::connect(address(gateway), Version::V3_1_1, client, ("u", "p")).unwrap();
    socket.send(packet);
    let mut packets = Vec::new();
    eventually("the CONNACK and the response come", || {
        packets.extend(socket.poll(Duration::from_millis(100)).unwrap());
        packets.len() == 2
    });
    (socket, packets.remove(1))
}

#[test]
fn a_qos_2_message_is_not_taken_for_an_earlier_one_with_its_packet_id() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [killed, other] = [(); 2].map(|()| gateway(&site.namesrv(), &[]));
    let mut watcher = resumed(&other, Version::V5_0, "watcher", false);
    assert_eq!(watcher.subscribe("sensor", 2), 2);
    let publish = |gateway: &Process, client, body: &str, is_duplicate| {
        let (topic, body) = ("sensor".to_owned(), body.to_owned());
        let packet = Control::Publish { id: 1, qos: 2, is_duplicate, topic, body };
        let (socket, response) = exchange(gateway, client, &packet);
        assert!(matches!(response, Control::Pubrec { id: 1, code: 0 }), "{response:?}");
        socket
    };
    // The connections stay open, so no record of the sessions names these messages.
    let _open =
        [publish(&killed, "released", "on", false), publish(&killed, "refused", "a", false)];
    killed.kill();
    let (_, response) = exchange(&other, "released", &Control::Pubrel { id: 1 });
    assert!(matches!(response, Control::Pubcomp { id: 1 }), "{response:?}");
    // The first PUBLISH of each next message has reached no gateway.
    publish(&other, "released", "on", true);
    // A client that got an error code for a stored message uses its id again without a PUBREL.
    publish(&other, "refused", "b", true);
    publish(&other, "last", "end", false);
    let mut bodies = Vec::new();
    while bodies.last().is_none_or(|last| last != "end") {
        bodies.push(String::from_utf8(watcher.arrived().unwrap().body).unwrap());
    }
    assert_eq!(bodies, ["on", "a", "on", "b", "end"]);
    site.end();
}
