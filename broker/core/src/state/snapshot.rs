//! Snapshots of a shard's state, in slices that are records of the log itself ([`Kind::Snapshot`]).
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
//! 20 Recalled (i64 due, u64 position)*, before Fired
//! 21 Fired    i64 due, u64 position, then (u64 segment, i64 due, u64 position)*
//! 22 Behind   (i64 due, u64 position, u32 bytes)*, after Fired
//! 23 Delayed  u32 topic, u32 queue, u32 topic, u32 queue: first and last queue; then each queue
//!             between them that has delayed messages: (u32 topic, u32 queue, u64 messages)*
//! 30 Pops     as their record has them; messages in flight may continue in the next slice
//! ```
//!
//! [`Kind::Snapshot`]: ringmq_schema::record::Kind::Snapshot

use crate::hole::Hole;
use crate::leaps::{Leap, Leaps};
use crate::peer::{QueueId, RegistryChange};
use crate::queue::QueueState;
use crate::reader::Reader;
use crate::state::latest::Newest;
use crate::state::offsets::Progress;
use crate::state::ops::{self, Op, OpWriter};
use crate::state::records as state;
use crate::state::records::Began;
use crate::state::removals::Removal;
use crate::state::sequences::Sent;
use crate::state::timer_key::Key;
use crate::state::transactions::{End, Half, read_half, write_half};
use crate::state::trash::{TrashEntry, TrashKey};

const VERSION: u8 = 1;

/// One item of a slice.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Item {
    Begin {
        before: u64,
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
        progress: Progress,
    },
    Queue(QueueState),
    End {
        begin: u64,
    },
    Hole(Hole),
    /// A delayed message that was recalled.
    Recalled(Key),
    /// Delayed messages up to this key were delivered.
    Fired(Key),
    /// Delayed messages of the segment with this base, up to this key, were copied to the end of
    /// the log.
    Moved(u64, Key),
    /// A delayed message that is still pending although it lies below `Fired`, and the length of
    /// its record.
    Behind(Key, u32),
    /// The queues from the first to the last have no delayed messages but for those that follow.
    DelayedOf(QueueId, QueueId),
    /// This many delayed messages wait for a queue.
    Delayed(QueueId, u64),
    /// Where and when a group began.
    Began(Began),
    /// A purge, or handled dead letters.
    Removal(Removal),
    /// An entry of the trash.
    Trashed(TrashEntry),
    /// An entry leaves the trash.
    Freed(TrashKey),
    /// Leaps of the wall clock.
    Leaps(Vec<Leap>),
    /// What a group has popped from a queue.
    Pop(u32, QueueId, Op),
    /// When the record or slice of the pops was written, ms since epoch.
    PopTime(i64),
    /// An open transaction, by the first position of its half message.
    Half(u64, Half),
    /// One that has ended.
    Ended(u64, End),
    /// What an idempotent producer sent to a queue.
    Sent(QueueId, u64, Sent),
    /// The newest message of a key: its topic and position.
    Latest(u32, u64, Newest),
}

/// A slice that is being filled.
#[derive(Debug)]
pub(crate) struct Slice(Vec<u8>);

impl Slice {
    pub(crate) fn begin(before: u64) -> Slice {
        let mut slice = Slice::new(1);
        slice.0.extend_from_slice(&before.to_le_bytes());
        slice
    }

    pub(crate) fn registry(version: u64, last_topic: u32, last_group: u32) -> Slice {
        let mut slice = Slice::new(2);
        slice.0.extend_from_slice(&version.to_le_bytes());
        slice.0.extend_from_slice(&last_topic.to_le_bytes());
        slice.0.extend_from_slice(&last_group.to_le_bytes());
        slice
    }

    pub(crate) fn changes() -> Slice {
        Slice::new(3)
    }

    pub(crate) fn offsets() -> Slice {
        Slice::new(8)
    }

    pub(crate) fn queues() -> Slice {
        Slice::new(5)
    }

    pub(crate) fn holes() -> Slice {
        Slice::new(9)
    }

    pub(crate) fn add_hole(&mut self, hole: &Hole) {
        let hole = hole.write();
        self.0.extend_from_slice(&(hole.len() as u32).to_le_bytes());
        self.0.extend_from_slice(&hole);
    }

    pub(crate) fn began() -> Slice {
        Slice::new(10)
    }

    pub(crate) fn add_began(&mut self, began: &Began) {
        state::write_began(began, &mut self.0);
    }

    pub(crate) fn leaps(leaps: &Leaps) -> Slice {
        let mut slice = Slice::new(11);
        leaps.iter().for_each(|leap| leap.write(&mut slice.0));
        slice
    }

