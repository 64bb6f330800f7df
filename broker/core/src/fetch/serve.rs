//! Serves a fetch: plan, read what the plan needs, respond.

use crate::calls::wait_queue::{FairnessKey, FilteringRequestId};
use crate::context::ShardContext;
use crate::context::index_reads::{join_page_read, read_pages};
use crate::context::record_reads::{RecordAvailability, find_cached_or_start_read};
use crate::fetch::pending::{
    PendingFetch, PendingFetches, is_within_waiter_limit, must_respond_now,
};
use crate::fetch::queue_errors::collect_queue_errors;
use crate::fetch::read_slots::DiskReadSlotState;
use crate::fetch::response::{GatherOutcome, RecordSource, gather_records, send_fetch_response};
use crate::fetch::splits::{bind_split, check_canary_filters};
use crate::fetch::steps::{FetchDiskRead, FetchPlan, FetchStep};
use crate::interface::{DiskError, LogBlock, Outbox};
use crate::queue::ConsumerWaiter;
use crate::queue::locate::{IndexPageRange, merge_adjacent};
use crate::reads::DiskReadOwner;
use crate::reads::record_slices::ReadBlock;
use crate::request::ReplyTo;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeSet;
use std::rc::Rc;

/// A disk read of a fetch, with its result.
struct CompletedRead {
    reading: FetchDiskRead,
    block: Rc<LogBlock>,
}

/// The outcome of an attempt to respond to a fetch.
enum ServeOutcome {
    Responded,
    /// Nothing is ready.
    NothingReady,
    /// Another plan is needed.
    Replan,
    /// A filter needs a turn to call functions.
    NeedsFunctionTurn,
}

impl PendingFetches {
    /// Continues a fetch until it completes, or waits for a read or for messages. If it has
    /// `expired`, it responds with what is ready.
    pub(crate) fn serve(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        mut pending: PendingFetch,
        mut step: FetchStep,
        mut expired: bool,
        out: &mut Outbox,
    ) {
        if pending.splits_version != cx.state.registry.splits().version() {
            bind_split(cx, &mut pending);
        }
        if let Err(error) = check_canary_filters(cx, &pending) {
            let (connection, correlation) = (pending.connection, pending.correlation);
            let reply_to =
                ReplyTo { connection, correlation, opcode: Opcode::Fetch.code(), one_way: false };
            cx.reject(reply_to, &error, out);
            return self.finish(cx, fetch_id, pending);
        }
        loop {
            let outcome = match step {
                FetchStep::Plan => match self.plan_step(cx, &mut pending) {
                    FetchPlan::ReadRecord(_) | FetchPlan::ReadIndexPages(_)
                        if !self.read_slots.acquire_or_queue(
                            fetch_id,
                            pending.connection,
                            &mut pending.read_slot,
                            cx.config.connection_reads,
                        ) =>
                    {
                        self.pending.insert(fetch_id, pending);
                        return;
                    }
                    FetchPlan::FromMemory(first) => {
                        self.respond_from_memory(cx, fetch_id, &mut pending, first, expired, out)
                    }
                    FetchPlan::ReadRecord(reading) => {
                        step = FetchStep::Read(reading);
                        continue;
                    }
                    FetchPlan::ReadIndexPages(pages) => {
                        return self.read_pages(cx, fetch_id, pending, &pages, out);
                    }
                    FetchPlan::SendFileToSocket(run) => {
                        return self.serve_run(cx, fetch_id, pending, run, out);
                    }
                },
                FetchStep::Read(reading) => {
                    match find_cached_or_start_read(
                        cx,
                        ConsumerWaiter::Fetch(fetch_id),
                        reading.position,
                        reading.entry.bytes,
                        reading.is_record_only,
                        out,
                    ) {
                        RecordAvailability::Cached(start, block) => {
                            step = FetchStep::Respond(FetchDiskRead { start, ..reading }, block);
                            continue;
                        }
                        RecordAvailability::Reading { start, is_record_only: alone } => {
                            pending.reading =
                                Some(FetchDiskRead { start, is_record_only: alone, ..reading });
                            self.pending.insert(fetch_id, pending);
                            return;
                        }
                        RecordAvailability::Missing => {
                            pending.queues[reading.queue_index].read_failed = true;
                            pending.failed_reads += 1;
                            expired = true;
                            ServeOutcome::Replan
                        }
                    }
                }
                FetchStep::Respond(reading, block) => {
                    let source = RecordSource::Disk(&reading, &block);
                    match self.respond_from_disk(
                        cx,
                        &mut pending,
                        reading.queue_index,
                        &source,
                        out,
                    ) {
                        ServeOutcome::NeedsFunctionTurn => {
                            return self.queue_for_functions(
                                cx,
                                fetch_id,
                                pending,
                                Some(CompletedRead { reading, block }),
                            );
                        }
                        outcome => outcome,
                    }
                }
            };
            match outcome {
                ServeOutcome::Responded => return self.finish(cx, fetch_id, pending),
                ServeOutcome::NothingReady => return self.park(cx, fetch_id, pending),
                ServeOutcome::Replan => step = FetchStep::Plan,
                ServeOutcome::NeedsFunctionTurn => {
                    return self.queue_for_functions(cx, fetch_id, pending, None);
                }
            }
        }
    }

