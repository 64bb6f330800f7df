//! Look-ups in an index on disk, as state machines: each step returns the page that it needs, or
//! the result.
//!
//! Pages are passed in as bodies whose checksum was verified (see [`super::IndexPageCache`]). A page
//! that was used once is not needed again, so a look-up ends however small the cache is.
//!
//! Invariant: a look-up asks only for pages of its own sections, and a bounded number of times. So
//! it ends whatever the pages contain (promise: no-trust).

use crate::index::header::{IndexHeader, SectionExtent};
use crate::index::row::{HashRow, IndexRow, IndexSection, TimerRow, WideTimerRow, decode_row};
use crate::index::{IndexEntry, IndexLayout, LogOrderRow, PAGE_BODY_BYTES, bloom};

/// The table in which a hash is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HashTableKind {
    /// Message ids.
    Ids,
    /// Keys.
    Keys,
}

/// Result of one step of a look-up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HashLookupStep {
    /// The look-up continues once this page is available.
    NeedsPage(u32),
    /// Places of messages that have the hash, in descending order. The reader compares the messages
    /// themselves.
    Done(Vec<u32>),
    /// This page is corrupt.
    Corrupt(u32),
}

/// Result of one step of a search by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeSearchStep {
    /// The search continues once this page is available.
    NeedsPage(u32),
    /// Number of the first entry in the searched range that reaches the time. If none does, the
    /// number of its entries.
    Done(u32),
    /// This page is corrupt.
    Corrupt(u32),
}

enum PageUnavailable {
    NotCached(u32),
    Corrupt(u32),
}

/// Looks up a hash: in the Bloom filter, in the fences, and then in the pages that may hold it, the
/// newest message first.
#[derive(Debug)]
pub struct HashLookup {
    hash: u32,
    /// Only places below this one are returned.
    place_upper_bound: u64,
    /// Largest number of places in one result.
    limit: usize,
    table: SectionExtent,
    bloom_filter: SectionExtent,
    fences: PagedBinarySearch,
    state: HashLookupPhase,
    places: Vec<u32>,
}

#[derive(Debug)]
enum HashLookupPhase {
    BloomFilter,
    /// Searching the first page whose fence is not below the hash.
    LowerFence(PagedBinarySearch),
    /// Searching the first page after it whose fence is above the hash.
    UpperFence(u32, PagedBinarySearch),
    /// Searching the end of the matching rows.
    MatchEnd(PagedBinarySearch),
    /// The rows before this one are next.
    Rows(u32),
    Ended,
}

impl HashLookup {
    /// Looks up a hash among the ids or keys of an index.
    pub fn new(header: &IndexHeader, table: HashTableKind, hash: u32) -> HashLookup {
        let (table, fences, filter) = match table {
            HashTableKind::Ids => {
                (IndexSection::Ids, IndexSection::IdFences, IndexSection::IdFilter)
            }
            HashTableKind::Keys => {
                (IndexSection::Keys, IndexSection::KeyFences, IndexSection::KeyFilter)
            }
        };
        let fences = PagedBinarySearch::new(header, fences, 0, header.extent(fences).rows);
        let table = header.extent(table);
        let filter = header.extent(filter);
        let state =
            if table.rows == 0 { HashLookupPhase::Ended } else { HashLookupPhase::BloomFilter };
        let below = u64::MAX;
        let limit = usize::MAX;
        HashLookup {
            hash,
            place_upper_bound: below,
            limit,
            table,
            bloom_filter: filter,
            fences,
            state,
            places: Vec::new(),
        }
    }

    /// Returns only places below this one.
    pub fn only_below_place(mut self, place: u64) -> HashLookup {
        self.place_upper_bound = place;
        self
    }

    /// Limits each result to this many places, at least one. The next step then continues.
    pub fn with_limit(mut self, places: usize) -> HashLookup {
        self.limit = places.max(1);
        self
    }

    /// Whether everything was found.
    pub fn is_finished(&self) -> bool {
        matches!(self.state, HashLookupPhase::Ended)
    }

