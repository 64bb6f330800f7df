//! Which connection gets the messages of a lane: the messages of a queue with the same ordering key
//! (`Pop.binds_by`).
//!
//! Invariants:
//! - a binding only chooses among consumers. That no two have messages of a lane at the same time
//!   follows from the in-flight state, so a binding may be lost at any moment, and none is logged;
//! - messages of a bound lane that are in flight and come before `next` are with its holder.

use crate::interface::ConnectionId;
use crate::peer::QueueId;
use std::collections::{BTreeMap, BTreeSet};

/// Others may take the lanes of a holder that has neither popped nor renewed a message for this long.
const HOLDER_TIMEOUT_MS: i64 = 30_000;

/// The messages of a queue with one ordering key, which one consumer of a group at a time receives
/// in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OrderingLane {
    pub(super) group: u32,
    pub(super) queue: QueueId,
    pub(super) ordering_key_hash: u64,
}

#[derive(Debug, Clone, Copy)]
struct OrderingLaneBinding {
    holder: ConnectionId,
    /// The holder continues at this offset.
    next_offset: u64,
    /// The binding's key in `OrderingLaneBindings::lru`.
    lru_key: u64,
}

/// A connection to which ordering lanes are bound.
#[derive(Debug, Default)]
struct OrderingLaneHolder {
    /// The connection keeps its lanes until this time, by `PopTable::now_ms`.
    lease_until_ms: i64,
    bound_lanes: BTreeSet<OrderingLane>,
    /// Lanes in which messages may wait behind those that the holder has in flight.
    lanes_with_backlog: BTreeSet<OrderingLane>,
}

/// Sticky assignments of ordering lanes to connections.
#[derive(Debug, Default)]
pub(super) struct OrderingLaneBindings {
    by_lane: BTreeMap<OrderingLane, OrderingLaneBinding>,
    /// Bound lanes, the least recently used first.
    lru: BTreeMap<u64, OrderingLane>,
    holders: BTreeMap<ConnectionId, OrderingLaneHolder>,
}

impl OrderingLaneBindings {
    /// Whether a connection may receive the first message of a lane.
    pub(super) fn is_open_to(
        &self,
        lane: OrderingLane,
        connection: ConnectionId,
        now_ms: i64,
    ) -> bool {
        let other = self.by_lane.get(&lane).filter(|binding| binding.holder != connection);
        let other = other.and_then(|binding| self.holders.get(&binding.holder));
        other.is_none_or(|holder| holder.lease_until_ms <= now_ms)
    }

    /// Where a connection continues in a lane, if the lane is bound to it.
    pub(super) fn next_offset(&self, lane: OrderingLane, connection: ConnectionId) -> Option<u64> {
        let own = self.by_lane.get(&lane).filter(|binding| binding.holder == connection);
        own.map(|binding| binding.next_offset)
    }

    /// Binds a lane to the connection that received the message at `offset`. At most `max_bindings`
    /// lanes stay bound.
    pub(super) fn bind(
        &mut self,
        lane: OrderingLane,
        holder: ConnectionId,
        offset: u64,
        now_ms: i64,
        max_bindings: usize,
    ) {
        let used = self.lru.last_key_value().map_or(0, |(used, _)| used + 1);
        self.unbind(lane);
        self.by_lane
            .insert(lane, OrderingLaneBinding { holder, next_offset: offset + 1, lru_key: used });
        self.lru.insert(used, lane);
        self.holders.entry(holder).or_default().bound_lanes.insert(lane);
        self.keep_alive(holder, now_ms);
        if self.by_lane.len() > max_bindings
            && let Some((_, oldest)) = self.lru.first_key_value()
        {
            self.unbind(*oldest);
        }
    }

    /// Returns whether the lane was bound.
    pub(super) fn unbind(&mut self, lane: OrderingLane) -> bool {
        let Some(binding) = self.by_lane.remove(&lane) else { return false };
        self.lru.remove(&binding.lru_key);
        if let Some(holder) = self.holders.get_mut(&binding.holder) {
            holder.bound_lanes.remove(&lane);
            holder.lanes_with_backlog.remove(&lane);
        }
        true
    }

    /// Ends the bindings of a connection. Returns whether it had any.
    pub(super) fn close_connection(&mut self, connection: ConnectionId) -> bool {
        let Some(holder) = self.holders.remove(&connection) else { return false };
        holder.bound_lanes.iter().for_each(|lane| _ = self.unbind(*lane));
        !holder.bound_lanes.is_empty()
    }

    /// Records that a connection is active at this time, which extends its bindings.
    pub(super) fn keep_alive(&mut self, connection: ConnectionId, at_ms: i64) {
        if let Some(holder) = self.holders.get_mut(&connection) {
            holder.lease_until_ms = at_ms.saturating_add(HOLDER_TIMEOUT_MS);
        }
    }

    /// Extends the bindings of a lane's holder, which has renewed the invisible time of a message.
    pub(super) fn renew_holder(&mut self, lane: OrderingLane, now_ms: i64) {
        if let Some(holder) = self.holder_mut(lane) {
            holder.lease_until_ms =
                holder.lease_until_ms.max(now_ms.saturating_add(HOLDER_TIMEOUT_MS));
        }
    }

    /// The message at `offset` waits, and later ones must not overtake it. Returns whether its lane
    /// is bound.
    pub(super) fn mark_backlog_if_bound(&mut self, lane: OrderingLane, offset: u64) -> bool {
        let Some(binding) = self.by_lane.get_mut(&lane) else { return false };
        binding.next_offset = binding.next_offset.min(offset);
        self.holder_mut(lane).map(|holder| holder.lanes_with_backlog.insert(lane)).is_some()
    }

    /// Records that the holder has received all messages of a lane.
    pub(super) fn clear_backlog(&mut self, lane: OrderingLane) {
        if let Some(holder) = self.holder_mut(lane) {
            holder.lanes_with_backlog.remove(&lane);
        }
    }

    /// The next lane of a connection in which messages may wait, from `first` on and in its queue.
    pub(super) fn next_lane_with_backlog(
        &self,
        connection: ConnectionId,
        first: OrderingLane,
    ) -> Option<OrderingLane> {
        let last = OrderingLane { ordering_key_hash: u64::MAX, ..first };
        self.holders.get(&connection)?.lanes_with_backlog.range(first..=last).next().copied()
    }

    fn holder_mut(&mut self, lane: OrderingLane) -> Option<&mut OrderingLaneHolder> {
        self.holders.get_mut(&self.by_lane.get(&lane)?.holder)
    }
}