    /// Lets a fetch wait for a turn to call functions.
    #[cold]
    fn queue_for_functions(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        mut pending: PendingFetch,
        read: Option<CompletedRead>,
    ) {
        self.read_slots.release(pending.connection, &mut pending.read_slot);
        (pending.read_slot, pending.filter_work) = (DiskReadSlotState::AwaitsFunctions, 0);
        pending.times_queued += 1;
        pending.read_awaiting_functions = read.as_ref().map(|read| read.reading);
        let key = match pending.group {
            0 => FairnessKey::Connection(pending.connection),
            group => FairnessKey::Group(group),
        };
        let block =
            read.map(|read| ReadBlock { start_position: read.reading.start, block: read.block });
        cx.function_queue.enqueue(key, FilteringRequestId::Fetch(fetch_id), block, cx.now.mono_us);
        self.pending.insert(fetch_id, pending);
    }

    /// Continues a fetch that got its turn to call functions, or whose wait for it timed out.
    pub(crate) fn resume_function_wait(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        block: Option<ReadBlock>,
        out: &mut Outbox,
    ) {
        let Some(mut pending) = self.pending.remove(&fetch_id) else { return };
        pending.read_slot = DiskReadSlotState::None;
        let read = pending.read_awaiting_functions.take().zip(block);
        let step = read
            .map_or(FetchStep::Plan, |(reading, cached)| FetchStep::Respond(reading, cached.block));
        let expired = must_respond_now(cx, &pending);
        self.serve(cx, fetch_id, pending, step, expired, out);
    }

    fn plan_step(&mut self, cx: &mut ShardContext, pending: &mut PendingFetch) -> FetchPlan {
        let plan = self.plan(cx, pending);
        pending.was_on_disk |= !matches!(plan, FetchPlan::FromMemory(_));
        plan
    }

    fn respond_from_memory(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        pending: &mut PendingFetch,
        first: usize,
        expired: bool,
        out: &mut Outbox,
    ) -> ServeOutcome {
        let slices = out.record_slices.len();
        let errors = self.queue_results.len();
        let queues = &mut self.queue_results;
        let gathered =
            gather_records(cx, pending, first, &RecordSource::TailCache, slices, queues, out);
        if gathered.needs_function_turn && cx.may_queue_for_functions(pending.times_queued) {
            out.record_slices.truncate(slices);
            return ServeOutcome::NeedsFunctionTurn;
        }
        let GatherOutcome {
            bytes, stopped_early, has_loss, has_records_elsewhere: is_partial, ..
        } = gathered;
        let must_respond = errors > 0 || stopped_early || has_loss;
        if is_partial && bytes == 0 && !must_respond && !pending.bypasses_tail {
            // A record is ready, but memory does not have it: read it from disk. A fetch waits only
            // when nothing is ready.
            pending.bypasses_tail = true;
            return ServeOutcome::Replan;
        }
        let is_due =
            bytes >= pending.min_bytes || must_respond || expired || is_partial && bytes > 0;
        if !is_due && is_within_waiter_limit(cx, pending) {
            out.record_slices.truncate(slices);
            pending.is_below_min_bytes = bytes > 0;
            if bytes == 0 && !self.queue_results.is_empty() {
                self.hasten_after_skip(fetch_id, pending, cx.now.mono_us);
            }
            return ServeOutcome::NothingReady;
        }
        cx.metrics.sql_filtered_out += gathered.filtered_out;
        send_fetch_response(cx, pending, bytes, slices, &self.queue_results, out);
        // If the fetch is not due, too many others wait on one of its queues. It is not saved for
        // resuming: the next one must name its queues again, and is rejected as `Busy`.
        if is_due && errors == 0 && !has_loss {
            pending.advance_queue_offsets();
            self.save_for_resume(cx, fetch_id, pending);
        }
        ServeOutcome::Responded
    }

