//! Corrupt messages in queues that the gateway pulls for a client. None of the protocols can tell a
//! client to skip them, so the gateway does, as native consumers do.

use ringmq::{Error, Queue};

/// Returns the offset after the corrupt messages at which a pull failed, and logs them. Any other
/// error is passed on, also that of a range which may still be repaired.
pub fn skip(queue: &Queue, error: Error) -> Result<u64, Error> {
    let Some(offsets) = error.corrupt_offsets() else { return Err(error) };
    tracing::error!(
        %queue, from = offsets.start, to = offsets.end,
        "these messages are corrupt on the broker's disk, and are skipped"
    );
    Ok(offsets.end)
}
