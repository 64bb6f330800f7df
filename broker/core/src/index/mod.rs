//! The index of a sealed segment: a file beside it, derived from the segment alone. It is never
//! changed, only replaced as a whole.
//!
//! The file is a sequence of pages of [`PAGE_BYTES`]. Rows are little endian, have a fixed width
//! and never span pages. The last four bytes of a page are the CRC-32 of the segment's base (u64),
//! the number of the page (u32) and the [`PAGE_BODY_BYTES`] before them. So a page of another
//! segment or from another position fails its checksum. Page 0 is the header: it says where each
//! section begins and how many rows it has.
//!
//! | section | row | sorted by |
//! |---|---|---|
//! | directory | a stretch of one queue without a gap, see [`QueueRangeDirectoryRow`] | queue, first offset |
//! | topics | records, bytes and newest store time of one topic | topic |
//! | entries | place, row in `order`, length, tag hash, latest time | directory, offset |
//! | order | one record: place, bytes, number in the directory or none | place |
//! | timers | one delayed message: due time, place, bytes | due time, place |
//! | wide timers | instead of `timers` if the segment has copies: the same, and the first position | due time, first position |
//! | ids | CRC-32 of the message id, place | both |
//! | keys | CRC-32 of a key, place | both |
//! | fences | first hash of each page of `ids`, then of `keys` | |
//! | filters | a Bloom filter over `ids`, then over `keys`; a look-up reads one page | |
//!
//! Each section begins on a new page. Fences and filters are two sections each. The same content
//! always has the same encoding, so [`verify`] reads the rows and encodes them again.
//!
//! A *place* is the distance from the segment's base in steps of 8 bytes.
//!
//! Invariants:
//! - an index says the same as a scan of its segment up to `end`;
//! - a missing or corrupt index costs time, but never changes a result.

mod bloom;
mod cache;
mod chunked_vec;
mod encode;
mod error;
mod header;
mod page;
mod read;
mod row;
mod search;
#[cfg(test)]
mod test_segments;

pub use cache::{IndexPageCache, PageBody};
pub use chunked_vec::ChunkedVec;
pub use error::IndexError;
pub use header::{IndexCoverage, IndexHeader, MAGIC, RowLocation, SectionExtent, VERSION};
pub use page::check_page;
pub use read::{IndexDirectoryReader, read_rows, read_topics, verify};
pub use row::{
    FieldReader, HashRow, IndexRow, IndexSection, QueueRangeDirectoryRow, TimerRow, TopicTotalsRow,
    WideTimerRow, decode_row, decode_rows,
};
pub use search::{
    HashLookup, HashLookupStep, HashTableKind, RecordStartSearch, StoreTimeSearch, TimeSearchStep,
    TimerSearch,
};

use crate::peer::QueueId;
use std::sync::Arc;

/// Length of a page.
pub const PAGE_BYTES: usize = 4096;
/// Bytes of a page that hold rows.
pub const PAGE_BODY_BYTES: usize = PAGE_BYTES - 4;
/// The unit in which an index stores a record's position within its segment (its *place*).
pub const PLACE_BYTES: u64 = 8;
/// `queue` of a [`LogOrderRow`] for a record of the shard's own state.
pub const NO_QUEUE: u32 = u32::MAX;

/// Where a message is, and what filters need to know of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexEntry {
    /// Distance from the segment's base, in steps of [`PLACE_BYTES`].
    pub place_in_segment: u32,
    /// The number of its record among all records of the segment, in log order.
    pub log_order_row: u32,
    /// Length of the record.
    pub bytes: u32,
    /// CRC-32 of its tag; 0: none.
    pub tag_hash: u32,
    /// Highest store time in the queue up to here, ms since epoch. It never falls, even if the
    /// clock is set back. So the first entry that reaches a time is the first message stored at or
    /// after it.
    pub max_store_ms: i64,
}

/// One record of a segment. Control records have no row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOrderRow {
    /// Distance from the segment's base, in steps of [`PLACE_BYTES`].
    pub place_in_segment: u32,
    /// Length of the record.
    pub bytes: u32,
    /// In memory the queue's slot, on disk the number of its stretch in the directory.
    /// [`NO_QUEUE`]: a record of the shard's own state.
    pub queue: u32,
}

/// The index entries of consecutive offsets of one queue in one segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueIndexRows {
    /// The queue.
    pub id: QueueId,
    /// The queue's slot, as in [`LogOrderRow::queue`].
    pub slot: u32,
    /// Offset of the first entry.
    pub first_offset: u64,
    /// The entries, in order. The shard shares them, and reads them until the index is written.
    pub entries: Vec<Arc<Vec<IndexEntry>>>,
}

/// A directory row (consecutive offsets of one queue), as the shard keeps it in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectoryRowSummary {
    /// The queue's slot in the shard's table of queues.
    pub slot: u32,
    /// Offset of the first entry.
    pub first_offset: u64,
    /// Number of entries.
    pub count: u32,
    /// Its number in the directory.
    pub number: u32,
    /// Number of its first entry among all entries of the segment.
    pub first_entry: u32,
    /// Number of its first record in log order.
    pub first_row: u32,
    /// Bytes of its records.
    pub bytes: u32,
}

