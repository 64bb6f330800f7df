//! A bounded cache for pages of indexes.
//!
//! Invariants:
//! - only pages with a correct checksum are cached;
//! - it never holds more than its limit (promise: bounded). Pages that are still being read count
//!   for their readers;
//! - which page is evicted depends on the calls alone. The rule is CLOCK: a page that was read once
//!   is evicted before one that was read twice.

use crate::hash_map::IntMap;
use crate::index::page::check_page;
use crate::index::{PAGE_BODY_BYTES, PAGE_BYTES};
use std::ops::Deref;
use std::rc::Rc;

/// An index page without its checksum. It lies in a block like those of the log, which a broker
/// takes from huge pages. With the system's allocator, each page of a growing cache cost a system
/// call and a page fault, about 15 µs together.
#[derive(Debug, Clone)]
#[expect(
    clippy::redundant_allocation,
    reason = "together with the counts of an `Rc` it would take two blocks"
)]
pub struct PageBody(Rc<Box<AlignedPageBody>>);

#[derive(Debug)]
#[repr(align(4096))]
struct AlignedPageBody([u8; PAGE_BODY_BYTES]);

impl From<&[u8; PAGE_BODY_BYTES]> for PageBody {
    fn from(body: &[u8; PAGE_BODY_BYTES]) -> PageBody {
        PageBody(Rc::new(Box::new(AlignedPageBody(*body))))
    }
}

impl Deref for PageBody {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0.0
    }
}

impl AsRef<[u8]> for PageBody {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

/// A CLOCK cache of index pages, keyed by segment base and page number.
#[derive(Debug)]
pub struct IndexPageCache {
    capacity: usize,
    slots: Vec<PageCacheSlot>,
    slot_by_key: IntMap<(u64, u32), usize>,
    hand: usize,
    hits: u64,
    misses: u64,
}

#[derive(Debug)]
struct PageCacheSlot {
    key: (u64, u32),
    body: PageBody,
    /// The page was accessed since the clock hand last passed.
    is_referenced: bool,
}

impl IndexPageCache {
    /// A cache for as many whole pages as fit into `bytes`, which may be none.
    pub fn new(bytes: usize) -> IndexPageCache {
        IndexPageCache {
            capacity: bytes / PAGE_BYTES,
            slots: Vec::new(),
            slot_by_key: IntMap::default(),
            hand: 0,
            hits: 0,
            misses: 0,
        }
    }

    /// Returns the body of a page, if it is cached.
    pub fn get(&mut self, base: u64, page: u32) -> Option<PageBody> {
        let Some(index) = self.slot_by_key.get(&(base, page)) else {
            self.misses += 1;
            return None;
        };
        self.hits += 1;
        let slot = &mut self.slots[*index];
        slot.is_referenced = true;
        Some(slot.body.clone())
    }

    /// Whether a page is cached. This does not count as an access.
    pub fn contains(&self, base: u64, page: u32) -> bool {
        self.slot_by_key.contains_key(&(base, page))
    }

    /// Adds a page, evicting one that was not accessed recently. `None`: the checksum does not
    /// match, and nothing has changed.
    pub fn insert(&mut self, base: u64, page: u32, bytes: &[u8]) -> Option<PageBody> {
        let body = check_page(base, page, bytes)?;
        let key = (base, page);
        if let Some(index) = self.slot_by_key.get(&key) {
            let slot = &mut self.slots[*index];
            // When a segment is sealed, the index of its active part is replaced by a longer one.
            overwrite(&mut slot.body, body);
            return Some(slot.body.clone());
        }
        if self.slots.len() < self.capacity {
            let body = PageBody::from(body);
            self.slot_by_key.insert(key, self.slots.len());
            self.slots.push(PageCacheSlot { key, body: body.clone(), is_referenced: false });
            return Some(body);
        }
        if self.capacity == 0 {
            return Some(body.into());
        }
        let index = self.next_slot_to_evict();
        let slot = &mut self.slots[index];
        self.slot_by_key.remove(&slot.key);
        self.slot_by_key.insert(key, index);
        slot.key = key;
        overwrite(&mut slot.body, body);
        Some(slot.body.clone())
    }

    /// Drops all pages of the index of a segment that was deleted or got a new index.
    pub fn remove_segment(&mut self, base: u64) {
        self.slots.retain(|slot| slot.key.0 != base);
        self.slot_by_key.clear();
        for (index, slot) in self.slots.iter().enumerate() {
            self.slot_by_key.insert(slot.key, index);
        }
        self.hand = 0;
    }

