//! The decoders without a cluster, for the fuzz targets in `tests/fuzz` and for counting their
//! instructions (`tests/tests/faults/decoders`).

use crate::{fastjson, records};
use bytes::Bytes;

/// Reads all stored messages.
pub fn read_messages(bytes: &[u8]) -> Result<(), String> {
    records::decode_messages(Bytes::copy_from_slice(bytes)).map(drop)
}

/// Reads a response with JSON.
pub fn read_json(bytes: &[u8]) -> Result<(), String> {
    fastjson::parse::<serde_json::Value>(bytes).map(drop).map_err(|error| error.to_string())
}