    /// Continues as far as it can with the pages that `pages` returns.
    pub fn step<P: AsRef<[u8]>>(
        &mut self,
        mut pages: impl FnMut(u32) -> Option<P>,
    ) -> HashLookupStep {
        let hash = self.hash;
        let below = self.place_upper_bound;
        loop {
            let step = match self.state {
                HashLookupPhase::BloomFilter => self.probe_bloom_filter(&mut pages),
                HashLookupPhase::LowerFence(ref mut fences) => {
                    fences.run(&mut pages, |fence: u32| fence < hash).map(|low| {
                        let fences = PagedBinarySearch { low, ..self.fences };
                        self.state = HashLookupPhase::UpperFence(low, fences);
                    })
                }
                HashLookupPhase::UpperFence(low, ref mut fences) => {
                    fences.run(&mut pages, |fence: u32| fence <= hash).map(|high| {
                        // Equal hashes may begin at the end of the previous page.
                        self.state = HashLookupPhase::MatchEnd(
                            self.search_in_pages(low.saturating_sub(1), high),
                        );
                    })
                }
                HashLookupPhase::MatchEnd(ref mut rows) => {
                    let is_before =
                        |row: HashRow| (row.hash, u64::from(row.place_in_segment)) < (hash, below);
                    rows.run(&mut pages, is_before)
                        .map(|end| self.state = HashLookupPhase::Rows(end))
                }
                HashLookupPhase::Rows(end) if self.places.len() < self.limit => {
                    self.read_rows(end, &mut pages)
                }
                HashLookupPhase::Rows(..) | HashLookupPhase::Ended => {
                    return HashLookupStep::Done(std::mem::take(&mut self.places));
                }
            };
            match step {
                Ok(()) => {}
                Err(PageUnavailable::NotCached(page)) => return HashLookupStep::NeedsPage(page),
                Err(PageUnavailable::Corrupt(page)) => return HashLookupStep::Corrupt(page),
            }
        }
    }

    fn probe_bloom_filter<P: AsRef<[u8]>>(
        &mut self,
        pages: &mut impl FnMut(u32) -> Option<P>,
    ) -> Result<(), PageUnavailable> {
        let page = self.bloom_filter.first_page + bloom::page_of(self.hash, self.bloom_filter.rows);
        let body = require_page(page, pages)?;
        let may_contain =
            bloom::may_contain(body.as_ref(), self.hash).ok_or(PageUnavailable::Corrupt(page))?;
        self.state = if may_contain {
            HashLookupPhase::LowerFence(self.fences)
        } else {
            HashLookupPhase::Ended
        };
        Ok(())
    }

    /// A binary search over the rows on these pages of the table.
    fn search_in_pages(&self, from: u32, to: u32) -> PagedBinarySearch {
        let per_page = IndexSection::Ids.rows_per_page();
        let row = |page: u32| page.saturating_mul(per_page).min(self.table.rows);
        let first_page = self.table.first_page;
        PagedBinarySearch { first_page, per_page, low: row(from), high: row(to) }
    }

    /// Collects matching rows from a page, beginning with the last one before `end`.
    fn read_rows<P: AsRef<[u8]>>(
        &mut self,
        end: u32,
        pages: &mut impl FnMut(u32) -> Option<P>,
    ) -> Result<(), PageUnavailable> {
        let Some(last) = end.checked_sub(1) else {
            self.state = HashLookupPhase::Ended;
            return Ok(());
        };
        let per_page = IndexSection::Ids.rows_per_page();
        let page = self.table.first_page + last / per_page;
        let body = require_page(page, pages)?;
        let begin = last / per_page * per_page;
        for number in (begin..end).rev() {
            let found: HashRow = decode_row(body.as_ref(), (number - begin) as usize)
                .ok_or(PageUnavailable::Corrupt(page))?;
            if found.hash != self.hash {
                self.state = HashLookupPhase::Ended;
                return Ok(());
            }
            if self.places.len() == self.limit {
                self.state = HashLookupPhase::Rows(number + 1);
                return Ok(());
            }
            self.places.push(found.place_in_segment);
        }
        self.state = HashLookupPhase::Rows(begin);
        Ok(())
    }
}

/// Finds out whether a record begins at a place.
#[derive(Debug)]
pub struct RecordStartSearch {
    place: u32,
    order: SectionExtent,
    bisect: PagedBinarySearch,
}

impl RecordStartSearch {
    /// Searches for a place in an index.
    pub fn new(header: &IndexHeader, place: u32) -> RecordStartSearch {
        let bisect = PagedBinarySearch::new(header, IndexSection::Order, 0, header.records);
        RecordStartSearch { place, order: header.extent(IndexSection::Order), bisect }
    }

