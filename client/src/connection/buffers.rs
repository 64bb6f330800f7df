//! Receive buffers of a connection.
//!
//! Frames are handed out as slices of the buffer that they were read into. A buffer is reused once
//! all its slices are dropped, because fresh memory costs page faults.
//!
//! After a large response, a whole one is reserved, because the beginning of the next would
//! otherwise be copied to a larger buffer.
//!
//! Invariant: there is always space for the partly read frame, so a large frame is copied at most
//! once, and then only its first part.

use bytes::buf::Limit;
use bytes::{BufMut, BytesMut};
use std::collections::VecDeque;
use std::mem;

/// Sizes of buffers are multiples of this. It holds many small responses.
const BUFFER_UNIT_BYTES: usize = 256 << 10;
/// Another buffer is used when less than this is left.
const FREE_BYTES_MIN: usize = 16 << 10;
/// Maximum number of buffers kept besides the current one. A consumer that fetches 16 384 messages
/// of 1 KiB ahead has about as many in use.
const POOLED_MAX: usize = 32;
/// Size limit of a read while a large frame may begin in a buffer that is too small for it.
const FIRST_READ_BYTES: usize = 64 << 10;

/// A connection's current receive buffer, and a pool of earlier ones for reuse.
pub(super) struct ReceiveBuffers {
    current: BytesMut,
    /// Buffers that are free again, or will be. Their frames may still be in use.
    pooled: VecDeque<BytesMut>,
    /// Length of the partly read frame, or otherwise of the last one: the next is often as long.
    expected_frame_bytes: usize,
    /// Decaying maximum of recent frame lengths.
    recent_max_bytes: usize,
}

impl ReceiveBuffers {
    pub(super) fn new() -> ReceiveBuffers {
        ReceiveBuffers {
            current: BytesMut::with_capacity(BUFFER_UNIT_BYTES),
            pooled: VecDeque::new(),
            expected_frame_bytes: 0,
            recent_max_bytes: 0,
        }
    }

    /// Returns what was read and not yet handed out.
    pub(super) fn unread(&mut self) -> &mut BytesMut {
        &mut self.current
    }

    /// Returns space for the next read.
    pub(super) fn read_space(&mut self) -> Limit<&mut BytesMut> {
        let needed = self.expected_frame_bytes.max(FREE_BYTES_MIN);
        if self.current.capacity() < needed {
            self.reserve(needed.next_multiple_of(BUFFER_UNIT_BYTES));
        }
        let may_move = self.current.is_empty() && self.current.capacity() < self.recent_max_bytes;
        (&mut self.current).limit(if may_move { FIRST_READ_BYTES } else { usize::MAX })
    }

    /// Records the length of the partly read frame, or of the last one.
    pub(super) fn set_expected_frame_len(&mut self, frame_len: usize) {
        self.expected_frame_bytes = frame_len;
        self.recent_max_bytes = frame_len.max(self.recent_max_bytes - self.recent_max_bytes / 16);
        if self.recent_max_bytes <= BUFFER_UNIT_BYTES {
            self.pooled.clear();
        }
    }

    /// Whether there is memory that [`ReceiveBuffers::free_pooled_buffers`] would return.
    pub(super) fn has_pooled(&self) -> bool {
        !self.pooled.is_empty()
    }

    /// Keeps only the current buffer.
    pub(super) fn free_pooled_buffers(&mut self) {
        self.pooled.clear();
    }

    fn reserve(&mut self, bytes: usize) {
        if self.current.try_reclaim(bytes - self.current.len()) {
            return;
        }
        // The most recently used buffer is the likeliest to be in the CPU's caches.
        let free = self.pooled.iter_mut().rposition(|buffer| buffer.try_reclaim(bytes));
        let free = free.and_then(|at| self.pooled.remove(at));
        let mut next = free.unwrap_or_else(|| BytesMut::with_capacity(bytes));
        next.extend_from_slice(&self.current);
        let mut buffer = mem::replace(&mut self.current, next);
        buffer.clear();
        if self.pooled.len() == POOLED_MAX {
            self.pooled.pop_front();
        }
        self.pooled.push_back(buffer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    const LARGE_FRAME_BYTES: usize = (1 << 20) + 100;

    /// Reads a frame in two parts.
    fn read_frame(buffers: &mut ReceiveBuffers, length: usize) -> Bytes {
        buffers.read_space().put_slice(&[1; 100]);
        buffers.set_expected_frame_len(length);
        assert!(buffers.read_space().get_ref().capacity() >= length);
        buffers.read_space().put_bytes(2, length - 100);
        buffers.unread().split_to(length).freeze()
    }

    #[test]
    fn buffers_are_used_again_when_their_frames_are_dropped() {
        let mut buffers = ReceiveBuffers::new();
        let mut held: VecDeque<Bytes> =
            (0..5).map(|_| read_frame(&mut buffers, LARGE_FRAME_BYTES)).collect();
        let addresses: Vec<*const u8> = held.iter().map(|frame| frame.as_ptr()).collect();
        for _ in 0..50 {
            // The last buffer may be the current one.
            held.pop_front();
            held.push_back(read_frame(&mut buffers, LARGE_FRAME_BYTES));
            assert!(
                held.iter().all(|frame| frame[..100] == [1; 100]
                    && frame[100..] == [2; LARGE_FRAME_BYTES - 100])
            );
        }
        let known = held.iter().filter(|frame| addresses.contains(&frame.as_ptr())).count();
        assert!(known >= 4, "{known} of 5 lie where earlier ones did");
    }

    #[test]
    fn memory_is_kept_only_while_long_frames_come() {
        let mut buffers = ReceiveBuffers::new();
        let held: Vec<Bytes> =
            (0..2 * POOLED_MAX).map(|_| read_frame(&mut buffers, LARGE_FRAME_BYTES)).collect();
        assert_eq!(buffers.pooled.len(), POOLED_MAX);
        drop(held);
        read_frame(&mut buffers, 100);
        assert!(buffers.has_pooled());
        for _ in 0..50 {
            read_frame(&mut buffers, 100);
        }
        assert!(!buffers.has_pooled());
    }

    #[test]
    fn little_is_read_of_a_frame_that_may_have_to_move() {
        let mut buffers = ReceiveBuffers::new();
        for _ in 0..3 {
            read_frame(&mut buffers, LARGE_FRAME_BYTES);
            assert!(
                buffers.read_space().remaining_mut() > LARGE_FRAME_BYTES,
                "the next one is as long"
            );
            read_frame(&mut buffers, 600 << 10);
            assert_eq!(buffers.read_space().remaining_mut(), FIRST_READ_BYTES);
        }
    }
}
