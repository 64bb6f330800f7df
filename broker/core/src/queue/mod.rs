//! The queues of a shard: where each record lies, and how far consumers may read.
//!
//! For a segment whose index is on disk, a queue keeps one [`Stretch`] in memory. For the active
//! segment, and for sealed ones whose index is being written, it keeps the entries themselves, in
//! chunks.
//!
//! Invariants:
//! - stretches, then chunks, are sorted by offset and do not overlap; an offset between `min` and
//!   `next` that none of them has is lost to damage, and is never used again (promise: fifo);
//! - `min <= visible <= next`; `visible` passes a record only after a flush did, so what a consumer
//!   saw is durable (promise: prefix).

pub(crate) mod locate;
mod table;

pub(crate) use table::Queues;

use crate::discard::Permit;
use crate::index::{Entry, QueueRows, SegmentRows, StretchRow};
use crate::peer::QueueId;
use crate::position::QueueOffset;
use std::collections::VecDeque;
use std::sync::Arc;

/// A request that waits for messages, or for a read of the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Waiter {
    /// A fetch, by number.
    Fetch(u64),
    /// A pop, by number.
    Pop(u64),
}

/// Entries in a chunk of 12 KiB. A growing queue adds chunks, and never copies its entries.
const CHUNK: usize = 512;

/// Records of a queue in the index of a segment, with consecutive offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stretch {
    pub(crate) first_offset: u64,
    pub(crate) count: u32,
    /// Number of the segment in the log.
    pub(crate) segment: u32,
    /// Number of the stretch in the index's directory.
    pub(crate) number: u32,
    /// Its first entry in the index.
    pub(crate) first_entry: u32,
    /// Row of its first record in the order of the log.
    pub(crate) first_row: u32,
    /// Bytes of its records.
    pub(crate) bytes: u32,
}

impl Stretch {
    /// From a row of the segment's directory.
    pub(crate) fn of(segment: u32, row: &StretchRow) -> Stretch {
        Stretch {
            first_offset: row.first_offset,
            count: row.count,
            segment,
            number: row.number,
            first_entry: row.first_entry,
            first_row: row.first_row,
            bytes: row.bytes,
        }
    }

    pub(crate) fn end(&self) -> u64 {
        self.first_offset + u64::from(self.count)
    }
}

/// Entries in memory, of one segment and with consecutive offsets.
#[derive(Debug, Clone)]
pub(crate) struct Chunk {
    pub(crate) segment: u32,
    pub(crate) first_offset: u64,
    entries: Entries,
}

#[derive(Debug, Clone)]
enum Entries {
    /// Of the active segment.
    Growing(Vec<Entry>),
    /// Of a sealed segment: the thread that writes the index reads them too.
    Sealed(Arc<Vec<Entry>>),
}

impl Chunk {
    pub(crate) fn entries(&self) -> &[Entry] {
        match &self.entries {
            Entries::Growing(entries) => entries,
            Entries::Sealed(entries) => entries,
        }
    }

    pub(crate) fn end(&self) -> u64 {
        self.first_offset + self.entries().len() as u64
    }

    /// Ends its growth, and returns its entries to be shared.
    pub(crate) fn seal(&mut self) -> Arc<Vec<Entry>> {
        let sealed = match &mut self.entries {
            Entries::Sealed(entries) => return Arc::clone(entries),
            Entries::Growing(entries) => Arc::new(std::mem::take(entries)),
        };
        self.entries = Entries::Sealed(Arc::clone(&sealed));
        sealed
    }
}

/// Where an offset's entry is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place<'a> {
    /// In memory: the segment's number, and the entries from the offset on, at least one.
    Memory(u32, &'a [Entry]),
    /// In a segment's index: the stretch, and the number of the entry within it.
    Disk(Stretch, u32),
    /// Lost to damage; the next offset that is not lost.
    Lost(u64),
}

