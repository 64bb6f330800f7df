//! Snapshots of a shard's state, in slices that are records of the log itself ([`RecordKind::Snapshot`]).
//!
//! A snapshot is *fuzzy*: requests are handled between its slices. Recovery applies every record
//! from the snapshot's beginning on, in the order of the log. Records hold new values, not
//! differences, and a slice replaces the counts that it has: a change that a slice already contains
//! does no harm.
//!
//! ```text
//! u8 version, u8 part, then
//! 1 Begin     u64 beginning of the snapshot before, 0: none
//! 2 Registry  u64 version, u32 last topic id, u32 last group id; follows Begin at once
//! 3 Changes   (u32 length, a topic or group as its record has it)*
//! 4 Offsets   (u32 group, u32 topic, u32 queue, i64 committed or -1, i64 committed at,
//!             u32 generation, u128 owner)*; of older releases, replaced by 8
//! 5 Queues    (u32 topic, u32 queue, u64 min, u64 next, i64 newest store time)*
//! 6 End       u64 beginning
//! 7 Hole      as its record has it; of older releases, replaced by 9
//! 8 Offsets   as 4, each followed by u16 attempts at the committed offset
//! 9 Holes     (u32 length, a hole as its record has it)*
//! 10 Began    where groups began, each as its record has it
//! 11 Leaps    all leaps of the wall clock, as their record has them
//! 16 Removals purges and handled dead letters, each as its record has it; after Queues
//! 17 Trash    entries of the trash; also outside snapshots, when they are made
//! 18 Freed    the key of an entry that leaves the trash; only outside snapshots
//! 20 Recalled (key)*, before Fired; see `TimerKey::write`
//! 21 Fired    i64 due, u64 position, then (u64 segment, i64 due, u64 position)*
//! 22 Behind   (key, u32 bytes)*, after Fired
//! 23 Delayed  u32 topic, u32 queue, u32 topic, u32 queue: first and last queue; then each queue
//!             between them that has delayed messages: (u32 topic, u32 queue, u64 messages)*
//! 24 Delayed  as 23, each queue followed by i64 earliest due, i64 latest due; from format 11 on
//! 30 Pops     as their record has them; messages in flight may continue in the next slice
//! 41 Jumps    (u32 topic, u32 queue, u64 from, u64 to)*, before Queues; also outside snapshots
//! 42 Loss     i64 when the log last went on after a loss of its end, u32 epoch; as Jumps
//! ```
//!
//! [`RecordKind::Snapshot`]: ringmq_schema::record::RecordKind::Snapshot

use crate::clock_jumps::{ClockJump, ClockJumpHistory};
use crate::hole::PunchedSegmentHoles;
use crate::peer::{QueueId, RegistryChange};
use crate::queue::QueueSnapshot;
use crate::reader::ByteReader;
use crate::state::compacted::LatestRecordOfKey;
use crate::state::delayed::ANY_DUE_MS;
use crate::state::offsets::ConsumerProgress;
use crate::state::pop_ops::{self, PopOp, PopOpWriter};
use crate::state::records as state;
use crate::state::records::StartOffsetEntry;
use crate::state::removals::MessageRemoval;
use crate::state::sequences::ProducerHistory;
use crate::state::timer_key::TimerKey;
use crate::state::transactions::{HalfMessage, ResolvedTransaction, read_half, write_half};
use crate::state::trash::{TrashEntry, TrashKey};
use ringmq_schema::places::OFFSET_MAX;
use std::ops::{Range, RangeInclusive};

const VERSION: u8 = 1;
const PART_BEGIN: u8 = 1;
const PART_DELAYED_WITH_DUE: u8 = 24;
const PART_JUMPS: u8 = 41;
const PART_LOSS: u8 = 42;

/// When a log went on although it may have lost its end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LogLoss {
    /// Ms since epoch.
    pub(crate) at_ms: i64,
    /// The epoch that began then.
    pub(crate) epoch: u32,
    /// The shard has not caught up with the other brokers since, so it may have missed a move.
    pub(crate) awaits_peers: bool,
}