    fn respond_from_disk(
        &mut self,
        cx: &mut ShardContext,
        pending: &mut PendingFetch,
        first: usize,
        source: &RecordSource<'_>,
        out: &mut Outbox,
    ) -> ServeOutcome {
        // A queue may have changed its owner during the read: nothing is taken from it then.
        self.queue_results.clear();
        collect_queue_errors(cx, pending, 0..pending.queues.len(), &mut self.queue_results);
        let slices = out.record_slices.len();
        let gathered =
            gather_records(cx, pending, first, source, slices, &mut self.queue_results, out);
        if gathered.needs_function_turn && cx.may_queue_for_functions(pending.times_queued) {
            out.record_slices.truncate(slices);
            return ServeOutcome::NeedsFunctionTurn;
        }
        let has_stopped = gathered.is_filter_budget_spent && !self.queue_results.is_empty();
        if gathered.bytes == 0 && !gathered.has_loss && !has_stopped {
            // None of these records is delivered: a filter skipped them, or they expired during the
            // read.
            out.record_slices.truncate(slices);
            return ServeOutcome::Replan;
        }
        cx.metrics.sql_filtered_out += gathered.filtered_out;
        send_fetch_response(cx, pending, gathered.bytes, slices, &self.queue_results, out);
        ServeOutcome::Responded
    }

    /// Reads all index pages that a fetch needs at the same time.
    fn read_pages(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        mut pending: PendingFetch,
        pages: &BTreeSet<IndexPageRange>,
        out: &mut Outbox,
    ) {
        let waiter = ConsumerWaiter::Fetch(fetch_id);
        // Reads of some of these pages may be in flight: read ahead, or for another waiter.
        let (in_flight, missing): (Vec<&IndexPageRange>, _) =
            pages.iter().partition(|page| join_page_read(cx, waiter, page));
        let runs = merge_adjacent(missing);
        pending.index_reads = (runs.len() + in_flight.len()) as u32;
        pending.index_rounds += 1;
        self.pending.insert(fetch_id, pending);
        for pages in runs {
            read_pages(cx, Some(waiter), pages, out);
        }
    }

    /// Continues a fetch after a read of index pages. `failed_base`: the segment whose index could
    /// not be read.
    pub(crate) fn on_pages_read(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        failed_base: Option<u64>,
        out: &mut Outbox,
    ) {
        let Some(mut pending) = self.pending.remove(&fetch_id) else { return };
        pending.index_reads -= 1;
        pending.unreadable_indexes.extend(failed_base);
        if pending.index_reads > 0 {
            self.pending.insert(fetch_id, pending);
        } else if pending.is_connection_closed {
            self.finish(cx, fetch_id, pending);
        } else {
            let expired = must_respond_now(cx, &pending);
            self.serve(cx, fetch_id, pending, FetchStep::Plan, expired, out);
        }
    }

    /// Continues a fetch after the read of its records has completed or failed.
    pub(crate) fn on_records_read(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        result: Result<&Rc<LogBlock>, &DiskError>,
        out: &mut Outbox,
    ) {
        let Some(mut pending) = self.pending.remove(&fetch_id) else { return };
        if let Some(awaited) = pending.awaited_run.take() {
            return self.on_window_read(cx, fetch_id, pending, awaited, result.is_err(), out);
        }
        let Some(reading) = pending.reading.take() else {
            self.pending.insert(fetch_id, pending);
            return;
        };
        if pending.is_connection_closed {
            return self.finish(cx, fetch_id, pending);
        }
        let expired = must_respond_now(cx, &pending);
        let (step, expired) = match result {
            Ok(block) => (FetchStep::Respond(reading, Rc::clone(block)), expired),
            // Another part of the range may be the corrupt one: read only the record.
            Err(_) if !reading.is_record_only => {
                (FetchStep::Read(FetchDiskRead { is_record_only: true, ..reading }), expired)
            }
            Err(_) => {
                cx.metrics.failed_reads += 1;
                cx.note_failed_read(DiskReadOwner::Consumers, reading.start);
                pending.queues[reading.queue_index].read_failed = true;
                pending.failed_reads += 1;
                (FetchStep::Plan, true)
            }
        };
        self.serve(cx, fetch_id, pending, step, expired, out);
    }
}
