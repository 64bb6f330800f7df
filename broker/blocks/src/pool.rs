//! Chunks of one huge page each, cut into slots.
//!
//! Invariants:
//! - chunks are sorted by address, and each has a block. The bit of a slot is set while a block
//!   uses it;
//! - an empty chunk is used only when no other has space, because a chunk that is kept ready must
//!   then be replaced.

use std::ptr::null_mut;

/// A huge page on x86-64, and on arm64 with pages of 4 KiB.
pub(super) const CHUNK_BYTES: usize = 2 << 20;
/// Blocks are whole slots of one chunk, whose slots are the bits of a `u64`.
pub(super) const SLOT_BYTES: usize = CHUNK_BYTES / u64::BITS as usize;

/// The smallest page size of any system.
pub(super) const PAGE_BYTES: usize = 4096;

/// Maximum number of empty chunks that are kept: 16 MiB, twice the most that the units in flight of
/// one executor need.
pub const SPARE_CHUNKS_MAX: usize = 8;

/// A chunk or slab: a memory region that is divided into 64 slots.
#[derive(Debug)]
pub(super) struct SlotRegion {
    pub(super) address: usize,
    /// One bit for each slot.
    pub(super) used_slots_mask: u64,
}

/// Allocates blocks from chunks of one huge page each, and keeps a reserve of empty chunks.
#[derive(Debug)]
pub(super) struct HugePagePool {
    chunks: Vec<SlotRegion>,
    /// For each chunk, its longest run of free slots. Nearly every chunk has a gap, and the caches
    /// of a large host have thousands of chunks, which are searched with the pool locked.
    longest_free_run_by_chunk: Vec<u8>,
    /// Addresses of empty chunks. The last one was used last.
    empty_chunks: Vec<usize>,
    /// Target number of empty chunks. They are refilled when half are left.
    pub(super) reserve_target: usize,
    /// Maintenance was already requested.
    is_maintenance_requested: bool,
}

/// A mask with one low bit for each slot that `bytes` need.
pub(super) fn slot_mask(bytes: usize, slot_bytes: usize) -> u64 {
    u64::MAX >> (u64::BITS as usize - bytes.div_ceil(slot_bytes))
}

/// The first slot of the lowest run of this many free slots.
pub(super) fn find_free_run(used: u64, slots: u32) -> Option<u32> {
    let mut begins = !used;
    // A bit stays set if it and the bits above it are free. Above the highest bit nothing is free.
    for _ in 1..slots {
        begins &= begins >> 1;
    }
    (begins != 0).then(|| begins.trailing_zeros())
}

/// The length of the longest run of free slots.
fn longest_gap(used: u64) -> u8 {
    let mut begins = !used;
    let mut slots = 0;
    while begins != 0 {
        (begins, slots) = (begins & begins >> 1, slots + 1);
    }
    slots
}

/// Frees the slots of a block. Returns its chunk, or `None` if it is in none of these.
pub(super) fn free_slots(
    chunks: &mut [SlotRegion],
    block: *mut u8,
    bytes: usize,
    slot_bytes: usize,
) -> Option<usize> {
    let address = block as usize;
    let at = chunks.partition_point(|chunk| chunk.address <= address).checked_sub(1)?;
    let slot = (address - chunks[at].address) / slot_bytes;
    if slot >= u64::BITS as usize {
        return None;
    }
    chunks[at].used_slots_mask &= !(slot_mask(bytes, slot_bytes) << slot);
    Some(at)
}

impl HugePagePool {
    pub(super) const fn new() -> HugePagePool {
        HugePagePool {
            chunks: Vec::new(),
            longest_free_run_by_chunk: Vec::new(),
            empty_chunks: Vec::new(),
            reserve_target: 0,
            is_maintenance_requested: false,
        }
    }

    /// Whether too few or too many empty chunks are ready.
    pub(super) fn needs_maintenance(&mut self) -> bool {
        // A light load stays within the first half, so no memory is touched while it is served.
        let is_refilled =
            self.is_maintenance_requested || 2 * self.empty_chunks.len() <= self.reserve_target;
        self.is_maintenance_requested =
            is_refilled && self.empty_chunks.len() < self.reserve_target || self.has_surplus();
        self.is_maintenance_requested
    }

    /// Whether there are too many empty chunks. Twice `reserve_target` are kept, so that bursts do
    /// not take new chunks from the system each time.
    fn has_surplus(&self) -> bool {
        self.empty_chunks.len() > SPARE_CHUNKS_MAX.max(2 * self.reserve_target)
    }