/// One decoded item of a snapshot slice.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum SnapshotItem {
    Begin {
        previous: u64,
    },
    Registry {
        version: u64,
        last_topic: u32,
        last_group: u32,
    },
    Change(RegistryChange),
    Offset {
        group: u32,
        queue: QueueId,
        progress: ConsumerProgress,
    },
    Queue(QueueSnapshot),
    /// Offsets that a queue has jumped over.
    Jump(QueueId, Range<u64>),
    Loss(LogLoss),
    End {
        begin: u64,
    },
    Hole(PunchedSegmentHoles),
    /// A delayed message that was recalled.
    TimerRecalled(TimerKey),
    /// Delayed messages up to this key were delivered.
    TimersFiredThrough(TimerKey),
    /// Delayed messages of the segment with this base, up to this key, were copied to the end of
    /// the log.
    TimersRelocated(u64, TimerKey),
    /// A delayed message that is still pending although it lies below `TimersFiredThrough`, and the length of
    /// its record.
    Straggler(TimerKey, u32),
    /// The queues from the first to the last have no delayed messages except those that follow.
    DelayedRange(QueueId, QueueId),
    /// The number of pending delayed messages of a queue, and the bounds of their due times.
    DelayedCount(QueueId, u64, RangeInclusive<i64>),
    /// Where and when a group started.
    StartOffset(StartOffsetEntry),
    /// A purge, or handled dead letters.
    Removal(MessageRemoval),
    /// An entry of the trash.
    Trashed(TrashEntry),
    /// An entry leaves the trash.
    TrashFreed(TrashKey),
    /// Jumps of the wall clock.
    ClockJumps(Vec<ClockJump>),
    /// What a group has popped from a queue.
    Pop(u32, QueueId, PopOp),
    /// When the record or slice of the pops was written, ms since epoch.
    PopTime(i64),
    /// An open transaction, by the first position of its half message.
    OpenTransaction(u64, HalfMessage),
    /// A transaction that was committed or rolled back.
    Resolved(u64, ResolvedTransaction),
    /// An idempotent producer's recent batches in a queue.
    Producer(QueueId, u64, ProducerHistory),
    /// The newest message of a key: its topic and position.
    CompactedKey(u32, u64, LatestRecordOfKey),
}

/// Builds the payload of one snapshot record.
#[derive(Debug)]
pub(crate) struct SnapshotSlice(Vec<u8>);

impl SnapshotSlice {
    pub(crate) fn begin(previous: u64) -> SnapshotSlice {
        let mut slice = SnapshotSlice::new(PART_BEGIN);
        slice.0.extend_from_slice(&previous.to_le_bytes());
        slice
    }

    pub(crate) fn registry(version: u64, last_topic: u32, last_group: u32) -> SnapshotSlice {
        let mut slice = SnapshotSlice::new(2);
        slice.0.extend_from_slice(&version.to_le_bytes());
        slice.0.extend_from_slice(&last_topic.to_le_bytes());
        slice.0.extend_from_slice(&last_group.to_le_bytes());
        slice
    }

    pub(crate) fn changes() -> SnapshotSlice {
        SnapshotSlice::new(3)
    }

    pub(crate) fn offsets() -> SnapshotSlice {
        SnapshotSlice::new(8)
    }

    pub(crate) fn queues() -> SnapshotSlice {
        SnapshotSlice::new(5)
    }

    pub(crate) fn jumps() -> SnapshotSlice {
        SnapshotSlice::new(PART_JUMPS)
    }

    pub(crate) fn add_jump(&mut self, queue: QueueId, jump: &Range<u64>) {
        self.add_queue_id(queue);
        self.0.extend_from_slice(&jump.start.to_le_bytes());
        self.0.extend_from_slice(&jump.end.to_le_bytes());
    }

    pub(crate) fn loss(loss: LogLoss) -> SnapshotSlice {
        let mut slice = SnapshotSlice::new(PART_LOSS);
        slice.0.extend_from_slice(&loss.at_ms.to_le_bytes());
        slice.0.extend_from_slice(&loss.epoch.to_le_bytes());
        slice.0.extend(loss.awaits_peers.then_some(1_u8));
        slice
    }