    /// Continues as far as it can with the pages that `pages` returns. The result is the place, or
    /// nothing.
    pub fn step<P: AsRef<[u8]>>(
        &mut self,
        mut pages: impl FnMut(u32) -> Option<P>,
    ) -> HashLookupStep {
        match self.record_starts_at_place(&mut pages) {
            Ok(true) => HashLookupStep::Done(vec![self.place]),
            Ok(false) => HashLookupStep::Done(Vec::new()),
            Err(PageUnavailable::NotCached(page)) => HashLookupStep::NeedsPage(page),
            Err(PageUnavailable::Corrupt(page)) => HashLookupStep::Corrupt(page),
        }
    }

    fn record_starts_at_place<P: AsRef<[u8]>>(
        &mut self,
        pages: &mut impl FnMut(u32) -> Option<P>,
    ) -> Result<bool, PageUnavailable> {
        let place = self.place;
        let number = self.bisect.run(pages, |row: LogOrderRow| row.place_in_segment < place)?;
        if number >= self.order.rows {
            return Ok(false);
        }
        let per_page = IndexSection::Order.rows_per_page();
        let page = self.order.first_page + number / per_page;
        let body = require_page(page, pages)?;
        let found: LogOrderRow = decode_row(body.as_ref(), (number % per_page) as usize)
            .ok_or(PageUnavailable::Corrupt(page))?;
        Ok(found.place_in_segment == place)
    }
}

/// Finds the first entry of a directory row that was stored at or after a given time.
#[derive(Debug)]
pub struct StoreTimeSearch {
    first_entry: u32,
    at_ms: i64,
    bisect: PagedBinarySearch,
}

impl StoreTimeSearch {
    /// Searches the `count` entries from `first_entry` on.
    pub fn new(header: &IndexHeader, first_entry: u32, count: u32, at_ms: i64) -> StoreTimeSearch {
        let end = first_entry.saturating_add(count).min(header.messages);
        let first_entry = first_entry.min(end);
        let bisect = PagedBinarySearch::new(header, IndexSection::Entries, first_entry, end);
        StoreTimeSearch { first_entry, at_ms, bisect }
    }

    /// Continues as far as it can with the pages that `pages` returns.
    pub fn step<P: AsRef<[u8]>>(
        &mut self,
        mut pages: impl FnMut(u32) -> Option<P>,
    ) -> TimeSearchStep {
        let at_ms = self.at_ms;
        match self.bisect.run(&mut pages, |entry: IndexEntry| entry.max_store_ms < at_ms) {
            Ok(entry) => TimeSearchStep::Done(entry - self.first_entry),
            Err(PageUnavailable::NotCached(page)) => TimeSearchStep::NeedsPage(page),
            Err(PageUnavailable::Corrupt(page)) => TimeSearchStep::Corrupt(page),
        }
    }
}

/// Finds the first delayed message in an index after a given one.
#[derive(Debug)]
pub struct TimerSearch {
    base: u64,
    after_due_ms_and_position: (i64, u64),
    has_wide_timers: bool,
    bisect: PagedBinarySearch,
}

impl TimerSearch {
    /// Searches after the message with this due time and first position.
    pub fn new(
        base: u64,
        pages: &IndexLayout,
        after_due_ms: i64,
        after_position: u64,
    ) -> TimerSearch {
        let per_page = pages.timer_section().rows_per_page();
        let bisect = PagedBinarySearch {
            first_page: pages.timers_first_page,
            per_page,
            low: 0,
            high: pages.timer_rows,
        };
        TimerSearch {
            base,
            after_due_ms_and_position: (after_due_ms, after_position),
            has_wide_timers: pages.has_wide_timers,
            bisect,
        }
    }

    /// Continues as far as it can with the pages that `pages` returns. The result is the number of
    /// a row.
    pub fn step<P: AsRef<[u8]>>(
        &mut self,
        mut pages: impl FnMut(u32) -> Option<P>,
    ) -> TimeSearchStep {
        let base = self.base;
        let after = self.after_due_ms_and_position;
        let is_below = |row: TimerRow| (row.due_ms, row.first_position(base)) <= after;
        let found = if self.has_wide_timers {
            self.bisect.run(&mut pages, |row: WideTimerRow| is_below(row.0))
        } else {
            self.bisect.run(&mut pages, is_below)
        };
        match found {
            Ok(row) => TimeSearchStep::Done(row),
            Err(PageUnavailable::NotCached(page)) => TimeSearchStep::NeedsPage(page),
            Err(PageUnavailable::Corrupt(page)) => TimeSearchStep::Corrupt(page),
        }
    }
}

