//! Tracks pop deliveries and the acknowledgements that were accepted.
//!
//! Checks:
//! - an acknowledged message is not delivered again, even after a crash (a power loss may drop
//!   recent acks, like ASYNC messages);
//! - no other consumer gets a message during its invisible time, and only the later of two receipts
//!   is valid;
//! - no message is done that was never delivered (promise: at-least-once).

use super::EventTime;
use crate::disk::CrashKind;
use crate::protocol::{PoppedEntry, QueueKey, SimReceipt};
use crate::{CheckResult, violation};
use ringmq_schema::error::Status;
use std::collections::{BTreeMap, BTreeSet};

/// Group, queue and offset.
pub(super) type GroupMessageKey = (u32, QueueKey, u64);

#[derive(Debug, Clone, Copy)]
pub(super) struct PopDelivery {
    pub(super) nonce: u64,
    attempt: u16,
    /// The event in which the receipt was issued.
    issued_event: u64,
    /// End of the invisible time.
    pub(super) until_us: u64,
    /// The message may have been released without counting this attempt.
    may_be_released_uncounted: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct AcceptedAck {
    pub(super) event: u64,
    /// Time of the ack. `None`: durable; `u64::MAX`: durable only once the log has recovered.
    pub(super) at_us: Option<u64>,
}

/// Checks pop consumption: invisible times, receipts, attempts and acknowledgements.
#[derive(Debug, Default)]
pub struct PopOracle {
    pub(super) in_flight: BTreeMap<GroupMessageKey, PopDelivery>,
    pub(super) accepted_acks: BTreeMap<GroupMessageKey, AcceptedAck>,
    /// Receipt nonces of acks that may or may not have taken effect.
    pub(super) maybe_acked: BTreeMap<GroupMessageKey, u64>,
    /// The highest attempt seen for each message. After `max_attempts` it is dead-lettered.
    pub(super) attempts: BTreeMap<GroupMessageKey, u16>,
    pub(super) max_attempts: u16,
    /// The queues that a group pops in order.
    pub(super) ordered_queues: BTreeSet<(u32, QueueKey)>,
    /// Pops that reached a shard and whose response was not seen.
    pub(super) pops_without_response: u64,
    pub(super) crashes: u64,
    ever_delivered: BTreeSet<GroupMessageKey>,
    /// Queues whose offset an admin has reset: any message may be redelivered or skipped.
    reset_queues: BTreeSet<(u32, QueueKey)>,
    /// The wall clock has jumped in this incarnation.
    clock_jumped: bool,
    /// Maximum time until a message with no attempts left is dead-lettered, µs.
    dead_letter_timeout_us: Option<u64>,
    /// When this incarnation began.
    incarnation_start_us: u64,
}

impl PopOracle {
    /// Creates an oracle for groups that deliver a message at most `max_attempts` times.
    pub fn new(max_attempts: u16) -> PopOracle {
        PopOracle { max_attempts, ..PopOracle::default() }
    }

    /// The default does not limit ordered delivery.
    pub(super) fn attempt_limit(&self, (group, queue, _): &GroupMessageKey) -> u16 {
        let is_default = self.max_attempts == ringmq_schema::limits::ATTEMPTS_MAX_DEFAULT;
        if is_default && self.ordered_queues.contains(&(*group, *queue)) {
            u16::MAX
        } else {
            self.max_attempts
        }
    }