    pub(crate) fn halves() -> Slice {
        Slice::new(12)
    }

    pub(crate) fn add_half(&mut self, first: u64, half: &Half) {
        write_half(first, half, &mut self.0);
    }

    pub(crate) fn ended() -> Slice {
        Slice::new(13)
    }

    pub(crate) fn add_ended(&mut self, first: u64, end: &End) {
        state::write_ended(first, end, &mut self.0);
    }

    pub(crate) fn sent() -> Slice {
        Slice::new(14)
    }

    pub(crate) fn add_sent(&mut self, queue: QueueId, producer: u64, sent: &Sent) {
        state::write_sent(queue, producer, sent, &mut self.0);
    }

    pub(crate) fn latest() -> Slice {
        Slice::new(15)
    }

    pub(crate) fn add_latest(&mut self, topic: u32, position: u64, newest: &Newest) {
        self.0.extend_from_slice(&topic.to_le_bytes());
        self.0.extend_from_slice(&position.to_le_bytes());
        self.0.extend_from_slice(&newest.key);
        self.0.extend_from_slice(&newest.bytes.to_le_bytes());
    }

    pub(crate) fn removals() -> Slice {
        Slice::new(16)
    }

    pub(crate) fn add_removal(&mut self, removal: &Removal) {
        removal.write(&mut self.0);
    }

    pub(crate) fn trash() -> Slice {
        Slice::new(17)
    }

    pub(crate) fn add_trash(&mut self, entry: &TrashEntry) {
        entry.write(&mut self.0);
    }

    pub(crate) fn freed(key: TrashKey) -> Slice {
        let mut slice = Slice::new(18);
        key.write(&mut slice.0);
        slice
    }

    pub(crate) fn recalled() -> Slice {
        Slice::new(20)
    }

    pub(crate) fn fired(key: Key, moved: impl Iterator<Item = (u64, Key)>) -> Slice {
        let mut slice = Slice::new(21);
        slice.add_timer(key);
        for (base, key) in moved {
            slice.0.extend_from_slice(&base.to_le_bytes());
            slice.add_timer(key);
        }
        slice
    }

    pub(crate) fn behind() -> Slice {
        Slice::new(22)
    }

    pub(crate) fn delayed(first: QueueId, last: QueueId) -> Slice {
        let mut slice = Slice::new(23);
        slice.add_id(first);
        slice.add_id(last);
        slice
    }

    pub(crate) fn pops(ops: OpWriter) -> Slice {
        let mut slice = Slice::new(30);
        if !ops.is_empty() {
            slice.0.extend_from_slice(&ops.finish());
        }
        slice
    }

    /// A slice of pops that has nothing but its time.
    pub(crate) fn pop_time(now_ms: i64) -> Slice {
        let mut slice = Slice::new(30);
        slice.0.extend_from_slice(&OpWriter::new(0, now_ms).finish());
        slice
    }

    pub(crate) fn end(begin: u64) -> Slice {
        let mut slice = Slice::new(6);
        slice.0.extend_from_slice(&begin.to_le_bytes());
        slice
    }