    pub(crate) fn holes() -> SnapshotSlice {
        SnapshotSlice::new(9)
    }

    pub(crate) fn add_hole(&mut self, hole: &PunchedSegmentHoles) {
        let hole = hole.encode();
        self.0.extend_from_slice(&(hole.len() as u32).to_le_bytes());
        self.0.extend_from_slice(&hole);
    }

    pub(crate) fn start_offsets() -> SnapshotSlice {
        SnapshotSlice::new(10)
    }

    pub(crate) fn add_start_offset(&mut self, entry: &StartOffsetEntry) {
        state::write_start_entry(entry, &mut self.0);
    }

    pub(crate) fn clock_jumps(jumps: &ClockJumpHistory) -> SnapshotSlice {
        let mut slice = SnapshotSlice::new(11);
        jumps.iter().for_each(|jump| jump.encode(&mut slice.0));
        slice
    }

    pub(crate) fn half_messages() -> SnapshotSlice {
        SnapshotSlice::new(12)
    }

    pub(crate) fn add_half(&mut self, transaction_id: u64, half: &HalfMessage) {
        write_half(transaction_id, half, &mut self.0);
    }

    pub(crate) fn resolved_transactions() -> SnapshotSlice {
        SnapshotSlice::new(13)
    }

    pub(crate) fn add_resolved(&mut self, transaction_id: u64, end: &ResolvedTransaction) {
        state::write_resolved_transaction(transaction_id, end, &mut self.0);
    }

    pub(crate) fn producer_histories() -> SnapshotSlice {
        SnapshotSlice::new(14)
    }

    pub(crate) fn add_producer_history(
        &mut self,
        queue: QueueId,
        producer: u64,
        history: &ProducerHistory,
    ) {
        state::write_producer_sequences(queue, producer, history, &mut self.0);
    }

    pub(crate) fn compacted_keys() -> SnapshotSlice {
        SnapshotSlice::new(15)
    }

    pub(crate) fn add_compacted_key(
        &mut self,
        topic: u32,
        position: u64,
        newest: &LatestRecordOfKey,
    ) {
        self.0.extend_from_slice(&topic.to_le_bytes());
        self.0.extend_from_slice(&position.to_le_bytes());
        self.0.extend_from_slice(&newest.key);
        self.0.extend_from_slice(&newest.bytes.to_le_bytes());
    }

    pub(crate) fn removals() -> SnapshotSlice {
        SnapshotSlice::new(16)
    }

    pub(crate) fn add_removal(&mut self, removal: &MessageRemoval) {
        removal.write(&mut self.0);
    }

    pub(crate) fn trash() -> SnapshotSlice {
        SnapshotSlice::new(17)
    }

    pub(crate) fn add_trash(&mut self, entry: &TrashEntry) {
        entry.write(&mut self.0);
    }

    pub(crate) fn freed_trash(key: TrashKey) -> SnapshotSlice {
        let mut slice = SnapshotSlice::new(18);
        key.write(&mut slice.0);
        slice
    }

    pub(crate) fn recalled_timers() -> SnapshotSlice {
        SnapshotSlice::new(20)
    }

    pub(crate) fn fired_timers(
        key: TimerKey,
        relocated: impl Iterator<Item = (u64, TimerKey)>,
    ) -> SnapshotSlice {
        let mut slice = SnapshotSlice::new(21);
        slice.add_timer(key);
        for (base, key) in relocated {
            slice.0.extend_from_slice(&base.to_le_bytes());
            slice.add_timer(key);
        }
        slice
    }

    pub(crate) fn straggler_timers() -> SnapshotSlice {
        SnapshotSlice::new(22)
    }

    pub(crate) fn delayed_counts(first: QueueId, last: QueueId, with_due: bool) -> SnapshotSlice {
        let mut slice = SnapshotSlice::new(if with_due { PART_DELAYED_WITH_DUE } else { 23 });
        slice.add_queue_id(first);
        slice.add_queue_id(last);
        slice
    }

