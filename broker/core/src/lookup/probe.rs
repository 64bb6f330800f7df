//! Finds the locations in one segment that may hold a matching record.
//!
//! Hashes collide, so the record at each location is read and compared afterwards (see
//! [`super::find`]).

use crate::config::ShardConfig;
use crate::index::{
    HashLookup, HashLookupStep, HashTableKind, IndexHeader, IndexPageCache, PLACE_BYTES,
    RecordStartSearch, SegmentIndexRows,
};
use crate::log::Segment;
use crate::lookup::{LoadedIndexPage, cached_page, parse_index_header, single_page};
use crate::queue::locate::IndexPageRange;
use ringmq_schema::checksum::crc32;

/// Maximum candidates of one segment that are examined before older segments are.
const CANDIDATES_MAX: usize = 128;

/// What is searched for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LookupQuery {
    Id([u8; 16]),
    Key {
        key: String,
        begin_ms: i64,
        end_ms: i64,
    },
    /// The record that begins at this position.
    Position(u64),
}

impl LookupQuery {
    fn hash(&self) -> u32 {
        match self {
            LookupQuery::Id(id) => crc32(id),
            LookupQuery::Key { key, .. } => ringmq_schema::record::key_hash(key),
            LookupQuery::Position(_) => 0,
        }
    }

    /// Whether a segment cannot have the message, because its newest one is too old. There is no
    /// such check for the end of the time range: times in an index never fall, but those of records
    /// do when the clock is set back. Nor is there one for an id: the time in it comes from the
    /// producer's clock.
    fn time_range_begins_after(&self, newest_ms: i64) -> bool {
        matches!(self, LookupQuery::Key { begin_ms, .. } if newest_ms < *begin_ms)
    }
}

/// The search for candidate records in the index of one segment.
#[derive(Debug)]
pub(crate) struct SegmentIndexProbe {
    pub(crate) segment: Segment,
    state: ProbeState,
}

#[derive(Debug)]
enum ProbeState {
    /// Rows in memory, in any order.
    ScanMemoryRows(InMemoryRowScan),
    ReadIndexHeader,
    Hash(HashLookup),
    FindRecordStart(RecordStartSearch),
    Done(ProbeResult),
}

/// How far the rows in memory were examined.
#[derive(Debug)]
struct InMemoryRowScan {
    next_row: usize,
    candidate_places: Vec<u32>,
    /// No candidate was dropped because of the limit.
    is_complete: bool,
}

impl InMemoryRowScan {
    fn keep_newest(&mut self) {
        self.candidate_places.sort_unstable_by(|a, b| b.cmp(a));
        self.candidate_places.dedup();
        self.is_complete &= self.candidate_places.len() <= CANDIDATES_MAX;
        self.candidate_places.truncate(CANDIDATES_MAX);
    }
}

/// The outcome of a probe.
#[derive(Debug)]
pub(crate) enum ProbeResult {
    /// Record locations in descending order, and whether the list is complete.
    Candidates(Vec<u32>, bool),
    Unreadable,
}

/// Converts a log position to a location in the segment, rounding up.
fn place_in_segment(segment: &Segment, position: u64) -> u64 {
    position.saturating_sub(segment.base).div_ceil(PLACE_BYTES)
}

impl SegmentIndexProbe {
    /// Probes a segment whose index is on disk.
    pub(super) fn on_disk(segment: Segment) -> SegmentIndexProbe {
        SegmentIndexProbe { segment, state: ProbeState::ReadIndexHeader }
    }

    /// Probes a segment whose rows are in memory.
    pub(super) fn in_memory(segment: Segment) -> SegmentIndexProbe {
        SegmentIndexProbe {
            segment,
            state: ProbeState::ScanMemoryRows(InMemoryRowScan {
                next_row: 0,
                candidate_places: Vec::new(),
                is_complete: true,
            }),
        }
    }

    /// Whether rows in memory must still be examined.
    pub(super) fn is_scanning_rows(&self) -> bool {
        matches!(self.state, ProbeState::ScanMemoryRows(_))
    }

    /// Uses the index on disk, which has replaced the rows in memory.
    pub(super) fn switch_to_disk(&mut self) {
        self.state = ProbeState::ReadIndexHeader;
    }