    /// An empty chunk that is to be returned to the system.
    pub(super) fn take_surplus_chunk(&mut self) -> Option<usize> {
        if self.has_surplus() { self.empty_chunks.pop() } else { None }
    }

    /// Whether at least a quarter of the target reserve is ready.
    pub(super) fn has_reserve(&self) -> bool {
        4 * self.empty_chunks.len() >= self.reserve_target
    }

    /// Whether to wake the maintenance thread. Returns `true` once per request.
    pub(super) fn should_wake_maintenance(&mut self) -> bool {
        !self.is_maintenance_requested && self.needs_maintenance()
    }

    /// Adds an empty chunk from [`map_prefaulted_chunk`].
    pub(super) fn add_empty(&mut self, chunk: *mut u8) {
        self.empty_chunks.push(chunk as usize);
    }

    /// Takes at most `count` empty chunks for [`remap_as_adjacent_chunks`]. Those of a freed block keep their order.
    pub(super) fn take_empty(&mut self, count: usize) -> Vec<usize> {
        self.empty_chunks.split_off(self.empty_chunks.len().saturating_sub(count))
    }

    /// Adds the chunks of a block of [`remap_as_adjacent_chunks`].
    pub(super) fn add_used(&mut self, block: *mut u8, count: usize) {
        for index in 0..count {
            self.insert(SlotRegion {
                address: block as usize + index * CHUNK_BYTES,
                used_slots_mask: u64::MAX,
            });
        }
    }

    fn insert(&mut self, chunk: SlotRegion) {
        let at = self.chunks.partition_point(|other| other.address < chunk.address);
        self.longest_free_run_by_chunk.insert(at, longest_gap(chunk.used_slots_mask));
        self.chunks.insert(at, chunk);
    }

    /// The lowest chunk with this many free slots in a row.
    fn first_fit(&self, slots: u8) -> Option<usize> {
        // Without an early exit, the compiler tests a whole group at once.
        const GROUP: usize = 64;
        let is_full = |group: &&[u8; GROUP]| group.iter().copied().fold(0, u8::max) < slots;
        let skipped =
            self.longest_free_run_by_chunk.as_chunks().0.iter().take_while(is_full).count() * GROUP;
        Some(
            skipped
                + self.longest_free_run_by_chunk[skipped..].iter().position(|gap| *gap >= slots)?,
        )
    }

    /// Returns a block of this many bytes, at least one and at most a chunk's, or `None` if the
    /// system has no memory.
    pub(super) fn allocate(&mut self, bytes: usize) -> Option<*mut u8> {
        let bits = slot_mask(bytes, SLOT_BYTES);
        let slots = bits.count_ones();
        if let Some(at) = self.first_fit(slots as u8) {
            let chunk = &mut self.chunks[at];
            let slot = find_free_run(chunk.used_slots_mask, slots)?;
            chunk.used_slots_mask |= bits << slot;
            self.longest_free_run_by_chunk[at] = longest_gap(chunk.used_slots_mask);
            return Some((chunk.address + slot as usize * SLOT_BYTES) as *mut u8);
        }
        let address = self
            .empty_chunks
            .pop()
            .or_else(|| map_chunks(CHUNK_BYTES).map(|chunk| chunk as usize))?;
        self.insert(SlotRegion { address, used_slots_mask: bits });
        Some(address as *mut u8)
    }

    /// Frees a block. Returns `false` if it is not from this pool.
    pub(super) fn deallocate(&mut self, block: *mut u8, bytes: usize) -> bool {
        let Some(at) = free_slots(&mut self.chunks, block, bytes, SLOT_BYTES) else { return false };
        self.longest_free_run_by_chunk[at] = longest_gap(self.chunks[at].used_slots_mask);
        if self.chunks[at].used_slots_mask == 0 {
            self.longest_free_run_by_chunk.remove(at);
            self.empty_chunks.push(self.chunks.remove(at).address);
            // Otherwise the thread that keeps chunks ready does this, with the pool unlocked.
            if self.reserve_target == 0
                && let Some(address) = self.take_surplus_chunk()
            {
                unmap(address, CHUNK_BYTES);
            }
        }
        true
    }
}

