//! Encodes the rows of a segment as its index.
//!
//! Invariants:
//! - the same content has one encoding, in whatever order queues, ids and keys come;
//! - no row is left out, except stretches without entries.

use crate::index::header::{IndexHeader, SectionExtent};
use crate::index::page::IndexPageWriter;
use crate::index::row::{
    HashRow, IndexRow, IndexSection, QueueRangeDirectoryRow, TimerRow, TopicTotalsRow, WideTimerRow,
};
use crate::index::{
    ChunkedVec, DirectoryRowSummary, IndexLayout, IndexSummary, LogOrderRow, NO_QUEUE,
    PAGE_BODY_BYTES, PAGE_BYTES, QueueIndexRows, SegmentIndexRows, bloom,
};
use std::collections::BTreeMap;

impl SegmentIndexRows {
    /// Encodes the complete index file.
    pub fn encode(&self) -> Vec<u8> {
        let mut file = Vec::with_capacity(self.estimated_bytes());
        self.encode_to(&mut |at, bytes| {
            let from = at as usize;
            let to = at as usize + bytes.len();
            file.resize(file.len().max(to), 0);
            file[from..to].copy_from_slice(bytes);
        });
        file
    }

    /// Passes the index file to `sink` in pieces, each with its position in the file. Pieces are
    /// whole pages in order. The first page comes again at the end.
    pub fn encode_to(&self, sink: &mut dyn FnMut(u64, &[u8])) {
        let directory = self.directory();
        let entries = directory.iter().flat_map(|(_, queue)| queue.entries.iter());
        let mut out = IndexPageWriter::new(self.base, sink);
        out.finish_page();
        // Sorted copies of a section exist only while it is written.
        let [stretches, topics, entries, order] = [
            write_section(&mut out, directory.iter().map(|(stretch, _)| *stretch)),
            write_section(&mut out, topic_totals(&directory).into_values()),
            write_section(&mut out, entries.flat_map(|chunk| chunk.iter().copied())),
            write_section(&mut out, self.order_on_disk(&directory)),
        ];
        let mut timers = self.timers.clone();
        timers.sort_unstable();
        let wide_timers =
            if self.has_timer_copies() { std::mem::take(&mut timers) } else { Vec::new() };
        let ids = sorted_hash_rows(&self.id_hashes);
        let keys = sorted_hash_rows(&self.key_hashes);
        let filter = |rows: &[HashRow]| bloom::build(rows.iter().map(|row| row.hash));
        let rows = [
            stretches,
            topics,
            entries,
            order,
            write_section(&mut out, timers.into_iter()),
            write_section(&mut out, wide_timers.into_iter().map(WideTimerRow)),
            write_section(&mut out, ids.iter().copied()),
            write_section(&mut out, keys.iter().copied()),
            write_section(&mut out, first_hash_of_each_page(&ids)),
            write_section(&mut out, first_hash_of_each_page(&keys)),
            write_page_bodies(&mut out, &filter(&ids)),
            write_page_bodies(&mut out, &filter(&keys)),
        ];
        let (sections, pages) = IndexHeader::lay_out(rows).expect("counted while it was written");
        assert_eq!(pages, out.page_number(), "every page is laid out");
        out.finish(&self.header(&directory, sections, pages).encode());
    }

    /// What the shard keeps of the index in memory.
    pub fn summary(&self) -> IndexSummary {
        let directory = self.directory();
        let stretches =
            directory.iter().zip(0..).map(|((stretch, queue), number)| DirectoryRowSummary {
                bytes: u32::try_from(stretch.bytes).unwrap_or(u32::MAX),
                slot: queue.slot,
                first_offset: stretch.first_offset,
                count: stretch.count,
                number,
                first_entry: stretch.first_entry,
                first_row: stretch.first_row,
            });
        let topics: Box<[TopicTotalsRow]> = topic_totals(&directory).into_values().collect();
        let pages_of = |rows: usize, section: IndexSection| {
            row_count_u32(rows).div_ceil(section.rows_per_page())
        };
        let messages = directory.iter().map(|(stretch, _)| stretch.count as usize).sum();
        let entries = 1
            + pages_of(directory.len(), IndexSection::Directory)
            + pages_of(topics.len(), IndexSection::Topics);
        let order = entries + pages_of(messages, IndexSection::Entries);
        let pages = IndexLayout {
            entries_first_page: entries,
            order_first_page: order,
            record_count: row_count_u32(self.log_order.len()),
            directory_rows: row_count_u32(directory.len()),
            timers_first_page: order + pages_of(self.log_order.len(), IndexSection::Order),
            timer_rows: row_count_u32(self.timers.len()),
            has_wide_timers: self.has_timer_copies(),
            newest_due_ms: self.newest_due_ms(),
            newest_timer_store_ms: self.newest_timer_store_ms,
            oldest_ms: oldest_ms(&directory),
        };
        IndexSummary { stretches: stretches.collect(), topics, layout: pages }
    }