    /// Examines at most `budget` rows. Returns whether none is left.
    pub(crate) fn scan(
        &mut self,
        rows: &SegmentIndexRows,
        query: &LookupQuery,
        before: u64,
        budget: &mut usize,
    ) -> bool {
        let ProbeState::ScanMemoryRows(scan) = &mut self.state else { return true };
        let pairs = match query {
            LookupQuery::Id(_) => &rows.id_hashes,
            LookupQuery::Key { .. } => &rows.key_hashes,
            LookupQuery::Position(position) => {
                let place = place_in_segment(&self.segment, *position);
                let found = u32::try_from(place).ok().filter(|place| rows.has_record(*place));
                let places = found.into_iter().collect();
                self.state = ProbeState::Done(ProbeResult::Candidates(places, true));
                return true;
            }
        };
        let hash = query.hash();
        let below = place_in_segment(&self.segment, before);
        let end = pairs.len().min(scan.next_row.saturating_add(*budget));
        let count = end.saturating_sub(scan.next_row);
        *budget -= count;
        for (_, place) in pairs.iter_from(scan.next_row).take(count).filter(|(h, _)| *h == hash) {
            if u64::from(*place) < below {
                scan.candidate_places.push(*place);
            }
            if scan.candidate_places.len() >= 8 * CANDIDATES_MAX {
                scan.keep_newest();
            }
        }
        scan.next_row = end;
        if end < pairs.len() {
            return false;
        }
        scan.keep_newest();
        let places =
            ProbeResult::Candidates(std::mem::take(&mut scan.candidate_places), scan.is_complete);
        self.state = ProbeState::Done(places);
        true
    }

    /// Continues until a page is needed, or the probe ends.
    pub(crate) fn step(
        &mut self,
        query: &LookupQuery,
        before: u64,
        config: &ShardConfig,
        pages: &mut IndexPageCache,
        loaded: Option<&LoadedIndexPage>,
    ) -> Option<IndexPageRange> {
        let base = self.segment.base;
        if loaded.is_some_and(|page| page.page_range.segment_base == base && page.payload.is_none())
        {
            self.state = ProbeState::Done(ProbeResult::Unreadable);
            return None;
        }
        let mut payload = |number| cached_page(pages, loaded, single_page(base, number));
        loop {
            let (found, ended) = match &mut self.state {
                ProbeState::Done(_) | ProbeState::ScanMemoryRows(_) => return None,
                ProbeState::ReadIndexHeader => {
                    let Some(first) = payload(0) else { return Some(single_page(base, 0)) };
                    let log_id = config.log_id;
                    let shard = config.shard;
                    let header =
                        parse_index_header(&first, base, self.segment.end(), log_id, shard);
                    self.state = match header {
                        Some(header) => start_index_search(&self.segment, &header, query, before),
                        None => ProbeState::Done(ProbeResult::Unreadable),
                    };
                    continue;
                }
                ProbeState::Hash(lookup) => {
                    let found = lookup.step(&mut payload);
                    (found, lookup.is_finished())
                }
                ProbeState::FindRecordStart(search) => (search.step(&mut payload), true),
            };
            self.state = ProbeState::Done(match found {
                HashLookupStep::NeedsPage(page) => return Some(single_page(base, page)),
                HashLookupStep::Corrupt(_) => ProbeResult::Unreadable,
                HashLookupStep::Done(mut places) => {
                    // One message may have the same key twice.
                    places.dedup();
                    ProbeResult::Candidates(places, ended)
                }
            });
        }
    }

    /// Returns the outcome, and ends the probe.
    pub(crate) fn take_result(&mut self) -> ProbeResult {
        match std::mem::replace(&mut self.state, ProbeState::ReadIndexHeader) {
            ProbeState::Done(places) => places,
            _ => ProbeResult::Unreadable,
        }
    }
}

fn start_index_search(
    segment: &Segment,
    header: &IndexHeader,
    query: &LookupQuery,
    before: u64,
) -> ProbeState {
    let hashes = |table| {
        let lookup = HashLookup::new(header, table, query.hash());
        ProbeState::Hash(
            lookup.only_below_place(place_in_segment(segment, before)).with_limit(CANDIDATES_MAX),
        )
    };
    match query {
        _ if query.time_range_begins_after(header.newest_ms) => {
            ProbeState::Done(ProbeResult::Candidates(Vec::new(), true))
        }
        LookupQuery::Id(_) => hashes(HashTableKind::Ids),
        LookupQuery::Key { .. } => hashes(HashTableKind::Keys),
        LookupQuery::Position(position) => {
            let place = u32::try_from(place_in_segment(segment, *position)).unwrap_or(u32::MAX);
            ProbeState::FindRecordStart(RecordStartSearch::new(header, place))
        }
    }
}