    pub(crate) fn pops(ops: PopOpWriter) -> SnapshotSlice {
        let mut slice = SnapshotSlice::new(30);
        if !ops.is_empty() {
            slice.0.extend_from_slice(&ops.finish());
        }
        slice
    }

    /// A slice of pops that has nothing but its time.
    pub(crate) fn pop_time(now_ms: i64) -> SnapshotSlice {
        let mut slice = SnapshotSlice::new(30);
        slice.0.extend_from_slice(&PopOpWriter::new(0, now_ms).finish());
        slice
    }

    pub(crate) fn end(begin: u64) -> SnapshotSlice {
        let mut slice = SnapshotSlice::new(6);
        slice.0.extend_from_slice(&begin.to_le_bytes());
        slice
    }

    fn new(part: u8) -> SnapshotSlice {
        SnapshotSlice(vec![VERSION, part])
    }

    pub(crate) fn payload(&self) -> &[u8] {
        &self.0
    }

    /// Whether nothing was added.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.len() == 2
    }

    pub(crate) fn add_change(&mut self, change: &RegistryChange) {
        let bytes = state::write_change(change);
        self.0.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        self.0.extend_from_slice(&bytes);
    }

    pub(crate) fn add_offset(&mut self, group: u32, queue: QueueId, progress: &ConsumerProgress) {
        let ConsumerProgress {
            committed,
            failed_attempts: attempts,
            committed_ms,
            owner,
            generation,
            ..
        } = progress;
        let committed = committed.map_or(-1, |offset| offset as i64);
        self.0.extend_from_slice(&group.to_le_bytes());
        self.0.extend_from_slice(&queue.topic.to_le_bytes());
        self.0.extend_from_slice(&queue.queue.to_le_bytes());
        self.0.extend_from_slice(&committed.to_le_bytes());
        self.0.extend_from_slice(&committed_ms.to_le_bytes());
        self.0.extend_from_slice(&generation.to_le_bytes());
        self.0.extend_from_slice(&owner.to_le_bytes());
        self.0.extend_from_slice(&attempts.to_le_bytes());
    }

    pub(crate) fn add_timer(&mut self, key: TimerKey) {
        key.write(&mut self.0);
    }

    pub(crate) fn add_straggler(&mut self, key: TimerKey, bytes: u32) {
        self.add_timer(key);
        self.0.extend_from_slice(&bytes.to_le_bytes());
    }

    pub(crate) fn add_delayed(&mut self, queue: QueueId, count: u64, due: RangeInclusive<i64>) {
        self.add_queue_id(queue);
        self.0.extend_from_slice(&count.to_le_bytes());
        if self.0[1] == PART_DELAYED_WITH_DUE {
            self.0.extend_from_slice(&due.start().to_le_bytes());
            self.0.extend_from_slice(&due.end().to_le_bytes());
        }
    }

    fn add_queue_id(&mut self, queue: QueueId) {
        self.0.extend_from_slice(&queue.topic.to_le_bytes());
        self.0.extend_from_slice(&queue.queue.to_le_bytes());
    }

    pub(crate) fn add_queue(&mut self, queue: &QueueSnapshot) {
        self.0.extend_from_slice(&queue.id.topic.to_le_bytes());
        self.0.extend_from_slice(&queue.id.queue.to_le_bytes());
        self.0.extend_from_slice(&queue.min_offset.to_le_bytes());
        self.0.extend_from_slice(&queue.next_offset.to_le_bytes());
        self.0.extend_from_slice(&queue.last_store_ms.to_le_bytes());
    }
}

