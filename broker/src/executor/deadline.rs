//! Deadlines of device operations.
//!
//! Invariants:
//! - each operation is reported once: when it ends, or when its deadline passes. In the second case
//!   its end is ignored;
//! - memory and file of an operation are held until it ends, however late that is;
//! - a pause of the process or its host does not count against the disk.

use ringmq_core::ConnectionId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The executor checks deadlines ten times a second. Beyond this gap between two checks, it did not run.
const GAP_MAX: Duration = Duration::from_millis(500);

/// An operation, with the shard's number for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Write(u64),
    Sync(u64),
    /// Making the segment that begins at this position.
    Segment(u64),
    Read(u64),
    IndexRead(u64),
    /// Writing over a damaged range.
    Mend,
    /// Reading the answer to this connection.
    Answer(ConnectionId),
}

/// The operations of one shard that are in progress.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    next: Cell<u64>,
    checked: Cell<Option<Instant>>,
    /// In the order in which they began.
    under_way: RefCell<BTreeMap<u64, (Instant, Operation)>>,
}

impl Deadlines {
    /// An operation begins. Returns the ticket with which it ends.
    pub(crate) fn begin(&self, now: Instant, operation: Operation) -> u64 {
        let ticket = self.next.get();
        self.next.set(ticket + 1);
        self.under_way.borrow_mut().insert(ticket, (now, operation));
        ticket
    }

    /// An operation ended. Returns whether it is still to be reported.
    pub(crate) fn end(&self, ticket: u64) -> bool {
        self.under_way.borrow_mut().remove(&ticket).is_some()
    }

    /// Whether a write has not ended for longer than `limit`.
    pub(crate) fn holds_writes(&self, now: Instant, limit: Duration) -> bool {
        let under_way = self.under_way.borrow();
        let mut old = under_way.values().take_while(|(begun, _)| now - *begun > limit);
        old.any(|(_, operation)| matches!(operation, Operation::Write(_) | Operation::Sync(_)))
    }

    /// Removes and returns an operation that began longer ago than `limit`.
    pub(crate) fn overdue(&self, now: Instant, limit: Duration) -> Option<Operation> {
        let mut under_way = self.under_way.borrow_mut();
        let gap = self.checked.replace(Some(now)).map(|checked| now - checked);
        if let Some(pause) = gap.and_then(|gap| gap.checked_sub(GAP_MAX)) {
            under_way.values_mut().for_each(|(begun, _)| *begun = now.min(*begun + pause));
        }
        let first = under_way.first_entry()?;
        let is_overdue = now.saturating_duration_since(first.get().0) > limit;
        is_overdue.then(|| first.remove().1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_overdue_is_reported_once_and_its_end_ignored() {
        let (deadlines, begun) = (Deadlines::default(), Instant::now());
        let at = |ms| begun + Duration::from_millis(ms);
        let limit = Duration::from_millis(100);
        let slow = deadlines.begin(at(0), Operation::Write(7));
        let fast = deadlines.begin(at(10), Operation::Sync(1));
        let later = deadlines.begin(at(200), Operation::Read(2));
        assert!(deadlines.end(fast));
        assert_eq!(deadlines.overdue(at(100), limit), None);
        assert!(!deadlines.holds_writes(at(100), limit) && deadlines.holds_writes(at(101), limit));
        assert_eq!(deadlines.overdue(at(201), limit), Some(Operation::Write(7)));
        assert_eq!(deadlines.overdue(at(201), limit), None);
        assert!(!deadlines.end(slow) && deadlines.end(later) && !deadlines.end(later));
    }

    #[test]
    fn a_pause_of_the_executor_postpones_deadlines() {
        let (deadlines, begun) = (Deadlines::default(), Instant::now());
        let at = |ms| begun + Duration::from_millis(ms);
        let overdue = |ms| deadlines.overdue(at(ms), Duration::from_secs(1));
        assert_eq!(overdue(0), None);
        deadlines.begin(at(0), Operation::Write(1));
        deadlines.begin(at(60_000), Operation::Write(2));
        assert_eq!([60_000, 60_500].map(overdue), [None; 2]);
        assert_eq!([60_501, 61_000].map(overdue), [Some(Operation::Write(1)), None]);
        // An executor that is always slow still finds a disk that hangs.
        assert_eq!(overdue(70_000), Some(Operation::Write(2)));
    }
}
