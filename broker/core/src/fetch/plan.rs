//! Decides what a fetch needs next: records in memory, a read of the disk, or a run from the file.
//!
//! Invariants:
//! - a fetch always uses what was read for it and moves on, however small the index cache is;
//! - a failed read is reported for the queue that needed it; the others are served as usual
//!   (promise: isolation).

use crate::context::ShardContext;
use crate::fetch::FILTER_WORK_MAX;
use crate::fetch::cursors::{FetchQueueCursor, TransferQueueCandidate};
use crate::fetch::pending::{PendingFetch, PendingFetches};
use crate::fetch::queue_errors::collect_queue_errors;
use crate::fetch::steps::{FetchDiskRead, FetchPlan};
use crate::filter::{CachedRecordFilter, MessageFilter};
use crate::index::{IndexEntry, IndexPageCache};
use crate::log::Log;
use crate::queue::locate::{
    IndexPageRange, LocateResult, locate, locate_one_cached, record_position,
};
use crate::queue::{EntryLocation, IndexedOffsetRange, QueueTable};
use crate::reads::ConsumerDiskReads;
use crate::state::ShardState;
use std::collections::BTreeSet;

/// Index pages are read at most this many times for all queues of a fetch. After that it continues
/// with the queues whose pages are cached.
const INDEX_ROUNDS_MAX: u32 = 2;
/// A fetch completes after this many failed reads, since each may have kept the disk busy for long.
/// The next fetch begins with another queue.
const FAILURES_MAX: u32 = 8;

/// What the queues of a fetch need from disk.
#[derive(Default)]
struct RequiredReads {
    lowest_record: Option<FetchDiskRead>,
    index_pages: BTreeSet<IndexPageRange>,
    /// The lowest first record of a queue in a segment: the segment's number and the record's row.
    lowest_segment_and_row: Option<(u32, u32)>,
}

impl RequiredReads {
    fn is_empty(&self) -> bool {
        self.lowest_record.is_none()
            && self.index_pages.is_empty()
            && self.lowest_segment_and_row.is_none()
    }
}

/// Where the next record of one queue of a fetch is.
enum NextRecordLocation {
    Nothing,
    /// Its next record is on disk.
    Disk,
    /// It is the first queue that has records, and the response comes from memory.
    Memory,
    /// The filters have spent the work that one fetch may cost.
    FilterBudgetSpent,
}

/// Locates the next record of each queue of a fetch.
struct FetchPlanner<'a> {
    queues: &'a mut QueueTable,
    log: &'a Log,
    pages: &'a mut IndexPageCache,
    scratch: &'a mut Vec<IndexEntry>,
    cached_evaluator: CachedRecordFilter<'a>,
    /// The index generation, as [`Found`](crate::queue::Found) has it.
    index_generation: u32,
    /// Records from this position on are in memory.
    tail_start: u64,
    /// Bases of segments whose index could not be read.
    unreadable_indexes: &'a [u64],
    /// Reads of the log failed for this fetch. The lowest record may fail for ever, so the queues
    /// take turns instead.
    has_failed: bool,
    filter_work: &'a mut u32,
    required: RequiredReads,
}

impl PendingFetches {
    /// Determines what a fetch needs next, and lists the errors of its queues in
    /// `self.queue_results`.
    pub(crate) fn plan(&mut self, cx: &mut ShardContext, pending: &mut PendingFetch) -> FetchPlan {
        if let Some(scan) = pending.scan.take() {
            match self.continue_scan(cx, pending, scan) {
                Some(FetchPlan::SendFileToSocket(run)) if self.may_send_run(cx, pending, &run) => {
                    return FetchPlan::SendFileToSocket(run);
                }
                Some(FetchPlan::ReadIndexPages(pages)) => return FetchPlan::ReadIndexPages(pages),
                _ => (pending.scan, pending.prefetch_pages) = (None, BTreeSet::new()),
            }
        }
        let all = 0..pending.queues.len();
        self.queue_results.clear();
        collect_queue_errors(cx, pending, all.clone(), &mut self.queue_results);
        let rotation = self.first_queue_index(all.len());
        self.rotation = self.rotation.wrapping_add(1);
        let plan = if pending.failed_reads < FAILURES_MAX {
            self.plan_all_queues(cx, pending, rotation)
        } else {
            FetchPlan::FromMemory(rotation)
        };
        // `plan_all_queues` may have found indexes that cannot be read.
        let failed =
            pending.queues.iter().filter(|cursor| cursor.read_failed || cursor.has_error).count();
        if failed > self.queue_results.len() {
            self.queue_results.clear();
            collect_queue_errors(cx, pending, all, &mut self.queue_results);
        }
        if matches!(plan, FetchPlan::ReadIndexPages(_) | FetchPlan::ReadRecord(_))
            && !self.queue_results.is_empty()
        {
            // The response must report these errors, but a log-order scan checks only the queues of
            // its run.
            pending.scan = None;
        }
        plan
    }

