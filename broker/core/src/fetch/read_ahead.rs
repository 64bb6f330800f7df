//! Reads ahead of consumers that go through a backlog at full speed, so that their runs are sent
//! from cached windows. A transfer passes through fresh pages of the page cache, which is slower.
//!
//! Invariants:
//! - the windows of all these consumers fit into the cache, so none is read twice. Other consumers
//!   get transfers;
//! - the log is read ahead only where a consumer gets at least half of it;
//! - nothing is read ahead while the disk has durable writes to do: only transfers yield to them;
//! - a run that has waited for windows is checked again before it is sent.

use crate::context::ShardContext;
use crate::context::record_reads::{cached_window_or_wait, prefetch_window};
use crate::fetch::cursors::BacklogReader;
use crate::fetch::log_order::has_hole;
use crate::fetch::pending::{PendingFetch, PendingFetches, must_respond_now};
use crate::fetch::steps::{AwaitedRun, FetchStep, FileToSocketRun};
use crate::interface::{BlockSlice, ConnectionId, Outbox};
use crate::log::Segment;
use crate::queue::ConsumerWaiter;
use crate::reads::windows::{READ_BYTES, ReadRange, WINDOW_BYTES};
use std::ops::Range;

/// The part of the cache that one consumer needs: the windows of its run, and those ahead.
const WINDOWS_PER_READER: u64 = 8;
/// With more than four windows ahead, a consumer gets no faster.
const WINDOWS_AHEAD_MAX: u64 = 4;
/// A consumer that takes longer between two runs gains nothing from windows, and would leave them
/// in the cache until they are evicted.
const RUN_INTERVAL_US_MAX: u64 = 50_000;
/// Steps of `direct_read_step_bytes` that are transferred before the first window is read. Each
/// further step adds a window, so that a consumer that only fills its buffer causes few reads in vain.
const TRANSFERRED_STEPS: u64 = 2;
/// The queues of a consumer drift apart. Windows further behind than this may have been evicted.
const BEHIND_BYTES_MAX: u64 = (WINDOWS_PER_READER - WINDOWS_AHEAD_MAX - 1) * WINDOW_BYTES;
/// Keeps the list short, which each run searches.
const READERS_MAX: usize = 32;

impl BacklogReader {
    /// Returns how many windows the runs so far justify.
    fn count(&mut self, run: &FileToSocketRun, step_bytes: u64) -> u64 {
        let advance = run.end().saturating_sub(self.front);
        self.front += advance;
        let gain = (2 * u64::from(run.bytes)).min(advance.saturating_add(step_bytes));
        let credit_max = (TRANSFERRED_STEPS + WINDOWS_AHEAD_MAX).saturating_mul(step_bytes);
        self.credit_bytes = (self.credit_bytes + gain).saturating_sub(advance).min(credit_max);
        (self.credit_bytes / step_bytes).saturating_sub(TRANSFERRED_STEPS)
    }
}

impl PendingFetches {
    /// Sends a run, at once or when its windows have been read.
    pub(super) fn serve_run(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        mut pending: PendingFetch,
        run: FileToSocketRun,
        out: &mut Outbox,
    ) {
        let ahead = self.count_run(cx, pending.connection, &run);
        // After a wait, only the queues of the run are checked, and rate limits are not.
        if ahead > 0
            && self.queue_results.is_empty()
            && pending.throttle.is_none()
            && let Some(segment) = cx.log.segment_of(run.position)
            && let needed = windows_of(segment, &run).count() as u64
            && needed < WINDOWS_PER_READER
            && self.read_slots.try_acquire(
                pending.connection,
                &mut pending.read_slot,
                cx.config.connection_reads,
            )
        {
            for (start, part) in windows_of(segment, &run) {
                let waiter = ConsumerWaiter::Fetch(fetch_id);
                let cached = cached_window_or_wait(cx, waiter, segment, start, part.end, out);
                pending.window_reads += u32::from(cached.is_none());
            }
            let (last, _) = windows_of(segment, &run).last().unwrap_or_default();
            prefetch_after(cx, segment, last, ahead.min(WINDOWS_PER_READER - needed), out);
        }
        if pending.window_reads == 0 {
            return self.send_run(cx, fetch_id, pending, &run, out);
        }
        let index_generation = cx.indexes.generation();
        pending.awaited_run = Some(AwaitedRun { run, index_generation, has_failed: false });
        self.pending.insert(fetch_id, pending);
    }

