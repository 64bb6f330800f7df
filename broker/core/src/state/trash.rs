//! The trash: data that the tables have forgotten, and whose segments are kept for a while.
//!
//! An entry pins whole segments, by position. It cannot rely on indexes: one that is written after
//! a deletion has no rows of the topic, and none says which topic a delayed or half message belongs
//! to.
//!
//! ```text
//! key    u8 is group, u32 id, u64 event, u32 part
//! entry  key, u8 reason, i64 trashed at, u64 keep ms, u64 first pinned, u64 end of pinned, name,
//!        u32 count, (u32 queue, u64 first offset, u64 end, u64 pending)*,
//!        u32 count, (name, u32 queue, u64 committed)*,
//!        if the reason has the bit 128: u32 bytes, the topic as its record has it
//! name   u16 bytes, UTF-8
//! ```
//!
//! Invariants:
//! - an entry replaces the one with its key, so a step that is repeated after a crash adds nothing;
//! - an entry fits into a slice of a snapshot; what is larger has several parts.

use crate::discard::{
    DiscardReason, DiscardedCommittedOffset, DiscardedMessages, DiscardedQueue, ObjectId,
};
use crate::reader::ByteReader;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;

/// Maximum number of queues, and of committed offsets, in one part: at most 20 KiB with the longest
/// names.
pub(crate) const PART_ROWS_MAX: usize = 64;
/// In the byte of the reason: the definition of the topic follows the entry.
const HAS_DEFINITION: u8 = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TrashKey {
    pub(crate) object: ObjectId,
    /// The stamp of the deletion, or the version of the change that moved the queues away. For
    /// lost messages, their first offset; `part` is their queue then.
    pub(crate) deletion_or_move_stamp: u64,
    pub(crate) part: u32,
}

/// Discarded data that can still be exported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrashEntry {
    pub(crate) key: TrashKey,
    /// What was discarded.
    pub contents: DiscardedMessages,
    /// When it was discarded, ms since epoch.
    pub discarded_ms: i64,
    /// The entry is kept this long if that exceeds `deletion_grace`.
    pub(crate) keep_ms: u64,
    /// Positions of the segments that are neither deleted nor punched.
    pub pinned_log_range: Range<u64>,
    /// The record of a deleted topic, by which a restore creates it again. Only part 0 has it.
    pub(crate) definition: Option<Vec<u8>>,
    /// False while a full disk keeps the entry out of the log.
    pub(crate) is_logged: bool,
}

/// The trash of one shard.
#[derive(Debug, Default)]
pub(crate) struct Trash {
    entries: BTreeMap<TrashKey, TrashEntry>,
    /// How many entries pin each range. Most share theirs with others.
    pin_counts_by_log_range: BTreeMap<(u64, u64), usize>,
}

impl Trash {
    pub(crate) fn insert(&mut self, entry: TrashEntry) {
        self.remove(entry.key);
        *self
            .pin_counts_by_log_range
            .entry((entry.pinned_log_range.start, entry.pinned_log_range.end))
            .or_default() += 1;
        self.entries.insert(entry.key, entry);
    }

    pub(crate) fn remove(&mut self, key: TrashKey) -> Option<TrashEntry> {
        let entry = self.entries.remove(&key)?;
        let range = (entry.pinned_log_range.start, entry.pinned_log_range.end);
        if let Some(count @ 2..) = self.pin_counts_by_log_range.remove(&range) {
            self.pin_counts_by_log_range.insert(range, count - 1);
        }
        Some(entry)
    }

    pub(crate) fn get(&self, key: TrashKey) -> Option<&TrashEntry> {
        self.entries.get(&key)
    }

    /// The entries after this key, in order.
    pub(crate) fn iter_after(&self, last: Option<TrashKey>) -> impl Iterator<Item = &TrashEntry> {
        self.entries.range((last.map_or(Unbounded, Excluded), Unbounded)).map(|(_, entry)| entry)
    }

    /// Whether the segment with this base must stay as it is.
    pub(crate) fn is_segment_pinned(&self, base: u64) -> bool {
        self.pin_counts_by_log_range.range(..=(base, u64::MAX)).any(|((_, end), _)| base < *end)
    }
}

