//! Deadlines of device operations.
//!
//! Invariants:
//! - each operation is reported once: when it ends, or when its deadline passes. In the second case
//!   its end is ignored;
//! - memory and file of an operation are held until it ends, however late that is;
//! - a pause of the process or its host does not count against the disk, nor does waiting for a descriptor.

use ringmq_core::{ConnectionId, DiskReadOwner};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The executor checks deadlines ten times a second. A longer gap between two checks means that it
/// was paused.
const CHECK_GAP_MAX: Duration = Duration::from_millis(500);
/// The owner of a read that takes longer than this is reported, although the read may still succeed.
const STALLED_READ: Duration = Duration::from_secs(5);

/// A disk operation, with the shard's ID for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskOperation {
    Write(u64),
    Sync(u64),
    /// Creating the segment that begins at this position.
    Segment(u64),
    Read(u64),
    IndexRead(u64),
    /// Repairing a corrupt range.
    Repair,
    /// Reading the records for a response to this connection.
    Response(ConnectionId),
}

impl DiskOperation {
    /// The files that these use are always open.
    fn is_write_or_sync(self) -> bool {
        matches!(self, DiskOperation::Write(_) | DiskOperation::Sync(_))
    }

    /// Who waits for this operation, if it is a read.
    pub(super) fn read_owner(self) -> Option<DiskReadOwner> {
        match self {
            DiskOperation::Read(code) | DiskOperation::IndexRead(code) => {
                Some(DiskReadOwner::of_read(code).unwrap_or(DiskReadOwner::Consumers))
            }
            DiskOperation::Response(_) => Some(DiskReadOwner::Consumers),
            _ => None,
        }
    }
}

/// Tracks one shard's disk operations in flight, to time them out.
#[derive(Debug, Default)]
pub(crate) struct DiskOperationTimeouts {
    next_ticket: Cell<u64>,
    last_check: Cell<Option<Instant>>,
    /// When the process was last out of open files.
    last_shortage: Cell<Option<Instant>>,
    /// Operations by ticket, and so in the order in which they began.
    in_flight: RefCell<BTreeMap<u64, (Instant, DiskOperation)>>,
    /// Tickets of the reads that have timed out, and not ended.
    hanging_reads: RefCell<BTreeSet<u64>>,
}

impl DiskOperationTimeouts {
    /// Starts tracking an operation. Returns the ticket to pass to `end`.
    pub(crate) fn begin(&self, now: Instant, operation: DiskOperation) -> u64 {
        let ticket = self.next_ticket.get();
        self.next_ticket.set(ticket + 1);
        self.in_flight.borrow_mut().insert(ticket, (now, operation));
        ticket
    }

    /// Stops tracking an operation. Returns false if it was already reported as timed out.
    pub(crate) fn end(&self, ticket: u64) -> bool {
        self.hanging_reads.borrow_mut().remove(&ticket);
        self.in_flight.borrow_mut().remove(&ticket).is_some()
    }

    /// Whether a read has timed out, and the disk still has it.
    pub(crate) fn has_hanging_read(&self) -> bool {
        !self.hanging_reads.borrow().is_empty()
    }

    /// Whether a write or sync has been in flight for longer than `timeout`.
    pub(crate) fn has_stalled_write(&self, now: Instant, timeout: Duration) -> bool {
        let in_flight = self.in_flight.borrow();
        let mut old = in_flight.values().take_while(|(started, _)| now - *started > timeout);
        old.any(|(_, operation)| operation.is_write_or_sync())
    }

    /// The owners of the reads that have been in flight for longer than [`STALLED_READ`].
    pub(super) fn stalled_readers(&self, now: Instant) -> Vec<DiskReadOwner> {
        let in_flight = self.in_flight.borrow();
        let old = in_flight.values().take_while(|(started, _)| now - *started > STALLED_READ);
        old.filter_map(|(_, operation)| operation.read_owner()).collect()
    }

    /// Restarts the deadlines of the operations that may have waited for a descriptor.
    pub(crate) fn note_shortage(&self, now: Instant) {
        self.last_shortage.set(Some(now));
    }

