//! The queues of a shard: where each record lies, and how far consumers may read.
//!
//! For a segment whose index is on disk, a queue keeps one [`IndexedOffsetRange`] in memory. For the active
//! segment, and for sealed ones whose index is being written, it keeps the entries themselves, in
//! chunks.
//!
//! Invariants:
//! - stretches, then chunks, are sorted by offset and do not overlap; an offset between `min` and
//!   `next` that none of them has was jumped over or is lost to corruption, and is never used again
//!   (promise: fifo);
//! - all jumps end at or before `next`, and neither `min` nor `visible_end` lies in one;
//! - `min <= visible <= next`; `visible_end` passes a record only after a flush did, so what a consumer
//!   saw is durable (promise: prefix).

pub(crate) mod locate;
mod table;

pub(crate) use table::QueueTable;

use crate::discard::DiscardPermit;
use crate::index::{DirectoryRowSummary, IndexEntry, QueueIndexRows, SegmentIndexRows};
use crate::peer::QueueId;
use crate::position::QueueOffset;
use ringmq_schema::jumps::OffsetJumps;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// A request that waits for messages, or for a read of the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConsumerWaiter {
    /// A fetch, by number.
    Fetch(u64),
    /// A pop, by number.
    Pop(u64),
}

/// Entries in a chunk of 12 KiB. A growing queue adds chunks, and never copies its entries.
const CHUNK_ENTRIES: usize = 512;

/// Records of a queue in the index of a segment, with consecutive offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexedOffsetRange {
    pub(crate) first_offset: u64,
    pub(crate) count: u32,
    /// Number of the segment in the log.
    pub(crate) segment: u32,
    /// Number of the stretch in the index's directory.
    pub(crate) directory_row: u32,
    /// Its first entry in the index.
    pub(crate) first_entry: u32,
    /// Row of its first record in the order of the log.
    pub(crate) first_log_order_row: u32,
    /// Bytes of its records.
    pub(crate) bytes: u32,
}

impl IndexedOffsetRange {
    /// Builds a stretch from a row of the segment's directory.
    pub(crate) fn from_row(segment: u32, row: &DirectoryRowSummary) -> IndexedOffsetRange {
        IndexedOffsetRange {
            first_offset: row.first_offset,
            count: row.count,
            segment,
            directory_row: row.number,
            first_entry: row.first_entry,
            first_log_order_row: row.first_row,
            bytes: row.bytes,
        }
    }

    pub(crate) fn end(&self) -> u64 {
        self.first_offset + u64::from(self.count)
    }
}

/// Index entries in memory, of one segment and with consecutive offsets.
#[derive(Debug, Clone)]
pub(crate) struct EntryChunk {
    pub(crate) segment: u32,
    pub(crate) first_offset: u64,
    entries: ChunkEntries,
}

#[derive(Debug, Clone)]
enum ChunkEntries {
    /// Entries of the active segment.
    Growing(Vec<IndexEntry>),
    /// Entries of a sealed segment: the thread that writes the index reads them too.
    Sealed(Arc<Vec<IndexEntry>>),
}

impl EntryChunk {
    pub(crate) fn entries(&self) -> &[IndexEntry] {
        match &self.entries {
            ChunkEntries::Growing(entries) => entries,
            ChunkEntries::Sealed(entries) => entries,
        }
    }

    pub(crate) fn end(&self) -> u64 {
        self.first_offset + self.entries().len() as u64
    }

    /// Makes the chunk immutable, and returns its entries to be shared.
    pub(crate) fn seal(&mut self) -> Arc<Vec<IndexEntry>> {
        let sealed = match &mut self.entries {
            ChunkEntries::Sealed(entries) => return Arc::clone(entries),
            ChunkEntries::Growing(entries) => Arc::new(std::mem::take(entries)),
        };
        self.entries = ChunkEntries::Sealed(Arc::clone(&sealed));
        sealed
    }
}

/// Where an offset's index entry is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryLocation<'a> {
    /// In memory: the segment's number, and the entries from the offset on, at least one.
    Memory(u32, &'a [IndexEntry]),
    /// In a segment's index: the stretch, and the number of the entry within it.
    Disk(IndexedOffsetRange, u32),
    /// Lost to corruption; the next offset that is not lost.
    LostUntil(u64),
    /// The queue has jumped over the offset; where it continues.
    JumpedTo(u64),
}