    fn new(part: u8) -> Slice {
        Slice(vec![VERSION, part])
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

    pub(crate) fn add_offset(&mut self, group: u32, queue: QueueId, progress: &Progress) {
        let Progress { committed, attempts, committed_ms, owner, generation, .. } = progress;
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

    pub(crate) fn add_timer(&mut self, key: Key) {
        self.0.extend_from_slice(&key.due_ms.to_le_bytes());
        self.0.extend_from_slice(&key.position.to_le_bytes());
    }

    pub(crate) fn add_behind(&mut self, key: Key, bytes: u32) {
        self.add_timer(key);
        self.0.extend_from_slice(&bytes.to_le_bytes());
    }

    pub(crate) fn add_delayed(&mut self, queue: QueueId, count: u64) {
        self.add_id(queue);
        self.0.extend_from_slice(&count.to_le_bytes());
    }

    fn add_id(&mut self, queue: QueueId) {
        self.0.extend_from_slice(&queue.topic.to_le_bytes());
        self.0.extend_from_slice(&queue.queue.to_le_bytes());
    }

    pub(crate) fn add_queue(&mut self, queue: &QueueState) {
        self.0.extend_from_slice(&queue.id.topic.to_le_bytes());
        self.0.extend_from_slice(&queue.id.queue.to_le_bytes());
        self.0.extend_from_slice(&queue.min.to_le_bytes());
        self.0.extend_from_slice(&queue.next.to_le_bytes());
        self.0.extend_from_slice(&queue.last_store_ms.to_le_bytes());
    }
}

/// Reads a slice and calls `visit` with each item; returns `None` if the slice does not parse.
pub(crate) fn read(payload: &[u8], mut visit: impl FnMut(Item)) -> Option<()> {
    let mut reader = Reader(payload);
    if reader.u8()? != VERSION {
        return None;
    }
    let part = reader.u8()?;
    match part {
        1 => visit(Item::Begin { before: reader.u64()? }),
        2 => visit(Item::Registry {
            version: reader.u64()?,
            last_topic: reader.u32()?,
            last_group: reader.u32()?,
        }),
        7 => visit(Item::Hole(Hole::read(reader.take(reader.0.len())?)?)),
        11 => visit(Item::Leaps(Leap::read_all(&mut reader)?)),
        6 => visit(Item::End { begin: reader.u64()? }),
        21 => {
            visit(Item::Fired(read_timer(&mut reader)?));
            while !reader.0.is_empty() {
                visit(Item::Moved(reader.u64()?, read_timer(&mut reader)?));
            }
        }
        23 => {
            visit(Item::DelayedOf(read_id(&mut reader)?, read_id(&mut reader)?));
            while !reader.0.is_empty() {
                visit(Item::Delayed(read_id(&mut reader)?, reader.u64()?));
            }
        }
        30 => {
            let ops = reader.take(reader.0.len())?;
            let at_ms = ops::read(ops, |group, queue, op| visit(Item::Pop(group, queue, op)))?;
            visit(Item::PopTime(at_ms));
        }
        3..=5 | 8..=10 | 12..=18 | 20 | 22 => {
            while !reader.0.is_empty() {
                visit(match part {
                    3 => {
                        let bytes = reader.u32()? as usize;
                        Item::Change(state::read_change(reader.take(bytes)?)?)
                    }
                    4 => read_offset(&mut reader, false)?,
                    8 => read_offset(&mut reader, true)?,
                    9 => {
                        let bytes = reader.u32()? as usize;
                        Item::Hole(Hole::read(reader.take(bytes)?)?)
                    }
                    10 => Item::Began(state::read_began(&mut reader)?),
                    12 => {
                        let (first, half) = read_half(&mut reader)?;
                        Item::Half(first, half)
                    }
                    13 => {
                        let (first, end) = state::read_ended(&mut reader)?;
                        Item::Ended(first, end)
                    }
                    14 => {
                        let (queue, producer, sent) = state::read_sent(&mut reader)?;
                        Item::Sent(queue, producer, sent)
                    }
                    15 => read_latest(&mut reader)?,
                    16 => Item::Removal(Removal::read(&mut reader)?),
                    17 => Item::Trashed(TrashEntry::read(&mut reader)?),
                    18 => Item::Freed(TrashKey::read(&mut reader)?),
                    20 => Item::Recalled(read_timer(&mut reader)?),
                    22 => Item::Behind(read_timer(&mut reader)?, reader.u32()?),
                    _ => read_queue(&mut reader)?,
                });
            }
        }
        _ => return None,
    }
    reader.0.is_empty().then_some(())
}

fn read_id(reader: &mut Reader<'_>) -> Option<QueueId> {
    Some(QueueId { topic: reader.u32()?, queue: reader.u32()? })
}

fn read_timer(reader: &mut Reader<'_>) -> Option<Key> {
    Some(Key { due_ms: reader.u64()? as i64, position: reader.u64()? })
}

fn read_latest(reader: &mut Reader<'_>) -> Option<Item> {
    let (topic, position) = (reader.u32()?, reader.u64()?);
    let newest = Newest { key: reader.take(16)?.try_into().ok()?, bytes: reader.u32()? };
    Some(Item::Latest(topic, position, newest))
}

fn read_offset(reader: &mut Reader<'_>, with_attempts: bool) -> Option<Item> {
    let group = reader.u32()?;
    let queue = QueueId { topic: reader.u32()?, queue: reader.u32()? };
    let committed = u64::try_from(reader.u64()? as i64).ok();
    let committed_ms = reader.u64()? as i64;
    let (generation, owner) = (reader.u32()?, reader.u128()?);
    let attempts = if with_attempts { reader.u16()? } else { 0 };
    let progress =
        Progress { committed, attempts, committed_ms, owner, generation, ..Progress::default() };
    Some(Item::Offset { group, queue, progress })
}

fn read_queue(reader: &mut Reader<'_>) -> Option<Item> {
    let id = QueueId { topic: reader.u32()?, queue: reader.u32()? };
    let (min, next) = (reader.u64()?, reader.u64()?);
    if min > next {
        return None;
    }
    Some(Item::Queue(QueueState { id, min, next, last_store_ms: reader.u64()? as i64 }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::Change;
    use crate::peer::GroupSettings;
    use crate::peer::Origin;

    fn items(slice: &Slice) -> Option<Vec<Item>> {
        let mut items = Vec::new();
        read(slice.payload(), |item| items.push(item)).map(|()| items)
    }

    #[test]
    fn slices_round_trip_and_no_prefix_panics() {
        let queue = QueueId { topic: 7, queue: 3 };
        let progress = Progress {
            committed: Some(9),
            attempts: 3,
            committed_ms: 5,
            owner: 1 << 100,
            generation: 4,
            ..Progress::default()
        };
        let state = QueueState { id: queue, min: 1, next: 9, last_store_ms: -1 };
        let (name, settings) = ("g".to_owned(), GroupSettings::default());
        let (origin, change) = (Origin::default(), Change::Group { id: 1, name, settings });
        let change = RegistryChange::new(3, origin, change);
        let mut changes = Slice::changes();
        let mut offsets = Slice::offsets();
        let mut queues = Slice::queues();
        assert!(queues.is_empty());
        for _ in 0..3 {
            changes.add_change(&change);
            offsets.add_offset(2, queue, &progress);
            queues.add_queue(&state);
        }
        assert_eq!(items(&changes), Some(vec![Item::Change(change); 3]));
        let offset = Item::Offset { group: 2, queue, progress };
        assert_eq!(items(&offsets), Some(vec![offset; 3]));
        // As older releases wrote them, without attempts.
        let mut old = Slice(offsets.0[..2 + 48].to_vec());
        old.0[1] = 4;
        let progress = Progress { attempts: 0, ..progress };
        assert_eq!(items(&old), Some(vec![Item::Offset { group: 2, queue, progress }]));
        assert_eq!(items(&queues), Some(vec![Item::Queue(state); 3]));
        let mut holes = Slice::holes();
        let hole = |base| Hole { base, ranges: vec![(base + 4096, 8192)], topics: [7].into() };
        holes.add_hole(&hole(0));
        holes.add_hole(&hole(1 << 20));
        let expected = vec![Item::Hole(hole(0)), Item::Hole(hole(1 << 20))];
        assert_eq!(items(&holes), Some(expected));
        // As older releases wrote it, one hole in a slice.
        let old = Slice([&[VERSION, 7], hole(0).write().as_slice()].concat());
        assert_eq!(items(&old), Some(vec![Item::Hole(hole(0))]));
        assert_eq!(items(&Slice::begin(8)), Some(vec![Item::Begin { before: 8 }]));
        assert_eq!(items(&Slice::end(8)), Some(vec![Item::End { begin: 8 }]));
        let registry = Item::Registry { version: 1, last_topic: 2, last_group: 3 };
        assert_eq!(items(&Slice::registry(1, 2, 3)), Some(vec![registry]));
        let (first, second) = (Key { due_ms: -7, position: 8 }, Key { due_ms: 9, position: 16 });
        let (mut recalled, mut behind) = (Slice::recalled(), Slice::behind());
        for key in [first, second] {
            recalled.add_timer(key);
            behind.add_behind(key, 200);
        }
        let fired = Slice::fired(second, [(4096, first)].into_iter());
        let expected = vec![Item::Recalled(first), Item::Recalled(second)];
        assert_eq!(items(&recalled), Some(expected));
        let expected = vec![Item::Behind(first, 200), Item::Behind(second, 200)];
        assert_eq!(items(&behind), Some(expected));
        assert_eq!(items(&fired), Some(vec![Item::Fired(second), Item::Moved(4096, first)]));
        let mut delayed = Slice::delayed(queue, QueueId { topic: 9, queue: 0 });
        delayed.add_delayed(queue, 12);
        let of = Item::DelayedOf(queue, QueueId { topic: 9, queue: 0 });
        assert_eq!(items(&delayed), Some(vec![of, Item::Delayed(queue, 12)]));
        let (mut latest, newest) = (Slice::latest(), Newest { key: [9; 16], bytes: 200 });
        latest.add_latest(7, 4104, &newest);
        assert_eq!(items(&latest), Some(vec![Item::Latest(7, 4104, newest)]));
        let timers = [recalled, behind, fired, delayed, latest];
        let others = [changes, offsets, queues, holes, Slice::begin(8), Slice::registry(1, 2, 3)];
        for slice in timers.into_iter().chain(others) {
            for end in 0..slice.0.len() {
                // A shorter list may be valid too; the point is that nothing panics.
                let _ = read(&slice.0[..end], |_| {});
            }
        }
    }
}
