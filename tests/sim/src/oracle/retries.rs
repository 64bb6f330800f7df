//! Tracks messages that group members sent back for retry, or have not finished.
//!
//! Checks:
//! - promise at-least-once: what was acknowledged as sent back is delivered from the retry topic,
//!   and an accepted commit never passes a message that its member has neither consumed nor sent
//!   back;
//! - promise never-early: a retry is not delivered before its time;
//! - promise ack-is-durable: both hold across any broker failure.

use crate::disk::SimDisk;
use crate::protocol::{QueueKey, ReceivedRecord};
use crate::{CheckResult, violation};
use ringmq_schema::error::Status;
use std::collections::{BTreeMap, BTreeSet};

/// First half of the id of every message that is sent back.
const RETRY_ID_PREFIX: [u8; 8] = *b"returned";

/// Longest retry backoff that members request, ms.
const DELAY_MS_MAX: i64 = 2_000;

/// A group's ownership of a queue: group, queue, generation.
pub type OwnershipKey = (u32, QueueKey, u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryState {
    Unacknowledged,
    /// To be delivered at that time, ms.
    DueAtMs(i64),
    DeadLettered,
    Rejected,
}

#[derive(Debug)]
struct SentBackMessage {
    shard: u16,
    attempts: u16,
    state: RetryState,
    redelivered_at_offset: Option<(QueueKey, u64)>,
}

/// Checks that sent-back messages are redelivered, and that commits do not pass unfinished
/// messages.
#[derive(Debug, Default)]
pub struct RetryOracle {
    sent_back: Vec<SentBackMessage>,
    /// Offsets that a member received and failed to process.
    unfinished: BTreeMap<OwnershipKey, BTreeSet<u64>>,
    /// Shards on which corruption may have destroyed pending retries.
    corrupt_shards: BTreeSet<u16>,
}

impl RetryOracle {
    /// Records a message about to be sent back; returns its id.
    pub fn record_send_back(&mut self, shard: u16, attempts: u16) -> [u8; 16] {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&RETRY_ID_PREFIX);
        id[8..].copy_from_slice(&(self.sent_back.len() as u64).to_le_bytes());
        self.sent_back.push(SentBackMessage {
            shard,
            attempts,
            state: RetryState::Unacknowledged,
            redelivered_at_offset: None,
        });
        id
    }

    fn find_mut(&mut self, id: &[u8; 16]) -> Option<&mut SentBackMessage> {
        let number = u64::from_le_bytes(id[8..].try_into().ok()?);
        (id[..8] == RETRY_ID_PREFIX).then(|| self.sent_back.get_mut(number as usize)).flatten()
    }

    /// Whether an id belongs to a message that was sent back.
    pub fn is_retry_id(&self, id: &[u8; 16]) -> bool {
        id[..8] == RETRY_ID_PREFIX
    }

    /// Records that the broker has stored a sent-back message.
    pub fn record_send_back_stored(
        &mut self,
        id: &[u8; 16],
        dead_lettered: bool,
        due_ms: i64,
    ) -> CheckResult {
        let Some(retry) = self.find_mut(id) else { return violation("nobody sent that back") };
        let fate =
            if dead_lettered { RetryState::DeadLettered } else { RetryState::DueAtMs(due_ms) };
        if retry.state != RetryState::Unacknowledged {
            return violation(format!("acknowledged as {fate:?}: {retry:?}"));
        }
        retry.state = fate;
        Ok(())
    }

    /// Records that a send-back was rejected, and checks that it was not stored.
    pub fn check_rejection(&mut self, id: &[u8; 16], status: Status) -> CheckResult {
        if let Some(retry) = self.find_mut(id) {
            if retry.redelivered_at_offset.is_some() {
                return violation(format!("refused with {status}, but stored: {retry:?}"));
            }
            retry.state = RetryState::Rejected;
        }
        Ok(())
    }

    /// Checks a sent-back message that a consumer received.
    pub fn check_redelivery(&mut self, record: &ReceivedRecord, disk: &SimDisk) -> CheckResult {
        let location = (record.queue, record.offset);
        let corrupt_shards = self.corrupt_shards.clone();
        let Some(retry) = self.find_mut(&record.message_id) else {
            return violation(format!("a record that nobody sent back: {record:?}"));
        };
        let is_corrupt = corrupt_shards.contains(&retry.shard);
        if record.is_corrupt {
            return match is_corrupt {
                true => Ok(()),
                false => violation(format!("a consumer got a broken record: {record:?}")),
            };
        }
        if record.attempts != retry.attempts || retry.state == RetryState::Rejected {
            return violation(format!("{retry:?} is delivered as {record:?}"));
        }
        // promise: never-early
        let due_ms =
            if let RetryState::DueAtMs(due_ms) = retry.state { due_ms } else { record.deliver_ms };
        if record.deliver_ms != due_ms || record.store_ms < due_ms {
            return violation(format!("{retry:?} is delivered early: {record:?}"));
        }
        if retry.redelivered_at_offset.is_some_and(|before| before != location) && !is_corrupt {
            return violation(format!("{retry:?} is delivered again: {record:?}"));
        }
        retry.redelivered_at_offset = Some(location);
        if !disk.has_message(record.position, &record.message_id, true) {
            return violation(format!("visible before it is durable: {record:?}"));
        }
        Ok(())
    }

    /// The latest time at which a retry is due, ms, if the broker's wall clock has never passed
    /// `wall_ms`.
    pub fn last_due_ms(&self, wall_ms: i64) -> i64 {
        let due = self.sent_back.iter().filter_map(|retry| match retry.state {
            RetryState::DueAtMs(due_ms) => Some(due_ms),
            // The retry may be stored although its response was lost.
            RetryState::Unacknowledged => Some(wall_ms + DELAY_MS_MAX),
            RetryState::DeadLettered | RetryState::Rejected => None,
        });
        due.max().unwrap_or(i64::MIN)
    }

    /// Upper bound on a shard's pending retries, excluding those due before `overdue_ms`.
    pub fn max_pending_timers(&self, shard: u16, overdue_ms: i64) -> u64 {
        let may_wait = |retry: &&SentBackMessage| {
            retry.shard == shard
                && retry.redelivered_at_offset.is_none()
                && match retry.state {
                    RetryState::Unacknowledged => true,
                    RetryState::DueAtMs(due_ms) => due_ms >= overdue_ms,
                    RetryState::DeadLettered | RetryState::Rejected => false,
                }
        };
        self.sent_back.iter().filter(may_wait).count() as u64
    }

    /// Describes an acknowledged retry that has not been delivered, if any.
    pub fn first_undelivered(&self) -> Option<String> {
        let missing = |retry: &&SentBackMessage| {
            matches!(retry.state, RetryState::DueAtMs(_))
                && retry.redelivered_at_offset.is_none()
                && !self.corrupt_shards.contains(&retry.shard)
        };
        self.sent_back.iter().find(missing).map(|retry| format!("sent back: {retry:?}"))
    }

    /// Records that a shard's log was corrupted.
    pub fn record_corruption(&mut self, shard: u16) {
        self.corrupt_shards.insert(shard);
    }

    /// Whether a shard's log was corrupted.
    pub fn has_corruption(&self, shard: u16) -> bool {
        self.corrupt_shards.contains(&shard)
    }

    /// Records that a member failed to process a message.
    pub fn mark_unfinished(&mut self, ownership: OwnershipKey, offset: u64) {
        self.unfinished.entry(ownership).or_default().insert(offset);
    }

    /// Records that a member consumed a message, or that the broker stored its retry.
    pub fn mark_finished(&mut self, ownership: OwnershipKey, offset: u64) {
        if let Some(offsets) = self.unfinished.get_mut(&ownership) {
            offsets.remove(&offset);
        }
    }

    /// Drops unfinished offsets under `below`, which can no longer be read.
    pub fn drop_unfinished_below(&mut self, ownership: OwnershipKey, below: u64) {
        if let Some(offsets) = self.unfinished.get_mut(&ownership) {
            *offsets = offsets.split_off(&below);
        }
    }

    /// Records an offset reset: the queue's owner starts over.
    pub fn record_reset(&mut self, group: u32, queue: QueueKey) {
        self.unfinished.retain(|(owner, at, _), _| (*owner, *at) != (group, queue));
    }

    /// Checks that an accepted commit passes no unfinished message. promise: at-least-once
    pub fn check_commit(&self, ownership: OwnershipKey, offset: u64) -> CheckResult {
        let first = self.unfinished.get(&ownership).and_then(BTreeSet::first);
        match first.filter(|first| **first < offset) {
            Some(first) => violation(format!(
                "{ownership:?} (group, queue, generation) committed {offset}, and {first} is unfinished"
            )),
            None => Ok(()),
        }
    }
}