    fn has_timer_copies(&self) -> bool {
        self.timers.iter().any(|row| row.copy_of != TimerRow::NO_COPY)
    }

    fn newest_due_ms(&self) -> i64 {
        self.timers.iter().map(|row| row.due_ms).max().unwrap_or(0)
    }

    fn header(
        &self,
        directory: &[(QueueRangeDirectoryRow, &QueueIndexRows)],
        sections: [SectionExtent; IndexSection::ALL.len()],
        pages: u32,
    ) -> IndexHeader {
        IndexHeader {
            log_id: self.log_id,
            shard: self.shard,
            base: self.base,
            bytes: self.bytes,
            end: self.end,
            snapshot: self.snapshot,
            epoch: self.epoch,
            oldest_ms: oldest_ms(directory),
            newest_ms: directory.iter().map(|(stretch, _)| stretch.last_ms).max().unwrap_or(0),
            records: sections[IndexSection::Order as usize].rows,
            messages: sections[IndexSection::Entries as usize].rows,
            pages,
            sections,
            coverage: self.coverage,
            newest_due_ms: self.newest_due_ms(),
            newest_timer_store_ms: self.newest_timer_store_ms,
        }
    }

    /// The directory rows, in the order in which they are numbered on disk.
    fn directory(&self) -> Vec<(QueueRangeDirectoryRow, &QueueIndexRows)> {
        let mut queues: Vec<&QueueIndexRows> = self
            .queues
            .iter()
            .filter(|queue| queue.entries.iter().any(|c| !c.is_empty()))
            .collect();
        queues.sort_by_key(|queue| (queue.id, queue.first_offset));
        let mut next_entry = 0;
        let mut directory = Vec::with_capacity(queues.len());
        for queue in queues {
            let count = queue.entries.iter().map(|chunk| chunk.len()).sum();
            let entries = queue.entries.iter().flat_map(|chunk| chunk.iter());
            let first = queue.entries.iter().find_map(|chunk| chunk.first());
            let last = queue.entries.iter().rev().find_map(|chunk| chunk.last());
            let stretch = QueueRangeDirectoryRow {
                id: queue.id,
                first_offset: queue.first_offset,
                count: row_count_u32(count),
                first_entry: row_count_u32(next_entry),
                first_row: first.map_or(0, |entry| entry.log_order_row),
                bytes: entries.map(|entry| u64::from(entry.bytes)).sum(),
                last_ms: last.map_or(0, |entry| entry.max_store_ms),
            };
            next_entry += count;
            directory.push((stretch, queue));
        }
        directory
    }

    /// The log-order rows, with directory row numbers instead of queue slots. A slot may have
    /// several directory rows, so the entry of a record decides which one it is. A record without
    /// an entry belongs to no queue.
    fn order_on_disk(
        &self,
        directory: &[(QueueRangeDirectoryRow, &QueueIndexRows)],
    ) -> impl Iterator<Item = LogOrderRow> {
        let mut numbers = vec![NO_QUEUE; self.log_order.len()];
        for (number, (_, queue)) in directory.iter().enumerate() {
            for entry in queue.entries.iter().flat_map(|chunk| chunk.iter()) {
                let row = &self.log_order[entry.log_order_row as usize];
                assert_eq!(row.queue, queue.slot, "an entry names the row of its record");
                assert_eq!(
                    row.place_in_segment, entry.place_in_segment,
                    "an entry lies where its record does"
                );
                numbers[entry.log_order_row as usize] = row_count_u32(number);
            }
        }
        let mut numbers = numbers.into_iter();
        let mut number = move || numbers.next().expect("one for each row");
        self.log_order.iter().map(move |row| LogOrderRow { queue: number(), ..*row })
    }

