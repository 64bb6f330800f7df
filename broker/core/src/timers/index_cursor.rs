//! Reads the pending timers of one sealed segment from its index, in the order in which they are
//! due.
//!
//! Invariants:
//! - at most two pages are in memory, and one is being read;
//! - timers that are not known yet come after `lower_bound_key`, so nothing is delivered ahead of a page that
//!   is still missing.

use crate::index::{IndexLayout, TimeSearchStep, TimerSearch, check_page};
use crate::state::timer_key::TimerKey;

/// The next page is read when this many rows of the current one are left.
const PREFETCH_ROWS: u32 = 64;

/// Reads the pending timers of one sealed segment from its index, in delivery order.
#[derive(Debug)]
pub(crate) struct TimerIndexCursor {
    segment_base: u64,
    index_layout: IndexLayout,
    state: TimerCursorState,
    page: Option<TimerIndexPage>,
    prefetched: Option<TimerIndexPage>,
    requested_page: Option<u32>,
    /// All remaining timers come after this key.
    lower_bound_key: TimerKey,
}

#[derive(Debug)]
enum TimerCursorState {
    /// Searching for the first pending row.
    Seeking(TimerSearch),
    /// The next timer is in this row.
    AtRow(u32),
    /// The index is being rebuilt.
    Invalidated,
}

#[derive(Debug)]
struct TimerIndexPage {
    number: u32,
    payload: Box<[u8]>,
}

/// The next pending timer of one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextSegmentTimer {
    /// The timer's key and the length of its record.
    Known(TimerKey, u32),
    /// Not known yet, but it comes after this key.
    UnknownButAfter(TimerKey),
    /// Nothing is left.
    End,
}

impl TimerIndexCursor {
    /// A cursor over the timers after a key in a segment's index.
    pub(crate) fn new(base: u64, pages: IndexLayout, after: TimerKey) -> TimerIndexCursor {
        let state = TimerCursorState::Seeking(TimerSearch::new(
            base,
            &pages,
            after.due_ms,
            after.first_position,
        ));
        TimerIndexCursor {
            segment_base: base,
            index_layout: pages,
            state,
            page: None,
            prefetched: None,
            requested_page: None,
            lower_bound_key: after,
        }
    }

    /// Another reader of the same index, for the timers after a key.
    pub(super) fn fork(&self, after: TimerKey) -> TimerIndexCursor {
        let mut view = TimerIndexCursor::new(self.segment_base, self.index_layout, after);
        if matches!(self.state, TimerCursorState::Invalidated) {
            view.state = TimerCursorState::Invalidated;
        }
        view
    }

    /// Stops reading the index, which is no longer valid.
    pub(super) fn invalidate(&mut self) {
        self.state = TimerCursorState::Invalidated;
        (self.page, self.prefetched, self.requested_page) = (None, None, None);
    }

    pub(crate) fn is_invalidated(&self) -> bool {
        matches!(self.state, TimerCursorState::Invalidated)
    }

    /// How many rows are left; all of them while that is not known.
    pub(crate) fn remaining(&self) -> u32 {
        match self.state {
            TimerCursorState::AtRow(row) => self.index_layout.timer_rows - row,
            TimerCursorState::Seeking(_) | TimerCursorState::Invalidated => {
                self.index_layout.timer_rows
            }
        }
    }

    pub(crate) fn peek(&self) -> NextSegmentTimer {
        let TimerCursorState::AtRow(number) = self.state else {
            return NextSegmentTimer::UnknownButAfter(self.lower_bound_key);
        };
        if number >= self.index_layout.timer_rows {
            return NextSegmentTimer::End;
        }
        let spot = self.index_layout.locate_timer_row(number);
        let page = self.page.as_ref().filter(|page| page.number == spot.page);
        match page.and_then(|page| self.index_layout.decode_timer_row(&page.payload, spot.row)) {
            Some(row) => {
                NextSegmentTimer::Known(TimerKey::of_row(self.segment_base, &row), row.bytes)
            }
            None => NextSegmentTimer::UnknownButAfter(self.lower_bound_key),
        }
    }

    /// Advances past the next timer, which must be known.
    pub(crate) fn advance(&mut self, key: TimerKey) {
        let TimerCursorState::AtRow(number) = &mut self.state else { return };
        *number += 1;
        self.lower_bound_key = self.lower_bound_key.max(key);
        let page = self.index_layout.locate_timer_row(*number).page;
        if self.page.as_ref().is_some_and(|cached| cached.number != page) {
            self.page = self.prefetched.take();
        }
    }

    /// The page to be read now. It is not returned again until it has arrived.
    pub(crate) fn request_page(&mut self) -> Option<u32> {
        if self.requested_page.is_some() {
            return None;
        }
        self.requested_page = self.needed_page();
        self.requested_page
    }

    fn needed_page(&mut self) -> Option<u32> {
        if let TimerCursorState::Seeking(search) = &mut self.state {
            let cached = self.page.as_ref();
            let found = search.step(|number| {
                cached.filter(|page| page.number == number).map(|page| &page.payload[..])
            });
            match found {
                TimeSearchStep::NeedsPage(page) | TimeSearchStep::Corrupt(page) => {
                    return Some(page);
                }
                TimeSearchStep::Done(row) => self.state = TimerCursorState::AtRow(row),
            }
        }
        let TimerCursorState::AtRow(number) = self.state else { return None };
        if number >= self.index_layout.timer_rows {
            self.page = None;
            return None;
        }
        let spot = self.index_layout.locate_timer_row(number);
        if self.page.as_ref().is_none_or(|page| page.number != spot.page) {
            return Some(spot.page);
        }
        let per_page = self.index_layout.timer_section().rows_per_page();
        let is_near = spot.row as u32 + PREFETCH_ROWS >= per_page;
        let next = spot.page + 1;
        let last = self.index_layout.locate_timer_row(self.index_layout.timer_rows - 1).page;
        (is_near && next <= last && self.prefetched.is_none()).then_some(next)
    }

