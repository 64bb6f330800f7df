//! The beginning of a frame whose rest has not arrived yet.
//!
//! Invariant: memory is kept for the next long frame, but not by a connection that is idle.

use std::time::Instant;

/// Maximum buffer size for partial frames that an idle connection keeps.
pub(super) const KEPT_BYTES: usize = 4 << 10;

/// A partially received frame.
#[derive(Debug, Default)]
pub(crate) struct PartialFrame {
    /// Only the first `filled` bytes are used.
    pub(crate) bytes: Vec<u8>,
    pub(crate) filled: usize,
    pub(crate) since: Option<Instant>,
}

impl PartialFrame {
    /// Keeps the beginning of a frame.
    pub(crate) fn keep(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return self.clear();
        }
        if self.bytes.len() < bytes.len() {
            self.bytes.resize(bytes.len(), 0);
        }
        self.bytes[..bytes.len()].copy_from_slice(bytes);
        self.filled = bytes.len();
        self.since = Some(Instant::now());
    }

    pub(crate) fn clear(&mut self) {
        self.filled = 0;
        self.since = None;
    }
}