/// What the shard keeps in memory of an index that is on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IndexSummary {
    /// The directory.
    pub stretches: Box<[DirectoryRowSummary]>,
    /// What the segment holds of each topic, by id.
    pub topics: Box<[TopicTotalsRow]>,
    /// Where the sections are.
    pub layout: IndexLayout,
}

/// Where the sections begin that the shard reads while it serves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IndexLayout {
    /// First page of [`IndexSection::Entries`].
    pub entries_first_page: u32,
    /// First page of [`IndexSection::Order`].
    pub order_first_page: u32,
    /// Rows of [`IndexSection::Order`].
    pub record_count: u32,
    /// Rows of the directory, which begins on page 1.
    pub directory_rows: u32,
    /// First page of the [`IndexLayout::timer_section`].
    pub timers_first_page: u32,
    /// Rows of that section.
    pub timer_rows: u32,
    /// The delayed messages are in [`IndexSection::WideTimers`].
    pub has_wide_timers: bool,
    /// Latest due time of a delayed message; 0: there are none.
    pub newest_due_ms: i64,
    /// Newest store time of a delayed message; 0: there are none.
    pub newest_timer_store_ms: i64,
    /// Store time of the oldest message; 0: there are none.
    pub oldest_ms: i64,
}

impl IndexLayout {
    /// The page and row of the entry with this number.
    pub fn locate_entry(&self, number: u32) -> RowLocation {
        locate_row(self.entries_first_page, IndexSection::Entries, number)
    }

    /// The page and row of the log-order row with this number.
    pub fn locate_order_row(&self, number: u32) -> RowLocation {
        locate_row(self.order_first_page, IndexSection::Order, number)
    }

    /// The page and row of the timer row with this number.
    pub fn locate_timer_row(&self, number: u32) -> RowLocation {
        locate_row(self.timers_first_page, self.timer_section(), number)
    }

    /// The section that has the delayed messages.
    pub fn timer_section(&self) -> IndexSection {
        if self.has_wide_timers { IndexSection::WideTimers } else { IndexSection::Timers }
    }

    /// Decodes row `number` of a page of that section.
    pub fn decode_timer_row(&self, body: &[u8], number: usize) -> Option<TimerRow> {
        if self.has_wide_timers {
            return decode_row::<WideTimerRow>(body, number).map(|row| row.0);
        }
        decode_row(body, number)
    }
}

fn locate_row(first: u32, section: IndexSection, number: u32) -> RowLocation {
    let page = first.saturating_add(number / section.rows_per_page());
    RowLocation { page, row: (number % section.rows_per_page()) as usize }
}

/// Everything that goes into the index of one segment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SegmentIndexRows {
    /// Position of the segment's first byte.
    pub base: u64,
    /// Length of the segment.
    pub bytes: u64,
    /// End of what the index covers. For a sealed segment, this is the end of the segment.
    pub end: u64,
    /// Where the newest snapshot begins that was complete and durable when the index was built; 0:
    /// none is known.
    pub snapshot: u64,
    /// Epoch of the last unit covered.
    pub epoch: u32,
    /// The shard.
    pub shard: u16,
    /// Identity of its log.
    pub log_id: u64,
    /// The queues' ranges of consecutive offsets, in any order. A queue has more than one if
    /// offsets are missing between them.
    pub queues: Vec<QueueIndexRows>,
    /// All records, by place.
    pub log_order: ChunkedVec<LogOrderRow>,
    /// CRC-32 of each message's id, and its place.
    pub id_hashes: ChunkedVec<(u32, u32)>,
    /// CRC-32 of the keys of each message, and its place.
    pub key_hashes: ChunkedVec<(u32, u32)>,
    /// Delayed messages in the segment, in any order.
    pub timers: Vec<TimerRow>,
    /// Newest store time of a delayed message; 0: there are none.
    pub newest_timer_store_ms: i64,
    /// Whether the index has rows for all records of the segment.
    pub coverage: IndexCoverage,
}

/// The row counts of an index under construction, to which it can be rolled back.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowCountsSavepoint {
    order: usize,
    ids: usize,
    keys: usize,
    timers: usize,
    timers_ms: i64,
}

impl SegmentIndexRows {
    /// The number of rows so far, for [`Self::roll_back`].
    #[inline]
    pub(crate) fn savepoint(&self) -> RowCountsSavepoint {
        RowCountsSavepoint {
            order: self.log_order.len(),
            ids: self.id_hashes.len(),
            keys: self.key_hashes.len(),
            timers: self.timers.len(),
            timers_ms: self.newest_timer_store_ms,
        }
    }

    /// Removes the rows that were added since `savepoint`.
    #[cold]
    pub(crate) fn roll_back(&mut self, savepoint: RowCountsSavepoint) {
        self.log_order.truncate(savepoint.order);
        self.id_hashes.truncate(savepoint.ids);
        self.key_hashes.truncate(savepoint.keys);
        self.timers.truncate(savepoint.timers);
        self.newest_timer_store_ms = savepoint.timers_ms;
    }

    /// Whether a record begins at this place.
    pub(crate) fn has_record(&self, place: u32) -> bool {
        let at = self.log_order.partition_point(|row| row.place_in_segment < place);
        at < self.log_order.len() && self.log_order[at].place_in_segment == place
    }
}
