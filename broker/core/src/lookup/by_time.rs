//! Finds offsets by time, for many queues at once.
//!
//! Times in a queue never decrease ([`crate::index::IndexEntry::max_store_ms`]). So a binary search over
//! the stretches of a queue, by the newest time that the directory has of each, finds one stretch,
//! and a search of its entries finds the offset.
//!
//! Invariants:
//! - the result lies in `min..=visible`, whatever retention removes meanwhile;
//! - an index is compared with what the queue knows. If they differ, or the index cannot be read,
//!   that queue gets the status `ReadFailed`.

use crate::context::ShardContext;
use crate::context::deferred::PendingGroupStartReport;
use crate::index::{
    IndexHeader, PageBody, QueueRangeDirectoryRow as Row, StoreTimeSearch, TimeSearchStep,
    decode_row,
};
use crate::interface::Outbox;
use crate::lookup::{
    ActiveLookups, LoadedIndexPage, LookupJob, cached_page, parse_index_header, single_page,
};
use crate::peer::QueueId;
use crate::queue::locate::IndexPageRange;
use crate::queue::{IndexedOffsetRange, Queue};
use crate::request::{ReplyTo, RequestResult};
use crate::state::ShardState;
use ringmq_schema::consume::{FoundOffset, SearchOffsetsAnswer, SearchOffsetsAnswerArgs};
use ringmq_schema::error::Status;

/// Maximum queues of one request that wait for a page at the same time.
const CONCURRENT_QUEUES_MAX: usize = 32;
/// Queues that one step begins: each takes some microseconds if all its pages are in memory.
const QUEUES_PER_STEP: usize = 64;

/// A search in progress for the offsets of several queues by store time.
#[derive(Debug)]
pub(crate) struct OffsetsByTimeLookup {
    /// Receives the response, unless the search is internal and has a `purpose`.
    pub(crate) reply_to: ReplyTo,
    purpose: Option<InternalTimeSearchPurpose>,
    queues: Vec<QueueTimeSearch>,
    started: usize,
    waiting: usize,
}

/// Why the shard itself searches for offsets by time.
#[derive(Debug, Clone, Copy)]
pub(crate) enum InternalTimeSearchPurpose {
    /// The offsets become a consumer group's start offsets.
    GroupStartOffsets(PendingGroupStartReport),
    /// The deletion with this number covers the messages before the offsets.
    DeletionBoundary(u64),
}

/// The search by store time in one queue.
#[derive(Debug)]
pub(crate) struct QueueTimeSearch {
    id: QueueId,
    at_ms: i64,
    /// Everything before this offset was stored before the time.
    low_offset: u64,
    /// The lowest stretch found so far whose last record was stored at the time or later.
    candidate_stretch: Option<IndexedOffsetRange>,
    header: Option<IndexHeader>,
    search: Option<StoreTimeSearch>,
    found: Option<(u64, Status)>,
}

impl QueueTimeSearch {
    /// A search to be done.
    pub(crate) fn new(id: QueueId, at_ms: i64) -> QueueTimeSearch {
        QueueTimeSearch {
            id,
            at_ms,
            low_offset: 0,
            candidate_stretch: None,
            header: None,
            search: None,
            found: None,
        }
    }

    /// A search whose result is known.
    pub(crate) fn with_result(id: QueueId, offset: u64, status: Status) -> QueueTimeSearch {
        QueueTimeSearch { found: Some((offset, status)), ..QueueTimeSearch::new(id, 0) }
    }

    fn finish(&mut self, offset: u64, status: Status) {
        self.found = Some((offset, status));
        (self.header, self.search) = (None, None);
    }

    /// The stretch to examine next, if one is left.
    fn next_stretch(&mut self, queue: &Queue) -> Option<IndexedOffsetRange> {
        self.low_offset = self.low_offset.max(queue.min_offset);
        if self.candidate_stretch.is_some_and(|hit| hit.end() <= queue.min_offset) {
            // The stretch expired meanwhile, and a later one may be the lowest.
            (self.candidate_stretch, self.search) = (None, None);
        }
        let first =
            queue.indexed_ranges.partition_point(|stretch| stretch.end() <= self.low_offset);
        let end = self.candidate_stretch.map_or(u64::MAX, |hit| hit.first_offset);
        let last = queue.indexed_ranges.partition_point(|stretch| stretch.first_offset < end);
        (first < last).then(|| queue.indexed_ranges[first + (last - first) / 2])
    }
}

/// Whether the entries in memory are enough for the search.
fn is_resolvable_in_memory(queue: &Queue, at_ms: i64) -> bool {
    let first = queue.memory_chunks.front().and_then(|chunk| chunk.entries().first());
    queue.indexed_ranges.is_empty() || first.is_some_and(|entry| entry.max_store_ms < at_ms)
}

