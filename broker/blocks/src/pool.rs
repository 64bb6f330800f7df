//! Chunks of one huge page each, cut into slots.
//!
//! Invariants:
//! - chunks are sorted by address, and each has a block. The bit of a slot is set while a block
//!   uses it;
//! - an empty chunk is used only when no other has room, because a chunk that is kept ready must
//!   then be replaced.

use std::ptr::null_mut;

/// A huge page on x86-64, and on arm64 with pages of 4 KiB.
pub(super) const CHUNK_BYTES: usize = 2 << 20;
/// Blocks are whole slots of one chunk, whose slots are the bits of a `u64`.
pub(super) const SLOT_BYTES: usize = CHUNK_BYTES / u64::BITS as usize;

/// The smallest page size of any system.
pub(super) const PAGE_BYTES: usize = 4096;

/// Most empty chunks that are kept: 16 MiB, twice the most that the units in flight of one executor
/// need.
pub const SPARE_CHUNKS_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) address: usize,
    /// One bit for each slot.
    pub(super) used: u64,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Pool {
    chunks: Vec<Chunk>,
    /// For each chunk, its most free slots in a row. Nearly every chunk has a gap, and the caches of
    /// a large host have thousands of chunks, which are searched with the pool locked.
    gaps: Vec<u8>,
    /// Addresses of empty chunks. The last one was used last.
    empty: Vec<usize>,
    /// When half of this many are left, they are refilled to this many.
    pub(super) ready_min: usize,
    /// Upkeep was already asked for.
    has_asked: bool,
}

/// Returns as many bits as `bytes` need slots.
pub(super) fn mask(bytes: usize, slot_bytes: usize) -> u64 {
    u64::MAX >> (u64::BITS as usize - bytes.div_ceil(slot_bytes))
}

/// Returns the lowest place with this many free slots in a row.
pub(super) fn find(used: u64, slots: u32) -> Option<u32> {
    let mut begins = !used;
    // A bit stays set if it and the bits above it are free. Above the highest bit nothing is free.
    for _ in 1..slots {
        begins &= begins >> 1;
    }
    (begins != 0).then(|| begins.trailing_zeros())
}

/// Returns the most free slots in a row.
fn longest_gap(used: u64) -> u8 {
    let (mut begins, mut slots) = (!used, 0);
    while begins != 0 {
        (begins, slots) = (begins & begins >> 1, slots + 1);
    }
    slots
}

/// Frees the slots of a block. Returns its chunk, or `None` if it is in none of these.
pub(super) fn free(
    chunks: &mut [Chunk],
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
    chunks[at].used &= !(mask(bytes, slot_bytes) << slot);
    Some(at)
}

impl Pool {
    pub(super) const fn new() -> Pool {
        Pool {
            chunks: Vec::new(),
            gaps: Vec::new(),
            empty: Vec::new(),
            ready_min: 0,
            has_asked: false,
        }
    }

    /// Whether fewer or more chunks are ready than should be.
    pub(super) fn needs_upkeep(&mut self) -> bool {
        // A light load stays within the first half, so no memory is touched while it is served.
        let is_refilled = self.has_asked || 2 * self.empty.len() <= self.ready_min;
        self.has_asked = is_refilled && self.empty.len() < self.ready_min || self.has_surplus();
        self.has_asked
    }

    /// Twice `ready_min` stay, so that bursts do not take new chunks from the system each time.
    fn has_surplus(&self) -> bool {
        self.empty.len() > SPARE_CHUNKS_MAX.max(2 * self.ready_min)
    }

    /// An empty chunk that is to be returned to the system.
    pub(super) fn take_surplus(&mut self) -> Option<usize> {
        if self.has_surplus() { self.empty.pop() } else { None }
    }

    /// Whether at least a quarter of the chunks are ready that should be.
    pub(super) fn has_reserve(&self) -> bool {
        4 * self.empty.len() >= self.ready_min
    }

    /// Whether to ask for upkeep, which is done once.
    pub(super) fn asks(&mut self) -> bool {
        !self.has_asked && self.needs_upkeep()
    }

    /// Adds a chunk of [`map_touched`].
    pub(super) fn add(&mut self, chunk: *mut u8) {
        self.empty.push(chunk as usize);
    }

    /// Takes at most `count` empty chunks for [`join`]. Those of a freed block keep their order.
    pub(super) fn take_empty(&mut self, count: usize) -> Vec<usize> {
        self.empty.split_off(self.empty.len().saturating_sub(count))
    }

    /// Adds the chunks of a block of [`join`].
    pub(super) fn add_used(&mut self, block: *mut u8, count: usize) {
        for index in 0..count {
            self.insert(Chunk { address: block as usize + index * CHUNK_BYTES, used: u64::MAX });
        }
    }

