//! In-memory blocks of the log, aligned for direct I/O.
//!
//! Invariant: a block is exactly as long as the operation that uses it. Whole buffers are written,
//! and a buffer that was trimmed cannot grow again.

use ringmq_blocks::AlignedBuffer;
use ringmq_core::{AppendStamp, BLOCK_BYTES, Block, LogBlock, Memory};
use std::rc::Rc;

/// A block of the log in memory.
struct DmaBlock(Rc<AlignedBuffer>);

/// Allocates log blocks from the process's pools, which recycle their memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogBlockAllocator;

impl Memory for LogBlockAllocator {
    fn allocate(&mut self, bytes: usize) -> LogBlock {
        assert!(bytes > 0 && bytes.is_multiple_of(BLOCK_BYTES), "blocks are whole device blocks");
        block_from(new_buffer(bytes))
    }

    fn has_preallocated_blocks(&self) -> bool {
        ringmq_blocks::has_ready_memory_reserve()
    }
}

/// Returns memory for a block that is to be read.
pub(crate) fn new_buffer(bytes: usize) -> AlignedBuffer {
    AlignedBuffer::new(bytes)
}

/// Makes a block of a buffer.
pub(crate) fn block_from(buffer: AlignedBuffer) -> LogBlock {
    DmaBlock(Rc::new(buffer)).into()
}

/// Returns a block's buffer for the device.
pub(crate) fn io_buffer(block: &LogBlock) -> Rc<AlignedBuffer> {
    crate::sys::end_copies_past_caches();
    let DmaBlock(buffer) = block.downcast_ref().expect("a shard has only the broker's blocks");
    Rc::clone(buffer)
}

impl Block for DmaBlock {
    fn bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        self.unique_buffer().as_bytes_mut()
    }

    fn put(&mut self, at: usize, bytes: &[u8]) {
        crate::sys::copy_past_caches(&mut self.bytes_mut()[at..at + bytes.len()], bytes);
    }

    fn put_record(&mut self, at: usize, record: &[u8], stamp: &AppendStamp) -> u32 {
        crate::sys::copy_record(&mut self.bytes_mut()[at..at + record.len()], record, stamp)
    }

    fn truncate(&mut self, bytes: usize) {
        let length = self.bytes().len();
        assert!(bytes.is_multiple_of(BLOCK_BYTES) && bytes <= length, "blocks only shrink");
        // A block that is less than half full moves to a smaller buffer. Otherwise the tail cache
        // would hold unused memory.
        if bytes <= length / 2 {
            let mut short = new_buffer(bytes);
            short.as_bytes_mut().copy_from_slice(&self.bytes()[..bytes]);
            self.0 = Rc::new(short);
        } else {
            self.unique_buffer().trim_to_size(bytes)
        }
    }
}

impl DmaBlock {
    /// Returns the buffer of a block that nothing else uses.
    fn unique_buffer(&mut self) -> &mut AlignedBuffer {
        Rc::get_mut(&mut self.0).expect("a block that was handed out is never written to again")
    }
}

/// Returns the total length of these blocks.
pub(crate) fn total_bytes(blocks: &[impl std::ops::Deref<Target = LogBlock>]) -> usize {
    blocks.iter().map(|block| block.bytes().len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncating_a_block_keeps_its_prefix() {
        let mut memory = LogBlockAllocator;
        for (allocated, kept) in [(1 << 20, 4096), (1 << 20, 900 << 10), (8192, 8192)] {
            let mut block = memory.allocate(allocated);
            assert_eq!(block.bytes().len(), allocated);
            for (i, byte) in block.bytes_mut().iter_mut().enumerate() {
                *byte = i as u8;
            }
            block.truncate(kept);
            assert_eq!(block.bytes().len(), kept);
            assert!(block.bytes().iter().enumerate().all(|(i, b)| *b == i as u8));
            assert_eq!(block.bytes().as_ptr() as usize % BLOCK_BYTES, 0);
        }
    }
}