/// The record of a queue that was found last. A fetch of thousands of queues looks up the next
/// record of each every time, and few have moved: finding them again would be most of its work.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CachedRecordLocation {
    pub(crate) offset: u64,
    pub(crate) segment: u32,
    /// Number of its stretch in the index's directory; `None`: its entry was in memory.
    pub(crate) directory_row: Option<u32>,
    /// Where the record lies. Its tag and its time may be missing, because the order of the log
    /// does not have them.
    pub(crate) entry: IndexEntry,
    /// The number of index changes when it was found, without the high bits.
    pub(crate) index_generation: u32,
}

/// The state of a queue before records are added, for [`Queue::roll_back`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueSavepoint {
    next_offset: u64,
    bytes: u64,
    last_store_ms: i64,
}

/// One queue. A fetch reads some fields of every queue that it names. With thousands of queues this
/// takes most of its time, so these fields lie in one cache line (`goals queues`).
#[derive(Debug)]
#[repr(C, align(64))]
pub(crate) struct Queue {
    pub(crate) id: QueueId,
    /// First offset that can be read.
    pub(crate) min_offset: u64,
    /// Offset of the next record.
    pub(crate) next: u64,
    /// High watermark: the first offset that consumers may not see.
    pub(crate) visible_end: u64,
    /// Fetches and pops that wait for messages.
    pub(crate) waiters: Vec<ConsumerWaiter>,
    /// Bytes of its records. Expired records are subtracted by their share of the offsets.
    pub(crate) bytes: u64,
    pub(crate) last_found: Option<CachedRecordLocation>,
    pub(crate) last_store_ms: i64,
    pub(crate) indexed_ranges: VecDeque<IndexedOffsetRange>,
    pub(crate) memory_chunks: VecDeque<EntryChunk>,
    /// They outlive the messages around them, because consumers may still have offsets in them.
    jumps: Option<Box<OffsetJumps>>,
}

// Three cache lines: what every fetch reads, the record found last, and where the records are.
const _: () = assert!(size_of::<Queue>() == 192 && std::mem::offset_of!(Queue, last_found) == 64);

/// A queue's offsets and last store time, as a snapshot stores them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueSnapshot {
    pub(crate) id: QueueId,
    pub(crate) min_offset: u64,
    pub(crate) next_offset: u64,
    pub(crate) last_store_ms: i64,
}

impl Queue {
    fn new(id: QueueId) -> Queue {
        Queue {
            id,
            min_offset: 0,
            next: 0,
            visible_end: 0,
            bytes: 0,
            last_store_ms: 0,
            waiters: Vec::new(),
            indexed_ranges: VecDeque::new(),
            memory_chunks: VecDeque::new(),
            last_found: None,
            jumps: None,
        }
    }

    /// The offsets that the queue has jumped over.
    pub(crate) fn jumps(&self) -> &OffsetJumps {
        self.jumps.as_deref().unwrap_or(OffsetJumps::NONE)
    }

    /// The number of messages from one offset up to another. Expired and corrupt ones count.
    pub(crate) fn messages_between(&self, from: u64, to: u64) -> u64 {
        self.jumps.as_ref().map_or(to.saturating_sub(from), |jumps| jumps.count(from..to))
    }

    /// Adds a jump. The queue may have gone on since, or know the jump already.
    pub(crate) fn add_jump(&mut self, jump: Range<u64>) {
        let jumps = self.jumps.get_or_insert_default();
        jumps.insert(jump.clone());
        self.next = self.next.max(jump.end);
        self.min_offset = jumps.skip(self.min_offset);
        self.visible_end = jumps.skip(self.visible_end);
    }

    /// The record found last, if it has this offset and no index was replaced since.
    pub(crate) fn cached_location(
        &self,
        offset: u64,
        index_generation: u32,
    ) -> Option<&CachedRecordLocation> {
        self.last_found
            .as_ref()
            .filter(|found| (found.offset, found.index_generation) == (offset, index_generation))
    }

