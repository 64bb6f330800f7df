//! The decoders without a cluster, for the fuzz targets in `tests/fuzz` and for counting their
//! instructions (`tests/tests/faults/decoders`).
//!
//! The `read_` functions have the default limits. Their input arrives in pieces of `piece_bytes`,
//! and they return an error if some of it is rejected.

use crate::codec::frame::{self, FrameLimits};
use crate::codec::{plain_send, properties};
use bytes::BytesMut;
use ringmq::Message;
use ringmq_gateway_base::Config;

/// Reads all frames of the remoting protocol, and the properties of their messages.
pub fn read_frames(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    let config = Config::default();
    let mut input = BytesMut::new();
    let limits =
        FrameLimits { frame_bytes: config.frame_bytes_max, header_bytes: config.header_bytes_max };
    for piece in bytes.chunks(piece_bytes) {
        input.extend_from_slice(piece);
        while let Some(raw) = frame::peek(&input, limits)? {
            drop(plain_send::scan(&raw));
            let Some(frame) = frame::decode(&mut input, limits)? else { break };
            let text = frame.header.fields.get("properties").unwrap_or_default();
            let add = |message, (key, value)| properties::add(message, key, value);
            drop(properties::parse(text).fold(Message::new("t", frame.body), add));
        }
    }
    Ok(())
}

/// Reads a message from a gRPC client.
pub fn read_grpc(bytes: &[u8]) -> Result<(), String> {
    crate::grpc::decode(bytes)
}
