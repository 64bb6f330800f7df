//! In-memory blocks of the log, aligned for direct I/O.
//!
//! Invariant: a block is exactly as long as the operation that uses it. Whole buffers are written,
//! and a buffer that was trimmed cannot grow again.

use crate::sys::DmaBlock;
use ringmq_blocks::AlignedBuffer;
use ringmq_core::{BLOCK_BYTES, LogBlock, Memory};
use std::rc::Rc;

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
    DmaBlock::new(buffer).into()
}

/// Returns a block's buffer for the device.
pub(crate) fn io_buffer(block: &LogBlock) -> Rc<AlignedBuffer> {
    let block: &DmaBlock = block.downcast_ref().expect("a shard has only the broker's blocks");
    block.shared_buffer()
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