    /// Adds the record of offset `next`, which lies in `segment`. `entry.latest_ms` is its store
    /// time. Returns whether it is the queue's first in that segment.
    #[inline(always)]
    pub(crate) fn push(&mut self, segment: u32, entry: IndexEntry) -> bool {
        let IndexEntry {
            place_in_segment: place,
            log_order_row: row,
            bytes,
            tag_hash,
            max_store_ms: latest_ms,
        } = entry;
        self.last_store_ms = self.last_store_ms.max(latest_ms);
        let latest_ms = self.last_store_ms;
        // A closure, so that the entry is made in registers: in memory it would stall behind the
        // messages that are being copied (`Block::put_record`).
        let entry = || IndexEntry {
            place_in_segment: place,
            log_order_row: row,
            bytes,
            tag_hash,
            max_store_ms: latest_ms,
        };
        let offset = self.next;
        self.next += 1;
        self.bytes += u64::from(bytes);
        if let Some(EntryChunk {
            segment: chunk_segment,
            first_offset,
            entries: ChunkEntries::Growing(entries),
        }) = self.memory_chunks.back_mut()
            && *chunk_segment == segment
            && entries.len() < CHUNK_ENTRIES
            && *first_offset + entries.len() as u64 == offset
        {
            entries.push(entry());
            return false;
        }
        self.begin_chunk(segment, offset, entry())
    }

    #[inline(never)]
    fn begin_chunk(&mut self, segment: u32, first_offset: u64, entry: IndexEntry) -> bool {
        let is_first = self.memory_chunks.back().is_none_or(|chunk| chunk.segment != segment);
        // The first chunk of a queue in a segment starts small. With many queues few of them fill a
        // chunk, and 12 KiB for each would be most of the shard's memory.
        let mut entries = Vec::with_capacity(if is_first { 8 } else { CHUNK_ENTRIES });
        entries.push(entry);
        self.memory_chunks.push_back(EntryChunk {
            segment,
            first_offset,
            entries: ChunkEntries::Growing(entries),
        });
        is_first
    }

    /// Returns the state that [`Queue::roll_back`] restores.
    pub(crate) fn savepoint(&self) -> QueueSavepoint {
        QueueSavepoint {
            next_offset: self.next,
            bytes: self.bytes,
            last_store_ms: self.last_store_ms,
        }
    }

    /// Forgets the records that were added after `savepoint`.
    pub(crate) fn roll_back(&mut self, savepoint: QueueSavepoint) {
        QueueSavepoint {
            next_offset: self.next,
            bytes: self.bytes,
            last_store_ms: self.last_store_ms,
        } = savepoint;
        while let Some(EntryChunk {
            first_offset, entries: ChunkEntries::Growing(entries), ..
        }) = self.memory_chunks.back_mut()
        {
            entries.truncate(self.next.saturating_sub(*first_offset) as usize);
            if !entries.is_empty() {
                return;
            }
            self.memory_chunks.pop_back();
        }
    }

    /// The offset that the next message gets.
    pub(crate) fn next_offset(&self) -> QueueOffset {
        QueueOffset(self.next)
    }

    /// Begins a queue of which nothing is known yet at this offset: earlier records have expired.
    pub(crate) fn begin_at(&mut self, offset: QueueOffset) {
        self.min_offset = offset.0;
        self.next = offset.0;
    }

    /// Restores the state from a snapshot. Records after the snapshot may have been added before.
    pub(crate) fn restore(&mut self, state: &QueueSnapshot) {
        self.drop_before(state.min_offset, &mut DiscardPermit::for_replay());
        self.min_offset = self.min_offset.max(state.min_offset);
        self.next = self.next.max(state.next_offset);
        self.last_store_ms = self.last_store_ms.max(state.last_store_ms);
    }

    /// What a snapshot stores of the queue.
    pub(crate) fn state(&self) -> QueueSnapshot {
        QueueSnapshot {
            id: self.id,
            min_offset: self.min_offset,
            next_offset: self.next,
            last_store_ms: self.last_store_ms,
        }
    }

    /// Adds what the index of the next segment has of this queue.
    pub(crate) fn add_indexed_range(&mut self, stretch: IndexedOffsetRange) {
        if self.indexed_ranges.is_empty() && self.memory_chunks.is_empty() && self.next == 0 {
            self.min_offset = stretch.first_offset;
        }
        self.next = self.next.max(stretch.end());
        self.indexed_ranges.push_back(stretch);
    }

    /// Adds entries of the active segment that an index had.
    pub(crate) fn add_chunk(
        &mut self,
        segment: u32,
        first_offset: u64,
        entries: &Arc<Vec<IndexEntry>>,
    ) {
        if self.indexed_ranges.is_empty() && self.memory_chunks.is_empty() && self.next == 0 {
            self.min_offset = first_offset;
        }
        let entries = ChunkEntries::Sealed(Arc::clone(entries));
        let chunk = EntryChunk { segment, first_offset, entries };
        self.next = self.next.max(chunk.end());
        self.bytes += chunk.entries().iter().map(|entry| u64::from(entry.bytes)).sum::<u64>();
        if let Some(last) = chunk.entries().last() {
            self.last_store_ms = self.last_store_ms.max(last.max_store_ms);
        }
        self.memory_chunks.push_back(chunk);
    }

