//! Reads the pending timers of one sealed segment from its index, in the order in which they are
//! due.
//!
//! Invariants:
//! - at most two pages are in memory, and one is being read;
//! - timers that are not known yet come after `floor`, so nothing is delivered ahead of a page that
//!   is still missing.

use crate::index::{
    FoundTime, PLACE_BYTES, Pages, Section, TimerRow, TimerSearch, check_page, row,
};
use crate::state::timer_key::Key;

/// The next page is read when this many rows of the current one are left.
const AHEAD_ROWS: u32 = 64;

/// See the module.
#[derive(Debug)]
pub(crate) struct Run {
    base: u64,
    pages: Pages,
    state: State,
    page: Option<Page>,
    ahead: Option<Page>,
    asked: Option<u32>,
    /// All timers that are left come after this.
    floor: Key,
}

#[derive(Debug)]
enum State {
    /// The first row that is left is being looked for.
    Seek(TimerSearch),
    /// It is this row.
    At(u32),
    /// The index is being rebuilt.
    Lost,
}

#[derive(Debug)]
struct Page {
    number: u32,
    room: Box<[u8]>,
}

/// The next timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// This one, with the length of its record.
    Is(Key, u32),
    /// Not known yet, but it comes after this.
    After(Key),
    /// Nothing is left.
    End,
}

impl Run {
    /// The timers that the index of a segment has after a key.
    pub(crate) fn new(base: u64, pages: Pages, after: Key) -> Run {
        let state = State::Seek(TimerSearch::new(base, &pages, (after.due_ms, after.position)));
        Run { base, pages, state, page: None, ahead: None, asked: None, floor: after }
    }

    /// Another reader of the same index, for the timers after a key.
    pub(super) fn view(&self, after: Key) -> Run {
        let mut view = Run::new(self.base, self.pages, after);
        if matches!(self.state, State::Lost) {
            view.state = State::Lost;
        }
        view
    }

    /// The index must not be read any more.
    pub(super) fn lose(&mut self) {
        self.state = State::Lost;
        (self.page, self.ahead, self.asked) = (None, None, None);
    }

    pub(crate) fn is_lost(&self) -> bool {
        matches!(self.state, State::Lost)
    }

    /// How many rows are left; all of them while that is not known.
    pub(crate) fn left(&self) -> u32 {
        match self.state {
            State::At(row) => self.pages.timer_rows - row,
            State::Seek(_) | State::Lost => self.pages.timer_rows,
        }
    }

    pub(crate) fn next(&self) -> Next {
        let State::At(number) = self.state else { return Next::After(self.floor) };
        if number >= self.pages.timer_rows {
            return Next::End;
        }
        let spot = self.pages.timer_row(number);
        let page = self.page.as_ref().filter(|page| page.number == spot.page);
        match page.and_then(|page| row::<TimerRow>(&page.room, spot.row)) {
            Some(row) => Next::Is(self.key(&row), row.bytes),
            None => Next::After(self.floor),
        }
    }

    fn key(&self, row: &TimerRow) -> Key {
        let position = self.base + u64::from(row.place) * PLACE_BYTES;
        Key { due_ms: row.due_ms, position }
    }

    /// Skips the next timer, which is known.
    pub(crate) fn pass(&mut self, key: Key) {
        let State::At(number) = &mut self.state else { return };
        *number += 1;
        self.floor = self.floor.max(key);
        let page = self.pages.timer_row(*number).page;
        if self.page.as_ref().is_some_and(|held| held.number != page) {
            self.page = self.ahead.take();
        }
    }

    /// The page to be read now. It is not returned again until it has arrived.
    pub(crate) fn ask(&mut self) -> Option<u32> {
        if self.asked.is_some() {
            return None;
        }
        self.asked = self.wanted();
        self.asked
    }

    fn wanted(&mut self) -> Option<u32> {
        if let State::Seek(search) = &mut self.state {
            let held = self.page.as_ref();
            let found = search.step(|number| {
                held.filter(|page| page.number == number).map(|page| &page.room[..])
            });
            match found {
                FoundTime::Need(page) | FoundTime::Damaged(page) => return Some(page),
                FoundTime::Done(row) => self.state = State::At(row),
            }
        }
        let State::At(number) = self.state else { return None };
        if number >= self.pages.timer_rows {
            self.page = None;
            return None;
        }
        let spot = self.pages.timer_row(number);
        if self.page.as_ref().is_none_or(|page| page.number != spot.page) {
            return Some(spot.page);
        }
        let per_page = Section::Timers.per_page();
        let is_near = spot.row as u32 + AHEAD_ROWS >= per_page;
        let next = spot.page + 1;
        let last = self.pages.timer_row(self.pages.timer_rows - 1).page;
        (is_near && next <= last && self.ahead.is_none()).then_some(next)
    }

