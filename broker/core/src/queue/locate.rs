//! Finds the entries of queue offsets, in memory or in the indexes of their segments.

use crate::index::{
    IndexEntry, IndexLayout, IndexPageCache, IndexSection, PLACE_BYTES, decode_row,
};
use crate::log::{Log, Segment};
use crate::queue::{CachedRecordLocation, EntryLocation, IndexedOffsetRange, QueueTable};

/// Maximum index pages in one read while a request waits for the first of them.
pub(crate) const PAGES_MAX: u32 = 16;

/// Pages of an index that must be read first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IndexPageRange {
    /// Base of the segment.
    pub(crate) segment_base: u64,
    /// The page that is needed.
    pub(crate) first_page: u32,
    /// Number of pages from there on, at most [`MERGED_PAGES_MAX`]. The others are probably needed next.
    pub(crate) count: u32,
}

/// Maximum index pages in one read that serves all queues of a fetch, or in one prefetch.
pub(crate) const MERGED_PAGES_MAX: u32 = 64;

impl IndexPageRange {
    /// Adds pages that begin within these or directly after them, if one read may have them all.
    /// Returns whether it did.
    pub(crate) fn try_merge(&mut self, other: &IndexPageRange) -> bool {
        let end = (self.first_page + self.count).max(other.first_page + other.count);
        let adjoins = other.segment_base == self.segment_base
            && other.first_page <= self.first_page + self.count;
        let fits = adjoins && end - self.first_page <= MERGED_PAGES_MAX;
        if fits {
            self.count = end - self.first_page;
        }
        fits
    }
}

/// Merges pages that lie side by side, so that one read serves several queues of a fetch.
pub(crate) fn merge_adjacent<'a>(
    pages: impl IntoIterator<Item = &'a IndexPageRange>,
) -> Vec<IndexPageRange> {
    let mut runs: Vec<IndexPageRange> = Vec::new();
    for page in pages {
        if !runs.last_mut().is_some_and(|run| run.try_merge(page)) {
            runs.push(*page);
        }
    }
    runs
}

/// The result of locating a queue offset.
#[derive(Debug)]
pub(crate) enum LocateResult<'a> {
    /// The base of the offset's segment, and the entries from the offset on, at least one.
    Found(u64, &'a [IndexEntry]),
    NeedsPages(IndexPageRange),
    /// Lost to corruption; the next offset that is not lost.
    LostUntil(u64),
    /// The queue has jumped over the offset; where it continues.
    JumpedTo(u64),
    /// The segment's index has no entry for the offset.
    Unreadable,
    /// The queue does not have the offset.
    NotFound,
}

/// Finds the entries of a queue from an offset on, at least one if the queue has the offset. `max`
/// limits the entries from an index, which are copied to `scratch`.
pub(crate) fn locate<'a>(
    queues: &'a QueueTable,
    log: &Log,
    pages: &mut IndexPageCache,
    scratch: &'a mut Vec<IndexEntry>,
    slot: u32,
    offset: u64,
    max: u32,
) -> LocateResult<'a> {
    match queues.at(slot).find(offset) {
        None => LocateResult::NotFound,
        Some(EntryLocation::LostUntil(next)) => LocateResult::LostUntil(next),
        Some(EntryLocation::JumpedTo(next)) => LocateResult::JumpedTo(next),
        Some(EntryLocation::Memory(segment, entries)) => match log.segment_by_number(segment) {
            Some(segment) => LocateResult::Found(segment.base, entries),
            None => LocateResult::NotFound,
        },
        Some(EntryLocation::Disk(stretch, at)) => match log.segment_by_number(stretch.segment) {
            Some(segment) => locate_in_index(pages, scratch, segment, stretch, at, max),
            None => LocateResult::NotFound,
        },
    }
}

