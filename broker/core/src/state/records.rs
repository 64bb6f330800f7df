//! Payloads of the records of the shard's own state: topics, groups, offsets, owners and recalled
//! messages.
//!
//! Little endian; fixed fields first, names last; each payload starts with a version byte. Reading
//! is bounds checked: an intact payload that does not parse is of a newer version, never a panic.

mod registry_changes;

pub(crate) use registry_changes::{read_backoff, read_change, write_backoff, write_change};

use crate::peer::{QueueId, QueueOwnership};
use crate::reader::ByteReader;
use crate::state::sequences::{ProducerHistory, StoredBatch};
use crate::state::timer_key::TimerKey;
use crate::state::transactions::{ResolvedTransaction, TransactionOutcome};
use std::collections::VecDeque;

const VERSION: u8 = 1;

impl ByteReader<'_> {
    fn check_version(&mut self) -> Option<()> {
        (self.u8()? == VERSION).then_some(())
    }
}

/// A group's committed offset in one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CommittedOffset {
    pub(crate) group: u32,
    pub(crate) queue: QueueId,
    pub(crate) offset: u64,
    /// How often the message at `offset` was delivered without being consumed.
    pub(crate) failed_attempts: u16,
}

/// Version of `Offsets` records that have attempts.
const VERSION_WITH_ATTEMPTS: u8 = 2;

/// Encodes the payload of an `Offsets` record.
pub(crate) fn write_offsets(entries: &[CommittedOffset]) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + entries.len() * 22);
    out.push(VERSION_WITH_ATTEMPTS);
    for entry in entries {
        out.extend_from_slice(&entry.group.to_le_bytes());
        out.extend_from_slice(&entry.queue.topic.to_le_bytes());
        out.extend_from_slice(&entry.queue.queue.to_le_bytes());
        out.extend_from_slice(&entry.offset.to_le_bytes());
        out.extend_from_slice(&entry.failed_attempts.to_le_bytes());
    }
    out
}

/// Reads what [`write_offsets`] wrote, and calls `visit` with each entry.
pub(super) fn read_offsets(payload: &[u8], mut visit: impl FnMut(CommittedOffset)) -> Option<()> {
    let mut reader = ByteReader(payload);
    let version = reader.u8()?;
    if !matches!(version, VERSION | VERSION_WITH_ATTEMPTS) {
        return None;
    }
    while !reader.0.is_empty() {
        visit(CommittedOffset {
            group: reader.u32()?,
            queue: QueueId { topic: reader.u32()?, queue: reader.u32()? },
            offset: reader.u64()?,
            failed_attempts: if version == VERSION { 0 } else { reader.u16()? },
        });
    }
    Some(())
}

/// One entry of a `Begin` record: where or when a group started to consume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartOffsetEntry {
    /// The queue's end offset when the group started in its topic.
    Queue { group: u32, queue: QueueId, end_offset_at_start: u64 },
    /// The time at which the group started in a topic.
    Topic { group: u32, topic_hash: u64, at_ms: i64 },
}

/// Adds an entry to the payload of a `Begin` record or to a slice of a snapshot.
pub(crate) fn write_start_entry(entry: &StartOffsetEntry, out: &mut Vec<u8>) {
    match entry {
        StartOffsetEntry::Queue { group, queue, end_offset_at_start: end } => {
            out.push(1);
            out.extend_from_slice(&group.to_le_bytes());
            out.extend_from_slice(&queue.topic.to_le_bytes());
            out.extend_from_slice(&queue.queue.to_le_bytes());
            out.extend_from_slice(&end.to_le_bytes());
        }
        StartOffsetEntry::Topic { group, topic_hash: name, at_ms } => {
            out.push(2);
            out.extend_from_slice(&group.to_le_bytes());
            out.extend_from_slice(&name.to_le_bytes());
            out.extend_from_slice(&at_ms.to_le_bytes());
        }
    }
}

/// Reads what [`write_start_entry`] wrote.
pub(crate) fn read_start_entry(reader: &mut ByteReader<'_>) -> Option<StartOffsetEntry> {
    Some(match reader.u8()? {
        1 => StartOffsetEntry::Queue {
            group: reader.u32()?,
            queue: QueueId { topic: reader.u32()?, queue: reader.u32()? },
            end_offset_at_start: reader.u64()?,
        },
        2 => StartOffsetEntry::Topic {
            group: reader.u32()?,
            topic_hash: reader.u64()?,
            at_ms: reader.u64()? as i64,
        },
        _ => return None,
    })
}

