//! Which messages the gateway drops for MQTT clients and which it does not, and non-standard
//! clients.

use super::clients::{mqtt_address, produce};
use super::{METRICS_FLAG, gateway_cluster, logging_gateway, two_gateways};
use ringmq::Message;
use ringmq_test_kit::{ServerProcess, WAIT_TIMEOUT, eventually};
use ringmq_tests::mqtt::{MqttTestClient, Version};
use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::mpsc;

pub(super) fn dropped_count(gateway: &ServerProcess, reason: &str) -> f64 {
    let labels = format!("protocol=\"mqtt\",reason=\"{reason}\"");
    gateway.metric(&format!("ringmq_gateway_messages_dropped_total{{{labels}}}"))
}

fn connect(gateway: &ServerProcess, client: &str) -> MqttTestClient {
    MqttTestClient::connect(mqtt_address(gateway), Version::V3_1_1, client)
}

fn raw_socket(gateway: &ServerProcess) -> TcpStream {
    let socket = TcpStream::connect(mqtt_address(gateway)).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket
}

fn send_and_expect(socket: &mut TcpStream, request: &[u8], expected: &[u8]) {
    socket.write_all(request).unwrap();
    let mut response = vec![0; expected.len()];
    socket.read_exact(&mut response).unwrap();
    assert_eq!(response, expected);
}

fn encode_packet(first_byte: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let mut bytes = vec![first_byte];
    let mut length = body.len();
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    [bytes, vec![length as u8], body].concat()
}

#[test]
fn workers_that_join_a_qos_0_group_skip_nothing_of_its_backlog() {
    const JOBS: u8 = 100;
    let site = two_gateways(&[]);
    // The rate limit makes the first worker lag.
    site.cli("topic create mqtt --queues 1 --max-consume-rate 1").json();
    let (report, reports) = mpsc::channel();
    let join = |gateway: usize, client| {
        let mut worker = connect(&site.gateways()[gateway], client);
        assert_eq!(worker.subscribe("$share/w/jobs/#", 0), 0);
        let report = report.clone();
        std::thread::spawn(move || {
            while worker.next_message().is_some_and(|job| report.send(job.body).is_ok()) {}
        });
    };
    join(0, "first");
    let mut service = connect(site.gateway(), "service");
    (0..JOBS).for_each(|job| service.publish("jobs/a", &[job]));
    join(0, "here");
    join(1, "there");
    site.cli("topic alter mqtt --max-consume-rate 100").json();
    let mut done = BTreeSet::new();
    while done.len() < JOBS.into() {
        done.insert(reports.recv_timeout(WAIT_TIMEOUT).unwrap());
    }
}

#[test]
fn a_qos_0_subscriber_gets_a_burst_that_exceeds_its_buffer() {
    let site = gateway_cluster(&[METRICS_FLAG]);
    let mut subscriber = connect(site.gateway(), "subscriber");
    assert_eq!(subscriber.subscribe("c/#", 0), 0);
    site.gateway().freeze();
    produce(&site, (0..30).map(|number| Message::new("mqtt", vec![number; 100_000]).tag("c/1")));
    site.gateway().thaw();
    (0..30).for_each(|number| assert_eq!(subscriber.next_message().unwrap().body[0], number));
    assert_eq!(site.gateway().metric("ringmq_gateway_messages_dropped_total"), 0.0);
}

#[test]
fn a_throttled_topic_does_not_delay_the_publishers_of_another() {
    let site = gateway_cluster(&["--mqtt-topics=#=mqtt;slow=slow", "--mqtt-send-timeout=5m"]);
    site.cli("topic create slow --queues 1 --max-send-rate 1").json();
    // These messages are too small to be compressed, and together larger than a producer's buffer.
    let flood = encode_packet(0x30, &[b"\0\x04slow", &[0; 4_000]]).repeat(250);
    let _devices = Vec::from_iter((0..72).map(|number| {
        let mut device = raw_socket(site.gateway());
        let id = format!("{number:02}");
        let connect = encode_packet(0x10, &[b"\0\x04MQTT\x04\x02\0\0\0\x02", id.as_bytes()]);
        send_and_expect(&mut device, &connect, b"\x20\x02\0\0");
        let flood = flood.clone();
        std::thread::spawn(move || device.write_all(&flood).map(|()| device))
    }));
    eventually("it is throttled", || {
        site.first_broker().metric("ringmq_throttled_sends_total") > 1.0
    });
    let mut other = connect(site.gateway(), "other");
    (0..100).for_each(|_| other.publish("quick", &[0; 4_000]));
}