/// The record of a queue that was found last. A fetch of thousands of queues asks for the next
/// record of each every time, and few have moved: finding them again would be most of its work.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Found {
    pub(crate) offset: u64,
    pub(crate) segment: u32,
    /// Number of its stretch in the index's directory; `None`: its entry was in memory.
    pub(crate) number: Option<u32>,
    /// Where the record lies. Its tag and its time may be missing, because the order of the log
    /// does not have them.
    pub(crate) entry: Entry,
    /// The number of index changes when it was found, without the high bits.
    pub(crate) changes: u32,
}

/// The state of a queue before records are added, for [`Queue::back_to`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mark {
    next: u64,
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
    pub(crate) min: u64,
    /// Offset of the next record.
    pub(crate) next: u64,
    /// High watermark: the first offset that consumers may not see.
    pub(crate) visible: u64,
    /// Fetches and pops that wait for messages.
    pub(crate) waiting: Vec<Waiter>,
    /// Bytes of its records. Expired records are subtracted by their share of the offsets.
    pub(crate) bytes: u64,
    pub(crate) found: Option<Found>,
    pub(crate) last_store_ms: i64,
    pub(crate) stretches: VecDeque<Stretch>,
    pub(crate) chunks: VecDeque<Chunk>,
}

// Three cache lines: what every fetch reads, the record found last, and where the records are.
const _: () = assert!(size_of::<Queue>() == 192 && std::mem::offset_of!(Queue, found) == 64);

/// A queue without its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueState {
    pub(crate) id: QueueId,
    pub(crate) min: u64,
    pub(crate) next: u64,
    pub(crate) last_store_ms: i64,
}

impl Queue {
    fn new(id: QueueId) -> Queue {
        Queue {
            id,
            min: 0,
            next: 0,
            visible: 0,
            bytes: 0,
            last_store_ms: 0,
            waiting: Vec::new(),
            stretches: VecDeque::new(),
            chunks: VecDeque::new(),
            found: None,
        }
    }

    /// The record found last, if it has this offset and no index was replaced since.
    pub(crate) fn found_at(&self, offset: u64, changes: u32) -> Option<&Found> {
        self.found.as_ref().filter(|found| (found.offset, found.changes) == (offset, changes))
    }

    /// Adds the record of offset `next`, which lies in `segment`. `entry.latest_ms` is its store
    /// time. Returns whether it is the queue's first in that segment.
    #[inline(always)]
    pub(crate) fn push(&mut self, segment: u32, entry: Entry) -> bool {
        let Entry { place, row, bytes, tag_hash, latest_ms } = entry;
        self.last_store_ms = self.last_store_ms.max(latest_ms);
        let latest_ms = self.last_store_ms;
        // A closure, so that the entry is made in registers: in memory it would wait for the
        // messages that are being copied (`Block::put_record`).
        let entry = || Entry { place, row, bytes, tag_hash, latest_ms };
        let offset = self.next;
        self.next += 1;
        self.bytes += u64::from(bytes);
        if let Some(Chunk { segment: of, first_offset, entries: Entries::Growing(entries) }) =
            self.chunks.back_mut()
            && *of == segment
            && entries.len() < CHUNK
            && *first_offset + entries.len() as u64 == offset
        {
            entries.push(entry());
            return false;
        }
        self.begin_chunk(segment, offset, entry())
    }

    #[inline(never)]
    fn begin_chunk(&mut self, segment: u32, first_offset: u64, entry: Entry) -> bool {
        let is_first = self.chunks.back().is_none_or(|chunk| chunk.segment != segment);
        // The first chunk of a queue in a segment starts small. With many queues few of them fill a
        // chunk, and 12 KiB for each would be most of the shard's memory.
        let mut entries = Vec::with_capacity(if is_first { 8 } else { CHUNK });
        entries.push(entry);
        self.chunks.push_back(Chunk { segment, first_offset, entries: Entries::Growing(entries) });
        is_first
    }

    /// Returns the state that [`Queue::back_to`] restores.
    pub(crate) fn mark(&self) -> Mark {
        Mark { next: self.next, bytes: self.bytes, last_store_ms: self.last_store_ms }
    }

