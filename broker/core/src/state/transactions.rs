//! Open transactions, and the outcomes of recently resolved ones.
//!
//! A transaction's id is the original log position of its half message. It stays the same when the
//! half message is re-appended.

use crate::peer::QueueId;
use crate::reader::ByteReader;
use ringmq_schema::record::{FLAG_DELAYED, RecordRef};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// The half message of an open transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HalfMessage {
    /// Current log position of the record.
    pub(crate) position: u64,
    pub(crate) bytes: u32,
    pub(crate) queue: QueueId,
    pub(crate) message_id: [u8; 16],
    /// Store time, ms since epoch.
    pub(crate) begun_ms: i64,
    /// Delay of the first check-back, ms after `begun_ms`; 0: the default.
    pub(crate) check_after_ms: u32,
    /// Check-backs have been given up.
    pub(crate) is_given_up: bool,
    /// Its commit may set a timer.
    pub(crate) is_delayed: bool,
    /// The producer group.
    pub(crate) group: Box<str>,
}

impl HalfMessage {
    /// Decodes the record of a half message that is stored at `position`.
    pub(crate) fn from_record(record: &RecordRef<'_>, position: u64) -> HalfMessage {
        let header = record.header;
        let begun_ms = header.store_ms.get();
        // Time of the first check-back.
        let check_ms = header.deliver_ms.get();
        let born_ms = header.born_ms.get();
        let after_ms = if check_ms > 0 { check_ms.saturating_sub(born_ms).max(1) } else { 0 };
        let group = record.message().ok().and_then(|message| message.producer_group());
        HalfMessage {
            position,
            bytes: header.prefix.length.get(),
            queue: QueueId { topic: header.topic.get(), queue: header.queue.get() },
            message_id: header.message_id,
            begun_ms,
            check_after_ms: u32::try_from(after_ms).unwrap_or(u32::MAX),
            is_given_up: false,
            is_delayed: header.flags.get() & FLAG_DELAYED != 0,
            group: group.unwrap_or_default().into(),
        }
    }
}

/// Encodes an open transaction for a snapshot.
pub(crate) fn write_half(id: u64, half: &HalfMessage, out: &mut Vec<u8>) {
    out.extend_from_slice(&id.to_le_bytes());
    out.extend_from_slice(&half.position.to_le_bytes());
    out.extend_from_slice(&half.bytes.to_le_bytes());
    out.extend_from_slice(&half.queue.topic.to_le_bytes());
    out.extend_from_slice(&half.queue.queue.to_le_bytes());
    out.extend_from_slice(&half.message_id);
    out.extend_from_slice(&half.begun_ms.to_le_bytes());
    out.extend_from_slice(&half.check_after_ms.to_le_bytes());
    out.push(u8::from(half.is_given_up) | u8::from(half.is_delayed) << 1);
    out.extend_from_slice(&(half.group.len() as u16).to_le_bytes());
    out.extend_from_slice(half.group.as_bytes());
}

/// Reads what [`write_half`] wrote.
pub(crate) fn read_half(reader: &mut ByteReader<'_>) -> Option<(u64, HalfMessage)> {
    let id = reader.u64()?;
    let position = reader.u64()?;
    let bytes = reader.u32()?;
    let queue = QueueId { topic: reader.u32()?, queue: reader.u32()? };
    let message_id = reader.take(16)?.try_into().ok()?;
    let begun_ms = reader.u64()? as i64;
    let check_after_ms = reader.u32()?;
    let flags = reader.u8()?;
    let length = usize::from(reader.u16()?);
    let group = std::str::from_utf8(reader.take(length)?).ok()?.into();
    let half = HalfMessage {
        position,
        bytes,
        queue,
        message_id,
        begun_ms,
        check_after_ms,
        is_given_up: flags & 1 != 0,
        is_delayed: flags & 2 != 0,
        group,
    };
    Some((id, half))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransactionOutcome {
    Committed,
    RolledBack,
}

/// How and when a transaction was committed or rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResolvedTransaction {
    pub(crate) outcome: TransactionOutcome,
    pub(crate) queue: QueueId,
    /// Queue offset of the committed message.
    pub(crate) offset: u64,
    pub(crate) at_ms: i64,
}

/// A shard's open and recently resolved transactions, in the order in which they began.
#[derive(Debug, Default)]
pub(crate) struct TransactionTable {
    open: BTreeMap<u64, HalfMessage>,
    /// How many of `open` are given up.
    given_up: usize,
    resolved: BTreeMap<u64, ResolvedTransaction>,
    /// Ids of resolved transactions, oldest resolution first.
    resolution_order: VecDeque<u64>,
    /// By segment base: end of the last record that resolves or relocates one of its half messages.
    release_positions: BTreeMap<u64, u64>,
    /// Range of the log whose half messages are to be appended again.
    range_to_relocate: Option<Range<u64>>,
}

impl TransactionTable {
    pub(crate) fn begin(&mut self, id: u64, half: HalfMessage) {
        self.given_up += usize::from(half.is_given_up);
        let before = self.open.insert(id, half);
        self.given_up -= usize::from(before.is_some_and(|half| half.is_given_up));
    }

    /// Updates the position of a re-appended half message.
    pub(crate) fn relocate(&mut self, id: u64, position: u64) {
        if let Some(half) = self.open.get_mut(&id) {
            half.position = position;
        }
    }

    pub(crate) fn give_up(&mut self, id: u64) {
        if let Some(half) = self.open.get_mut(&id) {
            self.given_up += usize::from(!half.is_given_up);
            half.is_given_up = true;
        }
    }

