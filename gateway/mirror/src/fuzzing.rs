//! The decoder without a cluster, for the fuzz targets in `tests/fuzz` and for counting its
//! instructions (`tests/tests/faults/decoders`).

use crate::records;
use bytes::Bytes;

/// Reads all stored messages.
pub fn read_messages(bytes: &[u8]) -> Result<(), String> {
    records::messages(Bytes::copy_from_slice(bytes)).map(drop)
}
