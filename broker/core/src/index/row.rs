//! The rows of each section: fixed width, little endian.
//!
//! Invariant: if the bytes do not hold a whole row, the result is `None`, and never a panic
//! (promise: no-trust).

use crate::index::{IndexEntry, LogOrderRow, PAGE_BODY_BYTES, PLACE_BYTES};
use crate::peer::QueueId;
use ringmq_schema::zerocopy::IntoBytes;

/// The sections of an index file, in file order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexSection {
    /// A [`QueueRangeDirectoryRow`] for each range of consecutive offsets of a queue.
    Directory,
    /// A [`TopicTotalsRow`] for each topic.
    Topics,
    /// An [`IndexEntry`] for each message, by queue and offset.
    Entries,
    /// A [`LogOrderRow`] for each record, in log order.
    Order,
    /// A [`TimerRow`] for each delayed message.
    Timers,
    /// Replaces `Timers` if one of the delayed messages is a copy: a [`WideTimerRow`] for each.
    WideTimers,
    /// [`HashRow`] of message ids.
    Ids,
    /// [`HashRow`] of keys.
    Keys,
    /// First hash (u32) of each page of ids.
    IdFences,
    /// First hash (u32) of each page of keys.
    KeyFences,
    /// Pages of the Bloom filter over ids.
    IdFilter,
    /// Pages of the Bloom filter over keys.
    KeyFilter,
}

impl IndexSection {
    /// All sections, in order.
    pub const ALL: [IndexSection; 12] = [
        IndexSection::Directory,
        IndexSection::Topics,
        IndexSection::Entries,
        IndexSection::Order,
        IndexSection::Timers,
        IndexSection::WideTimers,
        IndexSection::Ids,
        IndexSection::Keys,
        IndexSection::IdFences,
        IndexSection::KeyFences,
        IndexSection::IdFilter,
        IndexSection::KeyFilter,
    ];

    /// Length of a row.
    pub const fn row_bytes(self) -> usize {
        match self {
            IndexSection::Directory => QueueRangeDirectoryRow::BYTES,
            IndexSection::Topics => TopicTotalsRow::BYTES,
            IndexSection::Entries => IndexEntry::BYTES,
            IndexSection::Order => LogOrderRow::BYTES,
            IndexSection::Timers => TimerRow::BYTES,
            IndexSection::WideTimers => WideTimerRow::BYTES,
            IndexSection::Ids | IndexSection::Keys => HashRow::BYTES,
            IndexSection::IdFences | IndexSection::KeyFences => u32::BYTES,
            IndexSection::IdFilter | IndexSection::KeyFilter => PAGE_BODY_BYTES,
        }
    }

    /// Rows in a full page.
    pub const fn rows_per_page(self) -> u32 {
        (PAGE_BODY_BYTES / self.row_bytes()) as u32
    }
}

/// A row of an index's directory: consecutive offsets of one queue in the segment. It is identified
/// by its row number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueRangeDirectoryRow {
    /// The queue.
    pub id: QueueId,
    /// Offset of the first entry.
    pub first_offset: u64,
    /// Number of its entries.
    pub count: u32,
    /// Number of its first entry among all entries of the segment.
    pub first_entry: u32,
    /// [`IndexEntry::log_order_row`] of its first entry.
    pub first_row: u32,
    /// Bytes of its records.
    pub bytes: u64,
    /// [`IndexEntry::max_store_ms`] of its last entry.
    pub last_ms: i64,
}

/// The totals of one topic in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TopicTotalsRow {
    /// The topic's id.
    pub topic: u32,
    /// Number of its records.
    pub records: u32,
    /// Bytes of its records.
    pub bytes: u64,
    /// Newest [`IndexEntry::max_store_ms`].
    pub newest_ms: i64,
}

/// A pending delayed message. Rows are sorted in this order, which is also that of delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimerRow {
    /// When it is due, ms since epoch.
    pub due_ms: i64,
    /// The first position of a copy, or [`TimerRow::NO_COPY`]. It lies in an earlier segment, so
    /// copies come before the other rows of their due time.
    pub copy_of: u64,
    /// Distance of the record from the segment's base, in steps of 8 bytes.
    pub place_in_segment: u32,
    /// Length of its record.
    pub bytes: u32,
}

impl TimerRow {
    /// `copy_of` of a record that lies at its first position.
    pub const NO_COPY: u64 = u64::MAX;

    /// The position of the record, in the segment at `base`.
    pub fn position(&self, base: u64) -> u64 {
        base + u64::from(self.place_in_segment) * PLACE_BYTES
    }

    /// The position at which the delayed message was first stored.
    pub fn first_position(&self, base: u64) -> u64 {
        self.copy_of.min(self.position(base))
    }
}

/// A [`TimerRow`] that is stored with its `copy_of`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WideTimerRow(pub TimerRow);

/// A hash, and the place of a message that has it. Rows are sorted in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HashRow {
    /// CRC-32 of the id or key.
    pub hash: u32,
    /// Distance of the record from the segment's base, in steps of 8 bytes.
    pub place_in_segment: u32,
}