/// Binary search over sorted rows on pages: finds the first in `low..high` that is not below.
#[derive(Debug, Clone, Copy)]
struct PagedBinarySearch {
    first_page: u32,
    per_page: u32,
    low: u32,
    high: u32,
}

impl PagedBinarySearch {
    fn new(header: &IndexHeader, section: IndexSection, low: u32, high: u32) -> PagedBinarySearch {
        let first_page = header.extent(section).first_page;
        PagedBinarySearch { first_page, per_page: section.rows_per_page(), low, high }
    }

    fn run<R: IndexRow, P: AsRef<[u8]>>(
        &mut self,
        pages: &mut impl FnMut(u32) -> Option<P>,
        below: impl Fn(R) -> bool,
    ) -> Result<u32, PageUnavailable> {
        while self.low < self.high {
            let middle = self.low + (self.high - self.low) / 2;
            let begin = middle / self.per_page * self.per_page;
            let page = self.first_page + middle / self.per_page;
            let body = require_page(page, pages)?;
            // Searches all of the range that is on this page, so each page is read once.
            let from = self.low.max(begin);
            let to = self.high.min(begin.saturating_add(self.per_page));
            let mut low = from;
            let mut high = to;
            while low < high {
                let n = low + (high - low) / 2;
                let row = decode_row(body.as_ref(), (n - begin) as usize)
                    .ok_or(PageUnavailable::Corrupt(page))?;
                if below(row) { low = n + 1 } else { high = n }
            }
            if low == from {
                self.high = from;
            } else {
                self.low = low;
                if low < to {
                    self.high = low;
                }
            }
        }
        Ok(self.low)
    }
}