/// Encodes the payload of a `Begin` record.
pub(crate) fn write_start_entries(entries: &[StartOffsetEntry]) -> Vec<u8> {
    let mut out = vec![VERSION];
    entries.iter().for_each(|entry| write_start_entry(entry, &mut out));
    out
}

/// Reads what [`write_start_entries`] wrote, and calls `visit` with each entry.
pub(super) fn read_start_entries(
    payload: &[u8],
    mut visit: impl FnMut(StartOffsetEntry),
) -> Option<()> {
    let mut reader = ByteReader(payload);
    reader.check_version()?;
    while !reader.0.is_empty() {
        visit(read_start_entry(&mut reader)?);
    }
    Some(())
}

/// Encodes the payload of an `Owner` record.
pub(crate) fn write_owner(owner: &QueueOwnership) -> Vec<u8> {
    let mut out = vec![VERSION];
    out.extend_from_slice(&owner.group.to_le_bytes());
    out.extend_from_slice(&owner.queue.topic.to_le_bytes());
    out.extend_from_slice(&owner.queue.queue.to_le_bytes());
    out.extend_from_slice(&owner.generation.to_le_bytes());
    out.extend_from_slice(&owner.member.to_le_bytes());
    out
}

/// Reads what [`write_owner`] wrote.
pub(crate) fn read_owner(payload: &[u8]) -> Option<QueueOwnership> {
    let mut reader = ByteReader(payload);
    reader.check_version()?;
    Some(QueueOwnership {
        group: reader.u32()?,
        queue: QueueId { topic: reader.u32()?, queue: reader.u32()? },
        generation: reader.u32()?,
        member: reader.u128()?,
    })
}

/// Encodes the payload of a `TimerEnd` record: the timer's key, then `u32 topic, u32 queue`.
pub(crate) fn write_timer_recall(key: TimerKey, queue: QueueId) -> Vec<u8> {
    let mut out = vec![VERSION];
    key.write(&mut out);
    out.extend_from_slice(&queue.topic.to_le_bytes());
    out.extend_from_slice(&queue.queue.to_le_bytes());
    out
}

/// Reads what [`write_timer_recall`] wrote.
pub(crate) fn read_timer_recall(payload: &[u8]) -> Option<(TimerKey, QueueId)> {
    let mut reader = ByteReader(payload);
    reader.check_version()?;
    let key = TimerKey::read(&mut reader)?;
    // Older releases did not write the queue.
    if reader.0.is_empty() {
        return Some((key, QueueId { topic: 0, queue: 0 }));
    }
    Some((key, QueueId { topic: reader.u32()?, queue: reader.u32()? }))
}

/// Encodes the payload of a `TransactionEnd` record: a rollback, or (`is_given_up`) the end of
/// check-backs. `transaction_id` is the original position of the half message.
pub(crate) fn write_rollback_or_give_up(transaction_id: u64, is_given_up: bool) -> Vec<u8> {
    let mut out = vec![VERSION];
    out.extend_from_slice(&transaction_id.to_le_bytes());
    out.push(u8::from(is_given_up));
    out
}

/// Reads what [`write_rollback_or_give_up`] wrote.
pub(crate) fn read_rollback_or_give_up(payload: &[u8]) -> Option<(u64, bool)> {
    let mut reader = ByteReader(payload);
    reader.check_version()?;
    Some((reader.u64()?, reader.u8()? != 0))
}

/// Encodes an idempotent producer's recent batches in a queue, for a snapshot.
pub(crate) fn write_producer_sequences(
    queue: QueueId,
    producer: u64,
    sequences: &ProducerHistory,
    out: &mut Vec<u8>,
) {
    out.extend_from_slice(&queue.topic.to_le_bytes());
    out.extend_from_slice(&queue.queue.to_le_bytes());
    out.extend_from_slice(&producer.to_le_bytes());
    out.extend_from_slice(&sequences.min_sequence.to_le_bytes());
    out.extend_from_slice(&sequences.last_ms.to_le_bytes());
    out.extend_from_slice(&(sequences.batches.len() as u16).to_le_bytes());
    for batch in &sequences.batches {
        out.extend_from_slice(&batch.sequence.to_le_bytes());
        out.extend_from_slice(&batch.offset.to_le_bytes());
        out.extend_from_slice(&batch.position.to_le_bytes());
    }
}

