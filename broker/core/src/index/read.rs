//! Reads whole indexes: the directory at startup, all rows if an active segment continues after a
//! clean stop, and everything twice to verify a file.
//!
//! Invariants:
//! - memory is allocated only for rows that the file's length can hold;
//! - rows that are returned are sorted, within range and free of contradictions (promise:
//!   no-trust).

use crate::index::header::IndexHeader;
use crate::index::page::check_page;
use crate::index::row::{
    HashRow, IndexRow, IndexSection, QueueRangeDirectoryRow, TimerRow, TopicTotalsRow, WideTimerRow,
};
use crate::index::{
    ChunkedVec, IndexEntry, IndexError, LogOrderRow, NO_QUEUE, PAGE_BYTES, PLACE_BYTES,
    QueueIndexRows, SegmentIndexRows,
};
use std::sync::Arc;

/// Reads the directory page by page, in order.
#[derive(Debug)]
pub struct IndexDirectoryReader<'a> {
    header: &'a IndexHeader,
    next_page: u32,
    number: u32,
    next_entry: u64,
    last: Option<QueueRangeDirectoryRow>,
}

impl<'a> IndexDirectoryReader<'a> {
    /// Reads the directory of the index with this header. It needs the pages [`IndexHeader::pages_of`]
    /// the directory.
    pub fn new(header: &'a IndexHeader) -> IndexDirectoryReader<'a> {
        let next_page = header.pages_of(IndexSection::Directory).start;
        IndexDirectoryReader { header, next_page, number: 0, next_entry: 0, last: None }
    }

    /// Decodes the next pages, and passes each directory row with its number to `each`. Pages after
    /// the directory are checked and skipped, so a read may be longer than the directory.
    pub fn read_pages(
        &mut self,
        pages: &[u8],
        mut each: impl FnMut(u32, QueueRangeDirectoryRow),
    ) -> Result<(), IndexError> {
        for page in pages.chunks(PAGE_BYTES) {
            let body = check_page(self.header.base, self.next_page, page)
                .ok_or(self.corruption_error("the checksum does not match"))?;
            for stretch in self.header.rows_in(IndexSection::Directory, self.next_page, body) {
                self.check_row(&stretch)?;
                each(self.number, stretch);
                self.number += 1;
                self.next_entry += u64::from(stretch.count);
                self.last = Some(stretch);
            }
            self.next_page += 1;
        }
        Ok(())
    }

    /// Checks after the last page that the directory is complete.
    pub fn finish(self) -> Result<(), IndexError> {
        if self.number != self.header.extent(IndexSection::Directory).rows {
            return Err(self.corruption_error("a part of the directory was not read"));
        }
        if self.next_entry != u64::from(self.header.messages) {
            return Err(self.corruption_error("the directory lists fewer messages than there are"));
        }
        Ok(())
    }

    fn check_row(&self, stretch: &QueueRangeDirectoryRow) -> Result<(), IndexError> {
        if stretch.first_offset.checked_add(u64::from(stretch.count)).is_none() {
            return Err(self.corruption_error("a stretch ends beyond all offsets"));
        }
        if stretch.count == 0 || u64::from(stretch.first_entry) != self.next_entry {
            return Err(self.corruption_error("a stretch does not begin where the one before ends"));
        }
        if self.next_entry + u64::from(stretch.count) > u64::from(self.header.messages) {
            return Err(self.corruption_error("the directory lists more messages than there are"));
        }
        if stretch.last_ms > self.header.newest_ms {
            return Err(self.corruption_error("a stretch is newer than the segment"));
        }
        let Some(last) = self.last else { return Ok(()) };
        // No overflow: it was checked when `last` was read.
        let last_end = last.first_offset + u64::from(last.count);
        if last.id > stretch.id || (last.id == stretch.id && last_end > stretch.first_offset) {
            return Err(self.corruption_error("the directory is not sorted"));
        }
        Ok(())
    }

    fn corruption_error(&self, what: &'static str) -> IndexError {
        IndexError::Corrupt { page: self.next_page, what }
    }
}

/// Reads the section of topics from its pages.
pub fn read_topics(
    header: &IndexHeader,
    pages: &[u8],
) -> Result<Box<[TopicTotalsRow]>, IndexError> {
    let mut topics = Vec::with_capacity(header.extent(IndexSection::Topics).rows as usize);
    let expected = header.pages_of(IndexSection::Topics);
    if pages.len() != expected.len() * PAGE_BYTES {
        let what = "a part of the topics was not read";
        return Err(IndexError::Corrupt { page: expected.start, what });
    }
    for (number, page) in expected.zip(pages.chunks(PAGE_BYTES)) {
        let body = check_page(header.base, number, page)
            .ok_or(IndexError::Corrupt { page: number, what: "the checksum does not match" })?;
        topics.extend(header.rows_in::<TopicTotalsRow>(IndexSection::Topics, number, body));
    }
    Ok(topics.into())
}

/// Reads all rows of a file, so that its segment can continue where it ended. The slots in the
/// result are numbers of the directory. Queues are sorted, each with its entries in one chunk; ids
/// and keys are sorted.
pub fn read_rows(file: &[u8]) -> Result<SegmentIndexRows, IndexError> {
    let header = IndexHeader::from_file(file)?;
    for (number, page) in (0..header.pages).zip(file.chunks(PAGE_BYTES)) {
        if check_page(header.base, number, page).is_none() {
            let what = "the checksum does not match";
            return Err(IndexError::Corrupt { page: number, what });
        }
    }
    let order: Vec<LogOrderRow> = read_section(&header, IndexSection::Order, file);
    check_log_order_rows(&header, &order)?;
    let mut entries = read_section::<IndexEntry>(&header, IndexSection::Entries, file).into_iter();
    let mut queues = Vec::new();
    for (number, stretch) in read_directory(&header, file)? {
        let entries: Vec<IndexEntry> = entries.by_ref().take(stretch.count as usize).collect();
        check_entries(&header, number, &stretch, &entries, &order)?;
        queues.push(QueueIndexRows {
            id: stretch.id,
            slot: number,
            first_offset: stretch.first_offset,
            entries: vec![Arc::new(entries)],
        });
    }
    let owned = order.iter().filter(|row| row.queue != NO_QUEUE).count();
    if owned != header.messages as usize {
        return Err(corruption_error(
            &header,
            IndexSection::Order,
            0,
            "a record belongs to a queue but has no entry",
        ));
    }
    Ok(SegmentIndexRows {
        base: header.base,
        bytes: header.bytes,
        end: header.end,
        snapshot: header.snapshot,
        epoch: header.epoch,
        shard: header.shard,
        log_id: header.log_id,
        queues,
        id_hashes: read_hashes(&header, IndexSection::Ids, file)?,
        key_hashes: read_hashes(&header, IndexSection::Keys, file)?,
        timers: read_timers(&header, file, &order)?,
        newest_timer_store_ms: header.newest_timer_store_ms,
        coverage: header.coverage,
        log_order: order.into_iter().collect(),
    })
}

/// Checks that every byte of a file is as it should be for the rows that it holds.
pub fn verify(file: &[u8]) -> Result<IndexHeader, IndexError> {
    let header = IndexHeader::from_file(file)?;
    let rows = read_rows(file)?;
    // Recovery skips this check: it took four fifths of the time (88 of 110 ms for 262 144
    // messages), and a look-up of a hash finds such corruption anyway.
    for (section, hashes) in
        [(IndexSection::Ids, &rows.id_hashes), (IndexSection::Keys, &rows.key_hashes)]
    {
        let missing = |place| !rows.has_record(place);
        if let Some(number) = hashes.iter().position(|(_, place)| missing(*place)) {
            return Err(corruption_error(
                &header,
                section,
                number,
                "a hash belongs to a record that does not exist",
            ));
        }
    }
    let reencoded = rows.encode();
    for (number, (page, other)) in
        (0..header.pages).zip(file.chunks(PAGE_BYTES).zip(reencoded.chunks(PAGE_BYTES)))
    {
        if page != other {
            let what = "it does not follow from the messages";
            return Err(IndexError::Corrupt { page: number, what });
        }
    }
    if reencoded.len() != file.len() {
        let what = "the sections do not follow from the messages";
        return Err(IndexError::Corrupt { page: 0, what });
    }
    Ok(header)
}

fn corruption_error(
    header: &IndexHeader,
    section: IndexSection,
    row: usize,
    what: &'static str,
) -> IndexError {
    let page = header.extent(section).first_page + row as u32 / section.rows_per_page();
    IndexError::Corrupt { page, what }
}

/// All rows of a section. The pages of the file were checked before.
fn read_section<R: IndexRow>(header: &IndexHeader, section: IndexSection, file: &[u8]) -> Vec<R> {
    let mut all = Vec::with_capacity(header.extent(section).rows as usize);
    for page in header.pages_of(section) {
        let begin = page as usize * PAGE_BYTES;
        let bytes = file.get(begin..).unwrap_or_default();
        all.extend(header.rows_in::<R>(section, page, bytes));
    }
    all
}

fn read_directory(
    header: &IndexHeader,
    file: &[u8],
) -> Result<Vec<(u32, QueueRangeDirectoryRow)>, IndexError> {
    let pages = header.pages_of(IndexSection::Directory);
    let mut stretches = Vec::with_capacity(header.extent(IndexSection::Directory).rows as usize);
    let mut reader = IndexDirectoryReader::new(header);
    let bytes = file
        .get(pages.start as usize * PAGE_BYTES..pages.end as usize * PAGE_BYTES)
        .unwrap_or_default();
    reader.read_pages(bytes, |number, stretch| stretches.push((number, stretch)))?;
    reader.finish()?;
    Ok(stretches)
}

fn check_log_order_rows(header: &IndexHeader, order: &[LogOrderRow]) -> Result<(), IndexError> {
    // Relative to the base. The header guarantees that base <= end.
    let limit = header.end - header.base;
    let mut end = 0;
    for (number, row) in order.iter().enumerate() {
        let begin = u64::from(row.place_in_segment) * PLACE_BYTES;
        if begin < end || (number > 0 && order[number - 1].place_in_segment >= row.place_in_segment)
        {
            return Err(corruption_error(header, IndexSection::Order, number, "records overlap"));
        }
        end = begin + u64::from(row.bytes);
        if end > limit {
            return Err(corruption_error(
                header,
                IndexSection::Order,
                number,
                "a record lies after the end",
            ));
        }
    }
    Ok(())
}

/// Checks the entries of one directory row against that row and the records.
fn check_entries(
    header: &IndexHeader,
    number: u32,
    stretch: &QueueRangeDirectoryRow,
    entries: &[IndexEntry],
    order: &[LogOrderRow],
) -> Result<(), IndexError> {
    let first = stretch.first_entry as usize;
    let invalid =
        |n: usize, what| Err(corruption_error(header, IndexSection::Entries, first + n, what));
    for (n, entry) in entries.iter().enumerate() {
        let Some(row) = order.get(entry.log_order_row as usize) else {
            return invalid(n, "an entry belongs to a record that does not exist");
        };
        if (row.place_in_segment, row.bytes, row.queue)
            != (entry.place_in_segment, entry.bytes, number)
        {
            return invalid(n, "an entry contradicts its record");
        }
        let before = n.checked_sub(1).map(|n| entries[n]);
        if before.is_some_and(|b| {
            b.place_in_segment >= entry.place_in_segment || b.max_store_ms > entry.max_store_ms
        }) {
            return invalid(n, "the entries of a queue are not sorted");
        }
    }
    let bytes: u64 = entries.iter().map(|entry| u64::from(entry.bytes)).sum();
    let last_ms = entries.last().map(|entry| entry.max_store_ms);
    if bytes != stretch.bytes || last_ms != Some(stretch.last_ms) {
        return invalid(0, "the directory contradicts the entries");
    }
    Ok(())
}

fn read_timers(
    header: &IndexHeader,
    file: &[u8],
    order: &[LogOrderRow],
) -> Result<Vec<TimerRow>, IndexError> {
    // At most one of the two sections has rows.
    let mut all: Vec<TimerRow> = read_section(header, IndexSection::Timers, file);
    let wide: Vec<WideTimerRow> = read_section(header, IndexSection::WideTimers, file);
    all.extend(wide.into_iter().map(|row| row.0));
    let invalid =
        |number, what| Err(corruption_error(header, header.timer_section(), number, what));
    for (number, row) in all.iter().enumerate() {
        if number > 0 && all[number - 1] >= *row {
            return invalid(number, "the delayed messages are not sorted");
        }
        let at = order.binary_search_by_key(&row.place_in_segment, |row| row.place_in_segment);
        if !at.is_ok_and(|at| order[at].bytes == row.bytes && order[at].queue == NO_QUEUE) {
            return invalid(number, "a delayed message contradicts its record");
        }
    }
    if all.last().map_or(0, |row| row.due_ms) != header.newest_due_ms {
        return invalid(0, "the header contradicts the delayed messages");
    }
    Ok(all)
}

fn read_hashes(
    header: &IndexHeader,
    table: IndexSection,
    file: &[u8],
) -> Result<ChunkedVec<(u32, u32)>, IndexError> {
    let all: Vec<HashRow> = read_section(header, table, file);
    for (number, row) in all.iter().enumerate() {
        if number > 0 && all[number - 1] > *row {
            return Err(corruption_error(header, table, number, "the hashes are not sorted"));
        }
        if u64::from(row.place_in_segment) * PLACE_BYTES >= header.end - header.base {
            return Err(corruption_error(
                header,
                table,
                number,
                "a hash belongs to a record after the end",
            ));
        }
    }
    Ok(all.into_iter().map(|row| (row.hash, row.place_in_segment)).collect())
}

#[cfg(test)]
mod tests {
    use super::super::test_segments::{SegmentShape, expected_after_read, sample_segment};
    use super::*;