    /// Removes and returns an operation that began longer ago than `timeout`.
    pub(crate) fn pop_overdue(&self, now: Instant, timeout: Duration) -> Option<DiskOperation> {
        let mut in_flight = self.in_flight.borrow_mut();
        let gap = self.last_check.replace(Some(now)).map(|checked| now - checked);
        if let Some(pause) = gap.and_then(|gap| gap.checked_sub(CHECK_GAP_MAX)) {
            in_flight.values_mut().for_each(|(started, _)| *started = now.min(*started + pause));
        }
        let is_old = |since: Instant| now.saturating_duration_since(since) > timeout;
        let had_descriptors = self.last_shortage.get().is_none_or(is_old);
        let mut old = in_flight.iter().take_while(|(_, (started, _))| is_old(*started));
        let (&ticket, _) = old.find(|(_, (_, it))| had_descriptors || it.is_write_or_sync())?;
        let (_, operation) = in_flight.remove(&ticket)?;
        if operation.read_owner().is_some() {
            self.hanging_reads.borrow_mut().insert(ticket);
        }
        Some(operation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overdue_operation_is_reported_once_and_its_completion_ignored() {
        let deadlines = DiskOperationTimeouts::default();
        let started = Instant::now();
        let at = |ms| started + Duration::from_millis(ms);
        let timeout = Duration::from_millis(100);
        let slow = deadlines.begin(at(0), DiskOperation::Write(7));
        let fast = deadlines.begin(at(10), DiskOperation::Sync(1));
        let later = deadlines.begin(at(200), DiskOperation::Read(2));
        assert!(deadlines.end(fast));
        assert_eq!(deadlines.pop_overdue(at(100), timeout), None);
        assert!(
            !deadlines.has_stalled_write(at(100), timeout)
                && deadlines.has_stalled_write(at(101), timeout)
        );
        assert_eq!(deadlines.pop_overdue(at(201), timeout), Some(DiskOperation::Write(7)));
        assert_eq!(deadlines.pop_overdue(at(201), timeout), None);
        assert!(!deadlines.end(slow) && deadlines.end(later) && !deadlines.end(later));
    }

    #[test]
    fn the_owner_of_a_stalled_read_is_known_before_its_deadline() {
        let deadlines = DiskOperationTimeouts::default();
        let started = Instant::now();
        deadlines.begin(started, DiskOperation::Write(1));
        let read = deadlines.begin(started, DiskOperation::Read(2));
        assert!(deadlines.stalled_readers(started + STALLED_READ).is_empty());
        let later = started + 2 * STALLED_READ;
        assert_eq!(deadlines.stalled_readers(later), [DiskReadOwner::Consumers]);
        assert!(deadlines.end(read) && deadlines.stalled_readers(later).is_empty());
    }

    #[test]
    fn a_shortage_of_descriptors_postpones_the_deadlines_of_reads_only() {
        let deadlines = DiskOperationTimeouts::default();
        let started = Instant::now();
        let at = |ms| started + Duration::from_millis(ms);
        let overdue = |ms| deadlines.pop_overdue(at(ms), Duration::from_millis(100));
        let read = deadlines.begin(at(0), DiskOperation::Read(1));
        deadlines.begin(at(10), DiskOperation::Write(2));
        deadlines.note_shortage(at(90));
        assert_eq!([150, 190].map(overdue), [Some(DiskOperation::Write(2)), None]);
        assert!(!deadlines.has_hanging_read());
        assert_eq!(overdue(191), Some(DiskOperation::Read(1)));
        assert!(deadlines.has_hanging_read());
        assert!(!deadlines.end(read) && !deadlines.has_hanging_read());
    }

    #[test]
    fn a_pause_of_the_executor_postpones_deadlines() {
        let deadlines = DiskOperationTimeouts::default();
        let started = Instant::now();
        let at = |ms| started + Duration::from_millis(ms);
        let overdue = |ms| deadlines.pop_overdue(at(ms), Duration::from_secs(1));
        assert_eq!(overdue(0), None);
        deadlines.begin(at(0), DiskOperation::Write(1));
        deadlines.begin(at(60_000), DiskOperation::Write(2));
        assert_eq!([60_000, 60_500].map(overdue), [None; 2]);
        assert_eq!([60_501, 61_000].map(overdue), [Some(DiskOperation::Write(1)), None]);
        // An executor that is always slow still finds a disk that hangs.
        assert_eq!(overdue(70_000), Some(DiskOperation::Write(2)));
    }
}
