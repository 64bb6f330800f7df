//! Checks for delayed messages:
//!
//! - promise never-early: none is seen before the wall clock has reached its time;
//! - an acknowledged message is eventually delivered once, unless it was recalled;
//! - a recalled message is not delivered;
//! - promise fifo: messages of one connection, queue and delivery time keep their order. That
//!   includes the messages of a message group.
//!
//! Corruption may destroy the record of a delivery, so that a message is delivered again, or never.

use super::messages::{MessageHistory, MessageJournal, MessageState};
use crate::disk::CrashKind;
use crate::protocol::{RecallTarget, ReceivedRecord};
use crate::{CheckResult, violation};
use std::collections::BTreeMap;
use std::ops::Range;

/// Maximum messages searched for one that can be recalled.
const RECALL_SEARCH_MAX: usize = 64;

impl MessageHistory {
    fn is_pending_timer(&self) -> bool {
        self.sent.deliver_ms != 0
            && self.state == MessageState::Acknowledged
            && self.offset.is_none()
    }
}

impl MessageJournal {
    /// The latest delivery time of any message.
    pub fn last_due_ms(&self) -> i64 {
        self.messages.iter().map(|message| message.sent.deliver_ms).max().unwrap_or(0)
    }

    /// Records the highest time that the broker's wall clock has reached.
    pub fn observe_wall_clock(&mut self, wall_ms: i64) {
        self.max_wall_ms = self.max_wall_ms.max(wall_ms);
    }

    /// Whether a shard may deliver delayed messages by itself.
    pub fn has_delayed(&self, shard: u16) -> bool {
        self.messages.iter().any(|m| m.sent.deliver_ms != 0 && m.sent.shard == shard)
    }

    /// Upper bound on a shard's pending delayed messages, excluding those due before `overdue_ms`.
    pub fn max_pending_timers(&self, shard: u16, overdue_ms: i64) -> u64 {
        let may_wait =
            |m: &&MessageHistory| m.sent.shard == shard && m.sent.deliver_ms >= overdue_ms;
        self.messages.iter().filter(may_wait).count() as u64
    }

    /// Finds an acknowledged, pending delayed message at or shortly after index `near`.
    pub fn find_recallable(&self, near: u64) -> Option<RecallTarget> {
        let first = near as usize % self.messages.len().max(1);
        let mut some = self.messages.iter().zip(0..).skip(first).take(RECALL_SEARCH_MAX);
        let (message, index) = some
            .find(|(message, _)| message.is_pending_timer() && message.timer_position.is_some())?;
        Some(RecallTarget {
            index,
            shard: message.sent.shard,
            queue: message.sent.queue,
            message_id: self.id(index),
            due_ms: message.sent.deliver_ms,
            position: message.timer_position?,
        })
    }

    /// Records a commit without an offset, which is valid only for a delayed half message.
    pub(super) fn record_delayed_commit(&mut self, index: u32) -> CheckResult {
        if self.mark_committed(index).sent.deliver_ms == 0 {
            return violation(format!("message {index} is committed, and not said where"));
        }
        Ok(())
    }

    /// Records that a recall request has reached the shard.
    pub fn record_recall_request(&mut self, index: u32) {
        self.messages[index as usize].recall_requests += 1;
    }

    /// Records a successful recall, and checks that the message was not delivered.
    pub fn check_recalled(&mut self, index: u32) -> CheckResult {
        let message = &mut self.messages[index as usize];
        message.recalled = true;
        if message.offset.is_some() && !message.may_be_lost {
            return violation(format!("message {index} was delivered and taken back: {message:?}"));
        }
        Ok(())
    }

    /// Checks that `NotFound` is a valid response to a recall.
    pub(super) fn check_recall_not_found(
        &self,
        index: u32,
        serves: impl Fn(u32) -> bool,
    ) -> CheckResult {
        let message = &self.messages[index as usize];
        let is_pending = message.is_pending_timer() && self.max_wall_ms < message.sent.deliver_ms;
        if is_pending
            && message.recall_requests == 1
            && !message.may_be_lost
            && serves(message.sent.queue.0)
        {
            return violation(format!("a recall does not find message {index}: {message:?}"));
        }
        Ok(())
    }

    /// Checks that a delivered message has its delivery time, is not early, and was not recalled.
    pub(super) fn check_delivery_time(&self, index: u32, record: &ReceivedRecord) -> CheckResult {
        let message = &self.messages[index as usize];
        let due_ms = message.sent.deliver_ms;
        if record.deliver_ms != due_ms {
            return violation(format!("message {index} has another time: {record:?}, {message:?}"));
        }
        // promise: never-early
        if due_ms != 0 && (self.max_wall_ms < due_ms || record.store_ms < due_ms) {
            let wall_ms = self.max_wall_ms;
            return violation(format!(
                "message {index} came early, the clock never was above {wall_ms}: {record:?}, {message:?}"
            ));
        }
        if message.recalled && !message.may_be_lost {
            return violation(format!("message {index} was taken back, and came: {message:?}"));
        }
        Ok(())
    }

    /// Checks the order of a shard's messages that share a delivery time.
    pub(super) fn check_order_within_delivery_time(&self, shard: u16) -> CheckResult {
        let mut last = BTreeMap::new();
        for (message, index) in self.messages.iter().zip(0_u32..) {
            let sent = &message.sent;
            let is_ordered = sent.shard == shard
                && sent.deliver_ms != 0
                && !(sent.is_half || message.may_be_resent || message.may_be_lost);
            let Some(offset) = message.offset.filter(|_| is_ordered) else { continue };
            let before =
                last.insert((sent.connection, sent.queue, sent.deliver_ms), (index, offset));
            if let Some((other, at)) = before.filter(|(_, at)| *at > offset) {
                return violation(format!(
                    "delayed message {index} at {offset} overtook message {other} at {at}: {message:?}"
                ));
            }
        }
        Ok(())
    }

    /// After a crash, marks undelivered delayed messages that need not survive it as in doubt.
    pub(super) fn doubt_delayed_after_crash(&mut self, kind: CrashKind) {
        for message in self.messages.iter_mut().filter(|m| m.sent.deliver_ms != 0) {
            message.may_be_lost |= message.offset.is_none() && !message.must_survive(kind);
        }
    }

    /// Marks the delayed messages as in doubt that can have a record in a corrupted write unit: those
    /// that were scheduled in it or before it.
    pub(super) fn doubt_delayed_after_corruption(&mut self, shard: u16, unit: &Range<u64>) {
        let delayed = |message: &&mut MessageHistory| {
            message.sent.deliver_ms != 0
                && message.sent.shard == shard
                && message.timer_position.is_none_or(|at| at < unit.end)
        };
        self.messages.iter_mut().filter(delayed).for_each(|message| message.may_be_lost = true);
    }

    /// Checks that every acknowledged delayed message of a topic that `serves` was seen.
    pub(super) fn check_all_delayed_delivered(&self, serves: impl Fn(u32) -> bool) -> CheckResult {
        let lost = self.messages.iter().zip(0_u32..).find(|(message, _)| {
            message.is_pending_timer()
                && !message.may_be_lost
                && message.recall_requests == 0
                && serves(message.sent.queue.0)
        });
        match lost {
            None => Ok(()),
            Some((message, index)) => violation(format!("message {index} never came: {message:?}")),
        }
    }
}
