//! Limits how many fetches of one connection read from disk at a time.
//!
//! Invariants:
//! - at most [`ShardConfig::connection_reads`](crate::ShardConfig::connection_reads) fetches of a
//!   connection read at a time. So a connection with one fetch is served soon, however many another
//!   one has (promise: isolation);
//! - a fetch is queued only while others of its connection hold the read slots, and a released slot
//!   goes to the next one (promise: live).

use crate::hash_map::IntMap;
use crate::interface::ConnectionId;
use std::collections::VecDeque;

/// Whether a fetch holds or awaits one of its connection's disk read slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum DiskReadSlotState {
    /// The fetch has not needed the disk.
    #[default]
    None,
    Queued,
    Held,
    /// The fetch waits for a turn to call functions, and has released its slot meanwhile.
    AwaitsFunctions,
}

/// The disk read slots of each connection that reads.
#[derive(Debug, Default)]
pub(crate) struct DiskReadSlots {
    connections: IntMap<ConnectionId, ConnectionReadSlots>,
    /// Queued fetches that were granted a slot, and are yet to be served.
    pub(super) granted_fetches: VecDeque<u64>,
}

#[derive(Debug, Default)]
struct ConnectionReadSlots {
    /// Number of slots that fetches hold.
    in_use: usize,
    queued: VecDeque<u64>,
}

impl DiskReadSlots {
    /// Gives a fetch a read slot, or queues it. Returns whether it may read.
    pub(super) fn acquire_or_queue(
        &mut self,
        fetch_id: u64,
        connection: ConnectionId,
        state: &mut DiskReadSlotState,
        max: usize,
    ) -> bool {
        let may_read = self.try_acquire(connection, state, max);
        if !may_read {
            self.connections.entry(connection).or_default().queued.push_back(fetch_id);
            *state = DiskReadSlotState::Queued;
        }
        may_read
    }

    /// Gives a fetch a read slot if one is free. Returns whether it may read.
    pub(super) fn try_acquire(
        &mut self,
        connection: ConnectionId,
        state: &mut DiskReadSlotState,
        max: usize,
    ) -> bool {
        if *state != DiskReadSlotState::Held {
            let slots = self.connections.entry(connection).or_default();
            if slots.in_use >= max {
                return false;
            }
            slots.in_use += 1;
            *state = DiskReadSlotState::Held;
        }
        true
    }

    /// Releases the slot of a fetch, if it holds one, and grants it to the next.
    pub(super) fn release(&mut self, connection: ConnectionId, state: &mut DiskReadSlotState) {
        if std::mem::take(state) != DiskReadSlotState::Held {
            return;
        }
        let Some(slots) = self.connections.get_mut(&connection) else { return };
        if let Some(next) = slots.queued.pop_front() {
            self.granted_fetches.push_back(next);
            return;
        }
        slots.in_use -= 1;
        if slots.in_use == 0 {
            self.connections.remove(&connection);
        }
    }

    /// Whether a fetch of the connection holds a slot, whose release wakes the next one.
    pub(crate) fn any_in_use(&self, connection: ConnectionId) -> bool {
        self.connections.get(&connection).is_some_and(|slots| slots.in_use > 0)
    }

    /// Removes the slots of a connection that was closed. Its fetches are gone.
    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.connections.remove(&connection);
    }
}