    /// Forgets the records that were added after `mark`.
    pub(crate) fn back_to(&mut self, mark: Mark) {
        Mark { next: self.next, bytes: self.bytes, last_store_ms: self.last_store_ms } = mark;
        while let Some(Chunk { first_offset, entries: Entries::Growing(entries), .. }) =
            self.chunks.back_mut()
        {
            entries.truncate(self.next.saturating_sub(*first_offset) as usize);
            if !entries.is_empty() {
                return;
            }
            self.chunks.pop_back();
        }
    }

    /// The offset that the next message gets.
    pub(crate) fn next_offset(&self) -> QueueOffset {
        QueueOffset(self.next)
    }

    /// Begins a queue of which nothing is known yet at this offset: earlier records have expired.
    pub(crate) fn begin_at(&mut self, offset: QueueOffset) {
        self.min = offset.0;
        self.next = offset.0;
    }

    /// Takes over the state in a snapshot. Records after the snapshot may have been added before.
    pub(crate) fn restore(&mut self, state: &QueueState) {
        self.drop_before(state.min, &mut Permit::replay());
        self.min = self.min.max(state.min);
        self.next = self.next.max(state.next);
        self.last_store_ms = self.last_store_ms.max(state.last_store_ms);
    }

    /// What a snapshot stores of the queue.
    pub(crate) fn state(&self) -> QueueState {
        QueueState {
            id: self.id,
            min: self.min,
            next: self.next,
            last_store_ms: self.last_store_ms,
        }
    }

    /// Adds what the index of the next segment has of this queue.
    pub(crate) fn add_stretch(&mut self, stretch: Stretch) {
        if self.stretches.is_empty() && self.chunks.is_empty() && self.next == 0 {
            self.min = stretch.first_offset;
        }
        self.next = self.next.max(stretch.end());
        self.stretches.push_back(stretch);
    }

    /// Adds entries of the active segment that an index had.
    pub(crate) fn add_chunk(&mut self, segment: u32, first_offset: u64, entries: &Arc<Vec<Entry>>) {
        if self.stretches.is_empty() && self.chunks.is_empty() && self.next == 0 {
            self.min = first_offset;
        }
        let entries = Entries::Sealed(Arc::clone(entries));
        let chunk = Chunk { segment, first_offset, entries };
        self.next = self.next.max(chunk.end());
        self.bytes += chunk.entries().iter().map(|entry| u64::from(entry.bytes)).sum::<u64>();
        if let Some(last) = chunk.entries().last() {
            self.last_store_ms = self.last_store_ms.max(last.latest_ms);
        }
        self.chunks.push_back(chunk);
    }

    /// Adds its entries of a segment to the rows of that segment's index.
    pub(crate) fn gather(&mut self, slot: u32, segment: u32, rows: &mut SegmentRows) {
        let id = self.id;
        let mut end = None;
        for chunk in self.chunks.iter_mut().filter(|chunk| chunk.segment == segment) {
            let first_offset = chunk.first_offset;
            let follows = end == Some(first_offset);
            end = Some(chunk.end());
            let entries = chunk.seal();
            match rows.queues.last_mut() {
                Some(last) if follows => last.entries.push(entries),
                _ => rows.queues.push(QueueRows { id, slot, first_offset, entries: vec![entries] }),
            }
        }
    }

    /// Skips the offsets up to `next`: they are lost, and never used again.
    pub(crate) fn skip_to(&mut self, next: QueueOffset) {
        debug_assert!(next >= self.next_offset(), "offsets only grow");
        self.next = next.0;
    }

