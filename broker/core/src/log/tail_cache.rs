//! The newest units of the log, kept in memory for consumers at the tail.
//!
//! The log bypasses the page cache, so without growth a fresh backlog would come from the disk even
//! on a host with free memory. Everything that a grown cache held expires, because a few remaining
//! blocks would keep most of its pages.
//!
//! Invariants:
//! - units lie in the order of their positions;
//! - a unit is evicted only after the device has written it and, while a reader pins the cache,
//!   only after it was flushed;
//! - fresh memory stalls requests, so the cache grows only for a reason: beyond [`RECYCLED_BYTES`]
//!   for bulk writes or for unread records, and beyond its base size for both together;
//! - the latter takes only [`TailCacheAllowance`], and releases it again.

use crate::interface::{BlockSlice, LogBlock, TailCacheAllowance};
use crate::log::QueueSlotAndEndOffset;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

/// Cache size for short units that no reader waits for: a quarter of what an executor keeps ready.
const RECYCLED_BYTES: usize = 8 << 20;
/// Readers are checked each time that this much was added.
const CHECK_INTERVAL_BYTES: usize = 256 << 10;
/// Readers are checked for a unit at most this far from eviction, which is more than one event loop
/// iteration adds.
const CHECK_AHEAD_BYTES: usize = 4 << 20;
/// Maximum number of units that a check searches for a message.
const CHECK_UNITS_MAX: usize = 16;

#[derive(Debug)]
struct CachedUnit {
    position: u64,
    block: Rc<LogBlock>,
    /// Where the log continues: after the last unit of a segment, in the next one.
    next_position: u64,
    /// The time of the last [`TailCache::resize`] before the unit was added.
    added_us: u64,
    /// The unit's last message, as a sample of all of them.
    last_message: Option<QueueSlotAndEndOffset>,
}

/// An in-memory cache of the newest write units.
#[derive(Debug)]
pub(crate) struct TailCache {
    units: VecDeque<CachedUnit>,
    bytes: usize,
    /// Current capacity: at most `base_bytes` plus `spare_bytes`.
    limit: usize,
    base_bytes: usize,
    spare_bytes: usize,
    /// By how much short units may grow the cache until the next long one. Otherwise each flush
    /// mark or commit among bulk writes would evict a long unit from the start of the backlog.
    short_bytes_left: usize,
    resized_us: u64,
    /// Units before this position expire. Those that were added to a grown cache are scattered over
    /// all of its pages, so keeping a few would keep most of the memory.
    grown_until: u64,
    /// The cache does not grow until it is resized at this time or later.
    paused_until_us: u64,
    /// Readers that wait for records to be flushed, and then want them from memory.
    pins: usize,
    /// Bytes added since the last [`TailCache::set_next_evicted_unread`].
    unchecked_bytes: usize,
    /// A consumer group or a slave has not read what is evicted next.
    is_next_evicted_unread: bool,
}