    /// Maximum number of cached pages.
    pub fn capacity(&self) -> u32 {
        u32::try_from(self.capacity).unwrap_or(u32::MAX)
    }

    /// Size of the cached pages.
    pub fn bytes(&self) -> usize {
        self.slots.len() * PAGE_BYTES
    }

    /// Number of cache hits.
    pub fn hits(&self) -> u64 {
        self.hits
    }

    /// Number of cache misses.
    pub fn misses(&self) -> u64 {
        self.misses
    }

    /// The next slot that was not touched since the hand last passed. This takes at most two
    /// rounds.
    fn next_slot_to_evict(&mut self) -> usize {
        loop {
            let index = self.hand;
            self.hand = (self.hand + 1) % self.slots.len();
            if !std::mem::take(&mut self.slots[index].is_referenced) {
                return index;
            }
        }
    }
}

/// Overwrites a cached page, in place unless a reader holds it.
fn overwrite(cached: &mut PageBody, body: &[u8; PAGE_BODY_BYTES]) {
    match Rc::get_mut(&mut cached.0) {
        Some(memory) => memory.0 = *body,
        None => *cached = body.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::page::IndexPageWriter;
    use super::*;

    fn page(base: u64, number: u32, byte: u8) -> Vec<u8> {
        let mut discard = |_, _: &[u8]| ();
        let mut writer = IndexPageWriter::new(base, &mut discard);
        for _ in 0..=number {
            writer.bytes.push(byte);
            writer.finish_page();
        }
        writer.bytes[number as usize * PAGE_BYTES..].to_vec()
    }

    #[test]
    fn the_cache_never_exceeds_its_limit() {
        let mut cache = IndexPageCache::new(3 * PAGE_BYTES + 100);
        for number in 0..20 {
            let body = cache.insert(8, number, &page(8, number, 1)).unwrap();
            assert_eq!(body.len(), PAGE_BODY_BYTES);
            assert!(cache.bytes() <= 3 * PAGE_BYTES);
            assert!(cache.get(8, number).is_some());
        }
        assert_eq!((0..20).filter(|n| cache.get(8, *n).is_some()).count(), 3);
        let mut none = IndexPageCache::new(0);
        assert!(none.insert(8, 1, &page(8, 1, 1)).is_some());
        assert!(none.get(8, 1).is_none());
        assert_eq!((none.bytes(), none.hits(), none.misses()), (0, 0, 1));
    }

    #[test]
    fn pages_that_are_read_again_stay_and_pages_read_once_are_evicted() {
        let mut cache = IndexPageCache::new(4 * PAGE_BYTES);
        for number in 0..40 {
            cache.insert(8, number, &page(8, number, 1)).unwrap();
            assert!(cache.get(8, 0).is_some(), "{number}");
        }
        assert_eq!((cache.hits(), cache.misses()), (40, 0));
    }

    #[test]
    fn only_pages_with_a_correct_checksum_are_held() {
        let mut cache = IndexPageCache::new(4 * PAGE_BYTES);
        assert!(cache.insert(8, 2, &page(8, 1, 1)).is_none());
        assert!(cache.insert(16, 1, &page(8, 1, 1)).is_none());
        assert!(cache.insert(8, 1, &page(8, 1, 1)[..100]).is_none());
        assert_eq!(cache.bytes(), 0);
    }

    #[test]
    fn a_page_in_use_survives_replacement_and_eviction() {
        let mut cache = IndexPageCache::new(PAGE_BYTES);
        let held = cache.insert(8, 0, &page(8, 0, 1)).unwrap();
        cache.insert(8, 0, &page(8, 0, 2)).unwrap();
        assert_eq!((held[0], cache.get(8, 0).unwrap()[0]), (1, 2));
        cache.insert(8, 1, &page(8, 1, 3)).unwrap();
        assert_eq!(held[0], 1);
        assert!(cache.get(8, 0).is_none());
    }

    #[test]
    fn removing_a_segment_drops_only_its_pages() {
        let mut cache = IndexPageCache::new(6 * PAGE_BYTES);
        for number in 0..3 {
            cache.insert(8, number, &page(8, number, 1)).unwrap();
            cache.insert(16, number, &page(16, number, 2)).unwrap();
        }
        cache.remove_segment(8);
        assert_eq!(cache.bytes(), 3 * PAGE_BYTES);
        for number in 0..3 {
            assert!(cache.get(8, number).is_none());
            assert_eq!(cache.get(16, number).unwrap()[0], 2);
        }
        for number in 0..9 {
            cache.insert(24, number, &page(24, number, 3)).unwrap();
        }
        assert_eq!(cache.bytes(), 6 * PAGE_BYTES);
    }
}
