//! Counts the messages of a queue that match a filter, from the index, and from the records where
//! the filter needs them.
//!
//! Invariants:
//! - a message is counted if a fetch with the same filter would send it; those that could not be
//!   examined are counted separately;
//! - one step does a limited amount of work, and there is a pause between the steps of all counts
//!   together, so that counting takes only a part of the shard's time (promise: isolation);
//! - pages and records that are read for a count go into no cache, so that consumers keep theirs.

use crate::calls::wait_queue::{FairnessKey, FilteringRequestId};
use crate::context::ShardContext;
use crate::filter::MessageFilter;
use crate::index::{IndexEntry, IndexSection, PAGE_BYTES, PageBody, check_page, decode_row};
use crate::interface::{BLOCK_BYTES, LogBlock, Outbox};
use crate::log::{Log, Segment};
use crate::lookup::ActiveLookups;
use crate::lookup::count_requests::{reject_count, respond_to_count};
use crate::peer::QueueId;
use crate::queue::locate::{IndexPageRange, record_position};
use crate::queue::{EntryLocation, IndexedOffsetRange};
use crate::reads::record_slices::{ReadBlock, is_expected_record, slice_record};
use crate::request::ReplyTo;
use crate::state::ShardState;
use std::ops::Range;
use std::rc::Rc;

/// Work budget of one step. Comparing this many entries with tags takes some 100 µs;
/// `crate::filter` has the other costs.
const STEP_WORK: u32 = 8_000;
/// Time between the starts of two steps, of all counts together.
pub(crate) const STEP_INTERVAL_US: u64 = 500;
/// After this time a partial response has the offset to continue from, long before the client times
/// out.
const PARTIAL_RESPONSE_US: u64 = 200_000;
/// Pages of entries that are read together: some 5000 messages.
const PAGES_AHEAD: u32 = 32;
/// Maximum bytes of records in one read.
const READ_BYTES_MAX: u64 = 256 << 10;
/// Maximum gap between two records of one read.
const GAP_BYTES_MAX: u64 = 32 << 10;

/// A request in progress that counts the matching messages of a queue.
#[derive(Debug)]
pub(crate) struct CountLookup {
    pub(crate) reply_to: ReplyTo,
    pub(crate) id: QueueId,
    pub(crate) filter: Option<MessageFilter>,
    /// The next offset to examine, and the end offset.
    pub(crate) next_offset: u64,
    pub(crate) end: u64,
    begin: u64,
    begun_us: u64,
    pub(super) matching: u64,
    pub(crate) first_ms: i64,
    pub(crate) unreadable: u64,
    pub(super) is_complete: bool,
    is_index_unreadable: bool,
    pages: Option<EntryPages>,
    block: Option<ReadBlock>,
    is_reading: bool,
    /// The offset of a record that is read by itself, because a longer read failed.
    isolated_offset: Option<u64>,
}

/// Index pages with queue entries of one segment.
#[derive(Debug)]
struct EntryPages {
    base: u64,
    first: u32,
    payloads: Vec<PageBody>,
    /// The number of index changes when the pages were read.
    index_generation: u64,
}

/// Why a step ended.
enum CountStopReason {
    /// There are no more messages.
    End,
    /// The step has used its work budget.
    BudgetSpent,
    /// The filter needs a turn to call functions.
    NeedsFunctionTurn,
    /// These pages must be read.
    NeedsPages(IndexPageRange),
    /// This part of the log must be read.
    NeedsLog(Range<u64>),
    /// An index cannot be used.
    Unreadable,
}

impl CountLookup {
    pub(crate) fn new(
        reply_to: ReplyTo,
        id: QueueId,
        filter: Option<MessageFilter>,
        range: Range<u64>,
        begun_us: u64,
    ) -> CountLookup {
        CountLookup {
            reply_to,
            id,
            filter,
            next_offset: range.start,
            end: range.end,
            begin: range.start,
            begun_us,
            matching: 0,
            first_ms: 0,
            unreadable: 0,
            is_complete: false,
            is_index_unreadable: false,
            pages: None,
            block: None,
            is_reading: false,
            isolated_offset: None,
        }
    }

    /// Stores index pages; `bytes` is `None` if the read failed. Returns whether they can be used.
    pub(super) fn complete_index_read(
        &mut self,
        name: IndexPageRange,
        changes: u64,
        bytes: Option<&[u8]>,
    ) -> bool {
        self.is_reading = false;
        let pages = (name.first_page..).zip(bytes.unwrap_or_default().as_chunks::<PAGE_BYTES>().0);
        let payloads = pages.map_while(|(page, bytes)| check_page(name.segment_base, page, bytes));
        let payloads: Vec<PageBody> = payloads.map(PageBody::from).collect();
        let is_good = !payloads.is_empty();
        self.is_index_unreadable |= !is_good;
        self.pages = is_good.then_some(EntryPages {
            base: name.segment_base,
            first: name.first_page,
            payloads,
            index_generation: changes,
        });
        is_good
    }

    /// Drops pages of an index that was replaced, or whose segment expired, so that the next step
    /// reads again.
    pub(crate) fn retry_read(&mut self) {
        self.is_reading = false;
    }

