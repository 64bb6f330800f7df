//! A slab allocator for blocks of a few pages.
//!
//! Why: a log with one message in flight writes blocks of 4 KiB, and keeps them for its consumers.
//! The system's allocator spends 8 KiB on each, because its header goes before the alignment, and
//! asks the kernel for them one by one.
//!
//! Invariants: slabs are sorted by address; the bit of a page is set while a block uses it.

use super::pool::{PAGE_BYTES, SlotRegion, find_free_run, free_slots, slot_mask};

/// The pages of a slab are the bits of a `u64`.
pub(super) const SLAB_BYTES: usize = PAGE_BYTES * u64::BITS as usize;
/// Maximum number of empty slabs that are kept, or one in eight if that is more.
const SPARE_SLABS_MAX: usize = 8;

/// Allocates blocks of a few pages from larger slabs.
#[derive(Debug)]
pub(super) struct SlabArena {
    slabs: Vec<SlotRegion>,
    /// The slab of the last allocation. The log frees its blocks in the order in which it allocated
    /// them, so there is space after it. A search from the lowest slab would pass all the holes
    /// that were too small for others.
    last_slab: usize,
    empty_slabs: usize,
}

impl SlabArena {
    pub(super) const fn new() -> SlabArena {
        SlabArena { slabs: Vec::new(), last_slab: 0, empty_slabs: 0 }
    }

    /// Allocates a block of 1 to [`SLAB_BYTES`] bytes. Calls `new_slab` if no slab has space.
    pub(super) fn allocate(
        &mut self,
        bytes: usize,
        new_slab: impl FnOnce() -> Option<*mut u8>,
    ) -> Option<*mut u8> {
        let page_mask = slot_mask(bytes, PAGE_BYTES);
        let fits = |at: usize| {
            Some((at, find_free_run(self.slabs[at].used_slots_mask, page_mask.count_ones())?))
        };
        let found = (self.last_slab..self.slabs.len()).chain(0..self.last_slab).find_map(fits);
        let (at, page) = match found {
            Some(found) => found,
            None => {
                let address = new_slab()? as usize;
                let at = self.slabs.partition_point(|other| other.address < address);
                self.slabs.insert(at, SlotRegion { address, used_slots_mask: 0 });
                self.empty_slabs += 1;
                (at, 0)
            }
        };
        let slab = &mut self.slabs[at];
        self.empty_slabs -= usize::from(slab.used_slots_mask == 0);
        slab.used_slots_mask |= page_mask << page;
        self.last_slab = at;
        Some((slab.address + page as usize * PAGE_BYTES) as *mut u8)
    }

    /// Frees a block. Returns `false` if it is not from this arena. `release_slab` gets the slab if
    /// it is no longer needed.
    pub(super) fn deallocate(
        &mut self,
        block: *mut u8,
        bytes: usize,
        release_slab: impl FnOnce(*mut u8),
    ) -> bool {
        let Some(at) = free_slots(&mut self.slabs, block, bytes, PAGE_BYTES) else { return false };
        if self.slabs[at].used_slots_mask == 0 {
            if self.empty_slabs < SPARE_SLABS_MAX.max(self.slabs.len() / 8) {
                self.empty_slabs += 1;
            } else {
                release_slab(self.slabs.remove(at).address as *mut u8);
                self.last_slab = self.last_slab.min(self.slabs.len());
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Slabs that exist only as numbers: nothing here touches their memory.
    #[derive(Default)]
    struct FakeSlabSource {
        allocated: usize,
        released: usize,
    }

    impl FakeSlabSource {
        fn new_slab(&mut self) -> Option<*mut u8> {
            self.allocated += 1;
            // Each slab has a lower address than the previous ones.
            Some(((1 << 40) - self.allocated * 3 * SLAB_BYTES) as *mut u8)
        }
    }

    #[test]
    fn a_tail_of_mixed_blocks_stays_within_little_more_than_its_size() {
        const TAIL_BYTES: usize = 8 << 20;
        let mut pages = SlabArena::new();
        let mut source = FakeSlabSource::default();
        let mut tail = VecDeque::new();
        let mut held = 0;
        let mut seed = 5u64;
        for _ in 0..200_000 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let bytes = ((seed >> 33) as usize % 7 + 1) * PAGE_BYTES;
            let block = pages.allocate(bytes, || source.new_slab()).unwrap();
            tail.push_back((block, bytes));
            held += bytes;
            while held > TAIL_BYTES {
                let (block, bytes) = tail.pop_front().unwrap();
                assert!(pages.deallocate(block, bytes, |_| source.released += 1));
                held -= bytes;
            }
        }
        let slabs = source.allocated - source.released;
        assert!(slabs * SLAB_BYTES < TAIL_BYTES * 5 / 4, "{slabs} slabs");
        let mut ends: Vec<_> =
            tail.iter().map(|(block, bytes)| (*block as usize, *bytes)).collect();
        ends.sort_unstable();
        assert!(ends.windows(2).all(|pair| pair[0].0 + pair[0].1 <= pair[1].0), "blocks overlap");
    }

    #[test]
    fn empty_slabs_are_released_except_a_few_spares() {
        let mut pages = SlabArena::new();
        let mut source = FakeSlabSource::default();
        let blocks: Vec<_> =
            (0..40).map(|_| pages.allocate(SLAB_BYTES, || source.new_slab()).unwrap()).collect();
        assert_eq!(source.allocated, 40);
        for block in &blocks {
            assert!(pages.deallocate(*block, SLAB_BYTES, |_| source.released += 1));
        }
        assert_eq!((pages.slabs.len(), pages.empty_slabs, source.released), (8, 8, 32));
        assert!(!pages.deallocate(std::ptr::dangling_mut(), PAGE_BYTES, |_| source.released += 1));
        assert!(pages.allocate(PAGE_BYTES, || None).is_some() && source.allocated == 40);
    }

    #[test]
    fn allocation_fails_without_a_slab() {
        assert!(SlabArena::new().allocate(1, || None).is_none());
    }
}