    /// A page that was asked for is out of date.
    pub(crate) fn take_old(&mut self, number: u32) {
        self.asked.take_if(|asked| *asked == number);
    }

    /// A page that was asked for was read, or could not be. Returns whether it is good.
    pub(crate) fn take(&mut self, number: u32, bytes: Option<&[u8]>) -> bool {
        if self.asked != Some(number) {
            return true;
        }
        self.asked = None;
        let room = bytes.and_then(|bytes| check_page(self.base, number, bytes));
        let Some(room) = room else {
            self.lose();
            return false;
        };
        let page = Page { number, room: room[..].into() };
        // The previous page may still be held only because the search ended at its last row. Then
        // this one replaces it.
        let is_ahead =
            self.page.as_ref().is_some_and(|held| self.is_at(held) && held.number < number);
        if is_ahead {
            self.ahead = Some(page);
        } else {
            self.page = Some(page);
        }
        true
    }

    /// Whether the next timer lies on this page.
    fn is_at(&self, page: &Page) -> bool {
        let State::At(row) = self.state else { return false };
        row < self.pages.timer_rows && self.pages.timer_row(row).page == page.number
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::Header;
    use crate::index::NO_QUEUE;
    use crate::index::OrderRow;
    use crate::index::PAGE_BYTES;
    use crate::index::SegmentRows;

    const BASE: u64 = 1 << 20;

    /// The index of a segment with this many timers, all due at the same time, and their keys.
    fn index(timers: u32) -> (Vec<u8>, Pages, Vec<Key>) {
        let row = |n: u32| TimerRow { due_ms: 5_000, place: 100 + n * 16, bytes: 128 };
        let records = (0..timers).map(row);
        let records =
            records.map(|TimerRow { place, bytes, .. }| OrderRow { place, bytes, queue: NO_QUEUE });
        let rows = SegmentRows {
            base: BASE,
            bytes: 1 << 20,
            end: BASE + (1 << 20),
            order: records.collect(),
            timers: (0..timers).map(row).collect(),
            timers_ms: 1,
            ..SegmentRows::default()
        };
        let key = |n| Key { due_ms: 5_000, position: BASE + u64::from(row(n).place) * PLACE_BYTES };
        let file = rows.encode();
        let pages = Header::of_file(&file).unwrap().pages();
        (file, pages, (0..timers).map(key).collect())
    }

    #[test]
    fn a_run_begins_at_any_row_and_reads_each_page_once() {
        let per_page = Section::Timers.per_page();
        for timers in [1, per_page, per_page + 1, 2 * per_page, 5 * per_page + 7] {
            let (file, pages, keys) = index(timers);
            let last = timers as usize - 1;
            let ends = (0..=last).step_by(per_page as usize).flat_map(|n| [n, n + 1, n + 2]);
            let before = ends.chain([last + 1]).filter(|n| *n <= last + 1);
            for over in before.chain((0..last).step_by(61)) {
                let after = over.checked_sub(1).map_or(Key::MIN, |row| keys[row]);
                let mut run = Run::new(BASE, pages, after);
                let (mut left, mut reads) = (Vec::new(), 0);
                loop {
                    while let Some(page) = run.ask() {
                        reads += 1;
                        assert!(reads < 20, "{over} of {timers} are over: page {page} again");
                        let begin = page as usize * PAGE_BYTES;
                        assert!(run.take(page, file.get(begin..begin + PAGE_BYTES)));
                    }
                    match run.next() {
                        Next::Is(key, _) => {
                            left.push(key);
                            run.pass(key);
                        }
                        Next::End => break,
                        Next::After(_) => {
                            panic!("{over} of {timers} are over: nothing is asked for")
                        }
                    }
                }
                assert!(left == keys[over..], "{over} of {timers} are over");
            }
        }
    }
}
