//! Memory for disk I/O: aligned blocks in huge pages, as [`AlignedBuffer`]s.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! Why: a write of 1 MiB from ordinary pages is 256 pieces of memory. The kernel pins them one by
//! one and gives them to the disk as 256 segments. Many disks accept fewer at once (virtio without
//! indirect descriptors: 254 for *all* requests together), so writes wait for each other. From a
//! huge page it is one segment.
//!
//! On a virtual machine the first touch of a huge page can take 25 ms, and decides its NUMA node.
//! So a thread on that node touches memory in advance. Surplus pages are unmapped, because
//! `MADV_FREE` would leave them in the resident size that operators alert on.
//!
//! glommio takes its buffers only from the global allocator. This one gives huge pages to the
//! buffers of benchmarks, and [ordinary ones](without_huge_pages) to those that glommio locks:
//!
//! ```
//! #[global_allocator]
//! static ALLOCATOR: ringmq_blocks::BlockAllocator = ringmq_blocks::BlockAllocator;
//! ```
//!
//! Invariants:
//! - a block lies in one chunk, which is one huge page if the system grants it. A larger block
//!   is several whole chunks;
//! - blocks smaller than a chunk's slot are pages of larger ones, and each thread has its own of
//!   those;
//! - a thread that [stays on a NUMA node](allocate_on_node) takes its blocks from that node's pool,
//!   and a block returns to the pool that it came from;
//! - the global allocator has a pool of its own, so buffers get only initialized memory;
//! - memory comes from the system's allocator when no block can be had. The address tells where it
//!   comes from;
//! - empty chunks beyond [`SPARE_CHUNKS_MAX`], or beyond what is [kept ready](keep_memory_prefaulted), are
//!   returned to the system.
#![allow(unsafe_code)]

mod buffer;
mod pool;
mod slabs;

pub use buffer::AlignedBuffer;
pub use pool::SPARE_CHUNKS_MAX;

use pool::{CHUNK_BYTES, HugePagePool, SLOT_BYTES};
use slabs::{SLAB_BYTES, SlabArena};
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

/// The alignment that the device needs. Nothing else requests it.
const ALIGNMENT: usize = 4096;
/// Backoff after the system ran out of memory.
const OUT_OF_MEMORY_BACKOFF: Duration = Duration::from_secs(1);

/// Further NUMA nodes share the pools of these.
const NODES_MAX: usize = 16;

/// The first pool is for threads that may run anywhere, and each other one for a NUMA node. Blocks
/// come and go once for each write unit, some thousand times a second and core.
static POOLS: [SharedPool; 1 + NODES_MAX] = [const { SharedPool::new() }; 1 + NODES_MAX];
/// The pool of [`BlockAllocator`], whose users may leave uninitialized bytes in a block.
static GLOBAL_ALLOCATOR_POOL: SharedPool = SharedPool::new();
/// Small blocks are allocated more often, so each of the first threads that use any has its own
/// arena.
static ARENAS: [Mutex<SlabArena>; 64] = [const { Mutex::new(SlabArena::new()) }; 64];

thread_local! {
    /// Set during [`without_huge_pages`]. It has no destructor, because an allocator may not allocate.
    static AVOIDS_HUGE_PAGES: Cell<bool> = const { Cell::new(false) };
    /// The index of this thread's pool.
    static OWN_POOL: Cell<usize> = const { Cell::new(0) };
}

/// A pool, and the means to wake the thread that keeps its chunks ready.
struct SharedPool {
    chunks: Mutex<HugePagePool>,
    /// Signalled when too few or too many empty chunks are ready.
    needs_maintenance: Condvar,
    maintenance_started: Once,
}

/// A global allocator that serves 4 KiB-aligned blocks of at least 32 KiB from huge pages, and
/// everything else from the system's allocator.
#[derive(Debug, Clone, Copy, Default)]
pub struct BlockAllocator;