    /// Checks and records a popped message. `delivered` is the time and event at which the request
    /// arrived.
    pub fn check_popped(
        &mut self,
        group: u32,
        one: &PoppedEntry,
        invisible_ms: u32,
        delivered: EventTime,
        now: EventTime,
    ) -> CheckResult {
        let key = (group, one.queue, one.offset);
        if self.reset_queues.contains(&(group, one.queue)) {
            return Ok(());
        }
        if self.accepted_acks.get(&key).is_some_and(|done| done.event < delivered.event_number) {
            return violation(format!("{key:?} is handed out after it was acknowledged: {one:?}"));
        }
        if let Some(held) = self.in_flight.get(&key) {
            let min_attempt = held.attempt + u16::from(!held.may_be_released_uncounted);
            if one.nonce <= held.nonce || one.attempt < min_attempt {
                return violation(format!("{key:?}: {one:?} comes after {held:?}"));
            }
            if held.until_us > now.at_us {
                return violation(format!("{key:?} is in two hands at {now:?}: {one:?}, {held:?}"));
            }
        }
        self.ever_delivered.insert(key);
        // The redelivery shows that the earlier ack had no effect, or was lost.
        if self.maybe_acked.get(&key).is_some_and(|nonce| *nonce < one.nonce) {
            self.maybe_acked.remove(&key);
        }
        let limit = self.attempt_limit(&key);
        let tries = self.attempts.entry(key).or_default();
        *tries = one.attempt.max(*tries);
        if *tries > limit {
            return violation(format!("{key:?} is handed out too often: {one:?}"));
        }
        let nonce = one.nonce;
        let attempt = one.attempt;
        // Times are kept in whole milliseconds.
        let until_us = (delivered.at_us + u64::from(invisible_ms) * 1000).saturating_sub(2_000);
        self.in_flight.insert(
            key,
            PopDelivery {
                nonce,
                attempt,
                issued_event: now.event_number,
                until_us,
                may_be_released_uncounted: false,
            },
        );
        Ok(())
    }

    /// Records a request to change a message's invisible time.
    pub fn record_change_invisible(
        &mut self,
        group: u32,
        receipt: &SimReceipt,
        ms: u32,
        uncounted: bool,
        now_us: u64,
    ) {
        if let Some(held) = self.in_flight.get_mut(&(group, receipt.queue, receipt.offset)) {
            let until_us = (now_us + u64::from(ms) * 1000).saturating_sub(2_000);
            held.until_us = held.until_us.min(until_us);
            held.may_be_released_uncounted |= uncounted && held.nonce <= receipt.nonce;
        }
    }

    /// Checks that an accepted receipt was neither stale nor used when it arrived in event
    /// `delivered`.
    fn check_receipt(&self, group: u32, receipt: &SimReceipt, delivered: u64) -> CheckResult {
        let key = (group, receipt.queue, receipt.offset);
        if self.reset_queues.contains(&(group, receipt.queue)) {
            return Ok(());
        }
        if let Some(held) = self.in_flight.get(&key)
            && held.nonce > receipt.nonce
            && held.issued_event < delivered
        {
            return violation(format!("an old receipt counts: {receipt:?} after {held:?}"));
        }
        if self.accepted_acks.get(&key).is_some_and(|done| done.event < delivered) {
            return violation(format!("a receipt counts twice: {receipt:?}"));
        }
        Ok(())
    }

    /// Checks an ack response. Returns the number of accepted receipts.
    pub fn check_acks(
        &mut self,
        group: u32,
        receipts: &[SimReceipt],
        statuses: &[Status],
        delivered: u64,
        now: EventTime,
    ) -> CheckResult<u64> {
        if receipts.len() != statuses.len() {
            return violation(format!("{} receipts, {} results", receipts.len(), statuses.len()));
        }
        let mut count = 0;
        for (receipt, _) in receipts.iter().zip(statuses).filter(|(_, s)| **s == Status::Ok) {
            self.check_receipt(group, receipt, delivered)?;
            let done = AcceptedAck { event: now.event_number, at_us: Some(now.at_us) };
            let key = (group, receipt.queue, receipt.offset);
            self.maybe_acked.remove(&key);
            self.accepted_acks.insert(key, done);
            count += 1;
        }
        Ok(count)
    }

    /// Checks the response to a change of invisible time, and records the new nonces.
    pub fn check_change_invisible_response(
        &mut self,
        group: u32,
        receipts: &[SimReceipt],
        results: &[(u64, Status)],
        ms: u32,
        delivered: EventTime,
        moment: u64,
    ) -> CheckResult {
        for (receipt, (nonce, _)) in
            receipts.iter().zip(results).filter(|(_, (_, status))| *status == Status::Ok)
        {
            self.check_receipt(group, receipt, delivered.event_number)?;
            if let Some(held) = self.in_flight.get_mut(&(group, receipt.queue, receipt.offset))
                && held.nonce < *nonce
            {
                let until_us = (delivered.at_us + u64::from(ms) * 1000).saturating_sub(2_000);
                *held = PopDelivery { nonce: *nonce, issued_event: moment, until_us, ..*held };
            }
        }
        Ok(())
    }