    /// Continues a fetch after the read of one window of its run.
    pub(super) fn on_window_read(
        &mut self,
        cx: &mut ShardContext,
        fetch_id: u64,
        mut pending: PendingFetch,
        mut awaited: AwaitedRun,
        has_failed: bool,
        out: &mut Outbox,
    ) {
        awaited.has_failed |= has_failed;
        pending.window_reads -= 1;
        if pending.window_reads > 0 {
            pending.awaited_run = Some(awaited);
            self.pending.insert(fetch_id, pending);
            return;
        }
        if pending.is_connection_closed {
            return self.finish(cx, fetch_id, pending);
        }
        let AwaitedRun { run, index_generation, has_failed } = awaited;
        if !has_failed
            && index_generation == cx.indexes.generation()
            && cx.can_transfer
            && cx.log.segment_of(run.position).is_some()
            && !has_hole(cx, run.position, run.end())
            && self.may_send_run(cx, &mut pending, &run)
        {
            // The consumer has not been slow if it has waited for the disk.
            let mut readers = self.backlog_readers.iter_mut();
            if let Some(reader) = readers.find(|it| it.connection == pending.connection) {
                reader.last_run_us = cx.now.mono_us;
            }
            return self.send_run(cx, fetch_id, pending, &run, out);
        }
        // Single records are read instead, which finds the queues that a bad block concerns, and
        // does not wait for a run again.
        (pending.scan, pending.verifies_records) = (None, true);
        let expired = must_respond_now(cx, &pending);
        self.serve(cx, fetch_id, pending, FetchStep::Plan, expired, out);
    }

    /// Counts a run of a connection. Returns how many windows to read after it; 0 for a transfer.
    fn count_run(
        &mut self,
        cx: &ShardContext,
        connection: ConnectionId,
        run: &FileToSocketRun,
    ) -> u64 {
        let step_bytes = cx.config.direct_read_step_bytes as u64;
        if step_bytes == 0 || cx.has_durable_writes_on_disk {
            return 0;
        }
        let now_us = cx.now.mono_us;
        let readers = &mut self.backlog_readers;
        readers.retain(|reader| now_us <= reader.last_run_us + RUN_INTERVAL_US_MAX);
        let is_new = readers.iter().all(|reader| reader.connection != connection);
        if is_new && readers.len() < READERS_MAX {
            readers.push(BacklogReader {
                connection,
                last_run_us: now_us,
                front: run.position,
                credit_bytes: 0,
                has_windows: false,
            });
        }
        let served = readers.iter().filter(|reader| reader.has_windows).count() as u64;
        let reader = readers.iter_mut().find(|reader| reader.connection == connection);
        let Some(reader) = reader.filter(|it| run.position + BEHIND_BYTES_MAX >= it.front) else {
            return 0;
        };
        reader.last_run_us = now_us;
        let ahead = reader.count(run, step_bytes);
        let reader_bytes = WINDOWS_PER_READER * READ_BYTES.min(cx.config.segment_bytes);
        reader.has_windows = ahead > 0
            && (reader.has_windows || cx.reads.windows.can_cache((served + 1) * reader_bytes));
        if reader.has_windows { ahead } else { 0 }
    }
}

/// Appends a run to `out.record_slices`, if cached windows have all of it. Returns its slices.
pub(super) fn slice_cached_run(
    cx: &mut ShardContext,
    run: &FileToSocketRun,
    out: &mut Outbox,
) -> Option<Range<usize>> {
    let segment =
        cx.log.segment_of(run.position).filter(|_| cx.config.direct_read_step_bytes > 0)?;
    let first = out.record_slices.len();
    for (start, part) in windows_of(segment, run) {
        let Some(block) = cx.reads.windows.get(start, part.end) else {
            out.record_slices.truncate(first);
            return None;
        };
        let range = (part.start - start) as u32..(part.end - start) as u32;
        out.record_slices.push(BlockSlice { block, range });
    }
    Some(first..out.record_slices.len())
}

/// The starts of the windows that hold a run, each with its part of the run.
fn windows_of(
    segment: Segment,
    run: &FileToSocketRun,
) -> impl Iterator<Item = (u64, Range<u64>)> + use<> {
    let end = run.end();
    let part_from = move |position: u64| {
        let start = ReadRange::window_of(segment.base, position).start;
        (position < end).then(|| (start, position..end.min(start + READ_BYTES)))
    };
    std::iter::successors(part_from(run.position), move |(_, part)| part_from(part.end))
}

/// Reads up to `count` windows after the one at `start`, as far as runs can come from them.
fn prefetch_after(
    cx: &mut ShardContext,
    mut segment: Segment,
    mut start: u64,
    count: u64,
    out: &mut Outbox,
) {
    for _ in 0..count {
        start += WINDOW_BYTES;
        if start >= segment.end() {
            let next = cx.log.segment_of(segment.end()).filter(|next| next.index.is_some());
            let Some(next) = next else { return };
            (segment, start) = (next, next.base);
        }
        if cx.log.tail.start().is_some_and(|tail_start| start >= tail_start) {
            return;
        }
        prefetch_window(cx, segment, start, out);
    }
}