    /// Plans a fetch by examining all its queues, beginning with the one at `rotation`.
    fn plan_all_queues(
        &mut self,
        cx: &mut ShardContext,
        pending: &mut PendingFetch,
        rotation: usize,
    ) -> FetchPlan {
        loop {
            let Some(RequiredReads {
                lowest_record: lowest,
                index_pages: pages,
                lowest_segment_and_row: first_row,
            }) = self.find_required_reads(cx, pending, rotation)
            else {
                return FetchPlan::FromMemory(rotation);
            };
            if let Some((segment, row)) = first_row
                && is_earliest_requested_row(cx, segment, row, &pages, lowest)
            {
                let scan = self.begin_scan(cx, segment, row);
                pending.is_exact = true;
                // These pages are of later segments: they are read when the run is sent.
                pending.prefetch_pages = pages;
                match self.continue_scan(cx, pending, scan) {
                    Some(plan) => return plan,
                    // The first rows do not lead to a run: find the exact place of each record.
                    None => pending.prefetch_pages.clear(),
                }
                continue;
            }
            return match lowest {
                Some(lowest) if pages.is_empty() || pending.index_rounds >= INDEX_ROUNDS_MAX => {
                    self.plan_transfer(cx, pending, lowest)
                }
                _ if !pages.is_empty() => FetchPlan::ReadIndexPages(pages),
                _ => FetchPlan::FromMemory(rotation),
            };
        }
    }

    /// Finds what the queues need from disk, and advances each to its first matching record.
    /// `None`: respond from memory, because the first queue in turn that has records has them
    /// there, or because the filters' work is spent and nothing was found.
    fn find_required_reads(
        &mut self,
        cx: &mut ShardContext,
        pending: &mut PendingFetch,
        rotation: usize,
    ) -> Option<RequiredReads> {
        let may_begin = !pending.is_exact
            && pending.filters.is_empty()
            && pending.failed_reads == 0
            && may_send_file_to_socket(cx, pending);
        let tail_start = if pending.bypasses_tail { None } else { cx.log.tail.start() };
        let ShardContext {
            log,
            index_pages: pages,
            index_entry_buffer: scratch,
            metrics,
            indexes,
            state: ShardState { queues, .. },
            reads: ConsumerDiskReads { windows, .. },
            ..
        } = cx;
        let PendingFetch {
            queues: all,
            filters,
            filter_work: work,
            unreadable_indexes: unreadable,
            failed_reads: failures,
            ..
        } = pending;
        let mut planner = FetchPlanner {
            cached_evaluator: CachedRecordFilter::new(&log.tail, windows),
            queues,
            log,
            pages,
            scratch,
            index_generation: indexes.generation() as u32,
            tail_start: tail_start.unwrap_or(u64::MAX),
            unreadable_indexes: unreadable,
            has_failed: *failures > 0,
            filter_work: work,
            required: RequiredReads::default(),
        };
        self.candidates.clear();
        let first = if planner.has_failed { self.retry_rotation % all.len() } else { rotation };
        for at in (first..all.len()).chain(0..first) {
            let cursor = &mut all[at];
            if !cursor.is_served() {
                continue;
            }
            if may_begin && let Some(stretch) = planner.stretch_starting_at_cursor(cursor) {
                self.candidates.push(TransferQueueCandidate::from_stretch(at, &stretch));
                let row = (stretch.segment, stretch.first_log_order_row);
                planner.required.lowest_segment_and_row = Some(
                    planner.required.lowest_segment_and_row.map_or(row, |first| first.min(row)),
                );
                continue;
            }
            let filter = cursor.filter_number.checked_sub(1).map(|n| &filters[usize::from(n)]);
            let before = cursor.offset;
            let has_lowest = planner.required.lowest_record.is_some();
            let outcome = planner.locate_next_record(at, cursor, filter);
            if filter.is_some_and(MessageFilter::needs_record) {
                let queue = planner.queues.at(cursor.slot);
                metrics.sql_filtered_out += queue.messages_between(before, cursor.offset);
            }
            if planner.has_failed
                && !has_lowest
                && matches!(outcome, NextRecordLocation::Disk | NextRecordLocation::Memory)
            {
                self.retry_rotation = at + 1;
            }
            match outcome {
                NextRecordLocation::Nothing => {}
                NextRecordLocation::Disk => {
                    let found = planner.queues.at(cursor.slot).last_found.as_ref();
                    let found = found.filter(|_| filter.is_none());
                    self.candidates.extend(
                        found.and_then(|found| TransferQueueCandidate::from_found(at, found)),
                    );
                }
                NextRecordLocation::Memory => return None,
                // What was found so far is sent without waiting for the rest.
                NextRecordLocation::FilterBudgetSpent if !has_lowest => return None,
                NextRecordLocation::FilterBudgetSpent => break,
            }
        }
        Some(planner.required)
    }
}