/// Returns `count` adjacent chunks, reusing the pages of these empty chunks for as many as
/// possible.
pub(super) fn remap_as_adjacent_chunks(empty: &[usize], count: usize) -> Option<*mut u8> {
    if empty.len() == count && empty.is_sorted_by(|a, b| a + CHUNK_BYTES == *b) {
        return empty.first().map(|first| *first as *mut u8);
    }
    let unmap_all = |chunks: &[usize]| chunks.iter().for_each(|chunk| unmap(*chunk, CHUNK_BYTES));
    let Some(block) = map_chunks(count * CHUNK_BYTES) else {
        unmap_all(empty);
        return None;
    };
    for (index, chunk) in empty.iter().enumerate() {
        let from = *chunk as *mut libc::c_void;
        let to = block.wrapping_add(index * CHUNK_BYTES);
        let flags = libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED;
        // SAFETY: `map` mapped both chunks, and no block lies in either.
        if unsafe { libc::mremap(from, CHUNK_BYTES, CHUNK_BYTES, flags, to) } == libc::MAP_FAILED {
            // The kernel may have unmapped the target and given it to another thread, so it is left.
            unmap(block as usize, index * CHUNK_BYTES);
            unmap(to as usize + CHUNK_BYTES, (count - index - 1) * CHUNK_BYTES);
            unmap_all(&empty[index..]);
            return None;
        }
    }
    Some(block)
}

/// Maps this many bytes of new, adjacent chunks from the system.
fn map_chunks(bytes: usize) -> Option<*mut u8> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // With one chunk more, aligned ones fit wherever it lies; the rest goes back.
    // SAFETY: new memory wherever the kernel likes; nothing that is in use changes.
    let mapped = unsafe { libc::mmap(null_mut(), bytes + CHUNK_BYTES, access, kind, -1, 0) };
    if mapped == libc::MAP_FAILED {
        return None;
    }
    let begin = mapped as usize;
    let chunk = begin.next_multiple_of(CHUNK_BYTES);
    unmap(begin, chunk - begin);
    unmap(chunk + bytes, begin + CHUNK_BYTES - chunk);
    // Advice: where there are no huge pages these are ordinary ones.
    // SAFETY: the chunk was mapped above, and advice changes nothing that it holds.
    unsafe { libc::madvise(chunk as *mut libc::c_void, bytes, libc::MADV_HUGEPAGE) };
    Some(chunk as *mut u8)
}

/// Maps a new chunk, and touches every page.
pub(super) fn map_prefaulted_chunk() -> Option<*mut u8> {
    let chunk = map_chunks(CHUNK_BYTES)?;
    for page in (0..CHUNK_BYTES).step_by(PAGE_BYTES) {
        // SAFETY: within what was mapped for nobody else; volatile, for nobody reads it.
        unsafe { chunk.add(page).write_volatile(0) };
    }
    Some(chunk)
}