    const SHAPES: [SegmentShape; 6] = [
        SegmentShape { records: 0, queues: 1, gap_after: 0, keys: 0 },
        SegmentShape { records: 1, queues: 1, gap_after: 0, keys: 1 },
        SegmentShape { records: 5_000, queues: 1, gap_after: 0, keys: 3 },
        SegmentShape { records: 5_000, queues: 1, gap_after: 900, keys: 3 },
        SegmentShape { records: 20_000, queues: 3_000, gap_after: 3, keys: 1_000 },
        SegmentShape { records: 200_000, queues: 8, gap_after: 0, keys: 50_000 },
    ];

    #[test]
    fn rows_are_read_as_they_were_written() {
        for (seed, shape) in SHAPES.into_iter().enumerate() {
            let rows = sample_segment(seed as u64, shape);
            let file = rows.encode();
            let read = read_rows(&file).unwrap();
            assert!(read == expected_after_read(&rows), "{shape:?}");
            let header = verify(&file).unwrap();
            assert_eq!(header.messages as usize, rows.id_hashes.len());
            assert_eq!((header.base, header.end, header.bytes), (rows.base, rows.end, rows.bytes));
            header.check_log_and_shard(77, 2).unwrap();
            assert_eq!(rows.summary().layout, header.layout());
            // A segment that continues from the rows that were read gets the same index.
            assert!(read.encode() == file, "{shape:?}");
        }
    }

