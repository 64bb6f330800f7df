//! The decoders without a cluster, for the fuzz targets in `tests/fuzz` and for counting their
//! instructions (`tests/tests/faults/decoders`).
//!
//! The `read_` functions have the default limits. Their input arrives in pieces of `piece_bytes`,
//! and they return an error if some of it is rejected.

use crate::stub_cluster::{StubConnection, serve_over_websocket};
use ringmq_gateway_base::Config;

/// Serves an MQTT client, and converts its messages.
pub fn read_mqtt(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    let config = Config::default();
    let mut conversation = StubConnection::new(&config, &[]);
    bytes.chunks(piece_bytes).try_for_each(|piece| conversation.process_input(piece))
}

/// Like [`read_mqtt`], but over WebSocket, starting with the upgrade request.
pub fn read_websocket(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    serve_over_websocket(bytes, piece_bytes)
}

/// Serves an MQTT client that sends these bytes. Bits of the same bytes decide which of its
/// requests are rejected.
pub fn serve_with_fuzzed_rejections(bytes: &[u8]) {
    let config = Config { mqtt_packet_bytes_max: 1 << 16, ..Config::default() };
    // Either result is right.
    let _ = StubConnection::new(&config, bytes).process_input(bytes);
}