/// Makes the system's allocator return each large allocation when it is freed. glibc otherwise
/// learns to keep them, in a heap for each thread, so a process that has bounded the bytes of its
/// requests still grows to several times that.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub fn return_large_allocations() {
    const LARGE_BYTES: libc::c_int = 1 << 20;
    // The first setting also stops the second from adapting, and its default would make each batch
    // shrink and grow the heap.
    for (setting, bytes) in
        [(libc::M_MMAP_THRESHOLD, LARGE_BYTES), (libc::M_TRIM_THRESHOLD, 8 * LARGE_BYTES)]
    {
        // SAFETY: mallopt sets numbers inside the allocator and touches no memory of ours.
        unsafe { libc::mallopt(setting, bytes) };
    }
}

/// Whether the global allocator serves this layout as a block.
fn is_block(layout: Layout) -> bool {
    layout.align() == ALIGNMENT && layout.size() >= SLOT_BYTES
}

fn own_pool() -> &'static SharedPool {
    &POOLS[OWN_POOL.get()]
}

fn pool_index_of(node: usize) -> usize {
    1 + node % NODES_MAX
}

/// Returns a block to the pool that has it, which is nearly always this thread's.
fn free_slots(block: *mut u8, bytes: usize) -> bool {
    let (before, from) = POOLS.split_at(OWN_POOL.get());
    from.iter().chain(before).any(|pool| pool.free(block, bytes))
}

/// Locks the arenas one at a time, this thread's first.
fn lock_arenas() -> impl Iterator<Item = MutexGuard<'static, SlabArena>> {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    // This has no destructor and needs no allocation, because an allocator may not allocate.
    thread_local!(static LANE: Cell<Option<usize>> = const { Cell::new(None) });
    let own = LANE.get().unwrap_or_else(|| {
        let own = THREADS.fetch_add(1, Ordering::Relaxed) % ARENAS.len();
        LANE.set(Some(own));
        own
    });
    let (before, from) = ARENAS.split_at(own);
    let arenas = from.iter().chain(before);
    arenas.map(|arena| arena.lock().unwrap_or_else(PoisonError::into_inner))
}

fn allocate_block(bytes: usize) -> Option<*mut u8> {
    if bytes < SLOT_BYTES {
        lock_arenas().next()?.allocate(bytes, || own_pool().allocate(SLAB_BYTES))
    } else {
        own_pool().allocate(bytes)
    }
}

/// Frees a block. Returns `false` if the memory came from the system's allocator instead.
fn free_block(block: *mut u8, bytes: usize) -> bool {
    if bytes >= SLOT_BYTES {
        return free_slots(block, bytes);
    }
    let release_slab = |slab| {
        let is_known = free_slots(slab, SLAB_BYTES);
        debug_assert!(is_known, "slabs are the pool's");
    };
    lock_arenas().any(|mut arena| arena.deallocate(block, bytes, release_slab))
}

/// Makes this thread, which must stay on this NUMA node, take its blocks from the node's own pool.
/// Otherwise it would get blocks that a thread on another node has touched first.
pub fn allocate_on_node(node: usize) {
    OWN_POOL.set(pool_index_of(node));
}

/// Puts the blocks that this thread gets from the global allocator during `work` into ordinary pages.
///
/// Why: memory that is registered with io_uring counts as locked with its whole huge page.
pub fn without_huge_pages<T>(work: impl FnOnce() -> T) -> T {
    let before = AVOIDS_HUGE_PAGES.replace(true);
    let result = work();
    AVOIDS_HUGE_PAGES.set(before);
    result
}

/// Takes a block from the system's allocator, which may have huge pages too.
///
/// # Safety
///
/// As for [`GlobalAlloc::alloc`].
unsafe fn allocate_in_ordinary_pages(layout: Layout) -> *mut u8 {
    // SAFETY: the caller's promise about `layout`.
    let block = unsafe { System.alloc(layout) };
    // SAFETY: it only reads a constant of the system.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.max(1) as usize;
    let bytes = if block.is_null() { 0 } else { layout.size() / page_bytes * page_bytes };
    for advice in [libc::MADV_NOHUGEPAGE, libc::MADV_DONTNEED] {
        // SAFETY: these whole pages belong to the block, which has no content yet. The system refuses
        // a block that does not begin with a page.
        unsafe { libc::madvise(block.cast(), bytes, advice) };
    }
    block
}