    pub(crate) fn resolve(&mut self, id: u64, end: ResolvedTransaction) {
        let before = self.open.remove(&id);
        self.given_up -= usize::from(before.is_some_and(|half| half.is_given_up));
        if self.resolved.insert(id, end).is_none() {
            self.resolution_order.push_back(id);
        }
    }

    pub(crate) fn half_message(&self, id: u64) -> Option<&HalfMessage> {
        self.open.get(&id)
    }

    pub(crate) fn resolution(&self, id: u64) -> Option<ResolvedTransaction> {
        self.resolved.get(&id).copied()
    }

    pub(crate) fn open_count(&self) -> usize {
        self.open.len()
    }

    /// Number of open transactions whose check-backs were given up, and that wait for an operator.
    pub(crate) fn given_up_count(&self) -> usize {
        self.given_up
    }

    /// Open transactions after this one.
    pub(crate) fn open_after(
        &self,
        last: Option<u64>,
    ) -> impl Iterator<Item = (u64, &HalfMessage)> {
        let from = last.map_or(0, |last| last.saturating_add(1));
        self.open.range(from..).map(|(id, half)| (*id, half))
    }

    /// Resolved transactions after this one.
    pub(crate) fn resolved_after(
        &self,
        last: Option<u64>,
    ) -> impl Iterator<Item = (u64, ResolvedTransaction)> {
        let from = last.map_or(0, |last| last.saturating_add(1));
        self.resolved.range(from..).map(|(id, end)| (*id, *end))
    }

    /// Drops resolutions from before this time, and the oldest when there are more than `max`.
    pub(crate) fn prune_resolved(&mut self, before_ms: i64, max: usize) {
        while let Some(id) = self.resolution_order.front() {
            let is_old = self.resolved.get(id).is_none_or(|end| end.at_ms < before_ms);
            if !is_old && self.resolved.len() <= max {
                break;
            }
            self.resolved.remove(id);
            self.resolution_order.pop_front();
        }
    }

    /// Drops the open transactions of a deleted topic.
    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.open.retain(|_, half| half.queue.topic != topic);
        self.given_up = self.open.values().filter(|half| half.is_given_up).count();
    }

    /// Records that the log up to `record_end` resolves or relocates a half message of this segment.
    pub(crate) fn record_half_released(&mut self, segment_base: u64, record_end: u64) {
        self.release_positions.insert(segment_base, record_end);
    }

    /// Whether no half message of a segment is needed any more, and that is durable.
    pub(crate) fn is_segment_free_of_halves(&self, base: u64, end: u64, flushed: u64) -> bool {
        self.release_positions.get(&base).is_none_or(|settled| *settled <= flushed)
            && self.open_in_range(base, end).next().is_none()
    }

    /// Open transactions whose half messages lie in this range of the log.
    pub(crate) fn open_in_range(&self, from: u64, to: u64) -> impl Iterator<Item = u64> + '_ {
        let is_in = move |half: &HalfMessage| (from..to).contains(&half.position);
        // A half message never lies before its original position.
        self.open.range(..to).filter(move |(_, half)| is_in(half)).map(|(id, _)| *id)
    }

    /// Requests that the half messages in this range of the log be re-appended.
    pub(crate) fn request_relocation(&mut self, range: Range<u64>) {
        self.range_to_relocate = Some(range);
    }

    /// Takes up to `max` transactions to relocate. The range is requested again while more remain.
    pub(crate) fn take_relocations(&mut self, max: usize) -> Vec<u64> {
        let Some(range) = self.range_to_relocate.take() else { return Vec::new() };
        self.open_in_range(range.start, range.end).take(max).collect()
    }

    /// Drops the state of a deleted segment.
    pub(crate) fn forget_segment(&mut self, base: u64) {
        self.release_positions.remove(&base);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn half(position: u64) -> HalfMessage {
        HalfMessage {
            position,
            bytes: 200,
            queue: QueueId { topic: 1, queue: 0 },
            message_id: [7; 16],
            begun_ms: 5,
            check_after_ms: 0,
            is_given_up: false,
            is_delayed: false,
            group: "shop".into(),
        }
    }

    #[test]
    fn a_segment_is_clear_once_the_relocation_is_durable() {
        let mut table = TransactionTable::default();
        table.begin(4160, half(4160));
        assert!(!table.is_segment_free_of_halves(4096, 8192, u64::MAX));
        table.relocate(4160, 20_000);
        table.record_half_released(4096, 20_200);
        assert!(!table.is_segment_free_of_halves(4096, 8192, 20_199));
        assert!(
            table.is_segment_free_of_halves(4096, 8192, 20_200)
                && !table.is_segment_free_of_halves(16_384, 32_768, 0)
        );
    }

    #[test]
    fn resolutions_are_pruned_by_age_and_count() {
        let mut table = TransactionTable::default();
        let queue = QueueId { topic: 1, queue: 0 };
        for n in 0..5 {
            table.begin(n, half(n));
            table.resolve(
                n,
                ResolvedTransaction {
                    outcome: TransactionOutcome::Committed,
                    queue,
                    offset: n,
                    at_ms: n as i64,
                },
            );
        }
        table.prune_resolved(2, 10);
        assert!(table.resolution(1).is_none() && table.resolution(2).is_some());
        table.prune_resolved(0, 1);
        assert_eq!(table.resolved_after(None).map(|(id, _)| id).collect::<Vec<_>>(), [4]);
        assert_eq!(table.open_count(), 0);
    }
}