    #[test]
    fn a_segment_without_messages_has_an_index_too() {
        let mut rows = sample_segment(3, SHAPES[0]);
        rows.log_order.push(LogOrderRow { place_in_segment: 8, bytes: 64, queue: NO_QUEUE });
        rows.end += 128;
        let header = verify(&rows.encode()).unwrap();
        assert_eq!((header.records, header.messages), (1, 0));
        assert_eq!((header.oldest_ms, header.newest_ms), (0, 0));
    }

    #[test]
    fn the_directory_is_read_in_pieces_of_any_length() {
        let rows = sample_segment(9, SHAPES[4]);
        let file = rows.encode();
        let header = IndexHeader::from_file(&file).unwrap();
        let pages = header.pages_of(IndexSection::Directory);
        assert!(pages.len() > 20);
        let expected = expected_after_read(&rows).queues;
        for step in [1, 3, 16, pages.len()] {
            let mut found = Vec::new();
            let mut reader = IndexDirectoryReader::new(&header);
            let bytes = &file[pages.start as usize * PAGE_BYTES..pages.end as usize * PAGE_BYTES];
            for part in bytes.chunks(step * PAGE_BYTES) {
                reader.read_pages(part, |number, stretch| found.push((number, stretch))).unwrap();
            }
            reader.finish().unwrap();
            assert_eq!(found.len(), expected.len());
            for ((number, stretch), queue) in found.iter().zip(&expected) {
                assert_eq!((*number, stretch.id), (queue.slot, queue.id));
                assert_eq!(stretch.first_offset, queue.first_offset);
                assert_eq!(stretch.count as usize, queue.entries[0].len());
                let location = header.locate_entry(stretch.first_entry).unwrap();
                let body = &file[location.page as usize * PAGE_BYTES..];
                let first = crate::index::decode_row::<IndexEntry>(body, location.row).unwrap();
                assert_eq!(first, queue.entries[0][0]);
            }
        }
        let reader = IndexDirectoryReader::new(&header);
        assert!(matches!(reader.finish(), Err(IndexError::Corrupt { .. })));
        let mut reader = IndexDirectoryReader::new(&header);
        let second = &file[(pages.start as usize + 1) * PAGE_BYTES..][..PAGE_BYTES];
        assert!(reader.read_pages(second, |_, _| ()).is_err());
    }