fn require_page<P: AsRef<[u8]>>(
    page: u32,
    pages: &mut impl FnMut(u32) -> Option<P>,
) -> Result<P, PageUnavailable> {
    let body = pages(page).ok_or(PageUnavailable::NotCached(page))?;
    if body.as_ref().len() == PAGE_BODY_BYTES {
        Ok(body)
    } else {
        Err(PageUnavailable::Corrupt(page))
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_segments::{BASE, SegmentShape, sample_segment};
    use super::super::{ChunkedVec, IndexPageCache, PAGE_BYTES, SegmentIndexRows, read_rows};
    use super::*;
    use ringmq_schema::placement::mix_bits;

    /// Runs a look-up with a cache. Returns the places, and the pages that were read.
    fn run_lookup(
        lookup: &mut HashLookup,
        file: &[u8],
        cache: &mut IndexPageCache,
    ) -> (Vec<u32>, Vec<u32>) {
        let mut requested = Vec::new();
        loop {
            match lookup.step(|page| cache.get(BASE, page)) {
                HashLookupStep::Done(places) => return (places, requested),
                HashLookupStep::Corrupt(page) => panic!("page {page}"),
                HashLookupStep::NeedsPage(page) => {
                    requested.push(page);
                    let begin = page as usize * PAGE_BYTES;
                    cache.insert(BASE, page, &file[begin..begin + PAGE_BYTES]).unwrap();
                }
            }
        }
    }

    fn expected_places(pairs: &ChunkedVec<(u32, u32)>, hash: u32) -> Vec<u32> {
        let mut places: Vec<u32> = pairs.iter().filter(|p| p.0 == hash).map(|p| p.1).collect();
        places.sort_unstable();
        places.reverse();
        places
    }

    fn check_lookups(rows: &SegmentIndexRows, hashes: impl Iterator<Item = (HashTableKind, u32)>) {
        let file = rows.encode();
        let header = IndexHeader::from_file(&file).unwrap();
        for (table, hash) in hashes {
            let pairs =
                if table == HashTableKind::Ids { &rows.id_hashes } else { &rows.key_hashes };
            let expected = expected_places(pairs, hash);
            // A cache of one page is enough.
            let mut cache = IndexPageCache::new(PAGE_BYTES);
            let mut lookup = HashLookup::new(&header, table, hash);
            let (places, requested) = run_lookup(&mut lookup, &file, &mut cache);
            assert_eq!(places, expected, "{table:?} {hash}");
            assert!(lookup.is_finished());
            let mut once = requested.clone();
            once.dedup();
            assert_eq!(once, requested, "no page is read twice");
            // A binary search over the pages that begin with the hash.
            let pages = places.len() / 511;
            let max_reads = 6 + pages + (pages as u32 + 1).ilog2() as usize;
            assert!(requested.len() <= max_reads, "{requested:?} for {}", places.len());
            // The same look-up in batches of 100.
            let mut lookup = HashLookup::new(&header, table, hash).with_limit(100);
            let mut cache = IndexPageCache::new(1 << 20);
            let mut portions = Vec::new();
            while !lookup.is_finished() {
                let (places, _) = run_lookup(&mut lookup, &file, &mut cache);
                assert!(places.len() <= 100);
                portions.extend(places);
            }
            assert_eq!(portions, expected);
            // From the middle downwards.
            if let Some(middle) = expected.get(expected.len() / 2) {
                let mut lookup =
                    HashLookup::new(&header, table, hash).only_below_place(u64::from(*middle));
                let (places, _) = run_lookup(&mut lookup, &file, &mut cache);
                let below = expected.iter().position(|place| place < middle);
                assert_eq!(places, expected[below.unwrap_or(expected.len())..]);
            }
        }
    }

    #[test]
    fn a_lookup_finds_what_a_scan_finds() {
        let mut rows = sample_segment(
            11,
            SegmentShape { records: 40_000, queues: 5, gap_after: 0, keys: 900 },
        );
        // Equal ids over several pages, at both ends, and a run that begins at the start of a page.
        for n in 0..1_600 {
            let place = rows.id_hashes[n * 3].1;
            rows.id_hashes.push((0, place));
            rows.id_hashes.push((u32::MAX, place));
            rows.id_hashes.push((0x8000_0000, place));
        }
        let some = (0..40).map(|n| (HashTableKind::Ids, rows.id_hashes[n * 700].0));
        let keys = (0..60).map(|n| (HashTableKind::Keys, mix_bits(n * 16) as u32));
        let ends =
            [0, 1, u32::MAX, u32::MAX - 1, 0x8000_0000].map(|hash| (HashTableKind::Ids, hash));
        let absent = (0..60).map(|n| (HashTableKind::Ids, mix_bits(n + (9 << 40)) as u32));
        let all: Vec<_> = some.chain(keys).chain(ends).chain(absent).collect();
        check_lookups(&rows, all.into_iter());
    }

    #[test]
    fn runs_of_equal_hashes_are_found_wherever_pages_end() {
        let rows =
            sample_segment(12, SegmentShape { records: 4_000, queues: 2, gap_after: 0, keys: 0 });
        for run in [1_usize, 2, 510, 511, 512, 1_022, 1_023] {
            let mut rows = rows.clone();
            let hashes =
                (0..rows.id_hashes.len()).map(|n| (n / run) as u32 * 2).collect::<Vec<_>>();
            for (pair, hash) in rows.id_hashes.iter_mut().zip(hashes) {
                pair.0 = hash;
            }
            let last = rows.id_hashes.len() / run * 2 + 2;
            let step = (last / 40).max(1);
            check_lookups(
                &rows,
                (0..last).step_by(step).map(|hash| (HashTableKind::Ids, hash as u32)),
            );
        }
    }

    #[test]
    fn several_pages_of_fences_are_searched() {
        let mut rows =
            sample_segment(13, SegmentShape { records: 200, queues: 2, gap_after: 0, keys: 0 });
        let place = rows.id_hashes[0].1;
        rows.id_hashes =
            (0..1_100_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) | 1, place)).collect();
        let header = IndexHeader::from_file(&rows.encode()).unwrap();
        assert_eq!(header.pages_of(IndexSection::IdFences).len(), 3);
        let hashes: Vec<u32> =
            (0..1_100_000).step_by(91_003).map(|n| rows.id_hashes[n].0).collect();
        check_lookups(
            &rows,
            hashes.into_iter().flat_map(|h| [(HashTableKind::Ids, h), (HashTableKind::Ids, h ^ 1)]),
        );
    }

    #[test]
    fn a_hash_that_is_not_there_costs_one_page() {
        let rows =
            sample_segment(14, SegmentShape { records: 60_000, queues: 3, gap_after: 0, keys: 0 });
        let file = rows.encode();
        let header = IndexHeader::from_file(&file).unwrap();
        let mut further = 0;
        for n in 0..4_000 {
            let mut lookup =
                HashLookup::new(&header, HashTableKind::Ids, mix_bits(n + (5 << 40)) as u32);
            let (_, requested) =
                run_lookup(&mut lookup, &file, &mut IndexPageCache::new(PAGE_BYTES));
            further += usize::from(requested.len() > 1);
        }
        assert!(further < 120, "{further} of 4000 passed the filter");
        let mut lookup = HashLookup::new(&header, HashTableKind::Keys, 7);
        assert!(lookup.is_finished());
        assert_eq!(lookup.step(|_| None::<Vec<u8>>), HashLookupStep::Done(Vec::new()));
    }

    #[test]
    fn a_time_leads_to_the_first_entry_that_reaches_it() {
        let rows = sample_segment(
            15,
            SegmentShape { records: 30_000, queues: 6, gap_after: 2_000, keys: 0 },
        );
        let file = rows.encode();
        let header = IndexHeader::from_file(&file).unwrap();
        let mut first_entry = 0;
        for queue in &read_rows(&file).unwrap().queues {
            let entries = &queue.entries[0];
            let first = entries[0].max_store_ms;
            let last = entries[entries.len() - 1].max_store_ms;
            for at_ms in (first - 2..last + 3).step_by(97).chain([i64::MIN, last, last + 1]) {
                let count = entries.len() as u32;
                let mut search = StoreTimeSearch::new(&header, first_entry, count, at_ms);
                let mut requested = 0;
                let mut cached = None;
                let found = loop {
                    let step = search.step(|page| {
                        cached.and_then(|(number, body)| (number == page).then_some::<&[u8]>(body))
                    });
                    match step {
                        TimeSearchStep::Done(n) => break n,
                        TimeSearchStep::Corrupt(page) => panic!("page {page}"),
                        TimeSearchStep::NeedsPage(page) => {
                            requested += 1;
                            let begin = page as usize * PAGE_BYTES;
                            cached = Some((page, &file[begin..begin + PAGE_BODY_BYTES]));
                        }
                    }
                };
                assert_eq!(found as usize, entries.partition_point(|e| e.max_store_ms < at_ms));
                assert!(requested <= 6, "{requested}");
            }
            first_entry += entries.len() as u32;
        }
    }

    #[test]
    fn a_place_is_where_a_record_begins() {
        for records in [0, 1, 340, 341, 342, 9_000] {
            let rows =
                sample_segment(17, SegmentShape { records, queues: 2, gap_after: 0, keys: 0 });
            let file = rows.encode();
            let header = IndexHeader::from_file(&file).unwrap();
            let places: Vec<u32> = rows.log_order.iter().map(|row| row.place_in_segment).collect();
            let some = places.iter().step_by(89).flat_map(|place| [*place, place ^ 1, place + 1]);
            for place in some.chain([0, u32::MAX]).chain(places.last().copied()) {
                let mut search = RecordStartSearch::new(&header, place);
                let mut cached = None;
                let mut requested = 0;
                let found = loop {
                    match search.step(|page| {
                        cached.and_then(|(number, body)| (number == page).then_some::<&[u8]>(body))
                    }) {
                        HashLookupStep::Done(found) => break found,
                        HashLookupStep::Corrupt(page) => panic!("page {page}"),
                        HashLookupStep::NeedsPage(page) => {
                            requested += 1;
                            let begin = page as usize * PAGE_BYTES;
                            cached = Some((page, &file[begin..begin + PAGE_BODY_BYTES]));
                        }
                    }
                };
                let exists = places.binary_search(&place).is_ok();
                assert_eq!(found, if exists { vec![place] } else { Vec::new() });
                assert!(requested <= 7, "{requested}");
            }
        }
    }

    #[test]
    fn a_lookup_terminates_on_garbage_pages() {
        let rows =
            sample_segment(16, SegmentShape { records: 20_000, queues: 1, gap_after: 0, keys: 10 });
        let header = IndexHeader::from_file(&rows.encode()).unwrap();
        for byte in [0, 1, 0x7f, 0xff] {
            for bytes in [0, 7, PAGE_BODY_BYTES - 1, PAGE_BODY_BYTES, PAGE_BYTES] {
                let page = vec![byte; bytes];
                let found = HashLookup::new(&header, HashTableKind::Keys, 5).step(|_| Some(&page));
                assert!(bytes == PAGE_BODY_BYTES || matches!(found, HashLookupStep::Corrupt(_)));
                for (first, count) in [(0, 9_000), (u32::MAX, 9), (5, u32::MAX)] {
                    StoreTimeSearch::new(&header, first, count, 5).step(|_| Some(&page));
                }
            }
        }
    }
}
