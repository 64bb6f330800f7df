//! The order of messages of one message group that are popped.
//!
//! Checks promise fifo: a message is delivered only when all earlier messages of its message group
//! in the queue are done: acknowledged, or dead-lettered after their last attempt. If a crash loses
//! an ack, the message may be redelivered, and its successors again follow it.
//!
//! An ack without a response may or may not have taken effect; the delivery of a successor shows
//! that it did.

use super::EventTime;
use super::pops::{AcceptedAck, GroupMessageKey, PopOracle};
use crate::protocol::{PoppedEntry, SimReceipt};
use crate::{CheckResult, violation};

/// The shortest invisible time that pop consumers request, µs.
const INVISIBLE_US_MIN: u64 = 10_000_000;

impl PopOracle {
    /// Records a pop request. Until its response is seen, it may have taken any message.
    pub fn record_pop_request(&mut self) {
        self.pops_without_response += 1;
    }

    /// Records that a pop got its response.
    pub fn record_pop_response(&mut self) {
        self.pops_without_response -= 1;
    }

    /// Records an ack request. From now on its message may be done.
    pub fn record_ack_request(&mut self, group: u32, receipt: &SimReceipt) {
        let key = (group, receipt.queue, receipt.offset);
        let is_old = self.in_flight.get(&key).is_some_and(|held| held.nonce > receipt.nonce);
        if !is_old {
            let nonce = self.maybe_acked.entry(key).or_default();
            *nonce = receipt.nonce.max(*nonce);
        }
    }

    /// Checks that the predecessors `before` of a popped message in its message group are done.
    /// promise: fifo
    pub fn check_predecessors_done(
        &mut self,
        group: u32,
        one: &PoppedEntry,
        before: &[u64],
        now: EventTime,
    ) -> CheckResult {
        self.ordered_queues.insert((group, one.queue));
        if self.is_reset(group, one.queue) {
            return Ok(());
        }
        for offset in before {
            let key = (group, one.queue, *offset);
            if self.maybe_acked.remove(&key).is_some() {
                self.accepted_acks
                    .insert(key, AcceptedAck { event: now.event_number, at_us: Some(now.at_us) });
            } else if !self.accepted_acks.contains_key(&key)
                && !self.may_be_dead_lettered(&key, now.at_us)
            {
                return violation(format!(
                    "{one:?} is handed out to group {group}, and {offset} before it in its message group is \
                     not done: {:?}",
                    self.in_flight.get(&key)
                ));
            }
        }
        Ok(())
    }

    /// Whether a message may have used up its attempts. Pops whose responses were lost count too:
    /// each held it for its invisible time, or until the next restart.
    fn may_be_dead_lettered(&self, key: &GroupMessageKey, now_us: u64) -> bool {
        let held = self.in_flight.get(key);
        let until_us = held.map_or(0, |held| held.until_us);
        if until_us > now_us {
            return false;
        }
        let lasted = 1 + self.crashes + (now_us - until_us) / INVISIBLE_US_MIN;
        let known = self.attempts.get(key).copied().unwrap_or(0);
        u64::from(known) + lasted.min(self.pops_without_response)
            >= u64::from(self.attempt_limit(key))
    }
}