    #[test]
    fn every_length_but_the_right_one_is_an_error() {
        let file = sample_segment(4, SHAPES[3]).encode();
        for bytes in (0..file.len()).step_by(61).chain([file.len() - 1, 4095, 4096, 4097]) {
            assert!(read_rows(&file[..bytes]).is_err(), "{bytes}");
            assert!(verify(&file[..bytes]).is_err(), "{bytes}");
        }
        let longer = [file.as_slice(), &[0; PAGE_BYTES]].concat();
        assert!(matches!(verify(&longer), Err(IndexError::Truncated { .. })));
    }

    #[test]
    fn a_flipped_bit_is_found_on_its_page() {
        let mut file = sample_segment(5, SHAPES[3]).encode();
        for bit in (0..file.len() * 8).step_by(8 * 331 + 1) {
            file[bit / 8] ^= 1 << (bit % 8);
            let page = (bit / 8 / PAGE_BYTES) as u32;
            for error in [verify(&file).unwrap_err(), read_rows(&file).unwrap_err()] {
                assert!(
                    matches!(error, IndexError::Corrupt { page: p, .. } if p == page),
                    "{error}"
                );
            }
            file[bit / 8] ^= 1 << (bit % 8);
        }
        verify(&file).unwrap();
    }

    #[test]
    fn inconsistent_rows_are_rejected() {
        let good =
            sample_segment(7, SegmentShape { records: 2_000, queues: 3, gap_after: 300, keys: 5 });
        verify(&good.encode()).unwrap();
        let rejected = |change: &dyn Fn(&mut SegmentIndexRows)| {
            let mut rows = good.clone();
            change(&mut rows);
            let file = rows.encode();
            assert_eq!(verify(&file).unwrap_err(), read_rows(&file).unwrap_err());
            verify(&file).unwrap_err().to_string()
        };
        let first = |rows: &SegmentIndexRows| rows.queues[0].entries[0][3];
        let time =
            rejected(&|rows| Arc::make_mut(&mut rows.queues[0].entries[0])[3].max_store_ms = 0);
        assert!(time.contains("entries of a queue are not sorted"), "{time}");
        let bytes = rejected(&|rows| Arc::make_mut(&mut rows.queues[0].entries[0])[3].bytes += 1);
        assert!(bytes.contains("an entry contradicts its record"), "{bytes}");
        let overlap = rejected(&|rows| rows.queues.iter_mut().for_each(|q| q.first_offset = 1));
        assert!(overlap.contains("directory is not sorted"), "{overlap}");
        let offsets = rejected(&|rows| rows.queues[0].first_offset = u64::MAX);
        assert!(offsets.contains("beyond all offsets"), "{offsets}");
        let long = rejected(&|rows| {
            let row = first(rows).log_order_row as usize;
            rows.log_order[row].bytes += 4_096;
        });
        assert!(long.contains("records overlap"), "{long}");
        let end = rejected(&|rows| rows.end -= 2_000);
        assert!(end.contains("after the end"), "{end}");
        let end = rejected(&|rows| rows.end = rows.base - 1);
        assert!(end.contains("more than the segment"), "{end}");
        let id = rejected(&|rows| rows.id_hashes[3].1 = u32::MAX);
        assert!(id.contains("a hash belongs to a record after the end"), "{id}");
        let mut rows = good.clone();
        rows.id_hashes[3].1 = 1;
        let id = verify(&rows.encode()).unwrap_err().to_string();
        assert!(id.contains("a hash belongs to a record that does not exist"), "{id}");
    }