/// A row of fixed width.
pub trait IndexRow: Sized {
    /// Length of a row.
    const BYTES: usize;
    /// Appends the row to `out`.
    fn encode(&self, out: &mut Vec<u8>);
    /// Decodes a row.
    fn decode(fields: &mut FieldReader<'_>) -> Option<Self>;
}

/// Decodes row `number` of a page.
pub fn decode_row<R: IndexRow>(body: &[u8], number: usize) -> Option<R> {
    let begin = number.checked_mul(R::BYTES)?;
    let bytes = body.get(begin..begin.checked_add(R::BYTES)?)?;
    R::decode(&mut FieldReader(bytes))
}

/// Decodes the first `count` rows of a page, or as many as it holds.
pub fn decode_rows<R: IndexRow>(body: &[u8], count: usize) -> impl Iterator<Item = R> {
    body.chunks_exact(R::BYTES).take(count).filter_map(|bytes| R::decode(&mut FieldReader(bytes)))
}

/// Reads little-endian numbers from a byte slice, one after another.
#[derive(Debug)]
pub struct FieldReader<'a>(pub(crate) &'a [u8]);

impl FieldReader<'_> {
    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*first)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(crate) fn i64(&mut self) -> Option<i64> {
        self.array().map(i64::from_le_bytes)
    }
}

/// Appends several numbers at once, because there are millions of these rows.
fn put_u32s<const N: usize>(out: &mut Vec<u8>, numbers: [u32; N]) {
    out.extend_from_slice(numbers.map(u32::to_le).as_bytes());
}

impl IndexRow for QueueRangeDirectoryRow {
    const BYTES: usize = 44;

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id.topic.to_le_bytes());
        out.extend_from_slice(&self.id.queue.to_le_bytes());
        out.extend_from_slice(&self.first_offset.to_le_bytes());
        out.extend_from_slice(&self.count.to_le_bytes());
        out.extend_from_slice(&self.first_entry.to_le_bytes());
        out.extend_from_slice(&self.first_row.to_le_bytes());
        out.extend_from_slice(&self.bytes.to_le_bytes());
        out.extend_from_slice(&self.last_ms.to_le_bytes());
    }

    fn decode(fields: &mut FieldReader<'_>) -> Option<QueueRangeDirectoryRow> {
        Some(QueueRangeDirectoryRow {
            id: QueueId { topic: fields.u32()?, queue: fields.u32()? },
            first_offset: fields.u64()?,
            count: fields.u32()?,
            first_entry: fields.u32()?,
            first_row: fields.u32()?,
            bytes: fields.u64()?,
            last_ms: fields.i64()?,
        })
    }
}

impl IndexRow for TopicTotalsRow {
    const BYTES: usize = 24;

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.topic.to_le_bytes());
        out.extend_from_slice(&self.records.to_le_bytes());
        out.extend_from_slice(&self.bytes.to_le_bytes());
        out.extend_from_slice(&self.newest_ms.to_le_bytes());
    }

    fn decode(fields: &mut FieldReader<'_>) -> Option<TopicTotalsRow> {
        Some(TopicTotalsRow {
            topic: fields.u32()?,
            records: fields.u32()?,
            bytes: fields.u64()?,
            newest_ms: fields.i64()?,
        })
    }
}

impl IndexRow for IndexEntry {
    const BYTES: usize = 24;

    fn encode(&self, out: &mut Vec<u8>) {
        put_u32s(out, [self.place_in_segment, self.log_order_row, self.bytes, self.tag_hash]);
        out.extend_from_slice(&self.max_store_ms.to_le_bytes());
    }

    fn decode(fields: &mut FieldReader<'_>) -> Option<IndexEntry> {
        Some(IndexEntry {
            place_in_segment: fields.u32()?,
            log_order_row: fields.u32()?,
            bytes: fields.u32()?,
            tag_hash: fields.u32()?,
            max_store_ms: fields.i64()?,
        })
    }
}

impl IndexRow for LogOrderRow {
    const BYTES: usize = 12;

    fn encode(&self, out: &mut Vec<u8>) {
        put_u32s(out, [self.place_in_segment, self.bytes, self.queue]);
    }

    fn decode(fields: &mut FieldReader<'_>) -> Option<LogOrderRow> {
        Some(LogOrderRow {
            place_in_segment: fields.u32()?,
            bytes: fields.u32()?,
            queue: fields.u32()?,
        })
    }
}

impl IndexRow for TimerRow {
    const BYTES: usize = 16;

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.due_ms.to_le_bytes());
        out.extend_from_slice(&self.place_in_segment.to_le_bytes());
        out.extend_from_slice(&self.bytes.to_le_bytes());
    }

    fn decode(fields: &mut FieldReader<'_>) -> Option<TimerRow> {
        Some(TimerRow {
            due_ms: fields.i64()?,
            copy_of: TimerRow::NO_COPY,
            place_in_segment: fields.u32()?,
            bytes: fields.u32()?,
        })
    }
}

impl IndexRow for WideTimerRow {
    const BYTES: usize = TimerRow::BYTES + 8;

    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        out.extend_from_slice(&self.0.copy_of.to_le_bytes());
    }

    fn decode(fields: &mut FieldReader<'_>) -> Option<WideTimerRow> {
        let row = TimerRow::decode(fields)?;
        Some(WideTimerRow(TimerRow { copy_of: fields.u64()?, ..row }))
    }
}

impl IndexRow for HashRow {
    const BYTES: usize = 8;

    fn encode(&self, out: &mut Vec<u8>) {
        put_u32s(out, [self.hash, self.place_in_segment]);
    }

    fn decode(fields: &mut FieldReader<'_>) -> Option<HashRow> {
        Some(HashRow { hash: fields.u32()?, place_in_segment: fields.u32()? })
    }
}

impl IndexRow for u32 {
    const BYTES: usize = 4;

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_le_bytes());
    }

    fn decode(fields: &mut FieldReader<'_>) -> Option<u32> {
        fields.u32()
    }
}
