//! A block of the log that is filled with non-temporal stores.
//!
//! Invariant: a fence lies between such a store and any other access to its bytes, also by this
//! thread, and also when they are freed. A write unit is filled from its beginning to its end and
//! then read, so it needs one fence.

use super::{copy_past_caches, copy_record, end_copies_past_caches};
use ringmq_blocks::AlignedBuffer;
use ringmq_core::{AppendStamp, BLOCK_BYTES, Block};
use std::cell::Cell;
use std::rc::Rc;

/// A block of the log in memory. It stays on its thread, because a fence orders only the stores of
/// that thread.
pub(crate) struct DmaBlock {
    buffer: Rc<AlignedBuffer>,
    /// Bytes before this one may have been stored since the last fence.
    unfenced_end: Cell<usize>,
}

impl DmaBlock {
    pub(crate) fn new(buffer: AlignedBuffer) -> DmaBlock {
        DmaBlock { buffer: Rc::new(buffer), unfenced_end: Cell::new(0) }
    }

    /// Returns the buffer for the device.
    pub(crate) fn shared_buffer(&self) -> Rc<AlignedBuffer> {
        self.fence_before_access(0);
        Rc::clone(&self.buffer)
    }

    /// Makes the bytes from `at` on accessible.
    #[inline]
    fn fence_before_access(&self, at: usize) {
        if at < self.unfenced_end.get() {
            end_copies_past_caches();
            self.unfenced_end.set(0);
        }
    }

    /// Returns bytes that non-temporal stores may fill.
    #[inline]
    fn copy_target(&mut self, at: usize, bytes: usize) -> &mut [u8] {
        self.fence_before_access(at);
        self.unfenced_end.set(at + bytes);
        self.unique_buffer().range_mut(at..at + bytes)
    }

    /// Returns the buffer of a block that nothing else uses.
    fn unique_buffer(&mut self) -> &mut AlignedBuffer {
        Rc::get_mut(&mut self.buffer)
            .expect("a block that was handed out is never written to again")
    }
}

impl Block for DmaBlock {
    fn bytes(&self) -> &[u8] {
        self.fence_before_access(0);
        self.buffer.as_bytes()
    }

    fn byte_count(&self) -> usize {
        self.buffer.len()
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        self.fence_before_access(0);
        self.unique_buffer().as_bytes_mut()
    }

    fn put(&mut self, at: usize, bytes: &[u8]) {
        copy_past_caches(self.copy_target(at, bytes.len()), bytes);
    }

    fn put_record(&mut self, at: usize, record: &[u8], stamp: &AppendStamp) -> u32 {
        copy_record(self.copy_target(at, record.len()), record, stamp)
    }

    fn truncate(&mut self, bytes: usize) {
        let length = self.byte_count();
        assert!(bytes.is_multiple_of(BLOCK_BYTES) && bytes <= length, "blocks only shrink");
        // A block that is less than half full moves to a smaller buffer. Otherwise the tail cache
        // would hold unused memory.
        if bytes <= length / 2 {
            let mut short = AlignedBuffer::new(bytes);
            short.as_bytes_mut().copy_from_slice(&self.bytes()[..bytes]);
            self.buffer = Rc::new(short);
        } else {
            self.unique_buffer().trim_to_size(bytes)
        }
    }
}

impl Drop for DmaBlock {
    fn drop(&mut self) {
        self.fence_before_access(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled_block() -> DmaBlock {
        let mut block = DmaBlock::new(AlignedBuffer::new(4 * BLOCK_BYTES));
        block.put(0, &[1; 64]);
        block.put(64, &[2; 64]);
        block
    }

    #[test]
    fn stores_are_fenced_before_any_other_access_and_not_for_the_length() {
        let accesses: [fn(&mut DmaBlock); 4] = [
            |block| assert_eq!(block.bytes()[63..65], [1, 2]),
            |block| block.bytes_mut()[0] = 3,
            |block| block.truncate(BLOCK_BYTES),
            |block| drop(block.shared_buffer()),
        ];
        for access in accesses {
            let mut block = filled_block();
            assert_eq!(block.byte_count(), 4 * BLOCK_BYTES);
            assert_eq!(block.unfenced_end.get(), 128);
            access(&mut block);
            assert_eq!(block.unfenced_end.get(), 0);
        }
    }

    /// A batch overwrites what was copied of a corrupt one.
    #[test]
    fn bytes_can_be_overwritten_before_they_are_read() {
        let mut block = filled_block();
        block.put(64, &[3; 32]);
        assert_eq!(block.bytes()[95..97], [3, 2]);
    }
}
