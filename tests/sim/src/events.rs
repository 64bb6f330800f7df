//! The future events of a simulation, ordered by time. Ties are broken at random.

use crate::random::SeededRng;
use std::collections::BTreeMap;

/// A priority queue of events.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    /// By time, random tie-breaker and insertion number.
    events: BTreeMap<(u64, u64, u64), E>,
    count: u64,
    random: SeededRng,
}

impl<E> EventQueue<E> {
    /// Creates an empty queue.
    pub(crate) fn new(random: SeededRng) -> EventQueue<E> {
        EventQueue { events: BTreeMap::new(), count: 0, random }
    }

    /// Schedules an event for `at_us`.
    pub(crate) fn schedule(&mut self, at_us: u64, event: E) {
        self.count += 1;
        self.events.insert((at_us, self.random.next_u64(), self.count), event);
    }

    /// Removes the next event and its time, unless it is later than `end_us`.
    pub(crate) fn pop_until(&mut self, end_us: u64) -> Option<(u64, E)> {
        let next = self.events.first_entry().filter(|next| next.key().0 <= end_us)?;
        let ((at_us, ..), event) = next.remove_entry();
        Some((at_us, event))
    }
}