/// Reads a slice and calls `visit` with each item; returns `None` if the slice does not parse.
pub(crate) fn read_slice(payload: &[u8], mut visit: impl FnMut(SnapshotItem)) -> Option<()> {
    let mut reader = ByteReader(payload);
    if reader.u8()? != VERSION {
        return None;
    }
    let part = reader.u8()?;
    match part {
        PART_BEGIN => visit(SnapshotItem::Begin { previous: reader.u64()? }),
        2 => visit(SnapshotItem::Registry {
            version: reader.u64()?,
            last_topic: reader.u32()?,
            last_group: reader.u32()?,
        }),
        7 => visit(SnapshotItem::Hole(PunchedSegmentHoles::decode(reader.take(reader.0.len())?)?)),
        11 => visit(SnapshotItem::ClockJumps(ClockJump::decode_all(&mut reader)?)),
        6 => visit(SnapshotItem::End { begin: reader.u64()? }),
        21 => {
            visit(SnapshotItem::TimersFiredThrough(TimerKey::read(&mut reader)?));
            while !reader.0.is_empty() {
                visit(SnapshotItem::TimersRelocated(reader.u64()?, TimerKey::read(&mut reader)?));
            }
        }
        23 | PART_DELAYED_WITH_DUE => {
            visit(SnapshotItem::DelayedRange(
                read_queue_id(&mut reader)?,
                read_queue_id(&mut reader)?,
            ));
            while !reader.0.is_empty() {
                let (queue, count) = (read_queue_id(&mut reader)?, reader.u64()?);
                let due = match part {
                    PART_DELAYED_WITH_DUE => (reader.u64()? as i64)..=(reader.u64()? as i64),
                    _ => ANY_DUE_MS,
                };
                visit(SnapshotItem::DelayedCount(queue, count, due));
            }
        }
        30 => {
            let ops = reader.take(reader.0.len())?;
            let at_ms = pop_ops::read_pop_ops(ops, |group, queue, op| {
                visit(SnapshotItem::Pop(group, queue, op))
            })?;
            visit(SnapshotItem::PopTime(at_ms));
        }
        PART_JUMPS => {
            while !reader.0.is_empty() {
                let (queue, jump) = (read_queue_id(&mut reader)?, reader.u64()?..reader.u64()?);
                let is_valid = !jump.is_empty() && jump.end < OFFSET_MAX;
                visit(is_valid.then_some(SnapshotItem::Jump(queue, jump))?);
            }
        }
        PART_LOSS => {
            let (at_ms, epoch) = (reader.u64()? as i64, reader.u32()?);
            visit(SnapshotItem::Loss(LogLoss { at_ms, epoch, awaits_peers: reader.u8().is_some() }))
        }
        3..=5 | 8..=10 | 12..=18 | 20 | 22 => {
            while !reader.0.is_empty() {
                visit(match part {
                    3 => {
                        let bytes = reader.u32()? as usize;
                        SnapshotItem::Change(state::read_change(reader.take(bytes)?)?)
                    }
                    4 => read_offset(&mut reader, false)?,
                    8 => read_offset(&mut reader, true)?,
                    9 => {
                        let bytes = reader.u32()? as usize;
                        SnapshotItem::Hole(PunchedSegmentHoles::decode(reader.take(bytes)?)?)
                    }
                    10 => SnapshotItem::StartOffset(state::read_start_entry(&mut reader)?),
                    12 => {
                        let (transaction_id, half) = read_half(&mut reader)?;
                        SnapshotItem::OpenTransaction(transaction_id, half)
                    }
                    13 => {
                        let (transaction_id, end) = state::read_resolved_transaction(&mut reader)?;
                        SnapshotItem::Resolved(transaction_id, end)
                    }
                    14 => {
                        let (queue, producer, history) =
                            state::read_producer_sequences(&mut reader)?;
                        SnapshotItem::Producer(queue, producer, history)
                    }
                    15 => read_compacted_key(&mut reader)?,
                    16 => SnapshotItem::Removal(MessageRemoval::read(&mut reader)?),
                    17 => SnapshotItem::Trashed(TrashEntry::read(&mut reader)?),
                    18 => SnapshotItem::TrashFreed(TrashKey::read(&mut reader)?),
                    20 => SnapshotItem::TimerRecalled(TimerKey::read(&mut reader)?),
                    22 => SnapshotItem::Straggler(TimerKey::read(&mut reader)?, reader.u32()?),
                    _ => read_queue(&mut reader)?,
                });
            }
        }
        _ => return None,
    }
    reader.0.is_empty().then_some(())
}

