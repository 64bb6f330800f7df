//! Tracks the jobs that an executor has handed to the transfer threads. Does no I/O.
//!
//! Invariants:
//! - a segment is pinned while a transfer from it is in flight, whatever happens to the connection;
//! - the bytes in flight are bounded. Connections wait for capacity in order;
//! - a transfer that times out on the disk no longer counts, because others need the capacity.

use crate::disk::segment::SegmentUseGuard;
use crate::net::connection::Connection;
use crate::net::output::FileRange;
use crate::net::transfer::TRANSFER_JOB_BYTES_MAX;
use ringmq_core::ConnectionId;
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A shorter transfer counts as this many bytes: each holds a descriptor of its socket, and these
/// are bounded too.
const CHARGED_BYTES_MIN: usize = 256 << 10;

/// Maximum number of transfers that one executor can have in flight.
pub(crate) fn transfers_max(transfer_bytes: usize) -> usize {
    transfer_bytes / CHARGED_BYTES_MIN + 1
}

#[derive(Debug)]
struct InFlightTransfer {
    /// Keeps the segment from being retired.
    _segment: Rc<SegmentUseGuard>,
    connection: ConnectionId,
    started: Instant,
    bytes: usize,
    /// Index of the shard slot whose disk is read.
    shard_slot: usize,
}

/// The effect of a finished transfer on its shard.
pub(super) struct FinishedTransfer {
    pub(super) shard_slot: usize,
    /// This was the last overdue transfer on the shard's disk.
    pub(super) was_last_overdue_on_disk: bool,
}

/// An executor's file-to-socket transfers in flight, and the connections that wait for capacity.
#[derive(Debug, Default)]
pub(crate) struct SendfileTransferTracker {
    next_id: Cell<u64>,
    bytes_in_flight: Cell<usize>,
    in_flight: RefCell<HashMap<u64, InFlightTransfer>>,
    /// Transfers that timed out and have not returned yet.
    overdue: RefCell<HashMap<u64, InFlightTransfer>>,
    waiting: RefCell<VecDeque<Rc<Connection>>>,
}

impl SendfileTransferTracker {
    /// Whether one more transfer fits within `bytes_max` bytes and `count_max` transfers in flight.
    pub(super) fn has_capacity(&self, bytes_max: usize, count_max: usize) -> bool {
        let in_flight = self.bytes_in_flight.get();
        let fits = in_flight == 0 || in_flight + TRANSFER_JOB_BYTES_MAX <= bytes_max;
        fits && self.in_flight.borrow().len() < count_max
    }

    /// Whether the slot's disk has an overdue transfer.
    pub(super) fn has_overdue_transfer(&self, slot: usize) -> bool {
        self.overdue.borrow().values().any(|transfer| transfer.shard_slot == slot)
    }

    /// Records the start of a transfer. Returns its ID.
    pub(super) fn begin(&self, connection: ConnectionId, range: &FileRange) -> u64 {
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let bytes = range.bytes.max(CHARGED_BYTES_MIN);
        self.bytes_in_flight.set(self.bytes_in_flight.get() + bytes);
        let segment = Rc::clone(&range.segment);
        let started = Instant::now();
        let slot = range.shard_slot;
        let transfer =
            InFlightTransfer { _segment: segment, connection, started, bytes, shard_slot: slot };
        self.in_flight.borrow_mut().insert(id, transfer);
        id
    }

    /// Records the end of a transfer.
    pub(super) fn end(&self, id: u64) -> Option<FinishedTransfer> {
        let in_time = self.in_flight.borrow_mut().remove(&id);
        if let Some(transfer) = in_time {
            self.bytes_in_flight.set(self.bytes_in_flight.get() - transfer.bytes);
            return Some(FinishedTransfer {
                shard_slot: transfer.shard_slot,
                was_last_overdue_on_disk: false,
            });
        }
        let slot = self.overdue.borrow_mut().remove(&id)?.shard_slot;
        Some(FinishedTransfer {
            shard_slot: slot,
            was_last_overdue_on_disk: !self.has_overdue_transfer(slot),
        })
    }

    /// Marks transfers older than `timeout` as overdue. Returns the slot and the connection of
    /// each.
    pub(super) fn mark_overdue(&self, timeout: Duration) -> Vec<(usize, ConnectionId)> {
        let is_overdue =
            |_: &u64, transfer: &mut InFlightTransfer| transfer.started.elapsed() > timeout;
        let overdue: Vec<_> = self.in_flight.borrow_mut().extract_if(is_overdue).collect();
        let give_up = |(id, transfer): (u64, InFlightTransfer)| {
            let owner = (transfer.shard_slot, transfer.connection);
            self.bytes_in_flight.set(self.bytes_in_flight.get() - transfer.bytes);
            // The thread may still read there, so the segment stays pinned.
            self.overdue.borrow_mut().insert(id, transfer);
            owner
        };
        overdue.into_iter().map(give_up).collect()
    }

    /// Queues a connection until there is capacity.
    pub(super) fn push_waiting(&self, connection: Rc<Connection>) {
        self.waiting.borrow_mut().push_back(connection);
    }

    /// Number of connections that wait for capacity.
    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.borrow().len()
    }

    /// Removes and returns the connection that has waited longest.
    pub(super) fn pop_waiting(&self) -> Option<Rc<Connection>> {
        self.waiting.borrow_mut().pop_front()
    }
}
