//! Sends runs of records from the log file to the socket, without reading them into the core, or
//! from the windows that `read_ahead` has cached.

use crate::context::ShardContext;
use crate::context::index_reads::{prefetch_pages, read_pages};
use crate::fetch::log_order::{cache_next_location, log_order_index_pages, seek_after_run};
use crate::fetch::pending::{PendingFetch, PendingFetches};
use crate::fetch::plan::may_send_file_to_socket;
use crate::fetch::read_ahead::slice_cached_run;
use crate::fetch::response::encode_fetch_response;
use crate::fetch::steps::{FetchDiskRead, FetchPlan, FileToSocketRun};
use crate::index::IndexSection;
use crate::interface::{Action, Outbox};
use crate::log::Segment;
use crate::queue::EntryLocation;
use crate::queue::locate::{
    LocateResult, MERGED_PAGES_MAX, PAGES_MAX, entry_pages, locate_one_cached, merge_adjacent,
};
use crate::state::ShardState;
use ringmq_schema::consume::FetchedQueue;
use ringmq_schema::error::Status;

/// Maximum number of index prefetches that begin when a run is sent, for the records after it. Each
/// reads up to 256 KiB: together half of the index cache in its default size.
const PREFETCH_READS_MAX: usize = 32;
/// The next records are looked up ahead for at most this many queues of a run: see
/// `read_index_ahead`.
const QUEUES_AHEAD_MAX: usize = 64;

impl PendingFetches {
    /// Decides how to send records on disk, of which this is the lowest: as a run, or by reading
    /// them.
    pub(super) fn plan_transfer(
        &mut self,
        cx: &mut ShardContext,
        pending: &mut PendingFetch,
        lowest: FetchDiskRead,
    ) -> FetchPlan {
        let FetchDiskRead { queue_index, entry, .. } = lowest;
        let slot = pending.queues[queue_index].slot;
        let offset = pending.queues[queue_index].offset;
        match cx.state.queues.at(slot).find(offset) {
            Some(EntryLocation::Disk(stretch, _)) if may_send_file_to_socket(cx, pending) => {
                let scan = self.begin_scan(cx, stretch.segment, entry.log_order_row);
                self.continue_scan(cx, pending, scan).unwrap_or(FetchPlan::ReadRecord(lowest))
            }
            _ => FetchPlan::ReadRecord(lowest),
        }
    }

    /// Responds to a fetch with a run, and reports the queues with errors.
    pub(super) fn send_run(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        mut pending: PendingFetch,
        run: &FileToSocketRun,
        out: &mut Outbox,
    ) {
        let is_error_free = self.queue_results.is_empty() && pending.failed_reads == 0;
        pending.next_offsets.clear();
        for &(at, count) in &run.records_by_queue_index {
            let cursor = &pending.queues[at];
            let queue = cx.state.queues.at(cursor.slot);
            let next = cursor.offset + u64::from(count);
            let status = Status::Ok.code();
            pending.next_offsets.push((at, next));
            self.queue_results.push(FetchedQueue::new(
                cursor.id.topic,
                cursor.id.queue,
                next,
                queue.visible_end,
                queue.min_offset,
                count,
                status,
                0,
            ));
        }
        let head = encode_fetch_response(
            cx,
            &pending,
            u64::from(run.bytes),
            None,
            &self.queue_results,
            out,
        );
        let connection = pending.connection;
        if let Some(slices) = slice_cached_run(cx, run, out) {
            cx.metrics.read_ahead_bytes += u64::from(run.bytes);
            out.actions.push(Action::Respond { connection, head, slices });
        } else {
            cx.metrics.transfers += 1;
            cx.metrics.transfer_bytes += u64::from(run.bytes);
            let FileToSocketRun { position, bytes, .. } = *run;
            out.actions.push(Action::Transfer { connection, head, position, bytes });
        }
        pending.advance_queue_offsets();
        read_index_ahead(cx, &mut pending, run, out);
        if is_error_free {
            self.save_for_resume(cx, fetch_id, &mut pending);
        }
        self.finish(cx, fetch_id, pending);
    }
}

/// Reads the index of the records after a run before they are requested. The consumer will fetch
/// them next, and one such read takes as long as sending a run (`goals catch-up`).
fn read_index_ahead(
    cx: &mut ShardContext,
    pending: &mut PendingFetch,
    run: &FileToSocketRun,
    out: &mut Outbox,
) {
    for pages in merge_adjacent(&std::mem::take(&mut pending.prefetch_pages))
        .into_iter()
        .take(PREFETCH_READS_MAX)
    {
        read_pages(cx, None, pages, out);
    }
    cache_next_location(cx, pending);
    let mut needed = seek_after_run(cx, pending);
    let queues_ahead = run.records_by_queue_index.len().clamp(1, QUEUES_AHEAD_MAX);
    // Each read wakes the executor, so there are few, of many pages. They leave space in the cache
    // for others.
    let max_pages = (cx.index_pages.capacity() / 8).min(MERGED_PAGES_MAX);
    let max_per_queue = (max_pages / queues_ahead as u32).max(PAGES_MAX);
    for &(at, _) in run.records_by_queue_index.iter().take(queues_ahead) {
        let ShardContext {
            log,
            index_pages,
            index_entry_buffer: scratch,
            indexes,
            state: ShardState { queues, .. },
            ..
        } = cx;
        let slot = pending.queues[at].slot;
        let next = pending.queues[at].offset;
        let queue = queues.at(slot);
        let changes = indexes.generation() as u32;
        // The stretch itself says where the first record of a segment lies.
        let (stretch, row) = match queue.find(next) {
            Some(EntryLocation::Disk(stretch, at)) if next < queue.visible_end && at > 0 => {
                (stretch, at)
            }
            _ => continue,
        };
        let located = locate_one_cached(queues, log, index_pages, scratch, slot, next, changes);
        if matches!(located, LocateResult::NeedsPages(_))
            && let Some(Segment { base, index: Some(index), .. }) =
                log.segment_by_number(stretch.segment)
        {
            needed.insert(entry_pages(base, &index, stretch, row, max_per_queue));
        }
    }
    if let Some(Segment { base, index: Some(pages), .. }) = cx.log.segment_of(run.position) {
        // As many rows as this run had.
        let rows: u32 = run.records_by_queue_index.iter().map(|(_, count)| count).sum();
        let next_row = pending.scan.as_ref().map_or(u32::MAX, |scan| scan.next_row);
        let end = next_row.saturating_add(rows).min(pages.record_count);
        let mut rows = (next_row..end).step_by(IndexSection::Order.rows_per_page() as usize);
        let is_cached =
            |row: &u32| cx.index_pages.contains(base, pages.locate_order_row(*row).page);
        let missing = rows.find(|row| !is_cached(row));
        needed.extend(missing.map(|row| log_order_index_pages(base, &pages, row, max_pages)));
    }
    for pages in needed {
        prefetch_pages(cx, pages, out);
    }
}
