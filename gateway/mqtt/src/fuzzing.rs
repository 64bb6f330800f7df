//! The decoders without a cluster, for the fuzz targets in `tests/fuzz` and for counting their
//! instructions (`tests/tests/faults/decoders`).
//!
//! The `read_` functions have the default limits. Their input arrives in pieces of `piece_bytes`, and
//! they return an error if some of it is refused.

use crate::conversation::{Conversation, converse_over_websocket};
use ringmq_gateway_base::Config;

/// Serves a client of MQTT, and converts its messages.
pub fn read_mqtt(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    // A dropped message would leave no error.
    let config = Config { mqtt_drop_rejected: false, ..Config::default() };
    let mut conversation = Conversation::new(&config, &[]);
    bytes.chunks(piece_bytes).try_for_each(|piece| conversation.hear(piece))
}

/// The same over WebSocket, from the request for the upgrade on.
pub fn read_websocket(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    converse_over_websocket(bytes, piece_bytes)
}

/// Serves a client of MQTT that sends these bytes: everything that it asks for succeeds, or is refused
/// where a bit of its own bytes says so.
pub fn converse(bytes: &[u8]) {
    let config = Config { mqtt_packet_bytes_max: 1 << 16, ..Config::default() };
    // Either result is right.
    let _ = Conversation::new(&config, bytes).hear(bytes);
}