impl TailCache {
    pub(crate) fn new(limit: usize) -> TailCache {
        TailCache {
            units: VecDeque::new(),
            bytes: 0,
            limit: limit.min(RECYCLED_BYTES),
            base_bytes: limit,
            spare_bytes: 0,
            short_bytes_left: 0,
            resized_us: 0,
            grown_until: 0,
            paused_until_us: 0,
            pins: 0,
            unchecked_bytes: 0,
            is_next_evicted_unread: false,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps units that are not flushed until [`TailCache::unpin`].
    pub(crate) fn pin(&mut self) {
        self.pins += 1;
    }

    pub(crate) fn unpin(&mut self) {
        self.pins -= 1;
    }

    /// Keeps the cache from growing for a second or two.
    pub(crate) fn pause_growth(&mut self, now_us: u64) {
        self.paused_until_us = now_us + 1_000_000;
    }

    /// Whether [`TailCache::set_next_evicted_unread`] is due.
    pub(crate) fn needs_reader_check(&self) -> bool {
        self.unchecked_bytes >= CHECK_INTERVAL_BYTES
    }

    /// A message that is evicted soon, with the position of its unit.
    pub(crate) fn message_evicted_soon(&self) -> Option<(u64, QueueSlotAndEndOffset)> {
        let from = self.start()? + (self.bytes / 8).min(CHECK_AHEAD_BYTES) as u64;
        let first = self.units.partition_point(|unit| unit.next_position <= from);
        let mut units = self.units.range(first..).take(CHECK_UNITS_MAX);
        units.find_map(|unit| Some((unit.position, unit.last_message?)))
    }

    /// Records whether a reader still needs [`TailCache::message_evicted_soon`].
    pub(crate) fn set_next_evicted_unread(&mut self, is_unread: bool) {
        self.unchecked_bytes = 0;
        self.is_next_evicted_unread = is_unread;
    }

    /// Makes space for a unit of this length without evicting another, if that is worth fresh memory.
    pub(crate) fn grow(&mut self, bytes: usize, is_bulk: bool, is_ready: impl FnOnce() -> bool) {
        if is_bulk || self.is_next_evicted_unread {
            self.limit = self.limit.max(self.base_bytes.min(self.bytes + bytes));
        }
        if !self.is_next_evicted_unread || self.resized_us < self.paused_until_us {
            return;
        }
        if is_bulk {
            self.short_bytes_left = bytes;
        } else if let Some(left) = self.short_bytes_left.checked_sub(bytes) {
            self.short_bytes_left = left;
        } else {
            return;
        }
        let new_limit = (self.bytes + bytes).min(self.base_bytes.saturating_add(self.spare_bytes));
        if new_limit > self.limit && is_ready() {
            self.limit = new_limit;
        }
    }

    /// Evicts what has expired, and what no longer fits.
    pub(crate) fn resize(
        &mut self,
        spare: TailCacheAllowance,
        now_us: u64,
        flushed: u64,
        written: u64,
    ) {
        (self.spare_bytes, self.resized_us) = (spare.extra_bytes, now_us);
        if self.grown_until == 0 {
            return;
        }
        self.limit = self.limit.min(self.base_bytes.saturating_add(spare.extra_bytes));
        self.evict(now_us.saturating_sub(spare.max_cached_age_us), flushed, written);
        self.limit = self.limit.min(self.bytes).max(self.base_bytes.min(RECYCLED_BYTES));
    }

    /// Adds the newest unit, and evicts old ones. Normally a unit may be evicted before it is
    /// flushed: at the speed of the disk, more is written in 500 ms than fits here, and nobody
    /// reads it before.
    pub(crate) fn push(
        &mut self,
        range: Range<u64>,
        block: &Rc<LogBlock>,
        sample: Option<QueueSlotAndEndOffset>,
        flushed: u64,
        written: u64,
    ) {
        let Range { start: position, end: next } = range;
        self.bytes += block.bytes().len();
        self.unchecked_bytes += block.bytes().len();
        self.units.push_back(CachedUnit {
            position,
            block: Rc::clone(block),
            next_position: next,
            added_us: self.resized_us,
            last_message: sample,
        });
        if self.limit > self.base_bytes {
            self.grown_until = next;
        }
        self.evict(0, flushed, written);
    }

    fn evict(&mut self, expired_us: u64, flushed: u64, written: u64) {
        let evictable_end = if self.pins > 0 { flushed } else { written };
        while let Some(front) = self.units.front() {
            let has_expired = front.added_us < expired_us && front.position < self.grown_until;
            if self.bytes <= self.limit && !has_expired {
                return;
            }
            let bytes = front.block.bytes().len();
            if front.position + bytes as u64 > evictable_end {
                return;
            }
            self.bytes -= bytes;
            self.units.pop_front();
        }
    }

    /// Evicts all units.
    pub(crate) fn clear(&mut self) {
        self.units.clear();
        self.bytes = 0;
    }

    /// First position in memory.
    pub(crate) fn start(&self) -> Option<u64> {
        self.units.front().map(|unit| unit.position)
    }

    /// The units from the one at `position` on, each with its position and where the log continues.
    pub(crate) fn units_from(
        &self,
        position: u64,
    ) -> impl Iterator<Item = (u64, &Rc<LogBlock>, u64)> {
        let first = self.units.partition_point(|unit| unit.position < position);
        self.units.range(first..).map(|unit| (unit.position, &unit.block, unit.next_position))
    }

    /// The `bytes` from `position` on, if they are in memory. Records never span units.
    pub(crate) fn slice(&self, position: u64, bytes: u32) -> Option<BlockSlice> {
        let index = self.units.partition_point(|u| u.position <= position).checked_sub(1)?;
        let unit = &self.units[index];
        let start = (position - unit.position) as u32;
        let end = start + bytes;
        (end as usize <= unit.block.bytes().len())
            .then(|| BlockSlice { block: Rc::clone(&unit.block), range: start..end })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_does_not_grow_during_an_import() {
        let mut tail = TailCache::new(10);
        let spare = TailCacheAllowance { extra_bytes: 100, max_cached_age_us: 0 };
        tail.set_next_evicted_unread(true);
        tail.pause_growth(5);
        for (now_us, limit) in [(1_000_000, 10), (2_000_000, 50)] {
            tail.resize(spare, now_us, 0, 0);
            tail.grow(50, true, || true);
            assert_eq!(tail.limit, limit);
        }
    }
}