#[test]
fn a_hub_may_have_thousands_of_subscriptions_and_one_log_line_reports_the_rest() {
    const GRANTED: usize = 1_200;
    let site = gateway_cluster(&[]);
    let gateway = logging_gateway(&site, "info", &[]);
    let mut hub = raw_socket(&gateway);
    // MQTT 5, without reason strings.
    send_and_expect(&mut hub, b"\x10\x10\0\x04MQTT\x05\x02\0\0\x02\x17\0\0\x01h", b"\x20\x15\0\0");
    hub.read_exact(&mut [0; 0x13]).unwrap();
    // Subscribe without retained messages, which take a round trip for each filter.
    let filter = |at| format!("\0\x06{}/{at:04}\x20", if at < GRANTED { 's' } else { '$' });
    let filters: String = (0..2 * GRANTED).map(filter).collect();
    let suback = encode_packet(0x90, &[b"\0\x01\0", &[0; GRANTED], &[0x87; GRANTED]]);
    send_and_expect(&mut hub, &encode_packet(0x82, &[b"\0\x01\0", filters.as_bytes()]), &suback);
    let state = encode_packet(0x30, &[b"\0\x06s/1199\0on"]);
    send_and_expect(&mut hub, &state, &state);
    eventually("it is logged", || gateway.log().contains("refused"));
    assert_eq!(gateway.kill_and_read_log().matches("refused").count(), 1);
}

#[test]
fn a_bridge_reports_its_state_and_does_not_get_its_own_messages_back() {
    const STATE: &[u8] = b"\0\x1e$SYS/broker/connection/b/state";
    let site = gateway_cluster(&[]);
    let mut bridge = raw_socket(site.gateway());
    // As mosquitto does it: a persistent session with a retained will.
    let connect_packet =
        encode_packet(0x10, &[b"\0\x04MQTT\x84\x2c\0\x3c\0\x01b", STATE, b"\0\x010"]);
    send_and_expect(&mut bridge, &connect_packet, b"\x20\x02\0\0");
    send_and_expect(&mut bridge, &encode_packet(0x33, &[STATE, b"\0\x011"]), b"\x40\x02\0\x01");
    send_and_expect(&mut bridge, b"\x82\x06\0\x02\0\x01#\0", b"\x90\x03\0\x02\0");
    send_and_expect(&mut bridge, &encode_packet(0x32, &[b"\0\x02up\0\x03"]), b"\x40\x02\0\x03");
    let mut service = connect(site.gateway(), "service");
    service.publish_retained("down", b"x");
    send_and_expect(&mut bridge, b"", &encode_packet(0x31, &[b"\0\x04downx"]));
    assert_eq!(service.subscribe("$SYS/broker/connection/+/state", 1), 1);
    assert_eq!(service.next_message().unwrap().body, b"1");
    drop(bridge);
    assert_eq!(service.next_message().unwrap().body, b"0");
}

#[test]
fn a_websocket_ends_with_a_close_frame_and_a_bad_handshake_gets_its_reason() {
    let site = gateway_cluster(&[]);
    let handshake = |connection: &str| {
        let mut socket = raw_socket(site.gateway());
        let request = format!(
            "GET / HTTP/1.1\r\nConnection: {connection}\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).unwrap();
        socket
    };
    let response = std::io::read_to_string(handshake("close")).unwrap();
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("Connection: upgrade"),
        "{response}"
    );
    let mut socket = handshake("Upgrade");
    let mut last = [0; 4];
    while last != *b"\r\n\r\n" {
        last.rotate_left(1);
        socket.read_exact(&mut last[3..]).unwrap();
    }
    send_and_expect(
        &mut socket,
        b"\x82\x8f\0\0\0\0\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01c",
        b"\x82\x04\x20\x02\0\0",
    );
    // DISCONNECT, and Close with the status 1000.
    send_and_expect(&mut socket, b"\x82\x82\0\0\0\0\xe0\0", b"\x88\x02\x03\xe8");
}