    /// Adds the queue's entries of a segment to the rows of that segment's index.
    pub(crate) fn collect_index_rows(
        &mut self,
        slot: u32,
        segment: u32,
        rows: &mut SegmentIndexRows,
    ) {
        let id = self.id;
        let mut end = None;
        for chunk in self.memory_chunks.iter_mut().filter(|chunk| chunk.segment == segment) {
            let first_offset = chunk.first_offset;
            let follows = end == Some(first_offset);
            end = Some(chunk.end());
            let entries = chunk.seal();
            match rows.queues.last_mut() {
                Some(last) if follows => last.entries.push(entries),
                _ => rows.queues.push(QueueIndexRows {
                    id,
                    slot,
                    first_offset,
                    entries: vec![entries],
                }),
            }
        }
    }

    /// Skips the offsets up to `next`: they are lost, and never used again.
    pub(crate) fn skip_lost_offsets_to(&mut self, next: QueueOffset) {
        debug_assert!(next >= self.next_offset(), "offsets only grow");
        self.next = next.0;
    }

    /// Where the entry of an offset is; `None` outside of `min..next`.
    pub(crate) fn find(&self, offset: u64) -> Option<EntryLocation<'_>> {
        if offset < self.min_offset || offset >= self.next {
            return None;
        }
        let next = self.memory_chunks.partition_point(|chunk| chunk.first_offset <= offset);
        if let Some(chunk) = next.checked_sub(1).and_then(|at| self.memory_chunks.get(at)) {
            let at = (offset - chunk.first_offset) as usize;
            if let Some(from) = chunk.entries().get(at..).filter(|from| !from.is_empty()) {
                return Some(EntryLocation::Memory(chunk.segment, from));
            }
            let after = self.memory_chunks.get(next).map_or(self.next, |chunk| chunk.first_offset);
            return Some(self.explain_gap(offset..after));
        }
        let next = self.indexed_ranges.partition_point(|stretch| stretch.first_offset <= offset);
        if let Some(stretch) = next.checked_sub(1).and_then(|at| self.indexed_ranges.get(at))
            && offset < stretch.end()
        {
            return Some(EntryLocation::Disk(*stretch, (offset - stretch.first_offset) as u32));
        }
        let chunk = self.memory_chunks.front().map_or(self.next, |chunk| chunk.first_offset);
        let after = self.indexed_ranges.get(next).map_or(chunk, |stretch| stretch.first_offset);
        Some(self.explain_gap(offset..after))
    }

    /// Why the first of these offsets, which have no entries, is missing.
    #[cold]
    fn explain_gap(&self, gap: Range<u64>) -> EntryLocation<'static> {
        match self.jumps().parts(gap.clone()).next() {
            Some(lost) if lost.start == gap.start => EntryLocation::LostUntil(lost.end),
            lost => EntryLocation::JumpedTo(lost.map_or(gap.end, |it| it.start)),
        }
    }

    /// The offset ranges that the queue has, in order: segment, first offset, and the offset after
    /// the last.
    pub(crate) fn offset_ranges(&self) -> impl Iterator<Item = (u32, u64, u64)> {
        let stretches = self.indexed_ranges.iter().map(|p| (p.segment, p.first_offset, p.end()));
        stretches.chain(self.memory_chunks.iter().map(|p| (p.segment, p.first_offset, p.end())))
    }

    /// The offset after the last message in this segment or an earlier one.
    pub(crate) fn end_through_segment(&self, segment: u32) -> u64 {
        let through = self.offset_ranges().take_while(|(number, ..)| *number <= segment);
        through.last().map_or(self.min_offset, |(.., end)| end)
    }

    /// Whether records are missing between `min` and the end.
    pub(crate) fn has_gap(&self) -> bool {
        let mut next = self.min_offset;
        for (_, first, end) in self.offset_ranges() {
            if self.messages_between(next, first) > 0 {
                return true;
            }
            next = next.max(end);
        }
        self.messages_between(next, self.next) > 0
    }

    /// The first visible offset in memory whose record was stored at or after `ms`; the high
    /// watermark if there is none. This is right for the whole queue if everything on disk was
    /// stored earlier.
    pub(crate) fn offset_at_time(&self, ms: i64) -> u64 {
        let is_before = |entry: &IndexEntry| entry.max_store_ms < ms;
        let at = self.memory_chunks.partition_point(|c| c.entries().last().is_some_and(is_before));
        let found = self
            .memory_chunks
            .get(at)
            .map(|chunk| chunk.first_offset + chunk.entries().partition_point(is_before) as u64);
        found.unwrap_or(self.visible_end).min(self.visible_end)
    }

    /// The index of a sealed segment is on disk: `stretches`, which it has of this queue, replace
    /// the chunks. They are sorted by offset.
    pub(crate) fn switch_to_disk_index(
        &mut self,
        segment: u32,
        stretches: impl Iterator<Item = IndexedOffsetRange>,
    ) {
        // `last_found` may lack the number of its stretch.
        self.last_found = None;
        while self.memory_chunks.front().is_some_and(|chunk| chunk.segment <= segment) {
            self.memory_chunks.pop_front();
        }
        // There is a stretch for each queue and segment. Doubling the capacity would leave a third
        // of the memory unused.
        if self.indexed_ranges.len() == self.indexed_ranges.capacity() {
            self.indexed_ranges.reserve_exact(self.indexed_ranges.len() / 4 + 1);
        }
        self.indexed_ranges.extend(stretches.filter(|stretch| stretch.end() > self.min_offset));
    }

    /// Replaces the stretches of a segment whose index was rebuilt.
    pub(crate) fn replace_indexed_ranges(
        &mut self,
        segment: u32,
        stretches: impl Iterator<Item = IndexedOffsetRange>,
    ) {
        let from = self.indexed_ranges.partition_point(|stretch| stretch.segment < segment);
        let to = self.indexed_ranges.partition_point(|stretch| stretch.segment <= segment);
        let later = self.indexed_ranges.split_off(to);
        self.indexed_ranges.truncate(from);
        self.indexed_ranges.extend(stretches.filter(|stretch| stretch.end() > self.min_offset));
        self.indexed_ranges.extend(later);
    }

    /// Whether the index of a segment has records of this queue.
    pub(crate) fn is_indexed_in(&self, segment: u32) -> bool {
        self.indexed_ranges.binary_search_by_key(&segment, |stretch| stretch.segment).is_ok()
    }

    /// Moves `min` to the first record: nothing was lost, so the records before it have expired.
    pub(crate) fn advance_min_to_first_record(&mut self) {
        self.visible_end = self.next;
        self.expire_segments_before(0, &mut DiscardPermit::for_replay());
    }

    /// Removes the records of segments before `segment`. Returns whether `min` moved.
    pub(crate) fn expire_segments_before(
        &mut self,
        segment: u32,
        permit: &mut DiscardPermit<'_>,
    ) -> bool {
        while self.indexed_ranges.front().is_some_and(|stretch| stretch.segment < segment) {
            self.indexed_ranges.pop_front();
        }
        while self.memory_chunks.front().is_some_and(|chunk| chunk.segment < segment) {
            self.memory_chunks.pop_front();
        }
        let chunk = self.memory_chunks.front().map_or(self.next, |chunk| chunk.first_offset);
        let first = self.indexed_ranges.front().map_or(chunk, |stretch| stretch.first_offset);
        // `min` also passes lost offsets before the first record that is left, but never `visible_end`.
        self.drop_before(first.min(self.visible_end), permit)
    }

    /// Moves `min` forwards, at most to the end. Returns whether it moved.
    pub(crate) fn drop_before(&mut self, offset: u64, permit: &mut DiscardPermit<'_>) -> bool {
        let min = self.jumps().skip(offset.min(self.next));
        let moved = min > self.min_offset;
        if moved {
            let gone = self.messages_between(self.min_offset, min);
            let all = u128::from(self.messages_between(self.min_offset, self.next).max(1));
            self.bytes -= (u128::from(self.bytes) * u128::from(gone) / all) as u64;
            permit.count_discarded(gone);
            self.min_offset = min;
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(row: u32) -> IndexEntry {
        IndexEntry {
            place_in_segment: row,
            log_order_row: row,
            bytes: 8,
            tag_hash: 0,
            max_store_ms: i64::from(row),
        }
    }

    fn queue() -> Queue {
        Queue::new(QueueId { topic: 1, queue: 0 })
    }

    #[test]
    fn entries_are_found_across_chunks_and_segments() {
        let mut queue = queue();
        for n in 0..2000u32 {
            let is_first = queue.push(n / 700, entry(n));
            assert_eq!(is_first, n % 700 == 0, "{n}");
        }
        for n in [0, 1, 511, 512, 699, 700, 1399, 1400, 1999] {
            let Some(EntryLocation::Memory(segment, entries)) = queue.find(n) else {
                panic!("{n}")
            };
            assert_eq!((segment, u64::from(entries[0].log_order_row)), (n as u32 / 700, n));
        }
        assert_eq!(queue.find(2000), None);
    }

    #[test]
    fn rolling_back_restores_the_queue() {
        let mut queue = queue();
        let at = |queue: &Queue, n| match queue.find(n) {
            Some(EntryLocation::Memory(segment, entries)) => {
                Some((segment, entries[0].log_order_row))
            }
            _ => None,
        };
        let before = queue.savepoint();
        assert!(queue.push(0, entry(9)));
        queue.roll_back(before);
        assert_eq!((queue.next, queue.bytes, at(&queue, 0)), (0, 0, None));
        (0..500u32).for_each(|n| assert_eq!(queue.push(0, entry(n)), n == 0));
        // Across the ends of chunks, and of a segment.
        for (segment, count) in [(0, 5), (0, 1500), (1, 700)] {
            let before = queue.savepoint();
            (0..count).for_each(|n| _ = queue.push(segment, entry(7000 + n)));
            queue.roll_back(before);
            assert_eq!((queue.next, queue.bytes, queue.last_store_ms), (500, 4000, 499));
            assert_eq!((at(&queue, 499), at(&queue, 500)), (Some((0, 499)), None));
        }
        assert!(!queue.push(0, entry(500)));
        assert!(queue.push(1, entry(501)));
        assert_eq!((at(&queue, 500), at(&queue, 501)), (Some((0, 500)), Some((1, 501))));
    }

    #[test]
    fn what_was_indexed_is_found_on_disk_and_what_expired_is_gone() {
        let mut queue = queue();
        (0..1500u32).for_each(|n| _ = queue.push(n / 500, entry(n)));
        queue.visible_end = 1500;
        let stretch = IndexedOffsetRange {
            bytes: 0,
            first_offset: 0,
            count: 500,
            segment: 0,
            directory_row: 3,
            first_entry: 40,
            first_log_order_row: 9,
        };
        queue.switch_to_disk_index(0, std::iter::once(stretch));
        assert_eq!(queue.find(499), Some(EntryLocation::Disk(stretch, 499)));
        assert!(matches!(queue.find(500), Some(EntryLocation::Memory(1, _))));
        assert!(queue.expire_segments_before(1, &mut DiscardPermit::for_replay()));
        assert_eq!((queue.min_offset, queue.find(499)), (500, None));
        assert!(queue.expire_segments_before(2, &mut DiscardPermit::for_replay()));
        assert_eq!(queue.min_offset, 1000);
        assert!(!queue.expire_segments_before(2, &mut DiscardPermit::for_replay()));
    }

    #[test]
    fn lost_offsets_are_reported_and_not_used_again() {
        let mut queue = queue();
        (0..10u32).for_each(|n| _ = queue.push(0, entry(n)));
        queue.skip_lost_offsets_to(QueueOffset(15));
        (10..20u32).for_each(|n| _ = queue.push(0, entry(n)));
        assert_eq!(queue.next, 25);
        assert_eq!(queue.find(12), Some(EntryLocation::LostUntil(15)));
        let Some(EntryLocation::Memory(0, entries)) = queue.find(15) else { panic!("15 is there") };
        assert_eq!((entries[0].log_order_row, entries.len()), (10, 10));
        let stretches = [(0, 10, 0), (15, 10, 10)].map(|(first_offset, count, first_entry)| {
            IndexedOffsetRange {
                first_offset,
                count,
                segment: 0,
                directory_row: 0,
                first_entry,
                first_log_order_row: 0,
                bytes: 0,
            }
        });
        queue.switch_to_disk_index(0, stretches.into_iter());
        assert_eq!(queue.find(14), Some(EntryLocation::LostUntil(15)));
        assert_eq!(queue.find(24), Some(EntryLocation::Disk(stretches[1], 9)));
        queue.skip_lost_offsets_to(QueueOffset(30));
        assert_eq!(queue.find(27), Some(EntryLocation::LostUntil(30)));
    }
}