impl ActiveLookups {
    /// Serves a search by time, immediately if the entries in memory are enough.
    pub(crate) fn search_by_time(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        mut queues: Vec<QueueTimeSearch>,
        out: &mut Outbox,
    ) -> RequestResult {
        for time in queues.iter_mut().filter(|time| time.found.is_none()) {
            match cx.state.queues.get(time.id) {
                None => time.finish(0, Status::Ok),
                Some(queue) if is_resolvable_in_memory(queue, time.at_ms) => {
                    let offset = queue.offset_at_time(time.at_ms).max(queue.min_offset);
                    time.finish(offset, Status::Ok);
                }
                Some(_) => {}
            }
        }
        if queues.iter().all(|time| time.found.is_some()) {
            respond_with_offsets(cx, reply_to, &queues, out);
            return Ok(());
        }
        self.check_capacity(cx)?;
        self.start_lookup(
            cx,
            LookupJob::OffsetsByTime(OffsetsByTimeLookup {
                reply_to,
                purpose: None,
                queues,
                started: 0,
                waiting: 0,
            }),
            out,
        );
        Ok(())
    }

    /// Searches for the end offsets that queues had at an earlier time.
    pub(crate) fn search_past_end_offsets(
        &mut self,
        cx: &mut ShardContext,
        purpose: InternalTimeSearchPurpose,
        queues: Vec<QueueTimeSearch>,
        out: &mut Outbox,
    ) {
        let purpose = Some(purpose);
        let times = OffsetsByTimeLookup {
            reply_to: ReplyTo::NOBODY,
            purpose,
            queues,
            started: 0,
            waiting: 0,
        };
        self.start_lookup(cx, LookupJob::OffsetsByTime(times), out);
    }

    /// Continues a search. Returns whether it ended.
    pub(super) fn run_time_search(
        &mut self,
        cx: &mut ShardContext,
        lookup_id: u64,
        times: &mut OffsetsByTimeLookup,
        out: &mut Outbox,
    ) -> bool {
        let mut steps = 0;
        while times.waiting < CONCURRENT_QUEUES_MAX && times.started < times.queues.len() {
            if steps == QUEUES_PER_STEP {
                self.yielded.insert(lookup_id);
                return false;
            }
            let part = times.started;
            times.started += 1;
            if times.queues[part].found.is_some() {
                continue;
            }
            steps += 1;
            if let Some(name) = step_queue_search(cx, &mut times.queues[part], None) {
                times.waiting += 1;
                self.read_page(cx, lookup_id, part, name, out);
            }
        }
        if times.waiting > 0 || times.started < times.queues.len() {
            return false;
        }
        match times.purpose {
            Some(purpose) => self.store_found_offsets(purpose, &times.queues),
            None => respond_with_offsets(cx, times.reply_to, &times.queues, out),
        }
        true
    }

    /// Continues the search in one queue with the result of its page read.
    pub(super) fn resume_time_search(
        &mut self,
        cx: &mut ShardContext,
        lookup_id: u64,
        times: &mut OffsetsByTimeLookup,
        part: usize,
        loaded: LoadedIndexPage,
        out: &mut Outbox,
    ) {
        times.waiting -= 1;
        let time = &mut times.queues[part];
        if loaded.payload.is_none() && cx.log.segment_of(loaded.page_range.segment_base).is_some() {
            time.finish(0, Status::ReadFailed);
            return;
        }
        // If the segment expired meanwhile, this is not an error: the queue has no stretch there
        // any more.
        if let Some(name) = step_queue_search(cx, time, Some(&loaded)) {
            times.waiting += 1;
            self.read_page(cx, lookup_id, part, name, out);
        }
    }

    /// Stores the result of an internal search. If a queue cannot be read, all of its messages
    /// count as newer.
    fn store_found_offsets(
        &mut self,
        purpose: InternalTimeSearchPurpose,
        queues: &[QueueTimeSearch],
    ) {
        let end = |time: &QueueTimeSearch| match time.found {
            Some((offset, Status::Ok)) => (time.id, offset),
            _ => (time.id, 0),
        };
        self.found_offsets.push((purpose, queues.iter().map(end).collect()));
    }
}