    /// About the length of the file, so that it is not copied while it grows.
    fn estimated_bytes(&self) -> usize {
        let hashes = self.id_hashes.len() + self.key_hashes.len();
        let rows = self.log_order.len() * (LogOrderRow::BYTES + super::IndexEntry::BYTES)
            + hashes * (HashRow::BYTES + 2)
            + self.timers.len() * WideTimerRow::BYTES
            + self.queues.len() * (QueueRangeDirectoryRow::BYTES + TopicTotalsRow::BYTES);
        rows + rows / 64 + PAGE_BYTES * IndexSection::ALL.len()
    }
}

fn row_count_u32(rows: usize) -> u32 {
    u32::try_from(rows).expect("a segment has fewer than 2^32 rows of a kind")
}

fn sorted_hash_rows(pairs: &ChunkedVec<(u32, u32)>) -> Vec<HashRow> {
    let mut rows = Vec::with_capacity(pairs.len());
    pairs
        .iter()
        .for_each(|(hash, place)| rows.push(HashRow { hash: *hash, place_in_segment: *place }));
    rows.sort_unstable_by_key(|row| u64::from(row.hash) << 32 | u64::from(row.place_in_segment));
    rows
}

fn topic_totals(
    directory: &[(QueueRangeDirectoryRow, &QueueIndexRows)],
) -> BTreeMap<u32, TopicTotalsRow> {
    let mut topics = BTreeMap::new();
    for (stretch, _) in directory {
        let topic = stretch.id.topic;
        let rows = topics.entry(topic).or_insert(TopicTotalsRow {
            topic,
            records: 0,
            bytes: 0,
            newest_ms: stretch.last_ms,
        });
        rows.records += stretch.count;
        rows.bytes += stretch.bytes;
        rows.newest_ms = rows.newest_ms.max(stretch.last_ms);
    }
    topics
}

/// The first hash of each page.
fn first_hash_of_each_page(rows: &[HashRow]) -> impl Iterator<Item = u32> {
    rows.chunks(IndexSection::Ids.rows_per_page() as usize)
        .filter_map(|page| page.first())
        .map(|row| row.hash)
}

/// Writes a section, beginning on a new page. Returns how many rows it has.
fn write_section<R: IndexRow>(out: &mut IndexPageWriter<'_>, rows: impl Iterator<Item = R>) -> u32 {
    let per_page = PAGE_BODY_BYTES / R::BYTES;
    let mut written = 0;
    rows.for_each(|row| {
        if written > 0 && written % per_page == 0 {
            out.finish_page();
        }
        row.encode(&mut out.bytes);
        written += 1;
    });
    if written > 0 {
        out.finish_page();
    }
    row_count_u32(written)
}

fn write_page_bodies(out: &mut IndexPageWriter<'_>, bodies: &[[u8; PAGE_BODY_BYTES]]) -> u32 {
    for body in bodies {
        out.bytes.extend_from_slice(body);
        out.finish_page();
    }
    row_count_u32(bodies.len())
}