    /// Discards the stale result of a page read, so that the page is requested again.
    pub(crate) fn discard_stale_page(&mut self, number: u32) {
        self.requested_page.take_if(|requested| *requested == number);
    }

    /// Handles the result of a page read. Returns `false` if the page is unreadable or corrupt.
    pub(crate) fn accept_page(&mut self, number: u32, bytes: Option<&[u8]>) -> bool {
        if self.requested_page != Some(number) {
            return true;
        }
        self.requested_page = None;
        let payload = bytes.and_then(|bytes| check_page(self.segment_base, number, bytes));
        let Some(payload) = payload else {
            self.invalidate();
            return false;
        };
        let page = TimerIndexPage { number, payload: payload[..].into() };
        // The previous page may still be held only because the search ended at its last row. Then
        // this one replaces it.
        let is_ahead = self
            .page
            .as_ref()
            .is_some_and(|cached| self.is_next_timer_on_page(cached) && cached.number < number);
        if is_ahead {
            self.prefetched = Some(page);
        } else {
            self.page = Some(page);
        }
        true
    }

    /// Whether the next timer lies on this page.
    fn is_next_timer_on_page(&self, page: &TimerIndexPage) -> bool {
        let TimerCursorState::AtRow(row) = self.state else { return false };
        row < self.index_layout.timer_rows
            && self.index_layout.locate_timer_row(row).page == page.number
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::LogOrderRow;
    use crate::index::NO_QUEUE;
    use crate::index::PAGE_BYTES;
    use crate::index::{IndexSection, SegmentIndexRows, TimerRow, verify};

    const BASE: u64 = 1 << 20;

    /// The index of a segment with this many timers, all due at the same time, and their keys.
    /// With `has_copies`, every other one is a copy, and the copies lie in reverse order.
    fn build_index(timers: u32, has_copies: bool) -> (Vec<u8>, IndexLayout, Vec<TimerKey>) {
        let row = |n: u32| {
            let is_copy = has_copies && n.is_multiple_of(2);
            let copy_of = if is_copy { u64::from(timers - n) * 8 } else { TimerRow::NO_COPY };
            TimerRow { due_ms: 5_000, copy_of, place_in_segment: 100 + n * 16, bytes: 128 }
        };
        let records = (0..timers).map(row);
        let records = records.map(|TimerRow { place_in_segment: place, bytes, .. }| LogOrderRow {
            place_in_segment: place,
            bytes,
            queue: NO_QUEUE,
        });
        let rows = SegmentIndexRows {
            base: BASE,
            bytes: 1 << 20,
            end: BASE + (1 << 20),
            log_order: records.collect(),
            timers: (0..timers).map(row).collect(),
            newest_timer_store_ms: 1,
            ..SegmentIndexRows::default()
        };
        let mut keys: Vec<_> = (0..timers).map(|n| TimerKey::of_row(BASE, &row(n))).collect();
        keys.sort_unstable();
        let file = rows.encode();
        let pages = verify(&file).unwrap().layout();
        assert_eq!(pages, rows.summary().layout);
        (file, pages, keys)
    }

    #[test]
    fn a_cursor_starts_at_any_row_and_reads_each_page_once() {
        read_from_any_row(IndexSection::Timers);
        read_from_any_row(IndexSection::WideTimers);
    }

    fn read_from_any_row(section: IndexSection) {
        let per_page = section.rows_per_page();
        for timers in [1, per_page, per_page + 1, 2 * per_page, 5 * per_page + 7] {
            let (file, pages, keys) = build_index(timers, section == IndexSection::WideTimers);
            let last = timers as usize - 1;
            let ends = (0..=last).step_by(per_page as usize).flat_map(|n| [n, n + 1, n + 2]);
            let before = ends.chain([last + 1]).filter(|n| *n <= last + 1);
            for finished in before.chain((0..last).step_by(61)) {
                let after = finished.checked_sub(1).map_or(TimerKey::MIN, |row| keys[row]);
                let mut cursor = TimerIndexCursor::new(BASE, pages, after);
                let mut remaining = Vec::new();
                let mut reads = 0;
                loop {
                    while let Some(page) = cursor.request_page() {
                        reads += 1;
                        assert!(reads < 20, "{finished} of {timers} are over: page {page} again");
                        let begin = page as usize * PAGE_BYTES;
                        assert!(cursor.accept_page(page, file.get(begin..begin + PAGE_BYTES)));
                    }
                    match cursor.peek() {
                        NextSegmentTimer::Known(key, _) => {
                            remaining.push(key);
                            cursor.advance(key);
                        }
                        NextSegmentTimer::End => break,
                        NextSegmentTimer::UnknownButAfter(_) => {
                            panic!("{finished} of {timers} are over: nothing is asked for")
                        }
                    }
                }
                assert!(remaining == keys[finished..], "{finished} of {timers} are over");
            }
        }
    }
}
