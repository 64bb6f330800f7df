//! Windows of the log that were read for consumers that are behind, kept for the next ones.
//!
//! Invariants:
//! - the windows that are kept never have more bytes than the limit; reads under way come on top
//!   (promise: bounded);
//! - a window is read once for all that wait for it;
//! - a window that is kept is durable and never changes, because positions are not used again. Only a
//!   repair changes bytes, and then its windows are forgotten.

use crate::queue::Waiter;
use crate::reads::cut::{cut, cut_from};
use crate::seam::{BLOCK_BYTES, Block, Slice};
use crate::table::Map;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// Bytes of one read of a window: reads of this size run at the speed of the disk.
const READ_BYTES: u64 = 1 << 20;
/// Bytes at the end of a window that the next one has too, so that a record that crosses the border
/// is read whole.
const OVERLAP_BYTES: u64 = 16 << 10;
/// From the start of a window to that of the next.
pub(crate) const WINDOW_BYTES: u64 = READ_BYTES - OVERLAP_BYTES;
/// Windows that are read ahead of one reader. At 1 GB/s a window lasts a millisecond, and a disk
/// may take that long to answer.
pub(crate) const AHEAD_OF_ONE: u64 = 2;
/// Most windows that are being read ahead for all readers together.
const AHEAD_MAX: usize = 8;

/// What must be read for a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) start: u64,
    pub(crate) bytes: u64,
    /// It is not a window: it has only the record.
    pub(crate) alone: bool,
}

impl Range {
    /// The window at `start`.
    pub(crate) fn window(start: u64) -> Range {
        Range { start, bytes: READ_BYTES, alone: false }
    }

    /// The window that holds the record from `position` to `end`, in a segment that begins at
    /// `base`. Only the record if no window holds all of it, or if `alone` asks for that.
    pub(crate) fn of(base: u64, position: u64, end: u64, alone: bool) -> Range {
        let window = Range::window(window_of(base, position));
        if !alone && end <= window.start + window.bytes {
            return window;
        }
        let start = position - (position - base) % BLOCK_BYTES as u64;
        let bytes = (end - start).next_multiple_of(BLOCK_BYTES as u64);
        Range { start, bytes, alone: true }
    }
}

/// Start of the window that a position lies in.
fn window_of(base: u64, position: u64) -> u64 {
    position - (position - base) % WINDOW_BYTES
}

/// One read of the log.
#[derive(Debug)]
pub(crate) struct WindowRead {
    pub(crate) start: u64,
    pub(crate) bytes: u32,
    /// Empty while it is read ahead and nothing waits for it.
    pub(crate) waiters: Vec<Waiter>,
    /// It is not a window, and is not kept.
    pub(crate) alone: bool,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Windows<B> {
    /// Windows with their starts, the one used last at the end.
    held: VecDeque<(u64, Rc<B>)>,
    bytes: usize,
    limit: usize,
    reads: Map<u64, WindowRead>,
    /// Numbers of the reads of windows, by the window's start.
    under_way: BTreeMap<u64, u64>,
    ahead: usize,
}

impl<B: Block> Windows<B> {
    pub(crate) fn new(limit: usize) -> Windows<B> {
        Windows {
            held: VecDeque::new(),
            bytes: 0,
            limit,
            reads: Map::default(),
            under_way: BTreeMap::new(),
            ahead: 0,
        }
    }

    /// The window that begins at `start`, if it is kept and reaches `end`.
    pub(crate) fn get(&mut self, start: u64, end: u64) -> Option<Rc<B>> {
        let at = self.held.iter().rposition(|(held, _)| *held == start)?;
        let found = self.held.remove(at)?;
        let block = Rc::clone(&found.1);
        self.held.push_back(found);
        (start + block.bytes().len() as u64 >= end).then_some(block)
    }

    /// A record of a segment that begins at `base`, if a window that is kept has it. `used` is the
    /// window used last, with its position.
    pub(crate) fn record(
        &mut self,
        used: &mut Option<(u64, Rc<B>)>,
        base: u64,
        position: u64,
        bytes: u32,
    ) -> Option<Slice<B>> {
        if let Some(slice) = cut_from(used.as_ref(), position, bytes) {
            return Some(slice);
        }
        let start = window_of(base, position);
        let block = self.get(start, position + u64::from(bytes))?;
        let slice = cut(start, &block, position, bytes);
        *used = Some((start, block));
        slice
    }

    /// Whether a window is kept or being read.
    pub(crate) fn has(&self, start: u64) -> bool {
        self.under_way.contains_key(&start) || self.held.iter().any(|(held, _)| *held == start)
    }

    /// Lets `waiter` wait for a read of this window, if one is under way that reaches `end`.
    pub(crate) fn join(&mut self, waiter: Waiter, start: u64, end: u64) -> bool {
        let read = self.under_way.get(&start).and_then(|read| self.reads.get_mut(read));
        let Some(read) = read.filter(|read| start + u64::from(read.bytes) >= end) else {
            return false;
        };
        self.ahead -= usize::from(read.waiters.is_empty());
        read.waiters.push(waiter);
        true
    }

    /// Whether a window is being read.
    pub(crate) fn is_coming(&self, start: u64) -> bool {
        self.under_way.contains_key(&start)
    }

