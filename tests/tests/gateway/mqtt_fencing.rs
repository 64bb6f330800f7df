//! A gateway that was frozen reads packets of a client that has gone on elsewhere.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::gateway::mqtt_sessions::{address, resumed, site};
use ringmq_tests::mqtt::Version;
use ringmq_tests::remoting::gateway;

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
