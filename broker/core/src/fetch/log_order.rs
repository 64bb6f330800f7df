//! Finds contiguous runs of requested records by scanning a segment's index in log order.
//!
//! For each record of a sealed segment, in the order of the log, the index has a row that names the
//! queue. A run is found by following these rows from the lowest record that is requested; the next
//! run follows it.
//!
//! Invariants:
//! - a run holds only records of the requested queues, from the requested offsets on, and control
//!   records between them;
//! - it lies in a sealed segment, below `flushed`;
//! - a run is sent from the file only if at most an eighth of it is padding.

use crate::context::ShardContext;
use crate::fetch::cursors::{FetchQueueCursor, LogOrderScan, TransferQueueCandidate};
use crate::fetch::pending::{PendingFetch, PendingFetches};
use crate::fetch::steps::{FetchPlan, FileToSocketRun};
use crate::index::{
    IndexEntry, IndexLayout, IndexRow, IndexSection, LogOrderRow, PLACE_BYTES, decode_row,
    decode_rows,
};
use crate::interface::BLOCK_BYTES;
use crate::log::Segment;
use crate::queue::locate::{IndexPageRange, LocateResult, PAGES_MAX, locate_one_cached};
use crate::queue::{CachedRecordLocation, EntryLocation, IndexedOffsetRange};
use crate::state::ShardState;
use std::collections::BTreeSet;

enum LogOrderScanOutcome {
    Run(FileToSocketRun),
    NeedsPages(BTreeSet<IndexPageRange>),
    /// The next record is not requested.
    NextRecordNotRequested,
    NoRun,
}

impl PendingFetches {
    /// Begins a log-order scan in a segment, with the queues that `plan_all_queues` found to have
    /// their next record there. No record before `next_row` is requested.
    pub(super) fn begin_scan(
        &mut self,
        cx: &mut ShardContext,
        segment: u32,
        next_row: u32,
    ) -> LogOrderScan {
        let mut candidates = std::mem::take(&mut self.candidates);
        candidates.retain(|candidate| candidate.segment == segment);
        // A queue that is named twice has one position in the scan, the lower one.
        candidates
            .sort_by_key(|candidate| (candidate.stretch_number, candidate.next_log_order_row));
        candidates.dedup_by_key(|candidate| candidate.stretch_number);
        LogOrderScan {
            segment,
            candidates,
            next_row,
            ended_at_unrequested: false,
            index_generation: cx.indexes.generation(),
        }
    }

    /// Finds the next run, or the pages that must be read to find it, and keeps the scan in the
    /// fetch. `None`: the scan finds no run.
    pub(crate) fn continue_scan(
        &mut self,
        cx: &mut ShardContext,
        pending: &mut PendingFetch,
        mut scan: LogOrderScan,
    ) -> Option<FetchPlan> {
        // While slaves catch up, a segment may have an index before consumers may see all of it.
        let watermark = cx.log.watermark();
        let segment = cx.log.segment_by_number(scan.segment).filter(|s| s.end() <= watermark);
        let outcome = match segment {
            Some(segment) if scan.index_generation == cx.indexes.generation() => {
                match scan_run(cx, pending, segment, &mut scan) {
                    LogOrderScanOutcome::NextRecordNotRequested => {
                        match seek_lowest_requested(cx, &pending.queues, &mut scan) {
                            needed if needed.is_empty() => {
                                scan_run(cx, pending, segment, &mut scan)
                            }
                            needed => LogOrderScanOutcome::NeedsPages(needed),
                        }
                    }
                    outcome => outcome,
                }
            }
            _ => LogOrderScanOutcome::NoRun,
        };
        let plan = match outcome {
            LogOrderScanOutcome::Run(run) => FetchPlan::SendFileToSocket(run),
            // Another read is useless if pages are evicted before they are used, or cannot be read.
            LogOrderScanOutcome::NeedsPages(pages)
                if pending.index_rounds < 4 * PAGES_MAX
                    && pages
                        .iter()
                        .all(|page| !pending.unreadable_indexes.contains(&page.segment_base)) =>
            {
                FetchPlan::ReadIndexPages(pages)
            }
            LogOrderScanOutcome::NeedsPages(_)
            | LogOrderScanOutcome::NextRecordNotRequested
            | LogOrderScanOutcome::NoRun => {
                self.candidates = scan.into_candidates();
                return None;
            }
        };
        pending.scan = Some(scan);
        Some(plan)
    }
}

