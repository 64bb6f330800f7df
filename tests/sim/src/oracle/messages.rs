//! Every message ever sent, and where it was acknowledged or seen.
//!
//! Checks:
//! - promise ack-is-durable: an acknowledged message survives a crash, as far as its flush mode
//!   promises;
//! - promise prefix: a power loss drops only a suffix of the log, nothing lost comes back, and no
//!   byte is foreign;
//! - promise fifo: an offset has one message and a message one offset, for as long as anybody may
//!   rely on it; messages of one connection are stored in the order in which they were sent;
//! - a message that a consumer saw is on the medium, and stays there.

use crate::disk::{CrashKind, SimDisk};
use crate::protocol::{MessageAttributes, ProduceAck, QueueKey, ReceivedRecord};
use crate::{CheckResult, RunSummary, violation};
use ringmq_schema::error::Status;
use ringmq_schema::record::NO_OFFSET;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// What the oracle knows about whether a message is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageState {
    /// Sent; may or may not be stored.
    Unacknowledged,
    /// Stored, according to the broker's acknowledgement.
    Acknowledged,
    /// Definitely rejected: must not be seen.
    Rejected,
    /// Missing after a restart: must not come back.
    LostInRestart,
}

/// A message as it was sent.
#[derive(Debug, Clone, Copy)]
pub struct SentMessage {
    pub queue: QueueKey,
    pub shard: u16,
    pub connection: u64,
    pub payload_checksum: u32,
    pub payload_bytes: u32,
    pub tag_hash: u32,
    pub attributes: MessageAttributes,
    pub born_ms: i64,
    /// Earliest delivery time; 0: at once.
    pub deliver_ms: i64,
    /// A half message: it is delivered when its transaction is committed.
    pub is_half: bool,
    /// Its acknowledgement promises that it survives power loss.
    pub sync: bool,
}

#[derive(Debug)]
pub(super) struct MessageHistory {
    pub(super) sent: SentMessage,
    pub(super) state: MessageState,
    pub(super) offset: Option<u64>,
    pub(super) position: Option<u64>,
    /// The message was acknowledged in any incarnation.
    pub(super) was_acknowledged: bool,
    /// When the message was acknowledged, if in this incarnation.
    acknowledged_us: Option<u64>,
    /// The message must survive any crash: a consumer saw it, or its acknowledgement is older than
    /// the flush interval.
    pub(super) is_durable: bool,
    /// A consumer saw it before the flush, in this incarnation. It must survive `kill -9`.
    was_read_unflushed: bool,
    /// The message may have been lost in a power failure although its offset is below the queue's
    /// end, which corruption may have moved.
    pub(super) may_be_lost: bool,
    /// The audit that did not find the message could not read the offsets below this one, which
    /// had expired. A response that was in flight may still have it there.
    unaudited_below_offset: u64,
    /// Log position of a delayed message, from its acknowledgement.
    pub(super) timer_position: Option<u64>,
    /// A half message whose commit nobody has sent, or that was rolled back.
    is_uncommitted_half: bool,
    /// An idempotent producer resends the message until it is acknowledged.
    pub(super) may_be_resent: bool,
    /// Number of recall requests that have reached the shard.
    pub(super) recall_requests: u32,
    /// A recall has succeeded.
    pub(super) recalled: bool,
}

impl MessageHistory {
    pub(super) fn must_survive(&self, kind: CrashKind) -> bool {
        self.is_durable
            || self.was_read_unflushed && kind == CrashKind::Kill
            || self.state == MessageState::Acknowledged
                && (self.sent.sync || kind == CrashKind::Kill)
    }

    /// Whether a power loss since the acknowledgement may have dropped the message, which no audit
    /// has checked yet.
    pub(super) fn may_be_lost_in_crash(&self) -> bool {
        !self.is_durable && !self.sent.sync && self.acknowledged_us.is_none()
    }
}

#[derive(Debug, Default)]
pub(super) struct QueueHistory {
    pub(super) message_index_by_offset: Vec<Option<u32>>,
    high_watermark: u64,
    /// Offsets that were reported as corrupt. No other message may get them.
    pub(super) corrupt_offsets: BTreeSet<u64>,
    /// The queue's minimum offset, as reported.
    pub(super) min_offset: u64,
}

