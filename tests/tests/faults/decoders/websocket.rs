//! The WebSocket handshake, and frames that carry MQTT.

use super::mqtt::{connect, publish, publish_packets};
use super::{DecoderScalingCase, concat_parts, key_name, with_u16_length};
use ringmq_gateway_mqtt::fuzzing::read_websocket;

const FINAL: u8 = 0x80;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;

pub(super) fn scaling_cases() -> Vec<DecoderScalingCase> {
    let shape = |name, size, input| DecoderScalingCase::new(name, read_websocket, size, input);
    vec![
        shape("WebSocket: a long header", 6_000, stream_with_cookie),
        shape("WebSocket: a long header in pieces", 6_000, stream_with_cookie).in_chunks_of(200),
        shape("WebSocket: subprotocols", 800, |n| {
            let offered: String = (0..n).map(|at| key_name(at) + ",").collect();
            client_stream(&format!("Sec-WebSocket-Protocol: {offered}other\r\n"), &[])
        }),
        shape("WebSocket: a message for each byte", 200, |n| {
            let packet = publish(&[0], &vec![0; n]);
            client_stream(
                "",
                &concat_parts(packet.len(), |at| frame(FINAL | BINARY, &packet[at..=at])),
            )
        }),
        shape("WebSocket: fragments of one message", 300, |n| {
            let packet = publish(&[0], &vec![0; 16 * n]);
            let fragments: Vec<_> = packet.chunks(16).map(|part| frame(0, part)).collect();
            client_stream("", &[frame(BINARY, b""), fragments.concat(), frame(FINAL, b"")].concat())
        }),
        shape("WebSocket: packets in one message", 30, |n| {
            client_stream("", &frame(FINAL | BINARY, &publish_packets(n)))
        }),
        shape("WebSocket: pings", 200, |n| client_stream("", &frame(FINAL | PING, b"p").repeat(n))),
        shape("WebSocket: a frame in pieces", 6_000, |n| {
            client_stream("", &frame(FINAL | BINARY, &publish(&[0], &vec![0; n])))
        })
        .in_chunks_of(16),
    ]
}

/// Clients mask their frames. This mask changes nothing.
fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let length = match payload.len() {
        short @ ..126 => vec![0x80 | short as u8],
        _ => [&[0x80 | 126], &with_u16_length(payload)[..2]].concat(),
    };
    [&[kind], &length[..], &[0; 4], payload].concat()
}

/// A client's byte stream: an upgrade request with the extra `headers`, a CONNECT, `frames`, and a
/// close frame.
fn client_stream(headers: &str, frames: &[u8]) -> Vec<u8> {
    let request = format!(
        "GET /mqtt HTTP/1.1\r\nHost: gateway\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         {headers}Sec-WebSocket-Protocol: mqtt\r\n\r\n"
    );
    let first = frame(FINAL | BINARY, &connect(5, &[0]));
    let last = frame(FINAL | CLOSE, b"");
    [request.as_bytes(), &first, frames, &last].concat()
}

fn stream_with_cookie(bytes: usize) -> Vec<u8> {
    client_stream(&format!("Cookie: {}\r\n", "c".repeat(bytes)), &[])
}
