//! A block that its owner can use as a slice of bytes.
//!
//! Invariant: every byte of a buffer is initialized, without being cleared for each use. The system
//! zeroes the pages of a pool, and only buffers, which hold nothing but bytes, get its blocks.

use super::{ALIGNMENT, allocate_block, free_block};
use std::alloc::{GlobalAlloc as _, Layout, System, handle_alloc_error};
use std::ops::Range;
use std::ptr::NonNull;

/// Memory that is aligned for direct I/O, and in huge pages if the system grants them.
#[derive(Debug)]
pub struct AlignedBuffer {
    start: NonNull<u8>,
    bytes: usize,
    /// What was allocated, which is at least `bytes`.
    layout: Layout,
}

impl AlignedBuffer {
    /// Returns a buffer of this length, with zeros or with the content of earlier buffers.
    pub fn new(bytes: usize) -> AlignedBuffer {
        let layout = Layout::from_size_align(bytes.max(1), ALIGNMENT).expect("a buffer fits");
        // SAFETY: the layout has a size.
        let from_system = || unsafe { System.alloc_zeroed(layout) };
        let start = allocate_block(layout.size()).unwrap_or_else(from_system);
        let start = NonNull::new(start).unwrap_or_else(|| handle_alloc_error(layout));
        AlignedBuffer { start, bytes, layout }
    }

    /// The length in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes
    }

    /// Whether the length is 0.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// The address of the first byte.
    #[inline]
    pub fn as_ptr(&self) -> *const u8 {
        self.start.as_ptr()
    }

    /// The content.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        // SAFETY: the buffer owns this many initialized bytes.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.bytes) }
    }

    /// The content, to be changed.
    #[inline]
    pub fn as_bytes_mut(&mut self) -> &mut [u8] {
        self.range_mut(0..self.bytes)
    }

    /// A part of the content, without a reference to the rest. Panics if it is out of bounds.
    #[inline]
    pub fn range_mut(&mut self, range: Range<usize>) -> &mut [u8] {
        assert!(range.start <= range.end && range.end <= self.bytes, "a range is in its buffer");
        let start = self.start.as_ptr().wrapping_add(range.start);
        // SAFETY: the range is within the initialized bytes that the buffer owns.
        unsafe { std::slice::from_raw_parts_mut(start, range.end - range.start) }
    }

    /// Shortens the buffer, which keeps all of its memory. Panics if it is shorter than that.
    pub fn trim_to_size(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes, "a buffer only shrinks");
        self.bytes = bytes;
    }
}

impl Drop for AlignedBuffer {
    fn drop(&mut self) {
        if !free_block(self.start.as_ptr(), self.layout.size()) {
            // SAFETY: not from a pool, so `System` made it, with this layout.
            unsafe { System.dealloc(self.start.as_ptr(), self.layout) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BlockAllocator, allocate_on_node};
    use std::mem::ManuallyDrop;

    #[test]
    fn buffers_are_aligned_and_do_not_overlap() {
        // Sizes come from a linear congruential generator, so that each run is the same.
        let mut seed = 7u64;
        let mut held = Vec::new();
        for step in 0..20_000u64 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let bytes = ((seed >> 33) % (5 << 20)) as usize + 16;
            let mut buffer = AlignedBuffer::new(bytes);
            assert_eq!((buffer.as_ptr() as usize % ALIGNMENT, buffer.len()), (0, bytes));
            buffer.range_mut(0..8).copy_from_slice(&step.to_le_bytes());
            buffer.range_mut(bytes - 8..bytes).copy_from_slice(&step.to_be_bytes());
            held.push((step, buffer));
            if held.len() > 40 {
                let (step, buffer) = held.swap_remove((seed >> 40) as usize % 40);
                assert!(buffer.as_bytes().starts_with(&step.to_le_bytes()));
                assert!(buffer.as_bytes().ends_with(&step.to_be_bytes()));
            }
        }
    }

    #[test]
    fn a_small_block_returns_to_the_allocating_threads_arena() {
        const BYTES: usize = 12 << 10;
        let mine = ManuallyDrop::new(AlignedBuffer::new(BYTES)).as_ptr() as usize;
        let others = std::thread::spawn(move || {
            assert!(free_block(mine as *mut u8, BYTES));
            AlignedBuffer::new(BYTES).as_ptr() as usize
        });
        assert_ne!(others.join().unwrap(), mine);
        assert_eq!(AlignedBuffer::new(BYTES).as_ptr() as usize, mine);
    }

    #[test]
    fn a_block_is_reused_only_on_its_node_wherever_it_is_freed() {
        let allocate_and_free = |node, freeing_node| {
            allocate_on_node(node);
            let buffer = AlignedBuffer::new(1 << 20);
            allocate_on_node(freeing_node);
            buffer.as_ptr()
        };
        let first = allocate_and_free(0, 1);
        assert_ne!(allocate_and_free(1, 1), first);
        assert_eq!(allocate_and_free(0, 0), first);
    }

    /// Users of the global allocator may leave uninitialized bytes behind.
    #[test]
    fn a_buffer_never_gets_memory_of_the_global_allocator() {
        // No other test uses this node's pool.
        allocate_on_node(2);
        let layout = Layout::from_size_align(1 << 20, ALIGNMENT).unwrap();
        // SAFETY: the layout has a size, and the memory is used within it and freed once.
        unsafe {
            let memory = BlockAllocator.alloc(layout);
            memory.write_bytes(7, layout.size());
            BlockAllocator.dealloc(memory, layout);
        }
        assert!(*AlignedBuffer::new(layout.size()).as_bytes() == *vec![0u8; layout.size()]);
    }
}
