//! A cache of windows of the log that were read for lagging consumers.
//!
//! Invariants:
//! - the cached windows never have more bytes than the limit; reads in flight come on top
//!   (promise: bounded);
//! - a window is read once for all that wait for it;
//! - a cached window is durable and never changes, because positions are not used again. Only a
//!   repair changes bytes, and then its windows are invalidated.

use crate::hash_map::IntMap;
use crate::interface::{BLOCK_BYTES, BlockSlice, LogBlock};
use crate::queue::ConsumerWaiter;
use crate::reads::record_slices::{ReadBlock, slice_from_cached, slice_record};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// Bytes of one read of a window: reads of this size run at the speed of the disk.
pub(crate) const READ_BYTES: u64 = 1 << 20;
/// Bytes at the end of a window that the next one has too, so that a record that crosses the
/// boundary is read completely.
const OVERLAP_BYTES: u64 = 16 << 10;
/// Distance from the start of a window to that of the next.
pub(crate) const WINDOW_BYTES: u64 = READ_BYTES - OVERLAP_BYTES;
/// Windows that are read ahead of one reader. At 1 GB/s a window lasts a millisecond, and a disk
/// may take that long to respond.
pub(crate) const READ_AHEAD_PER_READER: u64 = 2;
/// Maximum windows that are being read ahead for all readers together.
const READ_AHEAD_MAX: usize = 8;

/// The range of the log to read for a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadRange {
    pub(crate) start: u64,
    pub(crate) bytes: u64,
    /// The range covers only the record, and is not a window.
    pub(crate) record_only: bool,
}

impl ReadRange {
    /// The window at `start`.
    pub(crate) fn window(start: u64) -> ReadRange {
        ReadRange { start, bytes: READ_BYTES, record_only: false }
    }

    /// The window that a position lies in, in a segment that begins at `base`.
    pub(crate) fn window_of(base: u64, position: u64) -> ReadRange {
        ReadRange::window(window_start(base, position))
    }

    /// The window that holds the record from `position` to `end`, in a segment that begins at
    /// `base`. Only the record if no window holds all of it, or if `record_only` is set.
    pub(crate) fn for_record(base: u64, position: u64, end: u64, record_only: bool) -> ReadRange {
        let window = ReadRange::window_of(base, position);
        if !record_only && end <= window.start + window.bytes {
            return window;
        }
        let start = position - (position - base) % BLOCK_BYTES as u64;
        let bytes = (end - start).next_multiple_of(BLOCK_BYTES as u64);
        ReadRange { start, bytes, record_only: true }
    }
}

/// Start of the window that a position lies in.
fn window_start(base: u64, position: u64) -> u64 {
    position - (position - base) % WINDOW_BYTES
}

/// A read of the log in flight, and the requests that wait for it.
#[derive(Debug)]
pub(crate) struct PendingWindowRead {
    pub(crate) start: u64,
    pub(crate) bytes: u32,
    /// Empty for a read-ahead that nothing waits for yet.
    pub(crate) waiters: Vec<ConsumerWaiter>,
    /// The read covers only one record, and is not cached.
    pub(crate) record_only: bool,
}

/// An LRU cache of log windows, with the reads in flight that fill it.
#[derive(Debug)]
pub(crate) struct LogWindowCache {
    /// Windows with their starts, the most recently used at the end.
    cached: VecDeque<(u64, Rc<LogBlock>)>,
    bytes: usize,
    capacity_bytes: usize,
    reads_by_id: IntMap<u64, PendingWindowRead>,
    /// Numbers of the reads of windows, by the window's start.
    read_ids_by_start: BTreeMap<u64, u64>,
    read_aheads: usize,
}

impl LogWindowCache {
    pub(crate) fn new(limit: usize) -> LogWindowCache {
        LogWindowCache {
            cached: VecDeque::new(),
            bytes: 0,
            capacity_bytes: limit,
            reads_by_id: IntMap::default(),
            read_ids_by_start: BTreeMap::new(),
            read_aheads: 0,
        }
    }

    /// The window that begins at `start`, if it is cached and reaches `end`.
    pub(crate) fn get(&mut self, start: u64, end: u64) -> Option<Rc<LogBlock>> {
        let at = self.cached.iter().rposition(|(cached_start, _)| *cached_start == start)?;
        let found = self.cached.remove(at)?;
        let block = Rc::clone(&found.1);
        self.cached.push_back(found);
        (start + block.bytes().len() as u64 >= end).then_some(block)
    }