/// Store time of the oldest message; 0 if there is none.
fn oldest_ms(directory: &[(QueueRangeDirectoryRow, &QueueIndexRows)]) -> i64 {
    let first =
        |queue: &QueueIndexRows| queue.entries.iter().find_map(|chunk| chunk.first().copied());
    let firsts = directory.iter().filter_map(|(_, queue)| first(queue));
    firsts.map(|entry| entry.max_store_ms).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::super::test_segments::{SegmentShape, expected_after_read, sample_segment};
    use super::super::{PAGE_BYTES, check_page, read_rows};
    use super::*;
    use std::sync::Arc;

    const SHAPE: SegmentShape =
        SegmentShape { records: 9_000, queues: 50, gap_after: 70, keys: 30 };

    #[test]
    fn the_encoding_is_independent_of_input_order() {
        let rows = sample_segment(21, SHAPE);
        let file = rows.encode();
        let mut other = rows.clone();
        other.queues.reverse();
        for hashes in [&mut other.id_hashes, &mut other.key_hashes] {
            let mut all: Vec<_> = hashes.iter().copied().collect();
            all.reverse();
            *hashes = all.into_iter().collect();
        }
        for queue in &mut other.queues {
            let all = queue.entries.iter().flat_map(|chunk| chunk.iter().copied()).collect();
            queue.entries = vec![Arc::new(Vec::new()), Arc::new(all)];
        }
        assert!(other.encode() == file);
    }

    #[test]
    fn a_large_index_is_written_in_pieces() {
        let rows = sample_segment(24, SegmentShape { records: 60_000, ..SHAPE });
        let mut pieces = Vec::new();
        rows.encode_to(&mut |at, bytes| pieces.push((at, bytes.len())));
        let (first_page, others) = pieces.split_last().unwrap();
        assert_eq!(*first_page, (0, PAGE_BYTES));
        assert!(others.len() >= 3, "{others:?}");
        let ends = others.iter().map(|(at, bytes)| at + *bytes as u64);
        assert!(others.iter().map(|(at, _)| *at).skip(1).eq(ends.take(others.len() - 1)));
        let read = read_rows(&rows.encode()).unwrap();
        assert!(read.encode() == rows.encode());
    }

    #[test]
    fn a_stretch_without_entries_is_left_out() {
        let rows = sample_segment(22, SHAPE);
        let mut with = rows.clone();
        for queue in 0..9 {
            let id = crate::peer::QueueId { topic: 3, queue };
            let entries = (0..queue % 3).map(|_| Arc::new(Vec::new())).collect();
            with.queues.push(QueueIndexRows { id, slot: 77, first_offset: 0, entries });
        }
        assert!(with.encode() == rows.encode());
    }

    #[test]
    fn a_record_without_an_entry_belongs_to_no_queue() {
        let mut rows = sample_segment(23, SHAPE);
        let gone = rows.queues.pop().unwrap();
        let read = read_rows(&rows.encode()).unwrap();
        assert!(read == expected_after_read(&rows));
        for entry in gone.entries.iter().flat_map(|chunk| chunk.iter()) {
            assert_eq!(read.log_order[entry.log_order_row as usize].queue, NO_QUEUE);
        }
    }

    #[test]
    fn topics_are_the_sums_of_their_queues() {
        let rows = sample_segment(24, SHAPE);
        let file = rows.encode();
        let header = IndexHeader::from_file(&file).unwrap();
        let page = header.locate_row(IndexSection::Topics, 0).unwrap().page;
        let begin = page as usize * PAGE_BYTES;
        let body = check_page(rows.base, page, &file[begin..begin + PAGE_BYTES]).unwrap();
        let topics: Vec<TopicTotalsRow> =
            header.rows_in(IndexSection::Topics, page, body).collect();
        assert_eq!(topics.iter().map(|t| t.topic).collect::<Vec<_>>(), (0..7).collect::<Vec<_>>());
        for topic in topics {
            let of_topic = rows.queues.iter().filter(|queue| queue.id.topic == topic.topic);
            let entries: Vec<_> =
                of_topic.flat_map(|queue| queue.entries.iter()).flat_map(|c| c.iter()).collect();
            assert_eq!(topic.records as usize, entries.len());
            assert_eq!(topic.bytes, entries.iter().map(|e| u64::from(e.bytes)).sum::<u64>());
            assert_eq!(Some(topic.newest_ms), entries.iter().map(|e| e.max_store_ms).max());
        }
    }

    #[test]
    fn an_index_is_small_and_allocated_once() {
        let rows = sample_segment(
            25,
            SegmentShape { records: 100_000, queues: 10, gap_after: 0, keys: 0 },
        );
        let file = rows.encode();
        assert!(
            file.len() < rows.id_hashes.len() * 49,
            "{} for {}",
            file.len(),
            rows.id_hashes.len()
        );
        assert!(
            file.len() <= rows.estimated_bytes(),
            "{} of {}",
            file.len(),
            rows.estimated_bytes()
        );
    }
}