    /// Whether an admin has reset the group's offset in this queue.
    pub(super) fn is_reset(&self, group: u32, queue: QueueKey) -> bool {
        self.reset_queues.contains(&(group, queue))
    }

    /// Records an offset reset, which ends the checks for this group and queue.
    pub fn record_reset(&mut self, group: u32, queue: QueueKey) {
        self.reset_queues.insert((group, queue));
    }

    /// Offsets below `end` that were never delivered to the group.
    pub fn undelivered_offsets(&self, group: u32, queue: QueueKey, end: u64) -> Vec<u64> {
        if self.reset_queues.contains(&(group, queue)) {
            return Vec::new();
        }
        (0..end).filter(|offset| !self.ever_delivered.contains(&(group, queue, *offset))).collect()
    }

    /// Checks a queue's first unfinished message: with no attempts left, it must be dead-lettered
    /// soon after its invisible time, even if nobody pops.
    pub fn check_dead_lettering(&self, key: GroupMessageKey, now_us: u64) -> CheckResult {
        let (Some(timeout_us), Some(held)) =
            (self.dead_letter_timeout_us, self.in_flight.get(&key))
        else {
            return Ok(());
        };
        let is_used_up = !held.may_be_released_uncounted
            && self.attempts.get(&key).is_some_and(|tries| *tries >= self.attempt_limit(&key));
        let is_known = !self.clock_jumped && !self.is_reset(key.0, key.1);
        if is_used_up
            && is_known
            && held.until_us.max(self.incarnation_start_us) + timeout_us < now_us
        {
            return violation(format!(
                "{key:?} has used up its attempts and its time, and is not done: {held:?}"
            ));
        }
        Ok(())
    }

    /// Starts an incarnation. If it has no faults, messages must be dead-lettered within
    /// `timeout_us`.
    pub fn begin_incarnation(&mut self, timeout_us: Option<u64>, now_us: u64) {
        (self.dead_letter_timeout_us, self.incarnation_start_us) = (timeout_us, now_us);
    }

    /// Records a wall clock jump.
    pub fn record_clock_jump(&mut self) {
        self.clock_jumped = true;
    }

    /// Records a clock jump between incarnations: popped messages may become visible at once.
    pub fn record_offline_clock_jump(&mut self) {
        self.in_flight.values_mut().for_each(|held| held.until_us = 0);
    }

    /// Records a crash. Records of pops are flushed like ASYNC messages: a power loss may drop
    /// those younger than `interval_us`.
    pub fn record_crash(&mut self, kind: CrashKind, now_us: u64, interval_us: Option<u64>) {
        let jumped = std::mem::take(&mut self.clock_jumped);
        self.crashes += 1;
        let safe =
            |at: u64| interval_us.is_some_and(|interval| at.saturating_add(interval) < now_us);
        match kind {
            CrashKind::PowerLoss => {
                for (key, _) in
                    self.accepted_acks.extract_if(.., |_, done| !done.at_us.is_none_or(safe))
                {
                    self.maybe_acked
                        .insert(key, self.in_flight.get(&key).map_or(0, |held| held.nonce));
                }
                self.in_flight.clear();
            }
            // The next incarnation may start with another wall time.
            CrashKind::Kill if jumped => {
                self.in_flight.values_mut().for_each(|held| held.until_us = 0)
            }
            CrashKind::Kill => {}
        }
        // While the broker is down nothing is flushed.
        for done in self.accepted_acks.values_mut() {
            done.at_us = done.at_us.filter(|at| !safe(*at)).map(|_| u64::MAX);
        }
    }

    /// Records that every shard has recovered, which makes the recovered acks durable.
    pub fn record_recovery(&mut self) {
        self.accepted_acks.values_mut().for_each(|done| done.at_us = None);
    }
}
