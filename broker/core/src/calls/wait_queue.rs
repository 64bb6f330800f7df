//! The queue of requests that wait for their turn to call filter functions.
//!
//! Invariants:
//! - consumer groups are served round-robin, however many requests each has;
//! - a request is dequeued after [`WAIT_TIMEOUT_US`], so that it gets a response before its client
//!   times out. Its group keeps its position, so no group starves.

use crate::interface::ConnectionId;
use crate::reads::record_slices::ReadBlock;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const WAIT_TIMEOUT_US: u64 = 1_000_000;
/// How often a fetch or pop is queued before it completes with the messages found so far. The
/// second time is for a record that has to be read from disk in its first turn.
pub(crate) const ENQUEUES_MAX: u8 = 2;
/// Requests keep their read buffer only if the queue is shorter than this. Others rely on the read
/// cache.
const PINNED_BLOCKS_MAX: usize = 64;

/// The id of a request that calls filter functions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FilteringRequestId {
    Fetch(u64),
    Pop(u64),
    Count(u64),
}

/// Requests with the same key share one position in the round-robin order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FairnessKey {
    Group(u32),
    /// Consumers without a group, and count requests.
    Connection(ConnectionId),
}

/// A request in the wait queue. Its connection may have closed since.
#[derive(Debug)]
pub(crate) struct QueuedFilteringRequest {
    pub(crate) caller: FilteringRequestId,
    pub(crate) since_us: u64,
    /// The log position and buffer of the data that was read for the request.
    pub(crate) pinned_read_block: Option<ReadBlock>,
    key: FairnessKey,
}

/// The requests of one shard that wait to call filter functions.
#[derive(Debug, Default)]
pub(crate) struct FunctionWaitQueue {
    /// The requests by ticket number, oldest first.
    requests_by_ticket: BTreeMap<u64, QueuedFilteringRequest>,
    /// The tickets of each key in `round_robin_order`.
    tickets_by_key: BTreeMap<FairnessKey, BTreeSet<u64>>,
    round_robin_order: VecDeque<FairnessKey>,
}

impl FunctionWaitQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.requests_by_ticket.is_empty()
    }

    pub(crate) fn contains(&self, caller: FilteringRequestId) -> bool {
        self.requests_by_ticket.values().any(|queued| queued.caller == caller)
    }

    pub(crate) fn enqueue(
        &mut self,
        key: FairnessKey,
        caller: FilteringRequestId,
        block: Option<ReadBlock>,
        since_us: u64,
    ) {
        let ticket = self.requests_by_ticket.last_key_value().map_or(0, |(last, _)| last + 1);
        let block = block.filter(|_| self.requests_by_ticket.len() < PINNED_BLOCKS_MAX);
        self.requests_by_ticket.insert(
            ticket,
            QueuedFilteringRequest { caller, since_us, pinned_read_block: block, key },
        );
        if !self.tickets_by_key.contains_key(&key) {
            self.round_robin_order.push_back(key);
        }
        self.tickets_by_key.entry(key).or_default().insert(ticket);
    }

    /// Removes the request whose turn it is.
    pub(crate) fn dequeue(&mut self) -> Option<QueuedFilteringRequest> {
        loop {
            let key = self.round_robin_order.pop_front()?;
            if let Some(ticket) = self.tickets_by_key.get_mut(&key).and_then(BTreeSet::pop_first) {
                self.round_robin_order.push_back(key);
                return self.requests_by_ticket.remove(&ticket);
            }
            self.tickets_by_key.remove(&key);
        }
    }

    /// When the wait of the oldest request times out.
    pub(crate) fn next_overdue_us(&self) -> Option<u64> {
        self.requests_by_ticket
            .first_key_value()
            .map(|(_, oldest)| oldest.since_us + WAIT_TIMEOUT_US)
    }

    /// Removes the oldest request if its wait has timed out.
    pub(crate) fn pop_overdue(&mut self, now_us: u64) -> Option<QueuedFilteringRequest> {
        self.next_overdue_us().filter(|due_us| *due_us <= now_us)?;
        let (ticket, oldest) = self.requests_by_ticket.pop_first()?;
        self.tickets_by_key.get_mut(&oldest.key)?.remove(&ticket);
        Some(oldest)
    }
}