    /// Whether a window of this size can be kept.
    pub(crate) fn keeps(&self, bytes: u64) -> bool {
        self.limit as u64 >= bytes
    }

    /// Whether one more window may be read ahead.
    pub(crate) fn may_read_ahead(&self) -> bool {
        self.limit > 0 && self.ahead < AHEAD_MAX
    }

    /// Notes a read that begins.
    pub(crate) fn begin(&mut self, number: u64, read: WindowRead) {
        self.ahead += usize::from(read.waiters.is_empty());
        if !read.alone {
            self.under_way.insert(read.start, number);
        }
        self.reads.insert(number, read);
    }

    /// The waiters of all reads under way.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = &Waiter> {
        self.reads.values().flat_map(|read| &read.waiters)
    }

    /// Notes that a read ended.
    pub(crate) fn end(&mut self, number: u64) -> Option<WindowRead> {
        let read = self.reads.remove(&number)?;
        self.ahead -= usize::from(read.waiters.is_empty());
        if self.under_way.get(&read.start) == Some(&number) {
            self.under_way.remove(&read.start);
        }
        Some(read)
    }

    /// Ends a read, and keeps the window that it brought. Returns where the read began, and its
    /// waiters.
    pub(crate) fn ended<E>(
        &mut self,
        number: u64,
        result: &Result<Rc<B>, E>,
    ) -> Option<(u64, Vec<Waiter>)> {
        let WindowRead { start, waiters, alone, .. } = self.end(number)?;
        if let Ok(block) = result
            && !alone
        {
            self.keep(start, block);
        }
        Some((start, waiters))
    }

    /// The log was repaired in this range: forgets the windows with a part of it.
    pub(crate) fn forget(&mut self, from: u64, to: u64) {
        self.held.retain(|(start, block)| {
            let bytes = block.bytes().len();
            let is_whole = to <= *start || start + bytes as u64 <= from;
            self.bytes -= if is_whole { 0 } else { bytes };
            is_whole
        });
    }

    /// Keeps a window, and drops those used longest ago beyond the limit.
    pub(crate) fn keep(&mut self, start: u64, block: &Rc<B>) {
        if let Some(at) = self.held.iter().position(|(held, _)| *held == start)
            && let Some((_, old)) = self.held.remove(at)
        {
            self.bytes -= old.bytes().len();
        }
        self.bytes += block.bytes().len();
        self.held.push_back((start, Rc::clone(block)));
        while self.bytes > self.limit {
            let Some((_, oldest)) = self.held.pop_front() else { break };
            self.bytes -= oldest.bytes().len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seam::heap::Bytes;

    #[test]
    fn the_window_used_longest_ago_is_dropped_first() {
        let mut windows = Windows::new(3000);
        for start in [0, 1000, 2000] {
            windows.keep(start, &Rc::new(Bytes(vec![0; 1000])));
        }
        assert!(windows.get(0, 1000).is_some() && windows.get(0, 1001).is_none());
        windows.keep(3000, &Rc::new(Bytes(vec![0; 1000])));
        assert!(windows.has(0) && !windows.has(1000) && windows.has(2000));
        windows.keep(4000, &Rc::new(Bytes(vec![0; 4000])));
        assert_eq!((windows.held.len(), windows.bytes), (0, 0), "longer than all that may be kept");
    }

    #[test]
    fn a_record_across_a_border_lies_in_the_window_where_it_begins() {
        let base = 8 << 20;
        let border = base + WINDOW_BYTES;
        assert_eq!(Range::of(base, base, base + 10, false), Range::window(base));
        assert_eq!(Range::of(base, border - 8, border + OVERLAP_BYTES, false), Range::window(base));
        assert_eq!(Range::of(base, border, border + 8, false), Range::window(border));
        let long = Range::of(base, border - 5000, border + OVERLAP_BYTES + 1, false);
        assert_eq!(
            long,
            Range { start: border - 8192, bytes: 8192 + (16 << 10) + 4096, alone: true }
        );
        let alone = Range::of(base, base + 5000, base + 5100, true);
        assert_eq!(alone, Range { start: base + 4096, bytes: 4096, alone: true });
    }

    #[test]
    fn a_window_is_read_once_for_all_waiters() {
        let mut windows: Windows<Bytes> = Windows::new(1 << 20);
        let read = |waiters| WindowRead { start: 4096, bytes: 8192, waiters, alone: false };
        windows.begin(7, read(Vec::new()));
        assert!(
            windows.has(4096)
                && !windows.join(Waiter::Fetch(1), 4096, 12_289)
                && !windows.join(Waiter::Fetch(1), 0, 1)
        );
        assert!(
            windows.join(Waiter::Fetch(1), 4096, 12_288)
                && windows.join(Waiter::Pop(2), 4096, 5000)
        );
        assert_eq!(windows.end(7).unwrap().waiters, [Waiter::Fetch(1), Waiter::Pop(2)]);
        assert!(windows.end(7).is_none() && !windows.has(4096));
        for number in 0..AHEAD_MAX as u64 {
            assert!(windows.may_read_ahead());
            windows.begin(number, WindowRead { start: number, ..read(Vec::new()) });
        }
        assert!(!windows.may_read_ahead());
        windows.end(0);
        assert!(windows.may_read_ahead());
    }
}