/// Finds one visible record as [`locate`] does. The queue remembers it while the number of index
/// `index_generation` stays the same.
pub(crate) fn locate_one_cached<'a>(
    queues: &'a mut QueueTable,
    log: &Log,
    pages: &mut IndexPageCache,
    scratch: &mut Vec<IndexEntry>,
    slot: u32,
    offset: u64,
    index_generation: u32,
) -> LocateResult<'a> {
    if queues.at(slot).cached_location(offset, index_generation).is_none() {
        let (segment, number) = match queues.at(slot).find(offset) {
            Some(EntryLocation::Memory(segment, _)) => (segment, None),
            Some(EntryLocation::Disk(stretch, _)) => (stretch.segment, Some(stretch.directory_row)),
            Some(EntryLocation::LostUntil(next)) => return LocateResult::LostUntil(next),
            Some(EntryLocation::JumpedTo(next)) => return LocateResult::JumpedTo(next),
            None => return LocateResult::NotFound,
        };
        let entry = match locate(queues, log, pages, scratch, slot, offset, 1) {
            LocateResult::Found(_, entries) => entries[0],
            LocateResult::NeedsPages(pages) => return LocateResult::NeedsPages(pages),
            LocateResult::LostUntil(next) => return LocateResult::LostUntil(next),
            LocateResult::JumpedTo(next) => return LocateResult::JumpedTo(next),
            LocateResult::Unreadable => return LocateResult::Unreadable,
            LocateResult::NotFound => return LocateResult::NotFound,
        };
        queues.at_mut(slot).last_found = Some(CachedRecordLocation {
            offset,
            segment,
            directory_row: number,
            entry,
            index_generation,
        });
    }
    let found = queues.at(slot).cached_location(offset, index_generation);
    let segment = found.and_then(|found| log.segment_by_number(found.segment));
    match (segment, found) {
        (Some(segment), Some(found)) => {
            LocateResult::Found(segment.base, std::slice::from_ref(&found.entry))
        }
        _ => LocateResult::NotFound,
    }
}

fn locate_in_index<'a>(
    pages: &mut IndexPageCache,
    scratch: &'a mut Vec<IndexEntry>,
    Segment { base, index, .. }: Segment,
    stretch: IndexedOffsetRange,
    at: u32,
    max: u32,
) -> LocateResult<'a> {
    // The stretch was made from the index, so there was one.
    let Some(index) = index else { return LocateResult::Unreadable };
    let left = stretch.count - at;
    let spot = index.locate_entry(stretch.first_entry + at);
    let Some(page) = pages.get(base, spot.page) else {
        return LocateResult::NeedsPages(entry_pages(base, &index, stretch, at, PAGES_MAX));
    };
    scratch.clear();
    let count = left.min(max) as usize;
    scratch.extend(
        (spot.row..).map_while(|number| decode_row::<IndexEntry>(&page, number)).take(count),
    );
    if scratch.is_empty() { LocateResult::Unreadable } else { LocateResult::Found(base, scratch) }
}

/// The position of an entry's record in the log.
pub(crate) fn record_position(base: u64, entry: &IndexEntry) -> u64 {
    base + u64::from(entry.place_in_segment) * PLACE_BYTES
}

/// The page of an index that has this entry of a stretch, and the pages after it that have the
/// rest: at most `max` pages.
pub(crate) fn entry_pages(
    base: u64,
    index: &IndexLayout,
    stretch: IndexedOffsetRange,
    at: u32,
    max: u32,
) -> IndexPageRange {
    let spot = index.locate_entry(stretch.first_entry + at);
    let rows = spot.row as u32 + stretch.count - at;
    let count = rows.div_ceil(IndexSection::Entries.rows_per_page()).min(max);
    IndexPageRange { segment_base: base, first_page: spot.page, count }
}

/// The offset after a queue's last record before a position at or above the watermark.
pub(crate) fn end_offset_before(queue: &super::Queue, log: &Log, position: u64) -> u64 {
    let unflushed = queue.memory_chunks.iter().rev();
    let end = unflushed.take_while(|chunk| chunk.end() > queue.visible_end).find_map(|chunk| {
        let base = log.segment_by_number(chunk.segment)?.base;
        let count = chunk.entries().partition_point(|it| record_position(base, it) < position);
        (count > 0).then_some(chunk.first_offset + count as u64)
    });
    end.unwrap_or(0).max(queue.visible_end)
}