    /// Stores a part of the log; `block` is `None` if the read failed.
    pub(super) fn complete_log_read(&mut self, start: u64, block: Option<Rc<LogBlock>>) {
        self.is_reading = false;
        match block {
            Some(block) => self.block = Some(ReadBlock { start_position: start, block }),
            None if self.isolated_offset == Some(self.next_offset) => self.skip_unreadable(),
            None => self.isolated_offset = Some(self.next_offset),
        }
    }

    fn skip_unreadable(&mut self) {
        self.unreadable += 1;
        self.next_offset += 1;
        self.isolated_offset = None;
    }

    fn add_matches(&mut self, count: u64, at_ms: i64) {
        self.matching += count;
        if self.first_ms == 0 && count > 0 {
            self.first_ms = at_ms;
        }
    }

    fn page_payload(&self, base: u64, page: u32, changes: u64) -> Option<PageBody> {
        let pages =
            self.pages.as_ref().filter(|p| p.base == base && p.index_generation == changes)?;
        let at = page.checked_sub(pages.first)? as usize;
        pages.payloads.get(at).cloned()
    }
}

impl ActiveLookups {
    /// Does one step of a count. Returns whether the count ended.
    pub(super) fn run_count(
        &mut self,
        cx: &mut ShardContext,
        lookup_id: u64,
        count: &mut CountLookup,
        out: &mut Outbox,
    ) -> bool {
        if count.is_reading {
            return false;
        }
        // Functions may have changed since the last step. While one is missing, all messages wait for it.
        count.filter = count.filter.take().and_then(|filter| cx.try_bind_filter(filter).ok());
        let stop = if count.is_index_unreadable {
            CountStopReason::Unreadable
        } else {
            step_count(cx, count)
        };
        // Every response makes progress, however slow the disk is.
        let timed_out = cx.now.mono_us >= count.begun_us + PARTIAL_RESPONSE_US;
        let timed_out = timed_out && count.next_offset > count.begin;
        match stop {
            CountStopReason::End => {
                count.is_complete = true;
                respond_to_count(cx, count, out);
                return true;
            }
            CountStopReason::Unreadable => {
                reject_count(cx, count, out);
                return true;
            }
            CountStopReason::BudgetSpent
            | CountStopReason::NeedsFunctionTurn
            | CountStopReason::NeedsPages(_)
            | CountStopReason::NeedsLog(_)
                if timed_out =>
            {
                respond_to_count(cx, count, out);
                return true;
            }
            CountStopReason::BudgetSpent => self.counting.push_back(lookup_id),
            CountStopReason::NeedsFunctionTurn => {
                let party = FairnessKey::Connection(count.reply_to.connection);
                cx.function_queue.enqueue(
                    party,
                    FilteringRequestId::Count(lookup_id),
                    None,
                    cx.now.mono_us,
                );
            }
            CountStopReason::NeedsPages(name) => {
                count.is_reading = true;
                self.read_count_pages(cx, lookup_id, name, out);
            }
            CountStopReason::NeedsLog(range) => {
                count.is_reading = true;
                let bytes = (range.end - range.start) as u32;
                self.read_log(cx, lookup_id, 0, range.start, bytes, out);
            }
        }
        false
    }
}

fn step_count(cx: &mut ShardContext, count: &mut CountLookup) -> CountStopReason {
    let changes = cx.indexes.generation();
    let mut work = 0;
    loop {
        let ShardContext { log, index_pages, state: ShardState { queues, .. }, .. } = cx;
        let Some(queue) = queues.get(count.id) else { return CountStopReason::End };
        count.next_offset = count.next_offset.max(queue.min_offset);
        let end = count.end.min(queue.visible_end);
        if count.next_offset >= end {
            return CountStopReason::End;
        }
        if work >= STEP_WORK {
            return CountStopReason::BudgetSpent;
        }
        work += 1;
        let left = end - count.next_offset;
        let rows;
        let (number, entries) = match queue.find(count.next_offset) {
            None => return CountStopReason::End,
            Some(EntryLocation::JumpedTo(next)) => {
                count.next_offset = next.min(end);
                continue;
            }
            Some(EntryLocation::LostUntil(next)) => {
                let lost = (next - count.next_offset).min(left);
                count.unreadable += lost;
                count.next_offset += lost;
                continue;
            }
            Some(EntryLocation::Memory(number, entries)) => (number, entries),
            Some(EntryLocation::Disk(stretch, at))
                if count.filter.is_none() && count.first_ms != 0 =>
            {
                let all = u64::from(stretch.count - at).min(left);
                count.add_matches(all, 0);
                count.next_offset += all;
                continue;
            }
            Some(EntryLocation::Disk(stretch, at)) => {
                let segment = log.segment_by_number(stretch.segment);
                let payload = |base, page| {
                    count.page_payload(base, page, changes).or_else(|| index_pages.get(base, page))
                };
                match entries_from_index(segment, stretch, at, payload) {
                    Ok(found) => rows = found,
                    Err(stop) => return stop,
                }
                (stretch.segment, &rows[..])
            }
        };
        let Some(segment) = log.segment_by_number(number) else {
            return CountStopReason::Unreadable;
        };
        let max = entries.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        let stop = count_entries(count, log, &segment, &entries[..max], &mut work);
        cx.metrics.sql_filtered_out += u64::from(stop.1);
        if let Some(stop) = stop.0 {
            return stop;
        }
    }
}

