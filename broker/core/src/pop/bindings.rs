//! Which connection gets the messages of a lane (`Pop.binds_by`).
//!
//! Invariants:
//! - a binding only chooses among consumers. That no two have messages of a lane at the same time
//!   follows from the flights, so a binding may be lost at any moment, and none is logged;
//! - messages of a bound lane that are out and come before `next` are with its holder.

use crate::peer::QueueId;
use crate::seam::ConnectionId;
use std::collections::{BTreeMap, BTreeSet};

/// Others may take the lanes of a holder that has neither popped nor renewed a message for this long.
const SILENCE_MS: i64 = 30_000;

/// A lane of a consumer group in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub(super) group: u32,
    pub(super) queue: QueueId,
    pub(super) hash: u64,
}

#[derive(Debug, Clone, Copy)]
struct Binding {
    holder: ConnectionId,
    /// The holder continues at this offset.
    next: u64,
    /// Its key in `Bindings::by_use`.
    used: u64,
}

#[derive(Debug, Default)]
struct Holder {
    /// Its lanes are its own until then, by `Pops::now_ms`.
    until_ms: i64,
    lanes: BTreeSet<Lane>,
    /// Those in which messages may wait behind others that it has.
    waiting: BTreeSet<Lane>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Bindings {
    bound: BTreeMap<Lane, Binding>,
    /// The one that was used least recently comes first.
    by_use: BTreeMap<u64, Lane>,
    holders: BTreeMap<ConnectionId, Holder>,
}

impl Bindings {
    /// Whether a connection may have the first message of a lane.
    pub(super) fn is_open_to(&self, lane: Lane, connection: ConnectionId, now_ms: i64) -> bool {
        let other = self.bound.get(&lane).filter(|binding| binding.holder != connection);
        let other = other.and_then(|binding| self.holders.get(&binding.holder));
        other.is_none_or(|holder| holder.until_ms <= now_ms)
    }

    /// Where a connection continues in a lane, if the lane is its own.
    pub(super) fn next_of(&self, lane: Lane, connection: ConnectionId) -> Option<u64> {
        let own = self.bound.get(&lane).filter(|binding| binding.holder == connection);
        own.map(|binding| binding.next)
    }

    /// A connection was handed the message at `offset`. At most `most` lanes stay bound.
    pub(super) fn bind(
        &mut self,
        lane: Lane,
        (holder, offset): (ConnectionId, u64),
        now_ms: i64,
        most: usize,
    ) {
        let used = self.by_use.last_key_value().map_or(0, |(used, _)| used + 1);
        self.unbind(lane);
        self.bound.insert(lane, Binding { holder, next: offset + 1, used });
        self.by_use.insert(used, lane);
        self.holders.entry(holder).or_default().lanes.insert(lane);
        self.keep(holder, now_ms);
        if self.bound.len() > most
            && let Some((_, oldest)) = self.by_use.first_key_value()
        {
            self.unbind(*oldest);
        }
    }

    /// Returns whether the lane was bound.
    pub(super) fn unbind(&mut self, lane: Lane) -> bool {
        let Some(binding) = self.bound.remove(&lane) else { return false };
        self.by_use.remove(&binding.used);
        if let Some(holder) = self.holders.get_mut(&binding.holder) {
            holder.lanes.remove(&lane);
            holder.waiting.remove(&lane);
        }
        true
    }

    /// Ends the bindings of a connection. Returns whether it had any.
    pub(super) fn close(&mut self, connection: ConnectionId) -> bool {
        let Some(holder) = self.holders.remove(&connection) else { return false };
        holder.lanes.iter().for_each(|lane| _ = self.unbind(*lane));
        !holder.lanes.is_empty()
    }

    /// A connection is at work at this time.
    pub(super) fn keep(&mut self, connection: ConnectionId, at_ms: i64) {
        if let Some(holder) = self.holders.get_mut(&connection) {
            holder.until_ms = at_ms.saturating_add(SILENCE_MS);
        }
    }

    /// The invisible time of a message of this lane begins anew, so its holder is at work.
    pub(super) fn renewed(&mut self, lane: Lane, now_ms: i64) {
        if let Some(holder) = self.holder_mut(lane) {
            holder.until_ms = holder.until_ms.max(now_ms.saturating_add(SILENCE_MS));
        }
    }

    /// The message at `offset` waits, and later ones must not overtake it. Returns whether its lane
    /// is bound.
    pub(super) fn waits(&mut self, lane: Lane, offset: u64) -> bool {
        let Some(binding) = self.bound.get_mut(&lane) else { return false };
        binding.next = binding.next.min(offset);
        self.holder_mut(lane).map(|holder| holder.waiting.insert(lane)).is_some()
    }

    /// Its holder has all messages of a lane.
    pub(super) fn has_all(&mut self, lane: Lane) {
        if let Some(holder) = self.holder_mut(lane) {
            holder.waiting.remove(&lane);
        }
    }

    /// The lanes of a connection in which messages may wait, from `first` on and in its queue.
    pub(super) fn waiting(&self, connection: ConnectionId, first: Lane) -> Option<Lane> {
        let last = Lane { hash: u64::MAX, ..first };
        self.holders.get(&connection)?.waiting.range(first..=last).next().copied()
    }

    fn holder_mut(&mut self, lane: Lane) -> Option<&mut Holder> {
        self.holders.get_mut(&self.bound.get(&lane)?.holder)
    }
}