impl FetchPlanner<'_> {
    /// The stretch that begins with a queue's next record, if nothing of its segment is in memory.
    /// It says where the record lies, so no index must be read.
    fn stretch_starting_at_cursor(&self, cursor: &FetchQueueCursor) -> Option<IndexedOffsetRange> {
        let queue = self.queues.at(cursor.slot);
        if cursor.offset >= queue.visible_end
            || queue.cached_location(cursor.offset, self.index_generation).is_some()
        {
            return None;
        }
        let Some(EntryLocation::Disk(stretch, 0)) = queue.find(cursor.offset) else { return None };
        let segment = self.log.segment_by_number(stretch.segment)?;
        (segment.end() <= self.tail_start && segment.index.is_some()).then_some(stretch)
    }

    /// Finds the next record of a queue that may match its filter.
    fn locate_next_record(
        &mut self,
        at: usize,
        cursor: &mut FetchQueueCursor,
        filter: Option<&MessageFilter>,
    ) -> NextRecordLocation {
        let visible = self.queues.at(cursor.slot).visible_end;
        while cursor.offset < visible {
            let FetchPlanner { queues, log, pages, scratch, .. } = self;
            let located = match filter {
                None => locate_one_cached(
                    queues,
                    log,
                    pages,
                    scratch,
                    cursor.slot,
                    cursor.offset,
                    self.index_generation,
                ),
                Some(_) => {
                    locate(queues, log, pages, scratch, cursor.slot, cursor.offset, u32::MAX)
                }
            };
            let (base, entries) = match located {
                LocateResult::Found(base, entries) => (base, entries),
                LocateResult::NeedsPages(page)
                    if !self.unreadable_indexes.contains(&page.segment_base) =>
                {
                    self.required.index_pages.insert(page);
                    return NextRecordLocation::Nothing;
                }
                LocateResult::NeedsPages(_) | LocateResult::Unreadable => {
                    cursor.read_failed = true;
                    return NextRecordLocation::Nothing;
                }
                LocateResult::JumpedTo(next) => {
                    cursor.offset = next;
                    continue;
                }
                // `gather_records` reports the loss.
                LocateResult::LostUntil(_) if self.required.is_empty() => {
                    return NextRecordLocation::Memory;
                }
                LocateResult::LostUntil(_) | LocateResult::NotFound => {
                    return NextRecordLocation::Nothing;
                }
            };
            let mut left = entries.iter().take((visible - cursor.offset) as usize);
            let found = left.find(|entry| {
                let is_skipped = filter.is_some_and(|filter| {
                    is_filtered_out(
                        filter,
                        cursor,
                        entry,
                        base,
                        self.filter_work,
                        &mut self.cached_evaluator,
                    )
                });
                cursor.offset += u64::from(is_skipped);
                !is_skipped
            });
            let Some(&entry) = found else { continue };
            let is_known = filter.is_none() || cursor.matched_offset == Some(cursor.offset);
            if *self.filter_work >= FILTER_WORK_MAX && !is_known {
                return NextRecordLocation::FilterBudgetSpent;
            }
            let position = record_position(base, &entry);
            if self.required.is_empty() && position >= self.tail_start {
                return NextRecordLocation::Memory;
            }
            let lowest = &mut self.required.lowest_record;
            if lowest.is_none_or(|lowest| !self.has_failed && position < lowest.position) {
                let start = 0;
                let alone = false;
                *lowest = Some(FetchDiskRead {
                    start,
                    queue_index: at,
                    base,
                    entry,
                    position,
                    is_record_only: alone,
                });
            }
            return NextRecordLocation::Disk;
        }
        NextRecordLocation::Nothing
    }
}

/// Whether records may be sent from the file.
pub(super) fn may_send_file_to_socket(cx: &ShardContext, pending: &PendingFetch) -> bool {
    !pending.verifies_records && cx.can_transfer && cx.config.transfer_bytes_min > 0
}

/// Whether this row, the lowest first record of a queue in its segment, comes before everything
/// else that is requested.
fn is_earliest_requested_row(
    cx: &ShardContext,
    segment: u32,
    row: u32,
    pages: &BTreeSet<IndexPageRange>,
    lowest: Option<FetchDiskRead>,
) -> bool {
    let Some(first) = cx.log.segment_by_number(segment) else { return false };
    let known = lowest.and_then(|lowest| {
        let segment = cx.log.segment_of(lowest.position)?;
        Some((segment.number, lowest.entry.log_order_row))
    });
    pages.iter().all(|page| page.segment_base > first.base)
        && known.is_none_or(|known| (segment, row) < known)
}

/// Whether a filter skips the next record of a queue. `false` also if no work is left to find out,
/// or if the record is not in memory: it is then read like a matching one.
fn is_filtered_out(
    filter: &MessageFilter,
    cursor: &mut FetchQueueCursor,
    entry: &IndexEntry,
    base: u64,
    work: &mut u32,
    memory: &mut CachedRecordFilter<'_>,
) -> bool {
    if *work >= FILTER_WORK_MAX || cursor.matched_offset == Some(cursor.offset) {
        return false;
    }
    if !filter.may_match(entry) {
        *work += 1;
        return true;
    }
    if !filter.needs_record() {
        return false;
    }
    let position = record_position(base, entry);
    let Some(verdict) =
        memory.try_evaluate(filter, cursor.id, cursor.offset, base, position, entry.bytes)
    else {
        return false;
    };
    *work = work.saturating_add(verdict.work_cost);
    if verdict.is_match {
        cursor.matched_offset = Some(cursor.offset);
    }
    !verdict.is_match
}