    fn insert(&mut self, chunk: Chunk) {
        let at = self.chunks.partition_point(|other| other.address < chunk.address);
        self.gaps.insert(at, longest_gap(chunk.used));
        self.chunks.insert(at, chunk);
    }

    /// The lowest chunk with this many free slots in a row.
    fn first_with(&self, slots: u8) -> Option<usize> {
        // Without an early end, the compiler tests a whole group at once.
        const GROUP: usize = 64;
        let is_full = |group: &&[u8; GROUP]| group.iter().copied().fold(0, u8::max) < slots;
        let passed = self.gaps.as_chunks().0.iter().take_while(is_full).count() * GROUP;
        Some(passed + self.gaps[passed..].iter().position(|gap| *gap >= slots)?)
    }

    /// Returns a block of this many bytes, at least one and at most a chunk's, or `None` if the
    /// system has no memory.
    pub(super) fn take(&mut self, bytes: usize) -> Option<*mut u8> {
        let wanted = mask(bytes, SLOT_BYTES);
        let slots = wanted.count_ones();
        if let Some(at) = self.first_with(slots as u8) {
            let chunk = &mut self.chunks[at];
            let slot = find(chunk.used, slots)?;
            chunk.used |= wanted << slot;
            self.gaps[at] = longest_gap(chunk.used);
            return Some((chunk.address + slot as usize * SLOT_BYTES) as *mut u8);
        }
        let address = self.empty.pop().or_else(|| map(CHUNK_BYTES).map(|chunk| chunk as usize))?;
        self.insert(Chunk { address, used: wanted });
        Some(address as *mut u8)
    }

    /// Takes a block back. Returns `false` if it is not from here.
    pub(super) fn give_back(&mut self, block: *mut u8, bytes: usize) -> bool {
        let Some(at) = free(&mut self.chunks, block, bytes, SLOT_BYTES) else { return false };
        self.gaps[at] = longest_gap(self.chunks[at].used);
        if self.chunks[at].used == 0 {
            self.gaps.remove(at);
            self.empty.push(self.chunks.remove(at).address);
            // Otherwise the thread that keeps chunks ready does this, with the pool unlocked.
            if self.ready_min == 0
                && let Some(address) = self.take_surplus()
            {
                unmap(address, CHUNK_BYTES);
            }
        }
        true
    }
}