/// The journal of all sent messages, which checks their durability, offsets and order.
#[derive(Debug, Default)]
pub struct MessageJournal {
    /// First half of all message ids of this run.
    id_prefix: u64,
    pub(super) messages: Vec<MessageHistory>,
    pub(super) queues: BTreeMap<QueueKey, QueueHistory>,
    /// Log ranges by shard: retired or punched ones, and corrupted ones.
    freed_ranges_by_shard: BTreeMap<u16, Vec<Range<u64>>>,
    pub(super) corrupt_ranges: BTreeMap<u16, Vec<Range<u64>>>,
    /// The highest time that the broker's wall clock has reached.
    pub(super) max_wall_ms: i64,
    /// Number of non-expiring messages sent in the `SmallDisk` scenario.
    non_expiring_count: u32,
    /// The highest acknowledged log position.
    log_end: u64,
}

impl MessageJournal {
    /// An empty journal; `id_prefix` is in every message id.
    pub fn new(id_prefix: u64) -> MessageJournal {
        MessageJournal { id_prefix, ..MessageJournal::default() }
    }

    /// Number of messages sent.
    pub fn count(&self) -> u32 {
        self.messages.len() as u32
    }

    /// The highest acknowledged log position.
    pub fn log_end(&self) -> u64 {
        self.log_end
    }

    /// Number of non-expiring messages sent in the `SmallDisk` scenario.
    pub fn non_expiring_count(&self) -> u32 {
        self.non_expiring_count
    }

    /// Counts one more non-expiring message.
    pub fn increment_non_expiring_count(&mut self) {
        self.non_expiring_count += 1;
    }

    /// Whether the acknowledgement of a message promises that it survives power loss.
    pub fn is_sync(&self, index: u32) -> bool {
        self.messages[index as usize].sent.sync
    }

