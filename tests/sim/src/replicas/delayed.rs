//! Delayed messages, in runs with bit rot. Which of them are pending is derived from the log, so a
//! repair that restores only bytes loses them.
//!
//! - A message that a master acknowledged is delivered, unless it is lost with an unreplicated
//!   tail;
//! - none is delivered twice;
//! - within a queue they are delivered in the order of their due times.

use super::ReplicaSimulation;
use crate::protocol::QueueKey;
use crate::{CheckResult, violation};
use std::collections::{BTreeMap, BTreeSet};

/// Longest delay, ms.
const DELAY_MS_MAX: u64 = 3_000;

/// Queue, offset and position of a message.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeliveryLocation {
    pub(super) queue: QueueKey,
    pub(super) offset: u64,
    pub(super) position: u64,
}

/// Due times, acknowledgements and deliveries of delayed messages, all by message number.
#[derive(Debug, Default)]
pub(super) struct DelayedMessageOracle {
    due_ms: BTreeMap<u32, i64>,
    /// Log positions of acknowledged messages.
    acked_positions: BTreeMap<u32, u64>,
    /// The messages that all in-sync replicas had when they were acknowledged.
    on_all_in_sync: BTreeSet<u32>,
    /// Where a consumer received each message.
    deliveries: BTreeMap<u32, DeliveryLocation>,
}

impl DelayedMessageOracle {
    pub(super) fn delivered_count(&self) -> u64 {
        self.deliveries.len() as u64
    }

    pub(super) fn contains(&self, number: u32) -> bool {
        self.due_ms.contains_key(&number)
    }

    pub(super) fn record_ack(&mut self, number: u32, position: u64, is_on_all_in_sync: bool) {
        self.acked_positions.insert(number, position);
        self.on_all_in_sync.extend(is_on_all_in_sync.then_some(number));
    }

    /// Each acknowledged message: its number, its position, whether all in-sync replicas had it, and
    /// whether a consumer has got it.
    pub(super) fn acknowledged(&self) -> impl Iterator<Item = (u32, u64, bool, bool)> {
        self.acked_positions.iter().map(|(number, at)| {
            (
                *number,
                *at,
                self.on_all_in_sync.contains(number),
                self.deliveries.contains_key(number),
            )
        })
    }

    /// Forgets a message that was lost with an unreplicated tail.
    pub(super) fn forget(&mut self, number: u32) {
        self.acked_positions.remove(&number);
    }

    /// Checks a message that a consumer receives at this location for the first time.
    pub(super) fn check_delivery(
        &mut self,
        number: u32,
        delivery: DeliveryLocation,
    ) -> CheckResult {
        let DeliveryLocation { queue, offset, .. } = delivery;
        let Some(due_ms) = self.due_ms.get(&number) else { return Ok(()) };
        if let Some(before) = self.deliveries.insert(number, delivery) {
            return violation(format!(
                "delayed message {number} comes at offset {offset} of {queue:?}, and came at {before:?}"
            ));
        }
        // A message that is already due on arrival joins its queue at once, at the position where
        // it was stored.
        let Some(position) = self.acked_positions.get(&number) else { return Ok(()) };
        let overtakes = |(other, location): &(&u32, &DeliveryLocation)| {
            let is_later = self
                .acked_positions
                .get(other)
                .is_some_and(|at| at > position && *at != location.position);
            location.queue == queue
                && location.offset < offset
                && is_later
                && self.due_ms[other] > *due_ms
        };
        match self.deliveries.iter().find(overtakes) {
            None => Ok(()),
            Some((other, _)) => violation(format!(
                "delayed message {other} was stored later than {number}, is due later, and comes first"
            )),
        }
    }
}

impl ReplicaSimulation {
    /// Chooses and records the next message's delivery time; 0: it is not delayed.
    pub(super) fn pick_delivery_time(&mut self, queue: QueueKey) -> i64 {
        if !self.bit_rot.is_enabled() || self.has_retention_limit(queue) || !self.random.once_in(3)
        {
            return 0;
        }
        let now_ms = self.brokers[self.master].now(self.now_us).wall_ms;
        let due_ms = now_ms + self.random.between(1, DELAY_MS_MAX) as i64;
        self.delayed.due_ms.insert(self.oracle.sent_count() as u32, due_ms);
        due_ms
    }

    /// Describes a delayed message that was acknowledged, and that no consumer got.
    pub(super) fn first_undelivered_delayed(&self) -> Option<String> {
        let DelayedMessageOracle { acked_positions: stored, deliveries: seen, .. } = &self.delayed;
        let (number, at) = stored.iter().find(|(number, _)| !seen.contains_key(number))?;
        Some(format!("delayed message {number} at {at} is not delivered"))
    }
}