/// Whether enough is [kept ready](keep_memory_prefaulted) for a cache to grow. If caches grow only then, they
/// never make an executor wait for memory.
pub fn has_ready_memory_reserve() -> bool {
    own_pool().lock().has_reserve()
}

/// Keeps up to this many bytes of empty blocks ready, however many are in use: when half of them are
/// taken, a separate thread takes more from the system and touches them. If a process calls this
/// several times, the largest value counts.
///
/// Why: the first touch of a huge page waits until the system has cleared it, and on a virtual
/// machine until the host has found memory for it. An executor would serve nothing meanwhile.
/// RocketMQ starts its JVM with `AlwaysPreTouch` for the same reason.
pub fn keep_memory_prefaulted(bytes: usize) {
    POOLS[0].keep_prefaulted(bytes, || ());
}

/// Like [`keep_memory_prefaulted`], for the threads that [stay on a NUMA node](allocate_on_node).
/// The thread that touches the memory first calls `move_to_node`.
pub fn keep_memory_prefaulted_on_node(
    node: usize,
    bytes: usize,
    move_to_node: impl FnOnce() + Send + 'static,
) {
    POOLS[pool_index_of(node)].keep_prefaulted(bytes, move_to_node);
}

impl SharedPool {
    const fn new() -> SharedPool {
        SharedPool {
            chunks: Mutex::new(HugePagePool::new()),
            needs_maintenance: Condvar::new(),
            maintenance_started: Once::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, HugePagePool> {
        self.chunks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<T>(&self, change: impl FnOnce(&mut HugePagePool) -> T) -> T {
        let mut pool = self.lock();
        let result = change(&mut pool);
        if pool.should_wake_maintenance() {
            self.needs_maintenance.notify_one();
        }
        result
    }

    /// Allocates slots of one chunk, or several chunks. The system's allocator would keep a large
    /// block after it is freed, and a mapping of its own would be fresh memory each time.
    fn allocate(&self, bytes: usize) -> Option<*mut u8> {
        if bytes <= CHUNK_BYTES {
            return self.change(|pool| pool.allocate(bytes));
        }
        let count = bytes.div_ceil(CHUNK_BYTES);
        let empty = self.change(|pool| pool.take_empty(count));
        let block = pool::remap_as_adjacent_chunks(&empty, count)?;
        self.lock().add_used(block, count);
        Some(block)
    }

    /// Frees a block. Returns `false` if it is not from this pool.
    fn free(&self, block: *mut u8, bytes: usize) -> bool {
        let bytes_in_each = bytes.min(CHUNK_BYTES);
        let mut chunks = (0..bytes).step_by(CHUNK_BYTES).map(|at| block.wrapping_add(at));
        chunks.all(|chunk| self.change(|pool| pool.deallocate(chunk, bytes_in_each)))
    }

    fn keep_prefaulted(&'static self, bytes: usize, prepare: impl FnOnce() + Send + 'static) {
        {
            let mut pool = self.lock();
            pool.reserve_target = pool.reserve_target.max(bytes.div_ceil(CHUNK_BYTES));
        }
        self.maintenance_started.call_once(|| {
            let thread = std::thread::Builder::new().name("ringmq-memory".to_owned());
            let started = thread.spawn(move || {
                prepare();
                self.maintain_reserve();
            });
            if started.is_err() {
                // Without the thread, executors wait for their memory themselves.
                self.lock().reserve_target = 0;
            }
        });
        self.needs_maintenance.notify_one();
    }

    /// The background thread's loop: pre-touches chunks when too few are ready, and unmaps them when
    /// there are too many.
    fn maintain_reserve(&self) {
        loop {
            let waited =
                self.needs_maintenance.wait_while(self.lock(), |pool| !pool.needs_maintenance());
            let surplus = waited.unwrap_or_else(PoisonError::into_inner).take_surplus_chunk();
            if let Some(chunk) = surplus {
                pool::unmap(chunk, CHUNK_BYTES);
                continue;
            }
            match pool::map_prefaulted_chunk() {
                Some(chunk) => self.lock().add_empty(chunk),
                None => std::thread::sleep(OUT_OF_MEMORY_BACKOFF),
            }
        }
    }
}

// SAFETY: blocks come from a `HugePagePool`, which hands out each slot to one at a time until it is
// freed, aligned to `ALIGNMENT` at least and whole; the rest is `System`'s, for which the contract
// is passed on as it is. Nothing here panics, and the pool's own lists are too little aligned to be
// blocks, so it never asks for one.
unsafe impl GlobalAlloc for BlockAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() == ALIGNMENT && AVOIDS_HUGE_PAGES.get() {
            // SAFETY: the caller's promise about `layout`.
            return unsafe { allocate_in_ordinary_pages(layout) };
        }
        let block =
            is_block(layout).then(|| GLOBAL_ALLOCATOR_POOL.allocate(layout.size())).flatten();
        // SAFETY: the caller's promise about `layout`.
        block.unwrap_or_else(|| unsafe { System.alloc(layout) })
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        if is_block(layout) && GLOBAL_ALLOCATOR_POOL.free(memory, layout.size()) {
            return;
        }
        // SAFETY: not from the pool, so `System` made it, with this layout.
        unsafe { System.dealloc(memory, layout) };
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if !is_block(layout) {
            // SAFETY: the caller's promise about `layout`.
            return unsafe { System.alloc_zeroed(layout) };
        }
        // SAFETY: as above; what came is as long as the layout says.
        unsafe {
            let memory = self.alloc(layout);
            if !memory.is_null() {
                memory.write_bytes(0, layout.size());
            }
            memory
        }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller promises a size that makes a layout.
        let new = unsafe { Layout::from_size_align_unchecked(bytes, layout.align()) };
        if !is_block(layout) && !is_block(new) {
            // SAFETY: `System` made it, with this layout.
            return unsafe { System.realloc(memory, layout, bytes) };
        }
        // SAFETY: both are whole and apart, and the old one is not used after.
        unsafe {
            let larger = self.alloc(new);
            if !larger.is_null() {
                larger.copy_from_nonoverlapping(memory, layout.size().min(bytes));
                self.dealloc(memory, layout);
            }
            larger
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: BlockAllocator = BlockAllocator;

    fn layout(bytes: usize) -> Layout {
        Layout::from_size_align(bytes, ALIGNMENT).unwrap()
    }

    #[test]
    fn alloc_zeroed_clears_and_realloc_preserves_bytes() {
        let block = layout(1 << 20);
        // SAFETY: layouts have sizes, and each piece is used within it and freed once.
        unsafe {
            let memory = ALLOCATOR.alloc(block);
            memory.write_bytes(7, block.size());
            ALLOCATOR.dealloc(memory, block);
            let memory = ALLOCATOR.alloc_zeroed(block);
            assert!(std::slice::from_raw_parts(memory, block.size()).iter().all(|b| *b == 0));
            ALLOCATOR.dealloc(memory, block);
            let small = layout(4096);
            let large = layout(3 << 20);
            let mut memory = ALLOCATOR.alloc(small);
            memory.write_bytes(9, small.size());
            memory = ALLOCATOR.realloc(memory, small, block.size());
            memory = ALLOCATOR.realloc(memory, block, large.size());
            memory = ALLOCATOR.realloc(memory, large, small.size());
            assert!(std::slice::from_raw_parts(memory, small.size()).iter().all(|b| *b == 9));
            ALLOCATOR.dealloc(memory, small);
        }
    }
}