/// Returns `count` adjacent chunks, which have the pages of these empty ones as far as they last.
pub(super) fn join(empty: &[usize], count: usize) -> Option<*mut u8> {
    if empty.len() == count && empty.is_sorted_by(|a, b| a + CHUNK_BYTES == *b) {
        return empty.first().map(|first| *first as *mut u8);
    }
    let unmap_all = |chunks: &[usize]| chunks.iter().for_each(|chunk| unmap(*chunk, CHUNK_BYTES));
    let Some(block) = map(count * CHUNK_BYTES) else {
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

/// Takes this many bytes of new, adjacent chunks from the system.
fn map(bytes: usize) -> Option<*mut u8> {
    let (access, kind) =
        (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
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

/// Takes a new chunk, and touches every page.
pub(super) fn map_touched() -> Option<*mut u8> {
    let chunk = map(CHUNK_BYTES)?;
    for page in (0..CHUNK_BYTES).step_by(PAGE_BYTES) {
        // SAFETY: within what was mapped for nobody else; volatile, for nobody reads it.
        unsafe { chunk.add(page).write_volatile(0) };
    }
    Some(chunk)
}

/// Returns memory of [`map`] to the system.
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
    fn slots_in_a_row_are_found_at_the_lowest_place() {
        assert_eq!(find(0, 64), Some(0));
        assert_eq!(find(1, 64), None);
        assert_eq!(find(0b1011, 1), Some(2));
        assert_eq!(find(0b1011, 2), Some(4));
        assert_eq!(find(0xffff_0000_ffff, 16), Some(16));
        assert_eq!(find(0x0001_ffff_ffff_ffff, 16), None, "nothing lies behind the end");
        assert_eq!(mask(1, SLOT_BYTES), 1);
        assert_eq!(mask(SLOT_BYTES + 1, SLOT_BYTES), 0b11);
        assert_eq!(mask(CHUNK_BYTES, SLOT_BYTES), u64::MAX);
    }

    fn unmap_all(pool: &mut Pool) {
        let used = pool.chunks.drain(..).map(|chunk| chunk.address);
        used.chain(pool.empty.drain(..)).for_each(|address| unmap(address, CHUNK_BYTES));
    }

    #[test]
    fn what_is_ready_is_taken_first_and_asked_for_once() {
        let mut pool = Pool::new();
        pool.ready_min = 2;
        assert!(pool.needs_upkeep() && !pool.asks(), "it was asked for");
        let ready = [(); 2].map(|()| map_touched().unwrap());
        ready.into_iter().for_each(|chunk| pool.add(chunk));
        assert!(!pool.needs_upkeep() && !pool.asks());
        let block = pool.take(CHUNK_BYTES).unwrap();
        assert!(ready.contains(&block) && pool.empty.len() == 1);
        assert!(pool.asks() && !pool.asks());
        assert!(pool.give_back(block, CHUNK_BYTES));
        assert!(!pool.needs_upkeep() && pool.empty.len() == 2);
        unmap_all(&mut pool);
    }

    #[test]
    fn a_chunk_that_is_begun_is_filled_before_another_wherever_they_lie() {
        let mut pool = Pool::new();
        let mut ready = [(); 3].map(|()| map_touched().unwrap());
        ready.sort_unstable();
        pool.add(ready[1]);
        let first = pool.take(SLOT_BYTES).unwrap();
        pool.add(ready[0]);
        pool.add(ready[2]);
        for slot in 1..u64::BITS as usize {
            assert_eq!(pool.take(SLOT_BYTES).unwrap() as usize, first as usize + slot * SLOT_BYTES);
        }
        assert_eq!((pool.chunks.len(), pool.empty.len()), (1, 2));
        assert!(pool.take(SLOT_BYTES).is_some());
        assert_eq!((pool.chunks.len(), pool.empty.len()), (2, 1));
        unmap_all(&mut pool);
    }

    #[test]
    fn the_lowest_gap_that_fits_is_found_among_many_chunks() {
        let (mut pool, mut held, mut seed) = (Pool::new(), Vec::new(), 3u64);
        for _ in 0..3000 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let slots = (seed >> 33) as u32 % 64 + 1;
            let lowest = pool.chunks.iter().position(|chunk| find(chunk.used, slots).is_some());
            assert_eq!(pool.first_with(slots as u8), lowest);
            let bytes = slots as usize * SLOT_BYTES;
            held.push((pool.take(bytes).unwrap(), bytes));
            if held.len() > 300 {
                let (block, bytes) = held.swap_remove((seed >> 45) as usize % 300);
                assert!(pool.give_back(block, bytes));
            }
        }
        assert!(pool.chunks.len() > 128);
        unmap_all(&mut pool);
    }

    #[test]
    fn a_full_chunk_is_followed_by_another_and_few_empty_ones_stay() {
        let mut pool = Pool::new();
        let halves: Vec<_> = (0..40).map(|_| pool.take(CHUNK_BYTES / 2).unwrap()).collect();
        assert_eq!((pool.chunks.len(), pool.empty.len()), (20, 0));
        assert!(pool.chunks.is_sorted_by_key(|chunk| chunk.address));
        let again = halves[7];
        assert!(pool.give_back(again, CHUNK_BYTES / 2));
        assert_eq!(pool.take(CHUNK_BYTES / 2).unwrap(), again);
        for block in halves {
            assert!(pool.give_back(block, CHUNK_BYTES / 2));
        }
        assert_eq!((pool.chunks.len(), pool.empty.len()), (0, SPARE_CHUNKS_MAX));
        assert!(!pool.give_back(4096 as *mut u8, 4096), "not from here");
        let block = pool.take(SLOT_BYTES).unwrap();
        assert_eq!((pool.chunks.len(), pool.empty.len()), (1, SPARE_CHUNKS_MAX - 1));
        pool.give_back(block, SLOT_BYTES);
        unmap_all(&mut pool);
    }

    #[test]
    fn ready_chunks_are_refilled_only_when_half_are_taken() {
        let mut pool = Pool::new();
        pool.ready_min = 8;
        for _ in 0..2 {
            while pool.needs_upkeep() {
                pool.add(map(CHUNK_BYTES).unwrap());
            }
            assert_eq!(pool.empty.len(), 8);
            let asks = [(); 4].map(|()| pool.take(CHUNK_BYTES).is_some() && pool.asks());
            assert_eq!(asks, [false, false, false, true]);
            assert!(pool.has_reserve());
        }
        unmap_all(&mut pool);
    }

    #[test]
    fn a_large_block_has_the_pages_of_empty_chunks() {
        let empty = [7, 8].map(|mark| {
            let chunk = map(CHUNK_BYTES).unwrap();
            // SAFETY: mapped above.
            unsafe { chunk.write(mark) };
            chunk as usize
        });
        let block = join(&empty, 3).unwrap();
        let chunks = [0, 1, 2].map(|index| block as usize + index * CHUNK_BYTES);
        // SAFETY: within the block.
        assert_eq!(chunks.map(|chunk| unsafe { (chunk as *const u8).read() }), [7, 8, 0]);
        assert_eq!(join(&chunks, 3), Some(block), "adjacent chunks stay where they are");
        unmap(block as usize, 3 * CHUNK_BYTES);
    }
}