    /// Wrong rows with correct checksums are rejected, or at least do no harm.
    #[test]
    fn wrong_rows_with_right_checksums_never_panic() {
        let rows =
            sample_segment(6, SegmentShape { records: 400, queues: 5, gap_after: 30, keys: 20 });
        let file = rows.encode();
        let mut rejected = 0;
        for seed in 0..4_000_u64 {
            let random = ringmq_schema::placement::mix_bits(seed + 1);
            let mut pages: Vec<Vec<u8>> = file.chunks(PAGE_BYTES).map(<[u8]>::to_vec).collect();
            let page = (random % pages.len() as u64) as usize;
            let at =
                if page == 0 { 16 + (random >> 8) % 144 } else { (random >> 8) % 900 } as usize;
            pages[page][at] = (random >> 32) as u8;
            let mut discard = |_, _: &[u8]| ();
            let mut writer = crate::index::page::IndexPageWriter::new(rows.base, &mut discard);
            for page in pages {
                writer.bytes.extend_from_slice(&page[..crate::index::PAGE_BODY_BYTES]);
                writer.finish_page();
            }
            rejected += u32::from(verify(&writer.bytes).is_err());
            if let Ok(read) = read_rows(&writer.bytes) {
                read.encode();
            }
        }
        assert!(rejected > 3_000, "{rejected}");
    }
}