/// Continues until a page is needed, or the search ends.
fn step_queue_search(
    cx: &mut ShardContext,
    time: &mut QueueTimeSearch,
    loaded: Option<&LoadedIndexPage>,
) -> Option<IndexPageRange> {
    let ShardContext { log, index_pages, config, state: ShardState { queues, .. }, .. } = cx;
    loop {
        let Some(queue) = queues.get(time.id) else {
            time.finish(0, Status::UnknownTopic);
            return None;
        };
        let middle = time.next_stretch(queue);
        let Some(stretch) = middle.or(time.candidate_stretch) else {
            let offset = queue.offset_at_time(time.at_ms).max(queue.min_offset);
            time.finish(offset, Status::Ok);
            return None;
        };
        let Some(segment) = log.segment_by_number(stretch.segment) else {
            time.finish(0, Status::ReadFailed);
            return None;
        };
        let base = segment.base;
        let header = match time.header.take().filter(|header| header.base == base) {
            Some(header) => header,
            None => {
                let name = single_page(base, 0);
                let Some(payload) = cached_page(index_pages, loaded, name) else {
                    return Some(name);
                };
                let log_id = config.log_id;
                let shard = config.shard;
                let Some(header) = parse_index_header(&payload, base, segment.end(), log_id, shard)
                else {
                    time.finish(0, Status::ReadFailed);
                    return None;
                };
                header
            }
        };
        let mut payload = |number| cached_page(index_pages, loaded, single_page(base, number));
        let stepped = match middle {
            Some(middle) => time.compare_with_stretch_end(&header, middle, &mut payload),
            None => time.search_within_stretch(&header, stretch, queue, &mut payload),
        };
        time.header = Some(header);
        match stepped {
            Ok(()) if time.found.is_some() => return None,
            Ok(()) => {}
            Err(SearchInterruption::NeedsPage(number)) => return Some(single_page(base, number)),
            Err(SearchInterruption::Corrupt) => {
                time.finish(0, Status::ReadFailed);
                return None;
            }
        }
    }
}

fn respond_with_offsets(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    queues: &[QueueTimeSearch],
    out: &mut Outbox,
) {
    let found: Vec<FoundOffset> = queues
        .iter()
        .map(|time| {
            let (offset, status) = time.found.unwrap_or((0, Status::Internal));
            FoundOffset::new(time.id.topic, time.id.queue, offset, status.code(), 0, 0)
        })
        .collect();
    cx.respond(reply_to, out, |fbb| {
        let queues = Some(fbb.create_vector(&found));
        SearchOffsetsAnswer::create(fbb, &SearchOffsetsAnswerArgs { queues })
    });
}

enum SearchInterruption {
    NeedsPage(u32),
    Corrupt,
}

impl QueueTimeSearch {
    /// Compares the time with the newest record of a stretch.
    fn compare_with_stretch_end(
        &mut self,
        header: &IndexHeader,
        stretch: IndexedOffsetRange,
        payload: &mut impl FnMut(u32) -> Option<PageBody>,
    ) -> Result<(), SearchInterruption> {
        let spot = header
            .locate_directory_row(stretch.directory_row)
            .ok_or(SearchInterruption::Corrupt)?;
        let page = payload(spot.page).ok_or(SearchInterruption::NeedsPage(spot.page))?;
        let known: Row = decode_row(&page, spot.row).ok_or(SearchInterruption::Corrupt)?;
        let offset = stretch.first_offset;
        let count = stretch.count;
        let entry = stretch.first_entry;
        if (known.id, known.first_offset, known.count, known.first_entry)
            != (self.id, offset, count, entry)
        {
            return Err(SearchInterruption::Corrupt);
        }
        if known.last_ms < self.at_ms {
            self.low_offset = stretch.end();
        } else {
            self.candidate_stretch = Some(stretch);
        }
        Ok(())
    }

    /// Finds the first entry of this stretch that was stored at the time or later.
    fn search_within_stretch(
        &mut self,
        header: &IndexHeader,
        stretch: IndexedOffsetRange,
        queue: &Queue,
        payload: &mut impl FnMut(u32) -> Option<PageBody>,
    ) -> Result<(), SearchInterruption> {
        let entry = stretch.first_entry;
        let count = stretch.count;
        let at_ms = self.at_ms;
        let search =
            self.search.get_or_insert_with(|| StoreTimeSearch::new(header, entry, count, at_ms));
        match search.step(payload) {
            TimeSearchStep::NeedsPage(page) => Err(SearchInterruption::NeedsPage(page)),
            TimeSearchStep::Done(number) if number < count => {
                let offset = stretch.first_offset + u64::from(number);
                self.finish(offset.max(queue.min_offset).min(queue.visible_end), Status::Ok);
                Ok(())
            }
            // According to the index directory, at least the last entry was stored at the time or
            // later.
            TimeSearchStep::Done(_) | TimeSearchStep::Corrupt(_) => {
                Err(SearchInterruption::Corrupt)
            }
        }
    }
}
