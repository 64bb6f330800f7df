//! The decoders without a cluster, for the fuzz targets in `tests/fuzz` and for counting their
//! instructions (`tests/tests/faults/decoders`).
//!
//! The `read_` functions have the default limits. Their input arrives in pieces of `piece_bytes`, and
//! they return an error if some of it is refused.

use crate::config::Config;
use crate::rocketmq::codec::frame::{self, Limits};
use crate::rocketmq::codec::properties;
use crate::rocketmq::mirror::records;
use crate::{amqp, mqtt};
use bytes::{Bytes, BytesMut};
use ringmq::Message;

/// Reads all frames of the remoting protocol, and the properties of their messages.
pub fn read_frames(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    let (config, mut input) = (Config::default(), BytesMut::new());
    let limits =
        Limits { frame_bytes: config.frame_bytes_max, header_bytes: config.header_bytes_max };
    for piece in bytes.chunks(piece_bytes) {
        input.extend_from_slice(piece);
        while let Some(frame) = frame::take(&mut input, limits)? {
            let text = frame.header.fields.get("properties").unwrap_or_default();
            let add = |message, (key, value)| properties::add(message, key, value);
            drop(properties::read(text).fold(Message::new("t", frame.body), add));
        }
    }
    Ok(())
}

/// Reads all stored messages.
pub fn read_messages(bytes: &[u8]) -> Result<(), String> {
    let mut input = Bytes::copy_from_slice(bytes);
    while records::take(&mut input)?.is_some() {}
    Ok(())
}

/// Reads a message of a client with gRPC.
pub fn read_grpc(bytes: &[u8]) -> Result<(), String> {
    crate::rocketmq::grpc::decode(bytes)
}

/// Serves a client of MQTT, and converts its messages.
pub fn read_mqtt(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    let mut conversation = mqtt::Conversation::new(&Config::default(), &[]);
    bytes.chunks(piece_bytes).try_for_each(|piece| conversation.hear(piece))
}

/// The same over WebSocket, from the request for the upgrade on.
pub fn read_websocket(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    mqtt::converse_over_websocket(bytes, piece_bytes)
}

/// Serves a client of AMQP, and converts its messages.
pub fn read_amqp(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    amqp::read(bytes, piece_bytes)
}

/// Serves a client of MQTT that sends these bytes: everything that it asks for succeeds, or is refused
/// where a bit of its own bytes says so.
pub fn converse(bytes: &[u8]) {
    let config = Config { mqtt_packet_bytes_max: 1 << 16, ..Config::default() };
    // Either result is right.
    let _ = mqtt::Conversation::new(&config, bytes).hear(bytes);
}

/// Serves a client of AMQP that sends these bytes after it was let in, as [`converse`] does.
pub fn converse_amqp(bytes: &[u8]) {
    amqp::converse(b"AMQP\0\x01\0\0", bytes);
    amqp::converse(b"", bytes);
    amqp::recode(bytes);
}