/// The entries of `stretch` from index `at` to the end of their index page.
fn entries_from_index(
    segment: Option<Segment>,
    stretch: IndexedOffsetRange,
    at: u32,
    mut payload: impl FnMut(u64, u32) -> Option<PageBody>,
) -> Result<Vec<IndexEntry>, CountStopReason> {
    let segment = segment.ok_or(CountStopReason::Unreadable)?;
    let index = segment.index.ok_or(CountStopReason::Unreadable)?;
    let left = stretch.count - at;
    let spot = index.locate_entry(stretch.first_entry + at);
    let Some(payload) = payload(segment.base, spot.page) else {
        let rows = spot.row as u32 + left;
        let count = rows.div_ceil(IndexSection::Entries.rows_per_page()).min(PAGES_AHEAD);
        return Err(CountStopReason::NeedsPages(IndexPageRange {
            segment_base: segment.base,
            first_page: spot.page,
            count,
        }));
    };
    let rows = (spot.row..).map_while(|number| decode_row::<IndexEntry>(&payload, number));
    let rows: Vec<IndexEntry> = rows.take(left as usize).collect();
    if rows.is_empty() { Err(CountStopReason::Unreadable) } else { Ok(rows) }
}

/// Counts entries of one segment. Returns why it stopped before their end, and how many an
/// expression filtered out.
fn count_entries(
    count: &mut CountLookup,
    log: &Log,
    segment: &Segment,
    entries: &[IndexEntry],
    work: &mut u32,
) -> (Option<CountStopReason>, u32) {
    let mut filtered_out = 0;
    if count.filter.is_none() {
        count.add_matches(
            entries.len() as u64,
            entries.first().map_or(0, |entry| entry.max_store_ms),
        );
        count.next_offset += entries.len() as u64;
        return (None, filtered_out);
    }
    for (number, entry) in entries.iter().enumerate() {
        if *work >= STEP_WORK {
            return (Some(CountStopReason::BudgetSpent), filtered_out);
        }
        *work += 1;
        let Some(filter) = &count.filter else { break };
        let is_match = match filter {
            _ if !filter.may_match(entry) => false,
            MessageFilter::Tags(_) => true,
            MessageFilter::Sql(_) | MessageFilter::Split(_) => {
                let at = record_position(segment.base, entry);
                let tail = log.tail.slice(at, entry.bytes);
                let from_block = || {
                    let ReadBlock { start_position: start, block } = count.block.as_ref()?;
                    slice_record(*start, block, at, entry.bytes)
                };
                let is_from_disk = tail.is_none();
                let Some(slice) = tail.or_else(from_block) else {
                    let is_isolated = count.isolated_offset == Some(count.next_offset);
                    let unread =
                        if is_isolated { &entries[number..=number] } else { &entries[number..] };
                    return match next_log_range_to_read(segment, filter, unread) {
                        Some(range) => (Some(CountStopReason::NeedsLog(range)), filtered_out),
                        None => (Some(CountStopReason::Unreadable), filtered_out),
                    };
                };
                if is_from_disk && !is_expected_record(&slice, count.id, count.next_offset) {
                    *work += 64;
                    count.skip_unreadable();
                    continue;
                }
                let Some(verdict) = filter.try_evaluate(slice.bytes(), is_from_disk) else {
                    return (Some(CountStopReason::NeedsFunctionTurn), filtered_out);
                };
                *work = work.saturating_add(verdict.work_cost);
                filtered_out += u32::from(!verdict.is_match);
                verdict.is_match
            }
        };
        count.add_matches(u64::from(is_match), entry.max_store_ms);
        count.next_offset += 1;
        count.isolated_offset = None;
    }
    (None, filtered_out)
}

/// The log range with the first entry that may match, and with nearby later ones. `None`: the index
/// points outside the segment.
fn next_log_range_to_read(
    segment: &Segment,
    filter: &MessageFilter,
    entries: &[IndexEntry],
) -> Option<Range<u64>> {
    let place = |entry: &IndexEntry| {
        let start = record_position(segment.base, entry);
        start..start + u64::from(entry.bytes)
    };
    let mut candidates = entries.iter().filter(|entry| filter.may_match(entry)).map(place);
    let mut range = candidates.next().filter(|first| first.end <= segment.end())?;
    for next in candidates {
        let is_near = next.start >= range.end && next.start - range.end <= GAP_BYTES_MAX;
        if !is_near || next.end - range.start > READ_BYTES_MAX || next.end > segment.end() {
            break;
        }
        range.end = next.end;
    }
    let block = BLOCK_BYTES as u64;
    let start = range.start - range.start % block;
    Some(start..range.end.next_multiple_of(block).min(segment.end()))
}
