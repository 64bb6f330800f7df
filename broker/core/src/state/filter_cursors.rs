//! Tracks the messages that a group's filters skipped and left to other consumers
//! (`Pop.keep_unwanted`).
//!
//! Such messages stay available. Each filter has a cursor in delivery order, so that pops do not
//! examine the same messages repeatedly.
//!
//! Invariants:
//! - an available message up to a filter's cursor either was examined and did not match, or is
//!   listed to be examined;
//! - nothing of this is logged: after a restart, everything is examined again.

use crate::state::offset_maps::{OffsetsByVisibleTime, VisibleTimeAndOffset};
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// Maximum number of a group's filters with a cursor in one queue. Other filters examine their
/// skipped messages again.
const FILTERS_MAX: usize = 16;
/// The smallest key of a delivered message, which becomes available when its invisible time
/// expires.
const FIRST_DELIVERED_KEY: VisibleTimeAndOffset = (i64::MIN + 1, 0);

/// How far one filter has examined the available messages of a queue.
#[derive(Debug, Clone)]
struct PopFilterCursor {
    /// The filter's name.
    filter: Box<str>,
    /// The last key examined among unclaimed messages, and among those whose invisible time
    /// expired.
    examined_to: [Option<VisibleTimeAndOffset>; 2],
    /// Messages behind the cursor that were unavailable when it passed them.
    to_revisit: BTreeSet<VisibleTimeAndOffset>,
}

/// The cursors of a group's filters in one queue, most recently used last.
#[derive(Debug, Clone, Default)]
pub(super) struct PopFilterCursors(Vec<PopFilterCursor>);

fn cursor_index(due: VisibleTimeAndOffset) -> usize {
    usize::from(due >= FIRST_DELIVERED_KEY)
}

impl PopFilterCursor {
    /// Messages to be examined that are available at this time, sorted.
    fn unexamined<'a>(
        &'a self,
        due: &'a OffsetsByVisibleTime,
        now_ms: i64,
    ) -> impl Iterator<Item = VisibleTimeAndOffset> + 'a {
        let after = |kind: usize, first: VisibleTimeAndOffset| match self.examined_to[kind] {
            Some(to) => Excluded(to),
            None => Included(first),
        };
        let fresh = due.range((after(0, (i64::MIN, 0)), Excluded(FIRST_DELIVERED_KEY)));
        let end = Included((now_ms, u64::MAX));
        let timed = due.range((after(1, FIRST_DELIVERED_KEY), end));
        self.to_revisit.iter().copied().chain(fresh).chain(timed)
    }
}

impl PopFilterCursors {
    fn find(&self, filter: &str) -> Option<&PopFilterCursor> {
        self.0.iter().find(|cursor| *cursor.filter == *filter)
    }

    /// The messages that a filter has to examine, in the order in which it gets them.
    pub(super) fn unexamined<'a>(
        &'a self,
        filter: &str,
        due: &'a OffsetsByVisibleTime,
        now_ms: i64,
    ) -> Box<dyn Iterator<Item = VisibleTimeAndOffset> + 'a> {
        match self.find(filter) {
            Some(cursor) => Box::new(cursor.unexamined(due, now_ms)),
            None => Box::new(due.range(..=(now_ms, u64::MAX))),
        }
    }

    /// When there will be a message that a filter has to examine.
    pub(super) fn next_unexamined_visible_ms(
        &self,
        filter: &str,
        due: &OffsetsByVisibleTime,
    ) -> Option<i64> {
        let earliest = match self.find(filter) {
            Some(cursor) => cursor.unexamined(due, i64::MAX).next(),
            None => due.first(),
        };
        earliest.map(|(until_ms, _)| until_ms)
    }

    /// Records that an available message does not match a filter.
    pub(super) fn mark_skipped(
        &mut self,
        filter: &str,
        key: VisibleTimeAndOffset,
        due: &OffsetsByVisibleTime,
    ) {
        let at = self.0.iter().position(|cursor| *cursor.filter == *filter);
        let mut cursor = match at {
            Some(at) => self.0.remove(at),
            None => PopFilterCursor {
                filter: filter.into(),
                examined_to: [None; 2],
                to_revisit: BTreeSet::new(),
            },
        };
        let to = &mut cursor.examined_to[cursor_index(key)];
        if !cursor.to_revisit.remove(&key) && to.is_none_or(|to| to < key) {
            // Messages in between were not examined: they wait for the holders of their lanes.
            let first =
                if key < FIRST_DELIVERED_KEY { Unbounded } else { Included(FIRST_DELIVERED_KEY) };
            cursor.to_revisit.extend(due.range((to.map_or(first, Excluded), Excluded(key))));
            *to = Some(key);
        }
        if self.0.len() >= FILTERS_MAX {
            self.0.remove(0);
        }
        self.0.push(cursor);
    }

    /// Schedules a newly available message for the filters whose cursors have passed it.
    pub(super) fn mark_available(&mut self, key: VisibleTimeAndOffset) {
        for cursor in &mut self.0 {
            if cursor.examined_to[cursor_index(key)].is_some_and(|to| key <= to) {
                cursor.to_revisit.insert(key);
            }
        }
    }

    /// Removes a message that is no longer available from all cursors.
    pub(super) fn mark_unavailable(&mut self, key: VisibleTimeAndOffset) {
        for cursor in &mut self.0 {
            cursor.to_revisit.remove(&key);
        }
    }
}