    /// A record of a segment that begins at `segment_base`, if a cached window has it. `last_used_window` is the window
    /// used last, with its position.
    pub(crate) fn cached_record(
        &mut self,
        last_used_window: &mut Option<ReadBlock>,
        segment_base: u64,
        position: u64,
        bytes: u32,
    ) -> Option<BlockSlice> {
        if let Some(slice) = slice_from_cached(last_used_window.as_ref(), position, bytes) {
            return Some(slice);
        }
        let start = window_start(segment_base, position);
        let block = self.get(start, position + u64::from(bytes))?;
        let slice = slice_record(start, &block, position, bytes);
        *last_used_window = Some(ReadBlock { start_position: start, block });
        slice
    }

    /// Whether a window is cached or being read.
    pub(crate) fn contains(&self, start: u64) -> bool {
        self.read_ids_by_start.contains_key(&start)
            || self.cached.iter().any(|(cached_start, _)| *cached_start == start)
    }

    /// Lets `waiter` wait for a read of this window, if one is in flight that reaches `end`.
    pub(crate) fn try_join_read_in_flight(
        &mut self,
        waiter: ConsumerWaiter,
        start: u64,
        end: u64,
    ) -> bool {
        let read =
            self.read_ids_by_start.get(&start).and_then(|read| self.reads_by_id.get_mut(read));
        let Some(read) = read.filter(|read| start + u64::from(read.bytes) >= end) else {
            return false;
        };
        self.read_aheads -= usize::from(read.waiters.is_empty());
        read.waiters.push(waiter);
        true
    }

    /// Whether a window is being read.
    pub(crate) fn is_in_flight(&self, start: u64) -> bool {
        self.read_ids_by_start.contains_key(&start)
    }

    /// Whether a window of this size can be cached.
    pub(crate) fn can_cache(&self, bytes: u64) -> bool {
        self.capacity_bytes as u64 >= bytes
    }

    /// Whether one more window may be read ahead.
    pub(crate) fn may_read_ahead(&self) -> bool {
        self.capacity_bytes > 0 && self.read_aheads < READ_AHEAD_MAX
    }

    /// Registers a read in flight.
    pub(crate) fn begin_read(&mut self, number: u64, read: PendingWindowRead) {
        self.read_aheads += usize::from(read.waiters.is_empty());
        if !read.record_only {
            self.read_ids_by_start.insert(read.start, number);
        }
        self.reads_by_id.insert(number, read);
    }