    /// The id of message `index`.
    pub fn id(&self, index: u32) -> [u8; 16] {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.id_prefix.to_le_bytes());
        id[8..].copy_from_slice(&u64::from(index).to_le_bytes());
        id
    }

    fn index_of(&self, id: &[u8; 16]) -> Option<u32> {
        let mut parts = [[0; 8]; 2];
        parts[0].copy_from_slice(&id[..8]);
        parts[1].copy_from_slice(&id[8..]);
        let index = u64::from_le_bytes(parts[1]);
        let known =
            u64::from_le_bytes(parts[0]) == self.id_prefix && index < self.messages.len() as u64;
        known.then_some(index as u32)
    }

    /// Records a message about to be sent. Its index is [`MessageJournal::count`] before the call.
    pub fn record_send(&mut self, sent: SentMessage) {
        self.messages.push(MessageHistory {
            is_uncommitted_half: sent.is_half,
            sent,
            state: MessageState::Unacknowledged,
            offset: None,
            position: None,
            was_acknowledged: false,
            acknowledged_us: None,
            is_durable: false,
            was_read_unflushed: false,
            may_be_lost: false,
            unaudited_below_offset: 0,
            timer_position: None,
            may_be_resent: false,
            recall_requests: 0,
            recalled: false,
        });
    }

    /// The offset after the last one that was seen or acknowledged in a queue.
    pub fn end_offset(&self, queue: QueueKey) -> u64 {
        self.queues.get(&queue).map_or(0, |q| q.message_index_by_offset.len() as u64)
    }

    /// Checks and records the acknowledgement of the messages with the indexes `sent`.
    pub fn check_ack(
        &mut self,
        sent: Range<u32>,
        ack: ProduceAck,
        now_us: u64,
        disk: &SimDisk,
        summary: &mut RunSummary,
    ) -> CheckResult {
        let ProduceAck { base_offset: base, records, position } = ack;
        let first = sent.start;
        let count = sent.end - first;
        if records != count {
            return violation(format!("{count} messages sent, {records} acknowledged"));
        }
        self.log_end = self.log_end.max(position);
        let mut durable = false;
        for step in 0..count {
            let index = first + step;
            let message = &mut self.messages[index as usize];
            if message.state != MessageState::Unacknowledged {
                return violation(format!("message {index} acknowledged: {message:?}"));
            }
            message.state = MessageState::Acknowledged;
            message.was_acknowledged = true;
            message.acknowledged_us = Some(now_us);
            durable |= message.sent.sync;
            if base == NO_OFFSET {
                if message.sent.deliver_ms == 0 {
                    return violation(format!("message {index} got no offset: {message:?}"));
                }
                message.timer_position = (step == 0).then_some(position);
                continue;
            }
            if step == 0 {
                message.position = message.position.or(Some(position));
                if message.position != Some(position) {
                    return violation(format!("message {index} is not at {position}: {message:?}"));
                }
            }
            self.bind_offset(index, base + u64::from(step))?;
        }
        summary.acknowledged += u64::from(count);
        // promise: ack-is-durable
        let shard = self.messages[first as usize].sent.shard;
        if !disk.has_message(position, &self.id(first), durable)
            && !self.is_retired(shard, position)
        {
            let how = if durable { "SYNC, is not on the medium" } else { "ASYNC, is not written" };
            return violation(format!("message {first} at {position}, acknowledged {how}"));
        }
        Ok(())
    }

    /// Checks and records the rejection of the messages with the indexes `sent`.
    pub fn check_rejection(&mut self, sent: Range<u32>, status: Status) -> CheckResult {
        // After these errors the messages may still be stored.
        let unknown = matches!(
            status,
            Status::Internal
                | Status::FlushDiskTimeout
                | Status::FlushSlaveTimeout
                | Status::SlaveNotAvailable
        );
        for message in &mut self.messages[sent.start as usize..sent.end as usize] {
            if message.offset.is_some() {
                return if unknown {
                    Ok(())
                } else {
                    violation(format!("refused with {status}, but stored: {message:?}"))
                };
            }
            if !unknown {
                message.state = MessageState::Rejected;
            }
        }
        Ok(())
    }

    /// Checks a record that a consumer or the auditor received against what was sent.
    pub fn check_received(&mut self, record: &ReceivedRecord, disk: &SimDisk) -> CheckResult {
        let Some(index) = self.index_of(&record.message_id) else {
            return violation(format!("a record that nobody sent: {record:?}"));
        };
        // The checksum fails, so a consumer does not mistake the record for what was sent.
        if record.is_corrupt {
            let is_corrupt =
                self.is_corrupt(self.messages[index as usize].sent.shard, record.position);
            if !is_corrupt {
                return violation(format!("a consumer got a broken record: {record:?}"));
            }
            self.bind_offset(index, record.offset)?;
            self.queues.entry(record.queue).or_default().corrupt_offsets.insert(record.offset);
            return Ok(());
        }
        self.check_delivery_time(index, record)?;
        let message = &mut self.messages[index as usize];
        let sent = &message.sent;
        let same = sent.queue == record.queue
            && sent.payload_checksum == record.payload_checksum
            && sent.payload_bytes == record.payload_bytes
            && sent.tag_hash == record.tag_hash
            && sent.attributes.message_group == record.message_group
            && sent.born_ms == record.born_ms;
        if !same {
            return violation(format!("message {index} came back changed: {record:?}, {sent:?}"));
        }
        if message.state == MessageState::LostInRestart
            && record.offset < message.unaudited_below_offset
        {
            message.state = MessageState::Unacknowledged;
        }
        if matches!(message.state, MessageState::Rejected | MessageState::LostInRestart) {
            return violation(format!("message {index} is visible: {message:?}"));
        }
        // promise: prefix
        if message.is_uncommitted_half {
            return violation(format!("half message {index} is visible: {message:?}, {record:?}"));
        }
        let may_repeat = message.sent.deliver_ms != 0 && message.may_be_lost;
        if !may_repeat && message.position.is_some_and(|position| position != record.position) {
            return violation(format!("message {index} moved: {message:?}, {record:?}"));
        }
        message.position = Some(record.position);
        message.is_durable = true;
        self.bind_offset(index, record.offset)?;
        // promise: prefix (visible-is-durable). A record may have expired since it was read.
        let shard = self.messages[index as usize].sent.shard;
        if !disk.has_message(record.position, &record.message_id, true)
            && !self.is_retired(shard, record.position)
        {
            return violation(format!(
                "message {index} is visible before it is durable: {record:?}"
            ));
        }
        Ok(())
    }

    /// Checks a record above the high watermark (promise: unflushed).
    pub fn check_received_unflushed(&mut self, record: &ReceivedRecord) -> CheckResult {
        let Some(index) = self.index_of(&record.message_id) else {
            return violation(format!("an unflushed record that no producer sent: {record:?}"));
        };
        let message = &mut self.messages[index as usize];
        let sent = &message.sent;
        if record.is_corrupt
            || (sent.queue, sent.payload_checksum) != (record.queue, record.payload_checksum)
            || sent.sync
            || sent.is_half
            || message.timer_position.is_some()
            || matches!(message.state, MessageState::Rejected | MessageState::LostInRestart)
        {
            return violation(format!("{record:?} is visible before the flush: {message:?}"));
        }
        message.was_read_unflushed = true;
        self.bind_offset(index, record.offset)
    }

    /// Sets whether a half message must be invisible to consumers.
    pub fn set_half_message_hidden(&mut self, index: u32, hidden: bool) {
        self.messages[index as usize].is_uncommitted_half = hidden;
    }

    /// Records that a half message was committed at `offset`.
    pub fn record_commit(&mut self, index: u32, offset: u64, now_us: u64) -> CheckResult {
        let message = self.mark_committed(index);
        message.was_acknowledged = true;
        message.acknowledged_us = Some(now_us);
        self.bind_offset(index, offset)
    }

    /// A commit shows that the half message has survived all crashes so far.
    pub(super) fn mark_committed(&mut self, index: u32) -> &mut MessageHistory {
        let has_corruption = self.has_corruption(self.messages[index as usize].sent.shard);
        let message = &mut self.messages[index as usize];
        message.state = MessageState::Acknowledged;
        message.may_be_lost &= has_corruption;
        message
    }

    /// Checks that a rolled-back half message was never seen.
    pub fn check_rollback(&self, index: u32) -> CheckResult {
        let message = &self.messages[index as usize];
        if message.offset.is_some() {
            return violation(format!("message {index} was seen, and rolled back: {message:?}"));
        }
        Ok(())
    }

    /// The half message with this id, and its queue.
    pub fn half_message_by_id(&self, id: &[u8; 16]) -> CheckResult<(u32, QueueKey)> {
        let half = self.index_of(id).map(|index| (index, &self.messages[index as usize].sent));
        match half.filter(|(_, sent)| sent.is_half) {
            Some((index, sent)) => Ok((index, sent.queue)),
            None => violation(format!("nobody sent the half message {id:?}")),
        }
    }

    /// Returns the index of the half message in a check-back, after comparing it with what was
    /// sent.
    pub fn match_half_message(&self, record: &ReceivedRecord) -> CheckResult<u32> {
        let index = self.index_of(&record.message_id);
        let is_same = |index: &u32| {
            let message = &self.messages[*index as usize];
            let sent = &message.sent;
            sent.is_half
                && message.state != MessageState::Rejected
                && sent.queue == record.queue
                && sent.payload_checksum == record.payload_checksum
                && sent.born_ms == record.born_ms
                && !record.is_corrupt
        };
        match index.filter(is_same) {
            Some(index) => Ok(index),
            None => violation(format!("a producer is asked for what nobody sent: {record:?}")),
        }
    }

    fn bind_offset(&mut self, index: u32, offset: u64) -> CheckResult {
        let message = &mut self.messages[index as usize];
        // If corruption destroyed the record of a delivery, a delayed message may be delivered
        // again.
        let may_repeat = message.sent.deliver_ms != 0 && message.may_be_lost;
        if !may_repeat && message.offset.is_some_and(|other| other != offset) {
            return violation(format!("message {index} is at {offset} as well: {message:?}"));
        }
        message.offset = Some(offset);
        let queue = self.queues.entry(message.sent.queue).or_default();
        // promise: fifo
        if queue.corrupt_offsets.contains(&offset)
            && queue.message_index_by_offset.get(offset as usize) != Some(&Some(index))
        {
            let message = &self.messages[index as usize];
            return violation(format!(
                "message {index} has {offset}, which was told to be lost: {message:?}"
            ));
        }
        let slots = &mut queue.message_index_by_offset;
        let at = offset as usize;
        if offset > 1 << 20 {
            return violation(format!("message {index} at the absurd offset {offset}"));
        }
        if slots.len() <= at {
            slots.resize(at + 1, None);
        }
        let is_delayed = message.sent.deliver_ms != 0;
        match slots[at] {
            // The other message was lost in a power failure, and this delayed one took its offset
            // before the audit.
            Some(other)
                if is_delayed
                    && other != index
                    && self.messages[other as usize].may_be_lost_in_crash() =>
            {
                slots[at] = Some(index);
                let other = &mut self.messages[other as usize];
                (other.state, other.offset) = (MessageState::LostInRestart, None);
                Ok(())
            }
            // promise: fifo
            Some(other) if other != index => violation(format!(
                "offset {offset} is message {other}'s and message {index}'s: {:?}, {:?}",
                self.messages[other as usize], self.messages[index as usize]
            )),
            _ => {
                slots[at] = Some(index);
                Ok(())
            }
        }
    }

    /// Checks that a queue's reported high watermark has not fallen, and records it.
    pub fn check_high_watermark(&mut self, queue: QueueKey, reported: u64) -> CheckResult {
        self.check_high_watermark_since(queue, reported, None)
    }

    /// Like `check_high_watermark`, for a response that began when the known watermark was `since`.
    pub fn check_high_watermark_since(
        &mut self,
        queue: QueueKey,
        reported: u64,
        since: Option<u64>,
    ) -> CheckResult {
        let known = &mut self.queues.entry(queue).or_default().high_watermark;
        if reported < since.unwrap_or(*known) {
            return violation(format!(
                "high watermark of {queue:?} fell from {known} to {reported}"
            ));
        }
        *known = reported.max(*known);
        Ok(())
    }

    /// The highest watermark reported for a queue.
    pub fn reported_watermark(&self, queue: QueueKey) -> u64 {
        self.queues.get(&queue).map_or(0, |queue| queue.high_watermark)
    }

    /// Records that a range of a shard's log was retired or punched at the shard's request.
    pub fn record_retired(&mut self, shard: u16, range: Range<u64>) {
        self.freed_ranges_by_shard.entry(shard).or_default().push(range);
    }

    /// Whether a position was retired or punched.
    fn is_retired(&self, shard: u16, position: u64) -> bool {
        let retired = self.freed_ranges_by_shard.get(&shard).into_iter().flatten();
        retired.rev().any(|range| range.contains(&position))
    }

    /// Records that a write unit of a shard's log was corrupted on the medium.
    pub fn record_corruption(&mut self, shard: u16, unit: Range<u64>) {
        self.doubt_delayed_after_corruption(shard, &unit);
        self.corrupt_ranges.entry(shard).or_default().push(unit);
    }

    /// Whether a position is in a corrupted unit.
    pub fn is_corrupt(&self, shard: u16, position: u64) -> bool {
        self.corrupt_ranges
            .get(&shard)
            .is_some_and(|units| units.iter().any(|u| u.contains(&position)))
    }

    /// Whether any part of a shard's log was corrupted.
    pub(super) fn has_corruption(&self, shard: u16) -> bool {
        self.corrupt_ranges.contains_key(&shard)
    }

    /// What is known of an offset, for a report.
    pub fn describe(&self, key: QueueKey, offset: u64) -> String {
        format!("{:?}", self.message_at(key, offset))
    }

    pub(super) fn message_at(&self, key: QueueKey, offset: u64) -> Option<&MessageHistory> {
        let slot = self.queues.get(&key)?.message_index_by_offset.get(offset as usize)?;
        slot.map(|index| &self.messages[index as usize])
    }

    /// Records that an offset was reported as corrupt. Returns false if it cannot be.
    pub fn mark_corrupt_if_plausible(&mut self, key: QueueKey, shard: u16, offset: u64) -> bool {
        let may_be = self.may_be_corrupt(key, shard, offset);
        if may_be {
            let queue = self.queues.entry(key).or_default();
            queue.corrupt_offsets.insert(offset);
            let message = queue.message_index_by_offset.get(offset as usize).copied().flatten();
            let message = message.map(|index| &mut self.messages[index as usize]);
            // A delayed message whose delivery is corrupt may be delivered again.
            if let Some(message) =
                message.filter(|it| it.may_be_lost && !it.is_durable && it.sent.deliver_ms == 0)
            {
                message.state = MessageState::LostInRestart;
            }
        }
        may_be
    }

    /// Whether an offset may be corrupt.
    pub fn may_be_corrupt(&self, key: QueueKey, shard: u16, offset: u64) -> bool {
        let message = self.message_at(key, offset);
        // This includes a delayed message that may have been delivered at another position before.
        let has_corruption = self.has_corruption(shard);
        let is_doubtful =
            |m: &MessageHistory| !m.is_durable || m.sent.deliver_ms != 0 && has_corruption;
        if message.is_some_and(|m| m.may_be_lost && is_doubtful(m)) {
            return true;
        }
        match message.map(|message| message.position) {
            Some(Some(position)) => self.is_corrupt(shard, position),
            // The position is unknown, or no message is known at this offset.
            Some(None) | None => has_corruption,
        }
    }

    /// Checks offsets that expired from the front of a queue. They must have been retired, unless
    /// the topic `may_expire`.
    pub fn check_expired(
        &mut self,
        key: QueueKey,
        offsets: Range<u64>,
        may_expire: bool,
    ) -> CheckResult {
        let Some(queue) = self.queues.get_mut(&key) else { return Ok(()) };
        for (slot, offset) in
            queue.message_index_by_offset.iter().zip(0..offsets.end).skip(offsets.start as usize)
        {
            let Some(message) = slot.map(|index| &self.messages[index as usize]) else { continue };
            // A delayed message lost in a power failure was delivered again at a later offset.
            if message.may_be_lost && message.offset.is_some_and(|at| at != offset) {
                continue;
            }
            let retired = self.freed_ranges_by_shard.get(&message.sent.shard);
            // A queue whose first records were corrupted begins after them.
            let corrupt = self.corrupt_ranges.get(&message.sent.shard);
            let is_gone = |at: u64| {
                retired.into_iter().chain(corrupt).flatten().any(|range| range.contains(&at))
            };
            let is_allowed = may_expire || message.may_be_lost && !message.is_durable;
            if !is_allowed && message.position.is_some_and(|position| !is_gone(position)) {
                return violation(format!("queue {key:?} begins at {}: {message:?}", offsets.end));
            }
        }
        queue.min_offset = queue.min_offset.max(offsets.end);
        Ok(())
    }

    /// Records a crash. ASYNC messages acknowledged longer ago than `flush_interval_us` must be durable.
    pub fn record_crash(&mut self, now_us: u64, flush_interval_us: Option<u64>) {
        for message in self.messages.iter_mut().filter(|m| m.state == MessageState::Acknowledged) {
            if let (Some(at), Some(interval)) = (message.acknowledged_us, flush_interval_us) {
                message.is_durable |= at + interval < now_us;
            }
            message.acknowledged_us = None;
        }
    }

    /// After `Stop` everything acknowledged is durable.
    pub fn record_clean_stop(&mut self) {
        for message in self.messages.iter_mut().filter(|m| m.state == MessageState::Acknowledged) {
            message.is_durable = true;
        }
    }

    /// Checks the end offsets that a shard reports after a restart, before it accepts new messages.
    pub fn check_recovery(
        &mut self,
        shard: u16,
        kind: CrashKind,
        ends: &BTreeMap<QueueKey, u64>,
    ) -> CheckResult {
        let mut last_survivor = None::<(u64, u32)>;
        let mut first_lost = None::<(u64, u32)>;
        // Due delayed messages are delivered at once, so the end offsets do not show what survived.
        let may_grow = self.has_delayed(shard);
        for (key, end) in ends {
            let Some(queue) = self.queues.get_mut(key) else { continue };
            let mut kept = *end as usize;
            for (offset, slot) in queue.message_index_by_offset.iter_mut().enumerate() {
                let Some(index) = *slot else { continue };
                let message = &mut self.messages[index as usize];
                assert_eq!(message.sent.shard, shard, "queues are asked for at their shards");
                let at = message.position.map(|position| (position, index));
                let has_corruption = self.corrupt_ranges.contains_key(&shard);
                // A message stays in doubt until a consumer sees it.
                let in_doubt =
                    message.may_be_lost && !message.is_durable || !message.must_survive(kind);
                let must_survive = message.must_survive(kind);
                message.was_read_unflushed = false;
                if (offset as u64) < *end
                    && in_doubt
                    && may_grow
                    && !queue.corrupt_offsets.contains(&(offset as u64))
                {
                    (message.state, message.offset, message.position) =
                        (MessageState::Unacknowledged, None, None);
                    *slot = None;
                    continue;
                }
                if (offset as u64) < *end && has_corruption && in_doubt {
                    message.may_be_lost = true;
                    continue;
                }
                if (offset as u64) < *end {
                    // A delayed message may have been delivered since.
                    if message.sent.deliver_ms == 0 {
                        last_survivor = last_survivor.max(at);
                    }
                    // Recovery makes durable what it found before anybody sees it.
                    message.is_durable = true;
                    continue;
                }
                // A delayed message may have been delivered and seen since the end offsets were
                // queried.
                if message.sent.deliver_ms != 0 && message.is_durable {
                    kept = kept.max(offset + 1);
                    continue;
                }
                // promise: ack-is-durable
                if must_survive {
                    return violation(format!(
                        "after {kind:?} queue {key:?} ends at {end}; missing is message {index}, {message:?}"
                    ));
                }
                if let Some(at) = at {
                    first_lost = Some(first_lost.map_or(at, |lost| lost.min(at)));
                }
                message.state = MessageState::LostInRestart;
                if message.may_be_resent {
                    (message.state, message.offset, message.position) =
                        (MessageState::Unacknowledged, None, None);
                }
            }
            queue.message_index_by_offset.truncate(kept);
            queue.corrupt_offsets.retain(|offset| *offset < *end);
        }
        // promise: prefix
        match (last_survivor, first_lost) {
            (Some(left), Some(lost)) if left > lost => violation(format!(
                "after {kind:?} shard {shard} has message {} at {}, and lost message {} at {} before it",
                left.1, left.0, lost.1, lost.0
            )),
            _ => Ok(()),
        }
    }

    /// Checks gaps and order after all of a shard's queues were read. A missing message with an
    /// index under `below` must never appear.
    pub fn check_after_full_read(
        &mut self,
        shard: u16,
        below: u32,
        ends: &BTreeMap<QueueKey, u64>,
    ) -> CheckResult {
        for message in self.messages[..below as usize].iter_mut() {
            // A queue that is not in `ends` was not read: its topic may be about to be deleted.
            let read = message.sent.shard == shard && ends.contains_key(&message.sent.queue);
            let may_appear_later =
                message.sent.deliver_ms != 0 || message.sent.is_half || message.may_be_resent;
            if read
                && !may_appear_later
                && message.offset.is_none()
                && message.state == MessageState::Unacknowledged
            {
                message.state = MessageState::LostInRestart;
                let key = &message.sent.queue;
                let min_offset = self.queues.get(key).map_or(0, |queue| queue.min_offset);
                message.unaudited_below_offset = min_offset.min(ends[key]);
            }
        }
        for (key, end) in ends {
            let Some(queue) = self.queues.get(key) else { continue };
            let slots = queue.message_index_by_offset.iter().take(*end as usize);
            let min = queue.min_offset as usize;
            let is_hole = |at: &usize| *at >= min && !queue.corrupt_offsets.contains(&(*at as u64));
            let mut holes = slots.enumerate().filter(|(_, slot)| slot.is_none()).map(|(at, _)| at);
            if let Some(hole) = holes.find(is_hole) {
                return violation(format!("queue {key:?} was read to {end} without offset {hole}"));
            }
            self.check_order(*key, queue)?;
        }
        Ok(())
    }

    /// promise: fifo
    fn check_order(&self, key: QueueKey, queue: &QueueHistory) -> CheckResult {
        let mut last: BTreeMap<u64, u32> = BTreeMap::new();
        for (offset, index) in
            queue.message_index_by_offset.iter().enumerate().filter_map(|(o, i)| Some((o, (*i)?)))
        {
            let message = &self.messages[index as usize];
            let SentMessage { connection, deliver_ms, is_half, .. } = message.sent;
            if deliver_ms != 0 || is_half || message.may_be_resent {
                continue;
            }
            let before = last.insert(connection, index);
            if before.is_some_and(|before| before > index) {
                return violation(format!(
                    "queue {key:?}: message {index} at {offset} was sent before message {before:?} on \
                     connection {connection}, and lies behind it"
                ));
            }
        }
        Ok(())
    }
}
