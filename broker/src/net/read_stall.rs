//! Requests that waited in a socket while it was not read.

/// When reading from a socket was paused (in `Now::mono_us`), and how many bytes arrived meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SocketReadPause {
    since_us: u64,
    bytes_arrived_meanwhile: usize,
}

impl SocketReadPause {
    /// Returns `None` if no bytes waited.
    pub(crate) fn new(since_us: u64, bytes: usize) -> Option<SocketReadPause> {
        (bytes > 0).then_some(SocketReadPause { since_us, bytes_arrived_meanwhile: bytes })
    }

    /// Returns for how long the next request may have waited, µs; `bytes` is its length.
    pub(crate) fn next_request_waited_us(
        stall: &mut Option<SocketReadPause>,
        bytes: usize,
        now_us: u64,
    ) -> u64 {
        let Some(SocketReadPause { since_us, bytes_arrived_meanwhile: left }) = *stall else {
            return 0;
        };
        *stall = SocketReadPause::new(since_us, left.saturating_sub(bytes));
        now_us.saturating_sub(since_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_arrived_during_the_stall_have_waited() {
        let mut stall = SocketReadPause::new(1_000, 150);
        let waited = [100, 50, 100]
            .map(|bytes| SocketReadPause::next_request_waited_us(&mut stall, bytes, 5_000));
        assert_eq!((waited, stall), ([4_000, 4_000, 0], None));
        assert_eq!(SocketReadPause::new(1_000, 0), None);
    }
}
