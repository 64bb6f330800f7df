//! The allocator of this program.
//!
//! It is the system allocator, unless a benchmark runs a broker shard in this process: then it is
//! the broker's block allocator, and counts allocations. Baselines must neither profit from that
//! allocator nor pay for the counting.

use ringmq_blocks::BlockAllocator;
use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering::Relaxed};

#[global_allocator]
static ALLOCATOR: SwitchableAllocator = SwitchableAllocator {
    uses_broker_allocator: AtomicBool::new(false),
    net_allocated_bytes: AtomicIsize::new(0),
};

struct SwitchableAllocator {
    uses_broker_allocator: AtomicBool,
    /// Net bytes allocated since the switch to the broker's allocator.
    net_allocated_bytes: AtomicIsize,
}

/// From now on, allocates as the broker does.
pub fn use_broker_allocator() {
    ALLOCATOR.uses_broker_allocator.store(true, Relaxed);
}

/// MiB that were allocated since [`use_broker_allocator`] and not freed.
pub fn allocated_mib() -> f64 {
    ALLOCATOR.net_allocated_bytes.load(Relaxed) as f64 / f64::from(1 << 20)
}

impl SwitchableAllocator {
    /// Counts `bytes` more; `false` while the system's allocator is used.
    fn count_if_broker_allocator(&self, bytes: isize) -> bool {
        let uses_blocks = self.uses_broker_allocator.load(Relaxed);
        if uses_blocks {
            self.net_allocated_bytes.fetch_add(bytes, Relaxed);
        }
        uses_blocks
    }
}

// SAFETY: each call is forwarded unchanged. `BlockAllocator` hands memory from the system allocator
// back to it, so memory from before `use_broker_allocator` may be freed afterwards.
#[allow(unsafe_code, reason = "an allocator cannot be written without it")]
unsafe impl GlobalAlloc for SwitchableAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe {
            if self.count_if_broker_allocator(layout.size() as isize) {
                BlockAllocator.alloc(layout)
            } else {
                System.alloc(layout)
            }
        }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe {
            if self.count_if_broker_allocator(-(layout.size() as isize)) {
                BlockAllocator.dealloc(memory, layout);
            } else {
                System.dealloc(memory, layout);
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe {
            if self.count_if_broker_allocator(layout.size() as isize) {
                BlockAllocator.alloc_zeroed(layout)
            } else {
                System.alloc_zeroed(layout)
            }
        }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe {
            if self.count_if_broker_allocator(bytes as isize - layout.size() as isize) {
                BlockAllocator.realloc(memory, layout, bytes)
            } else {
                System.realloc(memory, layout, bytes)
            }
        }
    }
}
