//! The decoders without a cluster, for the fuzz targets in `tests/fuzz` and for counting their
//! instructions (`tests/tests/faults/decoders`).
//!
//! `read_amqp` has the default limits. Its input arrives in pieces of `piece_bytes`, and it returns
//! an error if some of it is rejected.

use crate::stub_cluster;

/// Serves an AMQP client, and converts its messages.
pub fn read_amqp(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    stub_cluster::serve_in_pieces(bytes, piece_bytes)
}

/// Serves an AMQP client that sends these bytes, with and without a protocol header before them. A
/// bit of the input decides for each request whether it succeeds or is rejected.
pub fn converse_amqp(bytes: &[u8]) {
    stub_cluster::serve_with_rejections(b"AMQP\0\x01\0\0", bytes);
    stub_cluster::serve_with_rejections(b"", bytes);
    stub_cluster::decode_and_encode(bytes);
}
