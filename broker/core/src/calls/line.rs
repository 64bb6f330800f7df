//! Requests that wait for a turn to call functions.
//!
//! Invariants:
//! - consumer groups are served round-robin, however many requests each has;
//! - a request leaves after [`PATIENCE_US`], so that it is answered before its client times out. Its
//!   group keeps its place, so no group starves.

use crate::seam::ConnectionId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

const PATIENCE_US: u64 = 1_000_000;
/// A fetch or pop lines up this often before it is answered with what it has. The second time is for
/// a record that has to be read from disk in its first turn.
pub(crate) const TIMES_MAX: u8 = 2;
/// Only in a line shorter than this, requests keep what was read for them. Others rely on the cache.
const BLOCKS_MAX: usize = 64;

/// A request, by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    Fetch(u64),
    Pop(u64),
    Count(u64),
}

/// Whose requests share one place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
    Group(u32),
    /// Readers without a group, and counts.
    Connection(ConnectionId),
}

/// A request in the line. Its connection may have closed since.
#[derive(Debug)]
pub(crate) struct Queued<B> {
    pub(crate) caller: Caller,
    pub(crate) since_us: u64,
    /// What was read for it, and from which position.
    pub(crate) block: Option<(u64, Rc<B>)>,
    party: Party,
}

/// The waiting requests of one shard.
#[derive(Debug)]
pub(crate) struct Line<B> {
    /// By ticket, so the oldest comes first.
    queued: BTreeMap<u64, Queued<B>>,
    /// The tickets of each party in `order`.
    tickets: BTreeMap<Party, BTreeSet<u64>>,
    order: VecDeque<Party>,
}

impl<B> Default for Line<B> {
    fn default() -> Line<B> {
        Line { queued: BTreeMap::new(), tickets: BTreeMap::new(), order: VecDeque::new() }
    }
}

impl<B> Line<B> {
    pub(crate) fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    pub(crate) fn has(&self, caller: Caller) -> bool {
        self.queued.values().any(|queued| queued.caller == caller)
    }

    pub(crate) fn join(
        &mut self,
        party: Party,
        caller: Caller,
        block: Option<(u64, Rc<B>)>,
        since_us: u64,
    ) {
        let ticket = self.queued.last_key_value().map_or(0, |(last, _)| last + 1);
        let block = block.filter(|_| self.queued.len() < BLOCKS_MAX);
        self.queued.insert(ticket, Queued { caller, since_us, block, party });
        if !self.tickets.contains_key(&party) {
            self.order.push_back(party);
        }
        self.tickets.entry(party).or_default().insert(ticket);
    }

    /// Removes the request whose turn it is.
    pub(crate) fn next(&mut self) -> Option<Queued<B>> {
        loop {
            let party = self.order.pop_front()?;
            if let Some(ticket) = self.tickets.get_mut(&party).and_then(BTreeSet::pop_first) {
                self.order.push_back(party);
                return self.queued.remove(&ticket);
            }
            self.tickets.remove(&party);
        }
    }

    /// When the oldest request has waited for long enough.
    pub(crate) fn next_overdue_us(&self) -> Option<u64> {
        self.queued.first_key_value().map(|(_, oldest)| oldest.since_us + PATIENCE_US)
    }

    /// Removes a request that has waited for long enough.
    pub(crate) fn overdue(&mut self, now_us: u64) -> Option<Queued<B>> {
        self.next_overdue_us().filter(|due_us| *due_us <= now_us)?;
        let (ticket, oldest) = self.queued.pop_first()?;
        self.tickets.get_mut(&oldest.party)?.remove(&ticket);
        Some(oldest)
    }
}
