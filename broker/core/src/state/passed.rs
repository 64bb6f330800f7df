//! What the filters of a group have left for others (`Pop.keep_unwanted`).
//!
//! Such messages stay available. So that a pop does not examine the same ones again and again, each
//! filter has marks in the order in which messages are handed out.
//!
//! Invariants:
//! - an available message up to the mark of a filter was examined, and the filter does not want it, or
//!   it is listed to be examined;
//! - nothing of this is logged: after a restart, everything is examined again.

use crate::state::offset_maps::{Due, DueSet};
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::rc::Rc;

/// Most filters of a group that have marks in a queue. What others have left, they examine again.
const FILTERS_MAX: usize = 16;
/// Least place of a message that was handed out, and whose time is over.
const TIMED: Due = (i64::MIN + 1, 0);

/// The marks of one filter.
#[derive(Debug, Clone)]
struct Marks {
    /// Its name.
    filter: Rc<str>,
    /// Up to where it has examined messages that nobody has had, and those whose time is over.
    to: [Option<Due>; 2],
    /// Messages up to the marks that were not available when the filter came past.
    again: BTreeSet<Due>,
}

/// The marks of all filters, the one that was used last at the end.
#[derive(Debug, Clone, Default)]
pub(super) struct Passed(Vec<Marks>);

fn kind(due: Due) -> usize {
    usize::from(due >= TIMED)
}

impl Marks {
    /// Messages to be examined that are available at this time, sorted.
    fn left<'a>(&'a self, due: &'a DueSet, now_ms: i64) -> impl Iterator<Item = Due> + 'a {
        let after = |kind: usize, first: Due| match self.to[kind] {
            Some(to) => Excluded(to),
            None => Included(first),
        };
        let fresh = due.range((after(0, (i64::MIN, 0)), Excluded(TIMED)));
        let end = Included((now_ms, u64::MAX));
        let timed = due.range((after(1, TIMED), end));
        self.again.iter().copied().chain(fresh).chain(timed)
    }
}

impl Passed {
    fn find(&self, filter: &Rc<str>) -> Option<&Marks> {
        self.0.iter().find(|marks| marks.filter == *filter)
    }

    /// The messages that a filter has to examine, in the order in which it gets them.
    pub(super) fn to_examine<'a>(
        &'a self,
        filter: &Rc<str>,
        due: &'a DueSet,
        now_ms: i64,
    ) -> Box<dyn Iterator<Item = Due> + 'a> {
        match self.find(filter) {
            Some(marks) => Box::new(marks.left(due, now_ms)),
            None => Box::new(due.range(..=(now_ms, u64::MAX))),
        }
    }

    /// When there will be a message that a filter has to examine.
    pub(super) fn earliest_ms(&self, filter: &Rc<str>, due: &DueSet) -> Option<i64> {
        let earliest = match self.find(filter) {
            Some(marks) => marks.left(due, i64::MAX).next(),
            None => due.first(),
        };
        earliest.map(|(until_ms, _)| until_ms)
    }

    /// A filter does not want this available message.
    pub(super) fn leaves(&mut self, filter: &Rc<str>, place: Due, due: &DueSet) {
        let at = self.0.iter().position(|marks| marks.filter == *filter);
        let mut marks = match at {
            Some(at) => self.0.remove(at),
            None => Marks { filter: Rc::clone(filter), to: [None; 2], again: BTreeSet::new() },
        };
        let to = &mut marks.to[kind(place)];
        if !marks.again.remove(&place) && to.is_none_or(|to| to < place) {
            // Messages in between were not examined: they wait for the holders of their lanes.
            let first = if place < TIMED { Unbounded } else { Included(TIMED) };
            marks.again.extend(due.range((to.map_or(first, Excluded), Excluded(place))));
            *to = Some(place);
        }
        if self.0.len() >= FILTERS_MAX {
            self.0.remove(0);
        }
        self.0.push(marks);
    }

    /// A message becomes available.
    pub(super) fn offered(&mut self, place: Due) {
        for marks in &mut self.0 {
            if marks.to[kind(place)].is_some_and(|to| place <= to) {
                marks.again.insert(place);
            }
        }
    }

    /// A message is not available any more.
    pub(super) fn withheld(&mut self, place: Due) {
        for marks in &mut self.0 {
            marks.again.remove(&place);
        }
    }
}
