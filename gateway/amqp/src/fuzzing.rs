//! The decoders without a cluster, for the fuzz targets in `tests/fuzz` and for counting their
//! instructions (`tests/tests/faults/decoders`).
//!
//! `read_amqp` has the default limits. Its input arrives in pieces of `piece_bytes`, and
//! it returns an error if some of it is refused.

use crate::conversation;

/// Serves a client of AMQP, and converts its messages.
pub fn read_amqp(bytes: &[u8], piece_bytes: usize) -> Result<(), String> {
    conversation::read(bytes, piece_bytes)
}

/// Serves a client of AMQP that sends these bytes after it was let in: each request succeeds,
/// or is refused where a bit of its own bytes says so.
pub fn converse_amqp(bytes: &[u8]) {
    conversation::converse(b"AMQP\0\x01\0\0", bytes);
    conversation::converse(b"", bytes);
    conversation::recode(bytes);
}