/// Reads what [`write_producer_sequences`] wrote.
pub(crate) fn read_producer_sequences(
    reader: &mut ByteReader<'_>,
) -> Option<(QueueId, u64, ProducerHistory)> {
    let queue = QueueId { topic: reader.u32()?, queue: reader.u32()? };
    let producer = reader.u64()?;
    let floor = reader.u32()?;
    let last_ms = reader.u64()? as i64;
    let count = reader.u16()?;
    let mut batches = VecDeque::new();
    for _ in 0..count {
        let number = reader.u32()?;
        let offset = reader.u64()?;
        let position = reader.u64()?;
        batches.push_back(StoredBatch { sequence: number, offset, position });
    }
    Some((queue, producer, ProducerHistory { batches, min_sequence: floor, last_ms }))
}

/// Encodes a resolved transaction for a snapshot.
pub(crate) fn write_resolved_transaction(
    transaction_id: u64,
    end: &ResolvedTransaction,
    out: &mut Vec<u8>,
) {
    out.extend_from_slice(&transaction_id.to_le_bytes());
    out.push(u8::from(end.outcome == TransactionOutcome::Committed));
    out.extend_from_slice(&end.queue.topic.to_le_bytes());
    out.extend_from_slice(&end.queue.queue.to_le_bytes());
    out.extend_from_slice(&end.offset.to_le_bytes());
    out.extend_from_slice(&end.at_ms.to_le_bytes());
}

/// Reads what [`write_resolved_transaction`] wrote.
pub(crate) fn read_resolved_transaction(
    reader: &mut ByteReader<'_>,
) -> Option<(u64, ResolvedTransaction)> {
    let transaction_id = reader.u64()?;
    let outcome = if reader.u8()? != 0 {
        TransactionOutcome::Committed
    } else {
        TransactionOutcome::RolledBack
    };
    let queue = QueueId { topic: reader.u32()?, queue: reader.u32()? };
    let offset = reader.u64()?;
    let at_ms = reader.u64()? as i64;
    Some((transaction_id, ResolvedTransaction { outcome, queue, offset, at_ms }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_entries_round_trip() {
        let queue = QueueId { topic: 1, queue: 2 };
        let entries = [
            StartOffsetEntry::Queue { group: 9, queue, end_offset_at_start: 77 },
            StartOffsetEntry::Topic { group: 9, topic_hash: u64::MAX, at_ms: -5 },
        ];
        let bytes = write_start_entries(&entries);
        let mut read = Vec::new();
        read_start_entries(&bytes, |entry| read.push(entry)).unwrap();
        assert_eq!(read, entries);
        assert_eq!(read_start_entries(&bytes[..bytes.len() - 1], |_| {}), None);
    }

    #[test]
    fn offsets_and_owners_round_trip() {
        let queue = QueueId { topic: 1, queue: 2 };
        let entries = [CommittedOffset { group: 9, queue, offset: 77, failed_attempts: 3 }; 3];
        let mut read = Vec::new();
        read_offsets(&write_offsets(&entries), |entry| read.push(entry)).unwrap();
        assert_eq!(read, entries);
        // As older releases wrote them, without attempts.
        let old = [&[1, 9, 0, 0, 0][..], &write_offsets(&entries)[5..21]].concat();
        read.clear();
        read_offsets(&old, |entry| read.push(entry)).unwrap();
        assert_eq!(read, [CommittedOffset { failed_attempts: 0, ..entries[0] }]);
        let owner = QueueOwnership { group: 9, queue, member: 1 << 100, generation: 4 };
        let bytes = write_owner(&owner);
        assert_eq!(read_owner(&bytes), Some(owner));
        assert_eq!(read_owner(&bytes[..bytes.len() - 1]), None);
        let key = TimerKey::new(-5, 4104);
        let copy = TimerKey { position: 8200, ..key };
        assert_eq!(read_timer_recall(&write_timer_recall(copy, queue)), Some((copy, queue)));
        let bytes = write_timer_recall(key, queue);
        assert_eq!(read_timer_recall(&bytes), Some((key, queue)));
        assert_eq!(read_timer_recall(&bytes[..bytes.len() - 1]), None);
        assert_eq!(read_timer_recall(&bytes[..17]), Some((key, QueueId { topic: 0, queue: 0 })));
    }
}