impl TrashKey {
    pub(super) fn write(self, out: &mut Vec<u8>) {
        let (ObjectId::Topic(id) | ObjectId::Group(id)) = self.object;
        out.push(u8::from(self.object.is_group()));
        out.extend_from_slice(&id.to_le_bytes());
        out.extend_from_slice(&self.deletion_or_move_stamp.to_le_bytes());
        out.extend_from_slice(&self.part.to_le_bytes());
    }

    pub(super) fn read(reader: &mut ByteReader<'_>) -> Option<TrashKey> {
        let object = match reader.u8()? {
            0 => ObjectId::Topic(reader.u32()?),
            1 => ObjectId::Group(reader.u32()?),
            _ => return None,
        };
        Some(TrashKey { object, deletion_or_move_stamp: reader.u64()?, part: reader.u32()? })
    }
}

impl TrashEntry {
    pub(crate) fn belongs_to(&self, is_group: bool, name: &str) -> bool {
        self.contents.object.is_group() == is_group && self.contents.name == name
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let DiscardedMessages { name, reason, queues, offsets, .. } = &self.contents;
        assert!(queues.len().max(offsets.len()) <= PART_ROWS_MAX, "it was split into parts");
        self.key.write(out);
        out.push(*reason as u8 | self.definition.as_ref().map_or(0, |_| HAS_DEFINITION));
        for number in [
            self.discarded_ms as u64,
            self.keep_ms,
            self.pinned_log_range.start,
            self.pinned_log_range.end,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        write_name(name, out);
        out.extend_from_slice(&(queues.len() as u32).to_le_bytes());
        for queue in queues {
            out.extend_from_slice(&queue.queue.to_le_bytes());
            for number in [queue.offsets.start, queue.offsets.end, queue.delayed_and_half_messages]
            {
                out.extend_from_slice(&number.to_le_bytes());
            }
        }
        out.extend_from_slice(&(offsets.len() as u32).to_le_bytes());
        for offset in offsets {
            write_name(&offset.group_or_topic_name, out);
            out.extend_from_slice(&offset.queue.to_le_bytes());
            out.extend_from_slice(&offset.offset.to_le_bytes());
        }
        if let Some(definition) = &self.definition {
            out.extend_from_slice(&(definition.len() as u32).to_le_bytes());
            out.extend_from_slice(definition);
        }
    }

    pub(super) fn read(reader: &mut ByteReader<'_>) -> Option<TrashEntry> {
        let key = TrashKey::read(reader)?;
        let flags = reader.u8()?;
        let reason = *DiscardReason::ALL.get(usize::from(flags & !HAS_DEFINITION))?;
        let at_ms = reader.u64()? as i64;
        let keep_ms = reader.u64()?;
        let pinned = read_range(reader)?;
        let name = read_name(reader)?;
        let queues = read_rows(reader, |row| {
            Some(DiscardedQueue {
                queue: row.u32()?,
                offsets: read_range(row)?,
                delayed_and_half_messages: row.u64()?,
            })
        })?;
        let offsets = read_rows(reader, |row| {
            Some(DiscardedCommittedOffset {
                group_or_topic_name: read_name(row)?,
                queue: row.u32()?,
                offset: row.u64()?,
            })
        })?;
        let mut definition = None;
        if flags & HAS_DEFINITION != 0 {
            let bytes = reader.u32()?;
            definition = Some(reader.take(bytes as usize)?.to_vec());
        }
        let contents = DiscardedMessages { object: key.object, name, reason, queues, offsets };
        Some(TrashEntry {
            key,
            contents,
            discarded_ms: at_ms,
            keep_ms,
            pinned_log_range: pinned,
            definition,
            is_logged: true,
        })
    }
}

fn write_name(name: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(&(name.len() as u16).to_le_bytes());
    out.extend_from_slice(name.as_bytes());
}

fn read_name(reader: &mut ByteReader<'_>) -> Option<String> {
    let bytes = reader.u16()?;
    String::from_utf8(reader.take(bytes.into())?.to_vec()).ok()
}

fn read_range(reader: &mut ByteReader<'_>) -> Option<Range<u64>> {
    Some(reader.u64()?..reader.u64()?).filter(|range| range.start <= range.end)
}

fn read_rows<T>(
    reader: &mut ByteReader<'_>,
    read: fn(&mut ByteReader<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = reader.u32().filter(|count| *count as usize <= PART_ROWS_MAX)?;
    (0..count).map(|_| read(reader)).collect()
}