    /// The waiters of all reads in flight.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = &ConsumerWaiter> {
        self.reads_by_id.values().flat_map(|read| &read.waiters)
    }

    /// Unregisters a read, and returns it.
    pub(crate) fn remove_read(&mut self, number: u64) -> Option<PendingWindowRead> {
        let read = self.reads_by_id.remove(&number)?;
        self.read_aheads -= usize::from(read.waiters.is_empty());
        if self.read_ids_by_start.get(&read.start) == Some(&number) {
            self.read_ids_by_start.remove(&read.start);
        }
        Some(read)
    }

    /// Completes a read, and caches its window. Returns where the read began, and its waiters.
    pub(crate) fn complete_read<E>(
        &mut self,
        number: u64,
        result: &Result<Rc<LogBlock>, E>,
    ) -> Option<(u64, Vec<ConsumerWaiter>)> {
        let start = self.reads_by_id.get(&number)?.start;
        // Not if the window was invalidated meanwhile, or a longer read of it has begun.
        let is_cached = self.read_ids_by_start.get(&start) == Some(&number);
        let PendingWindowRead { waiters, .. } = self.remove_read(number)?;
        if let Ok(block) = result
            && is_cached
        {
            self.insert(start, block);
        }
        Some((start, waiters))
    }

    /// Drops the windows that overlap a range, because the log was repaired there. Those that are
    /// being read may have the old bytes, and will not be cached.
    pub(crate) fn invalidate(&mut self, from: u64, to: u64) {
        self.read_ids_by_start.retain(|start, _| to <= *start || start + READ_BYTES <= from);
        self.cached.retain(|(start, block)| {
            let bytes = block.bytes().len();
            let is_disjoint = to <= *start || start + bytes as u64 <= from;
            self.bytes -= if is_disjoint { 0 } else { bytes };
            is_disjoint
        });
    }

    /// Caches a window, and evicts the least recently used ones beyond the limit.
    pub(crate) fn insert(&mut self, start: u64, block: &Rc<LogBlock>) {
        if let Some(at) = self.cached.iter().position(|(cached_start, _)| *cached_start == start)
            && let Some((_, old)) = self.cached.remove(at)
        {
            self.bytes -= old.bytes().len();
        }
        self.bytes += block.bytes().len();
        self.cached.push_back((start, Rc::clone(block)));
        while self.bytes > self.capacity_bytes {
            let Some((_, oldest)) = self.cached.pop_front() else { break };
            self.bytes -= oldest.bytes().len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_window_is_evicted_first() {
        let mut windows = LogWindowCache::new(3000);
        for start in [0, 1000, 2000] {
            windows.insert(start, &Rc::new(LogBlock::from(vec![0; 1000])));
        }
        assert!(windows.get(0, 1000).is_some() && windows.get(0, 1001).is_none());
        windows.insert(3000, &Rc::new(LogBlock::from(vec![0; 1000])));
        assert!(windows.contains(0) && !windows.contains(1000) && windows.contains(2000));
        windows.insert(4000, &Rc::new(LogBlock::from(vec![0; 4000])));
        assert_eq!(
            (windows.cached.len(), windows.bytes),
            (0, 0),
            "longer than all that may be kept"
        );
    }

    #[test]
    fn a_record_across_a_border_lies_in_the_window_where_it_begins() {
        let base = 8 << 20;
        let border = base + WINDOW_BYTES;
        assert_eq!(ReadRange::for_record(base, base, base + 10, false), ReadRange::window(base));
        assert_eq!(
            ReadRange::for_record(base, border - 8, border + OVERLAP_BYTES, false),
            ReadRange::window(base)
        );
        assert_eq!(
            ReadRange::for_record(base, border, border + 8, false),
            ReadRange::window(border)
        );
        let long = ReadRange::for_record(base, border - 5000, border + OVERLAP_BYTES + 1, false);
        assert_eq!(
            long,
            ReadRange { start: border - 8192, bytes: 8192 + (16 << 10) + 4096, record_only: true }
        );
        let record_only = ReadRange::for_record(base, base + 5000, base + 5100, true);
        assert_eq!(record_only, ReadRange { start: base + 4096, bytes: 4096, record_only: true });
    }

    #[test]
    fn a_window_that_is_repaired_during_its_read_is_not_cached() {
        let mut windows: LogWindowCache = LogWindowCache::new(4 << 20);
        let starts = [0, WINDOW_BYTES, 2 * WINDOW_BYTES];
        for start in starts {
            let read = PendingWindowRead { start, bytes: 8, waiters: vec![], record_only: false };
            windows.begin_read(start, read);
        }
        windows.invalidate(WINDOW_BYTES, WINDOW_BYTES + 4096);
        for start in starts {
            windows
                .complete_read(start, &Ok::<_, ()>(Rc::new(LogBlock::from(vec![0; 8]))))
                .unwrap();
        }
        assert_eq!(starts.map(|start| windows.contains(start)), [false, false, true]);
    }

    #[test]
    fn a_window_is_read_once_for_all_waiters() {
        let mut windows: LogWindowCache = LogWindowCache::new(1 << 20);
        let read =
            |waiters| PendingWindowRead { start: 4096, bytes: 8192, waiters, record_only: false };
        windows.begin_read(7, read(Vec::new()));
        assert!(
            windows.contains(4096)
                && !windows.try_join_read_in_flight(ConsumerWaiter::Fetch(1), 4096, 12_289)
                && !windows.try_join_read_in_flight(ConsumerWaiter::Fetch(1), 0, 1)
        );
        assert!(
            windows.try_join_read_in_flight(ConsumerWaiter::Fetch(1), 4096, 12_288)
                && windows.try_join_read_in_flight(ConsumerWaiter::Pop(2), 4096, 5000)
        );
        assert_eq!(
            windows.remove_read(7).unwrap().waiters,
            [ConsumerWaiter::Fetch(1), ConsumerWaiter::Pop(2)]
        );
        assert!(windows.remove_read(7).is_none() && !windows.contains(4096));
        for number in 0..READ_AHEAD_MAX as u64 {
            assert!(windows.may_read_ahead());
            windows.begin_read(number, PendingWindowRead { start: number, ..read(Vec::new()) });
        }
        assert!(!windows.may_read_ahead());
        windows.remove_read(0);
        assert!(windows.may_read_ahead());
    }
}