fn scan_run(
    cx: &mut ShardContext,
    pending: &PendingFetch,
    segment: Segment,
    scan: &mut LogOrderScan,
) -> LogOrderScanOutcome {
    let Some(pages) = segment.index else { return LogOrderScanOutcome::NoRun };
    let LogOrderScan { candidates, next_row, ended_at_unrequested: has_ended, .. } = scan;
    *has_ended = false;
    let place_of = |row: &LogOrderRow| segment.base + u64::from(row.place_in_segment) * PLACE_BYTES;
    // The run ends at `limit` at the latest, unless its first record is longer.
    let mut start = 0;
    let mut end = 0;
    let mut limit = 0;
    let mut records = 0;
    let mut filled = 0;
    // Indexes of the candidates with records in the run, and of the one that had the last row.
    let mut in_run = Vec::new();
    let mut at = 0;
    let mut number = *next_row;
    'run: while number < pages.record_count {
        let spot = pages.locate_order_row(number);
        let Some(page) = cx.index_pages.get(segment.base, spot.page) else {
            // The scan restarts once the page is cached.
            in_run.into_iter().for_each(|at: usize| candidates[at].records_in_run = 0);
            return LogOrderScanOutcome::NeedsPages(BTreeSet::from([log_order_index_pages(
                segment.base,
                &pages,
                number,
                PAGES_MAX,
            )]));
        };
        let rows_here = page.get(spot.row * LogOrderRow::BYTES..).unwrap_or_default();
        let mut rows =
            decode_rows::<LogOrderRow>(rows_here, (pages.record_count - number) as usize);
        let before = number;
        let mut next = rows.next();
        while let Some(row) = next {
            if candidates.get(at).is_none_or(|candidate| candidate.stretch_number != row.queue) {
                let found = candidates.binary_search_by_key(&row.queue, |one| one.stretch_number);
                at = found.unwrap_or(usize::MAX);
            }
            let is_begun = |candidate: &TransferQueueCandidate| {
                candidate.records_in_run > 0
                    || candidate.next_log_order_row.is_none_or(|row| row == number)
            };
            let Some(candidate) = candidates.get_mut(at).filter(|one| is_begun(one)) else {
                *has_ended = true;
                break 'run;
            };
            let position = place_of(&row);
            let record_end = position + u64::from(row.bytes);
            if records == 0 {
                start = position;
                limit = segment.end().min(start + pending.max_bytes);
            }
            // A rebuilt index has no rows for records in a hole, so only the list of holes shows
            // it.
            let crosses_hole = end > 0 && has_hole(cx, end, position);
            if position < end
                || crosses_hole
                || record_end > segment.end()
                || records >= pending.max_records
                || records > 0 && record_end > limit
            {
                break 'run;
            }
            if candidate.records_in_run == 0 {
                in_run.push(at);
            }
            let first = records;
            let from = position;
            (end, records) = (record_end, records + 1);
            // Most records follow one of the same queue without a gap.
            next = rows.next();
            while let Some(more) = &next
                && more.queue == row.queue
                && place_of(more) == end
                && end + u64::from(more.bytes) <= limit
                && records < pending.max_records
            {
                (end, records) = (end + u64::from(more.bytes), records + 1);
                next = rows.next();
            }
            candidate.records_in_run += records - first;
            number += records - first;
            filled += end - from;
        }
        if number == before {
            break;
        }
    }
    if records == 0 {
        return LogOrderScanOutcome::NextRecordNotRequested;
    }
    let bytes = end - start;
    if bytes < cx.config.transfer_bytes_min as u64 || (bytes - filled) * 8 > bytes {
        return LogOrderScanOutcome::NoRun;
    }
    let count = |at: usize| {
        let candidate = &mut candidates[at];
        candidate.next_log_order_row = None;
        (candidate.queue_index as usize, std::mem::take(&mut candidate.records_in_run))
    };
    let counts = in_run.into_iter().map(count).collect();
    *next_row = number;
    LogOrderScanOutcome::Run(FileToSocketRun {
        position: start,
        bytes: bytes as u32,
        records_by_queue_index: counts,
    })
}

/// If the last run ended before a record that is not requested, advances the scan as `seek_lowest_requested`
/// does.
pub(super) fn seek_after_run(
    cx: &mut ShardContext,
    pending: &mut PendingFetch,
) -> BTreeSet<IndexPageRange> {
    match &mut pending.scan {
        Some(scan) if scan.ended_at_unrequested => seek_lowest_requested(cx, &pending.queues, scan),
        _ => BTreeSet::new(),
    }
}