    /// Where the entry of an offset is; `None` outside of `min..next`.
    pub(crate) fn find(&self, offset: u64) -> Option<Place<'_>> {
        if offset < self.min || offset >= self.next {
            return None;
        }
        let next = self.chunks.partition_point(|chunk| chunk.first_offset <= offset);
        if let Some(chunk) = next.checked_sub(1).and_then(|at| self.chunks.get(at)) {
            let at = (offset - chunk.first_offset) as usize;
            if let Some(from) = chunk.entries().get(at..).filter(|from| !from.is_empty()) {
                return Some(Place::Memory(chunk.segment, from));
            }
            let after = self.chunks.get(next).map_or(self.next, |chunk| chunk.first_offset);
            return Some(Place::Lost(after));
        }
        let next = self.stretches.partition_point(|stretch| stretch.first_offset <= offset);
        if let Some(stretch) = next.checked_sub(1).and_then(|at| self.stretches.get(at))
            && offset < stretch.end()
        {
            return Some(Place::Disk(*stretch, (offset - stretch.first_offset) as u32));
        }
        let chunk = self.chunks.front().map_or(self.next, |chunk| chunk.first_offset);
        let after = self.stretches.get(next).map_or(chunk, |stretch| stretch.first_offset);
        Some(Place::Lost(after))
    }

    /// What is known of its records, in order: segment, first offset, and the offset after the last.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (u32, u64, u64)> {
        let stretches = self.stretches.iter().map(|p| (p.segment, p.first_offset, p.end()));
        stretches.chain(self.chunks.iter().map(|p| (p.segment, p.first_offset, p.end())))
    }

    /// Whether records are missing between `min` and the end.
    pub(crate) fn has_gap(&self) -> bool {
        let mut next = self.min;
        for (_, first, end) in self.parts() {
            if first > next {
                return true;
            }
            next = next.max(end);
        }
        next < self.next
    }

    /// The first visible offset in memory whose record was stored at or after `ms`; the high
    /// watermark if there is none. This is right for the whole queue if everything on disk was
    /// stored earlier.
    pub(crate) fn offset_at(&self, ms: i64) -> u64 {
        let is_before = |entry: &Entry| entry.latest_ms < ms;
        let at = self.chunks.partition_point(|c| c.entries().last().is_some_and(is_before));
        let found = self
            .chunks
            .get(at)
            .map(|chunk| chunk.first_offset + chunk.entries().partition_point(is_before) as u64);
        found.unwrap_or(self.visible).min(self.visible)
    }

    /// The index of a sealed segment is on disk: `stretches`, which it has of this queue, replace
    /// the chunks. They are sorted by offset.
    pub(crate) fn indexed(&mut self, segment: u32, stretches: impl Iterator<Item = Stretch>) {
        // `found` may lack the number of its stretch.
        self.found = None;
        while self.chunks.front().is_some_and(|chunk| chunk.segment <= segment) {
            self.chunks.pop_front();
        }
        // There is a stretch for each queue and segment. Doubling the capacity would leave a third
        // of the memory unused.
        if self.stretches.len() == self.stretches.capacity() {
            self.stretches.reserve_exact(self.stretches.len() / 4 + 1);
        }
        self.stretches.extend(stretches.filter(|stretch| stretch.end() > self.min));
    }

    /// Replaces the stretches of a segment whose index was rebuilt.
    pub(crate) fn replace_stretches(
        &mut self,
        segment: u32,
        stretches: impl Iterator<Item = Stretch>,
    ) {
        let from = self.stretches.partition_point(|stretch| stretch.segment < segment);
        let to = self.stretches.partition_point(|stretch| stretch.segment <= segment);
        let later = self.stretches.split_off(to);
        self.stretches.truncate(from);
        self.stretches.extend(stretches.filter(|stretch| stretch.end() > self.min));
        self.stretches.extend(later);
    }

    /// Whether the index of a segment has records of it.
    pub(crate) fn is_in(&self, segment: u32) -> bool {
        self.stretches.binary_search_by_key(&segment, |stretch| stretch.segment).is_ok()
    }

    /// Moves `min` to the first record: nothing was lost, so the records before it have expired.
    pub(crate) fn begin_at_first(&mut self) {
        self.visible = self.next;
        self.expire(0, &mut Permit::replay());
    }

    /// Removes the records of segments before `segment`. Returns whether `min` moved.
    pub(crate) fn expire(&mut self, segment: u32, permit: &mut Permit<'_>) -> bool {
        while self.stretches.front().is_some_and(|stretch| stretch.segment < segment) {
            self.stretches.pop_front();
        }
        while self.chunks.front().is_some_and(|chunk| chunk.segment < segment) {
            self.chunks.pop_front();
        }
        let chunk = self.chunks.front().map_or(self.next, |chunk| chunk.first_offset);
        let first = self.stretches.front().map_or(chunk, |stretch| stretch.first_offset);
        // `min` also passes lost offsets before the first record that is left, but never `visible`.
        self.drop_before(first.min(self.visible), permit)
    }

    /// Moves `min` forwards, at most to the end. Returns whether it moved.
    pub(crate) fn drop_before(&mut self, offset: u64, permit: &mut Permit<'_>) -> bool {
        let min = offset.min(self.next);
        let moved = min > self.min;
        if moved {
            let (gone, all) = (u128::from(min - self.min), u128::from(self.next - self.min));
            self.bytes -= (u128::from(self.bytes) * gone / all) as u64;
            permit.count(min - self.min);
            self.min = min;
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(row: u32) -> Entry {
        Entry { place: row, row, bytes: 8, tag_hash: 0, latest_ms: i64::from(row) }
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
            let Some(Place::Memory(segment, entries)) = queue.find(n) else { panic!("{n}") };
            assert_eq!((segment, u64::from(entries[0].row)), (n as u32 / 700, n));
        }
        assert_eq!(queue.find(2000), None);
    }

    #[test]
    fn taking_records_back_restores_the_queue() {
        let mut queue = queue();
        let at = |queue: &Queue, n| match queue.find(n) {
            Some(Place::Memory(segment, entries)) => Some((segment, entries[0].row)),
            _ => None,
        };
        let before = queue.mark();
        assert!(queue.push(0, entry(9)));
        queue.back_to(before);
        assert_eq!((queue.next, queue.bytes, at(&queue, 0)), (0, 0, None));
        (0..500u32).for_each(|n| assert_eq!(queue.push(0, entry(n)), n == 0));
        // Across the ends of chunks, and of a segment.
        for (segment, count) in [(0, 5), (0, 1500), (1, 700)] {
            let before = queue.mark();
            (0..count).for_each(|n| _ = queue.push(segment, entry(7000 + n)));
            queue.back_to(before);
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
        queue.visible = 1500;
        let stretch = Stretch {
            bytes: 0,
            first_offset: 0,
            count: 500,
            segment: 0,
            number: 3,
            first_entry: 40,
            first_row: 9,
        };
        queue.indexed(0, std::iter::once(stretch));
        assert_eq!(queue.find(499), Some(Place::Disk(stretch, 499)));
        assert!(matches!(queue.find(500), Some(Place::Memory(1, _))));
        assert!(queue.expire(1, &mut Permit::replay()));
        assert_eq!((queue.min, queue.find(499)), (500, None));
        assert!(queue.expire(2, &mut Permit::replay()));
        assert_eq!(queue.min, 1000);
        assert!(!queue.expire(2, &mut Permit::replay()));
    }

    #[test]
    fn lost_offsets_are_reported_and_not_used_again() {
        let mut queue = queue();
        (0..10u32).for_each(|n| _ = queue.push(0, entry(n)));
        queue.skip_to(QueueOffset(15));
        (10..20u32).for_each(|n| _ = queue.push(0, entry(n)));
        assert_eq!(queue.next, 25);
        assert_eq!(queue.find(12), Some(Place::Lost(15)));
        let Some(Place::Memory(0, entries)) = queue.find(15) else { panic!("15 is there") };
        assert_eq!((entries[0].row, entries.len()), (10, 10));
        let stretches =
            [(0, 10, 0), (15, 10, 10)].map(|(first_offset, count, first_entry)| Stretch {
                first_offset,
                count,
                segment: 0,
                number: 0,
                first_entry,
                first_row: 0,
                bytes: 0,
            });
        queue.indexed(0, stretches.into_iter());
        assert_eq!(queue.find(14), Some(Place::Lost(15)));
        assert_eq!(queue.find(24), Some(Place::Disk(stretches[1], 9)));
        queue.skip_to(QueueOffset(30));
        assert_eq!(queue.find(27), Some(Place::Lost(30)));
    }
}