/// Whether a snapshot begins with this slice.
pub(crate) fn is_begin(payload: &[u8]) -> bool {
    payload.starts_with(&[VERSION, PART_BEGIN])
}

/// Whether a slice has jumps of queues.
pub(crate) fn has_jumps(payload: &[u8]) -> bool {
    payload.starts_with(&[VERSION, PART_JUMPS])
}

fn read_queue_id(reader: &mut ByteReader<'_>) -> Option<QueueId> {
    Some(QueueId { topic: reader.u32()?, queue: reader.u32()? })
}

fn read_compacted_key(reader: &mut ByteReader<'_>) -> Option<SnapshotItem> {
    let topic = reader.u32()?;
    let position = reader.u64()?;
    let newest = LatestRecordOfKey { key: reader.take(16)?.try_into().ok()?, bytes: reader.u32()? };
    Some(SnapshotItem::CompactedKey(topic, position, newest))
}

fn read_offset(reader: &mut ByteReader<'_>, with_attempts: bool) -> Option<SnapshotItem> {
    let group = reader.u32()?;
    let queue = QueueId { topic: reader.u32()?, queue: reader.u32()? };
    let committed = u64::try_from(reader.u64()? as i64).ok();
    let committed_ms = reader.u64()? as i64;
    let generation = reader.u32()?;
    let owner = reader.u128()?;
    let attempts = if with_attempts { reader.u16()? } else { 0 };
    let progress = ConsumerProgress {
        committed,
        failed_attempts: attempts,
        committed_ms,
        owner,
        generation,
        ..ConsumerProgress::default()
    };
    Some(SnapshotItem::Offset { group, queue, progress })
}

