//! Requests that waited in a socket while it was not read.

/// When reading from a socket was paused (in `Now::mono_us`), and how many bytes arrived meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadStall {
    since_us: u64,
    bytes: usize,
}

impl ReadStall {
    /// Returns `None` if no bytes waited.
    pub(crate) fn new(since_us: u64, bytes: usize) -> Option<ReadStall> {
        (bytes > 0).then_some(ReadStall { since_us, bytes })
    }

    /// Returns for how long the next request may have waited, µs; `bytes` is its length.
    pub(crate) fn next_wait_us(stall: &mut Option<ReadStall>, bytes: usize, now_us: u64) -> u64 {
        let Some(ReadStall { since_us, bytes: left }) = *stall else { return 0 };
        *stall = ReadStall::new(since_us, left.saturating_sub(bytes));
        now_us.saturating_sub(since_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_arrived_during_the_stall_have_waited() {
        let mut stall = ReadStall::new(1_000, 150);
        let waited = [100, 50, 100].map(|bytes| ReadStall::next_wait_us(&mut stall, bytes, 5_000));
        assert_eq!((waited, stall), ([4_000, 4_000, 0], None));
        assert_eq!(ReadStall::new(1_000, 0), None);
    }
}