/// The order of the log names the queue of the record after a run. If it is requested, the queue
/// remembers where the record lies: the next fetch then needs none of the index's entries, which
/// are twice as long as these rows. A record in memory is not remembered: it is sent from there,
/// which needs the entries.
pub(super) fn cache_next_location(cx: &mut ShardContext, pending: &PendingFetch) {
    let Some(LogOrderScan { segment: number, candidates, next_row, .. }) = &pending.scan else {
        return;
    };
    let Some(Segment { base, index: Some(pages), .. }) = cx.log.segment_by_number(*number) else {
        return;
    };
    let spot = pages.locate_order_row(*next_row);
    let page = cx.index_pages.get(base, spot.page).filter(|_| *next_row < pages.record_count);
    let Some(next) = page.and_then(|page| decode_row::<LogOrderRow>(&page, spot.row)) else {
        return;
    };
    let found = candidates.binary_search_by_key(&next.queue, |one| one.stretch_number);
    let Some(candidate) = found.ok().map(|at| &candidates[at]) else { return };
    if candidate.next_log_order_row.is_some_and(|row| row != *next_row) {
        return;
    }
    let place = next.place_in_segment;
    let row = *next_row;
    let bytes = next.bytes;
    let position = base + u64::from(place) * PLACE_BYTES;
    if cx.log.tail.start().is_some_and(|tail_start| position >= tail_start) {
        return;
    }
    let cursor = &pending.queues[candidate.queue_index as usize];
    cx.state.queues.at_mut(cursor.slot).last_found = Some(CachedRecordLocation {
        offset: cursor.offset,
        segment: *number,
        directory_row: Some(next.queue),
        entry: IndexEntry {
            place_in_segment: place,
            log_order_row: row,
            bytes,
            tag_hash: 0,
            max_store_ms: 0,
        },
        index_generation: cx.indexes.generation() as u32,
    });
}

/// Moves the scan to the lowest requested record of the segment. Returns the pages that must be
/// read first.
fn seek_lowest_requested(
    cx: &mut ShardContext,
    requested: &[FetchQueueCursor],
    scan: &mut LogOrderScan,
) -> BTreeSet<IndexPageRange> {
    let ShardContext {
        log,
        index_pages,
        index_entry_buffer: scratch,
        indexes,
        state: ShardState { queues, .. },
        ..
    } = cx;
    let mut needed = BTreeSet::new();
    scan.candidates.retain_mut(|candidate| {
        if candidate.next_log_order_row.is_some() {
            return true;
        }
        let requested = &requested[candidate.queue_index as usize];
        let is_here = |stretch: IndexedOffsetRange| {
            (stretch.segment, stretch.directory_row)
                == (candidate.segment, candidate.stretch_number)
        };
        match queues.at(requested.slot).find(requested.offset) {
            Some(EntryLocation::Disk(stretch, _)) if is_here(stretch) => {}
            _ => return false,
        }
        match locate_one_cached(
            queues,
            log,
            index_pages,
            scratch,
            requested.slot,
            requested.offset,
            indexes.generation() as u32,
        ) {
            LocateResult::Found(_, entries) => {
                candidate.next_log_order_row = Some(entries[0].log_order_row)
            }
            LocateResult::NeedsPages(pages) => _ = needed.insert(pages),
            LocateResult::LostUntil(_)
            | LocateResult::JumpedTo(_)
            | LocateResult::Unreadable
            | LocateResult::NotFound => {
                return false;
            }
        }
        true
    });
    // A record whose row is not known yet may be the lowest.
    if needed.is_empty() {
        let rows = scan.candidates.iter().filter_map(|candidate| candidate.next_log_order_row);
        scan.next_row = rows.min().unwrap_or(u32::MAX);
    }
    needed
}

/// Whether a hole was punched in a range of the log.
pub(super) fn has_hole(cx: &ShardContext, from: u64, to: u64) -> bool {
    let block = BLOCK_BYTES as u64;
    let mut blocks = (from.next_multiple_of(block)..to).step_by(BLOCK_BYTES);
    blocks.any(|at| cx.state.holes.contains(at))
}

/// Names the page of an index that has this row in the order of the log, and the pages after it
/// that have rows: at most `max_pages`.
pub(super) fn log_order_index_pages(
    base: u64,
    pages: &IndexLayout,
    row: u32,
    max_pages: u32,
) -> IndexPageRange {
    let spot = pages.locate_order_row(row);
    let left =
        (pages.record_count - row + spot.row as u32).div_ceil(IndexSection::Order.rows_per_page());
    IndexPageRange { segment_base: base, first_page: spot.page, count: left.min(max_pages) }
}