/// Returns memory of [`map_chunks`] to the system.
pub(super) fn unmap(address: usize, bytes: usize) {
    if bytes > 0 {
        // SAFETY: `map` mapped it, and no block lies in it.
        unsafe { libc::munmap(address as *mut libc::c_void, bytes) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_run_of_free_slots_is_found() {
        assert_eq!(find_free_run(0, 64), Some(0));
        assert_eq!(find_free_run(1, 64), None);
        assert_eq!(find_free_run(0b1011, 1), Some(2));
        assert_eq!(find_free_run(0b1011, 2), Some(4));
        assert_eq!(find_free_run(0xffff_0000_ffff, 16), Some(16));
        assert_eq!(find_free_run(0x0001_ffff_ffff_ffff, 16), None, "nothing lies behind the end");
        assert_eq!(slot_mask(1, SLOT_BYTES), 1);
        assert_eq!(slot_mask(SLOT_BYTES + 1, SLOT_BYTES), 0b11);
        assert_eq!(slot_mask(CHUNK_BYTES, SLOT_BYTES), u64::MAX);
    }

    fn unmap_all(pool: &mut HugePagePool) {
        let used = pool.chunks.drain(..).map(|chunk| chunk.address);
        used.chain(pool.empty_chunks.drain(..)).for_each(|address| unmap(address, CHUNK_BYTES));
    }

    #[test]
    fn the_reserve_is_used_first_and_its_refill_requested_once() {
        let mut pool = HugePagePool::new();
        pool.reserve_target = 2;
        assert!(pool.needs_maintenance() && !pool.should_wake_maintenance(), "it was asked for");
        let ready = [(); 2].map(|()| map_prefaulted_chunk().unwrap());
        ready.into_iter().for_each(|chunk| pool.add_empty(chunk));
        assert!(!pool.needs_maintenance() && !pool.should_wake_maintenance());
        let block = pool.allocate(CHUNK_BYTES).unwrap();
        assert!(ready.contains(&block) && pool.empty_chunks.len() == 1);
        assert!(pool.should_wake_maintenance() && !pool.should_wake_maintenance());
        assert!(pool.deallocate(block, CHUNK_BYTES));
        assert!(!pool.needs_maintenance() && pool.empty_chunks.len() == 2);
        unmap_all(&mut pool);
    }

    #[test]
    fn a_partly_used_chunk_is_filled_first_regardless_of_address() {
        let mut pool = HugePagePool::new();
        let mut ready = [(); 3].map(|()| map_prefaulted_chunk().unwrap());
        ready.sort_unstable();
        pool.add_empty(ready[1]);
        let first = pool.allocate(SLOT_BYTES).unwrap();
        pool.add_empty(ready[0]);
        pool.add_empty(ready[2]);
        for slot in 1..u64::BITS as usize {
            assert_eq!(
                pool.allocate(SLOT_BYTES).unwrap() as usize,
                first as usize + slot * SLOT_BYTES
            );
        }
        assert_eq!((pool.chunks.len(), pool.empty_chunks.len()), (1, 2));
        assert!(pool.allocate(SLOT_BYTES).is_some());
        assert_eq!((pool.chunks.len(), pool.empty_chunks.len()), (2, 1));
        unmap_all(&mut pool);
    }

    #[test]
    fn the_lowest_gap_that_fits_is_found_among_many_chunks() {
        let mut pool = HugePagePool::new();
        let mut held = Vec::new();
        let mut seed = 3u64;
        for _ in 0..3000 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let slots = (seed >> 33) as u32 % 64 + 1;
            let lowest = pool
                .chunks
                .iter()
                .position(|chunk| find_free_run(chunk.used_slots_mask, slots).is_some());
            assert_eq!(pool.first_fit(slots as u8), lowest);
            let bytes = slots as usize * SLOT_BYTES;
            held.push((pool.allocate(bytes).unwrap(), bytes));
            if held.len() > 300 {
                let (block, bytes) = held.swap_remove((seed >> 45) as usize % 300);
                assert!(pool.deallocate(block, bytes));
            }
        }
        assert!(pool.chunks.len() > 128);
        unmap_all(&mut pool);
    }

    #[test]
    fn a_full_chunk_is_followed_by_another_and_few_empty_ones_stay() {
        let mut pool = HugePagePool::new();
        let halves: Vec<_> = (0..40).map(|_| pool.allocate(CHUNK_BYTES / 2).unwrap()).collect();
        assert_eq!((pool.chunks.len(), pool.empty_chunks.len()), (20, 0));
        assert!(pool.chunks.is_sorted_by_key(|chunk| chunk.address));
        let again = halves[7];
        assert!(pool.deallocate(again, CHUNK_BYTES / 2));
        assert_eq!(pool.allocate(CHUNK_BYTES / 2).unwrap(), again);
        for block in halves {
            assert!(pool.deallocate(block, CHUNK_BYTES / 2));
        }
        assert_eq!((pool.chunks.len(), pool.empty_chunks.len()), (0, SPARE_CHUNKS_MAX));
        assert!(!pool.deallocate(4096 as *mut u8, 4096), "not from here");
        let block = pool.allocate(SLOT_BYTES).unwrap();
        assert_eq!((pool.chunks.len(), pool.empty_chunks.len()), (1, SPARE_CHUNKS_MAX - 1));
        pool.deallocate(block, SLOT_BYTES);
        unmap_all(&mut pool);
    }

    #[test]
    fn ready_chunks_are_refilled_only_when_half_are_taken() {
        let mut pool = HugePagePool::new();
        pool.reserve_target = 8;
        for _ in 0..2 {
            while pool.needs_maintenance() {
                pool.add_empty(map_chunks(CHUNK_BYTES).unwrap());
            }
            assert_eq!(pool.empty_chunks.len(), 8);
            let wakes = [(); 4]
                .map(|()| pool.allocate(CHUNK_BYTES).is_some() && pool.should_wake_maintenance());
            assert_eq!(wakes, [false, false, false, true]);
            assert!(pool.has_reserve());
        }
        unmap_all(&mut pool);
    }

    #[test]
    fn a_large_block_reuses_the_pages_of_empty_chunks() {
        let empty = [7, 8].map(|mark| {
            let chunk = map_chunks(CHUNK_BYTES).unwrap();
            // SAFETY: mapped above.
            unsafe { chunk.write(mark) };
            chunk as usize
        });
        let block = remap_as_adjacent_chunks(&empty, 3).unwrap();
        let chunks = [0, 1, 2].map(|index| block as usize + index * CHUNK_BYTES);
        // SAFETY: within the block.
        assert_eq!(chunks.map(|chunk| unsafe { (chunk as *const u8).read() }), [7, 8, 0]);
        assert_eq!(
            remap_as_adjacent_chunks(&chunks, 3),
            Some(block),
            "adjacent chunks stay where they are"
        );
        unmap(block as usize, 3 * CHUNK_BYTES);
    }
}