fn read_queue(reader: &mut ByteReader<'_>) -> Option<SnapshotItem> {
    let id = QueueId { topic: reader.u32()?, queue: reader.u32()? };
    let min = reader.u64()?;
    let next = reader.u64()?;
    if min > next {
        return None;
    }
    Some(SnapshotItem::Queue(QueueSnapshot {
        id,
        min_offset: min,
        next_offset: next,
        last_store_ms: reader.u64()? as i64,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::DefinitionOrigin;
    use crate::peer::GroupSettings;
    use crate::peer::RegistryOp;

    fn decode_items(slice: &SnapshotSlice) -> Option<Vec<SnapshotItem>> {
        let mut items = Vec::new();
        read_slice(slice.payload(), |item| items.push(item)).map(|()| items)
    }

    #[test]
    fn slices_round_trip_and_no_prefix_panics() {
        let queue = QueueId { topic: 7, queue: 3 };
        let progress = ConsumerProgress {
            committed: Some(9),
            failed_attempts: 3,
            committed_ms: 5,
            owner: 1 << 100,
            generation: 4,
            ..ConsumerProgress::default()
        };
        let state = QueueSnapshot { id: queue, min_offset: 1, next_offset: 9, last_store_ms: -1 };
        let name = "g".to_owned();
        let settings = GroupSettings::default();
        let origin = DefinitionOrigin::default();
        let change = RegistryOp::Group { id: 1, name, settings };
        let change = RegistryChange::new(3, origin, change);
        let mut changes = SnapshotSlice::changes();
        let mut offsets = SnapshotSlice::offsets();
        let mut queues = SnapshotSlice::queues();
        assert!(queues.is_empty());
        for _ in 0..3 {
            changes.add_change(&change);
            offsets.add_offset(2, queue, &progress);
            queues.add_queue(&state);
        }
        assert_eq!(decode_items(&changes), Some(vec![SnapshotItem::Change(change); 3]));
        let offset = SnapshotItem::Offset { group: 2, queue, progress };
        assert_eq!(decode_items(&offsets), Some(vec![offset; 3]));
        // As older releases wrote them, without attempts.
        let mut old = SnapshotSlice(offsets.0[..2 + 48].to_vec());
        old.0[1] = 4;
        let progress = ConsumerProgress { failed_attempts: 0, ..progress };
        assert_eq!(
            decode_items(&old),
            Some(vec![SnapshotItem::Offset { group: 2, queue, progress }])
        );
        assert_eq!(decode_items(&queues), Some(vec![SnapshotItem::Queue(state); 3]));
        let mut holes = SnapshotSlice::holes();
        let hole = |base| PunchedSegmentHoles {
            base,
            freed_ranges: vec![(base + 4096, 8192)],
            expired_topics: [7].into(),
        };
        holes.add_hole(&hole(0));
        holes.add_hole(&hole(1 << 20));
        let expected = vec![SnapshotItem::Hole(hole(0)), SnapshotItem::Hole(hole(1 << 20))];
        assert_eq!(decode_items(&holes), Some(expected));
        // As older releases wrote it, one hole in a slice.
        let old = SnapshotSlice([&[VERSION, 7], hole(0).encode().as_slice()].concat());
        assert_eq!(decode_items(&old), Some(vec![SnapshotItem::Hole(hole(0))]));
        assert_eq!(
            decode_items(&SnapshotSlice::begin(8)),
            Some(vec![SnapshotItem::Begin { previous: 8 }])
        );
        assert_eq!(
            decode_items(&SnapshotSlice::end(8)),
            Some(vec![SnapshotItem::End { begin: 8 }])
        );
        let registry = SnapshotItem::Registry { version: 1, last_topic: 2, last_group: 3 };
        assert_eq!(decode_items(&SnapshotSlice::registry(1, 2, 3)), Some(vec![registry]));
        let first = TimerKey { position: 4104, ..TimerKey::new(-7, 8) };
        let second = TimerKey::new(9, 16);
        let mut recalled = SnapshotSlice::recalled_timers();
        let mut stragglers = SnapshotSlice::straggler_timers();
        for key in [first, second] {
            recalled.add_timer(key);
            stragglers.add_straggler(key, 200);
        }
        let fired = SnapshotSlice::fired_timers(second, [(4096, first)].into_iter());
        let expected =
            vec![SnapshotItem::TimerRecalled(first), SnapshotItem::TimerRecalled(second)];
        assert_eq!(decode_items(&recalled), Some(expected));
        let expected =
            vec![SnapshotItem::Straggler(first, 200), SnapshotItem::Straggler(second, 200)];
        assert_eq!(decode_items(&stragglers), Some(expected));
        assert_eq!(
            decode_items(&fired),
            Some(vec![
                SnapshotItem::TimersFiredThrough(second),
                SnapshotItem::TimersRelocated(4096, first)
            ])
        );
        let last = QueueId { topic: 9, queue: 0 };
        let [_, delayed] = [(false, ANY_DUE_MS), (true, 5..=8)].map(|(with_due, due)| {
            let mut delayed = SnapshotSlice::delayed_counts(queue, last, with_due);
            delayed.add_delayed(queue, 12, 5..=8);
            let range = SnapshotItem::DelayedRange(queue, last);
            let count = SnapshotItem::DelayedCount(queue, 12, due);
            assert_eq!(decode_items(&delayed), Some(vec![range, count]));
            delayed
        });
        let mut compacted = SnapshotSlice::compacted_keys();
        let newest = LatestRecordOfKey { key: [9; 16], bytes: 200 };
        compacted.add_compacted_key(7, 4104, &newest);
        assert_eq!(
            decode_items(&compacted),
            Some(vec![SnapshotItem::CompactedKey(7, 4104, newest)])
        );
        let timers = [recalled, stragglers, fired, delayed, compacted];
        let others = [
            changes,
            offsets,
            queues,
            holes,
            SnapshotSlice::begin(8),
            SnapshotSlice::registry(1, 2, 3),
        ];
        for slice in timers.into_iter().chain(others) {
            for end in 0..slice.0.len() {
                // A shorter list may be valid too; the point is that nothing panics.
                let _ = read_slice(&slice.0[..end], |_| {});
            }
        }
    }
}
