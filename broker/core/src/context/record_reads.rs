//! Finds records on disk for fetches and pops: in cached windows of the log, or by a read that
//! others may share.

use crate::context::ShardContext;
use crate::interface::{Action, BLOCK_BYTES, BlockSlice, LogBlock, Outbox};
use crate::log::Segment;
use crate::queue::ConsumerWaiter;
use crate::reads::DiskReadOwner;
use crate::reads::record_slices::ReadBlock;
use crate::reads::windows::{PendingWindowRead, READ_AHEAD_PER_READER, ReadRange, WINDOW_BYTES};
use std::rc::Rc;

/// Where a record on disk was found.
pub(crate) enum RecordAvailability {
    /// In this cached window, which begins at this position.
    Cached(u64, Rc<LogBlock>),
    /// In a range that is being read, which begins at `start`. `is_record_only`: the range is not a
    /// window, and holds only this record.
    Reading { start: u64, is_record_only: bool },
    /// The record's segment is gone, or the index names a position outside the durable log.
    Missing,
}

impl ShardContext {
    /// Notes that a read of the log at this position has failed, which is normal if its segment was
    /// deleted meanwhile. The scrubber overwrites a bad sector with another replica's bytes.
    pub(crate) fn note_failed_read(&mut self, owner: DiskReadOwner, position: u64) {
        if self.log.segment_of(position).is_none() {
            return;
        }
        self.reads.failures.note(owner, self.now.mono_us);
        if self.repairs.has_replicas {
            self.reads.request_scrub(position);
        }
    }
}

/// Finds a record, or begins to read it for a fetch or a pop. `is_single`: only the record is read,
/// because a longer read failed.
pub(crate) fn find_cached_or_start_read(
    cx: &mut ShardContext,
    waiter: ConsumerWaiter,
    position: u64,
    bytes: u32,
    is_single: bool,
    out: &mut Outbox,
) -> RecordAvailability {
    let end = position + u64::from(bytes);
    let Some(segment) = readable_segment(cx, position, end) else {
        return RecordAvailability::Missing;
    };
    let range = ReadRange::for_record(segment.base, position, end, is_single);
    let ReadRange { start, record_only: is_single, .. } = range;
    if is_single {
        read_range(cx, range, segment, vec![waiter], out);
        return RecordAvailability::Reading { start, is_record_only: is_single };
    }
    let found = match cached_window_or_wait(cx, waiter, segment, start, end, out) {
        Some(block) => RecordAvailability::Cached(start, block),
        None => RecordAvailability::Reading { start, is_record_only: false },
    };
    read_ahead(cx, start, segment, out);
    found
}

/// Returns a record if a cached window contains it. `last_window` is the window used last, with its
/// position.
pub(crate) fn cached_record(
    cx: &mut ShardContext,
    position: u64,
    bytes: u32,
    last_window: &mut Option<ReadBlock>,
) -> Option<BlockSlice> {
    let segment = cx.log.segment_of(position)?;
    cx.reads.windows.cached_record(last_window, segment.base, position, bytes)
}

/// Reads ahead for a reader that has reached this window.
pub(crate) fn read_ahead_from(cx: &mut ShardContext, start: u64, out: &mut Outbox) {
    if let Some(segment) = cx.log.segment_of(start) {
        read_ahead(cx, start, segment, out);
    }
}

/// Prefetches the window of a record. Returns `false` if the window would not be cached.
pub(crate) fn prefetch_record(
    cx: &mut ShardContext,
    position: u64,
    bytes: u32,
    out: &mut Outbox,
) -> bool {
    let Some(segment) = cx.log.segment_of(position) else { return false };
    let range = ReadRange::for_record(segment.base, position, position + u64::from(bytes), false);
    if range.record_only || !cx.reads.windows.can_cache(range.bytes.min(segment.bytes)) {
        return false;
    }
    // A cached window without the record was read before the record was written.
    if !cx.reads.windows.is_in_flight(range.start) && cx.reads.windows.may_read_ahead() {
        read_range(cx, range, segment, Vec::new(), out);
    }
    true
}

/// Returns the window at `start` if it is cached up to `end`, which is durable. Otherwise `waiter`
/// waits for its read.
pub(crate) fn cached_window_or_wait(
    cx: &mut ShardContext,
    waiter: ConsumerWaiter,
    segment: Segment,
    start: u64,
    end: u64,
    out: &mut Outbox,
) -> Option<Rc<LogBlock>> {
    let cached = cx.reads.windows.get(start, end);
    if cached.is_none() && !cx.reads.windows.try_join_read_in_flight(waiter, start, end) {
        read_range(cx, ReadRange::window(start), segment, vec![waiter], out);
    }
    cached
}

/// Reads a window that nothing waits for yet.
pub(crate) fn prefetch_window(
    cx: &mut ShardContext,
    segment: Segment,
    start: u64,
    out: &mut Outbox,
) {
    if !cx.reads.windows.contains(start) && cx.reads.windows.may_read_ahead() {
        read_range(cx, ReadRange::window(start), segment, Vec::new(), out);
    }
}

/// The segment of a record, if the record is durable and lies in one segment.
fn readable_segment(cx: &ShardContext, position: u64, end: u64) -> Option<Segment> {
    let end_of = |segment: &Segment| segment.end().min(cx.log.flushed());
    cx.log.segment_of(position).filter(|segment| end <= end_of(segment))
}

/// Begins a read, unless nothing after `range.start` is durable, which can happen when reading
/// ahead.
fn read_range(
    cx: &mut ShardContext,
    range: ReadRange,
    segment: Segment,
    waiters: Vec<ConsumerWaiter>,
    out: &mut Outbox,
) {
    let ReadRange { start, bytes, record_only: is_single } = range;
    let flushed = cx.log.flushed().next_multiple_of(BLOCK_BYTES as u64);
    let bytes = (start + bytes).min(segment.end()).min(flushed).saturating_sub(start) as u32;
    if bytes == 0 {
        return;
    }
    let read = cx.reads.next_id();
    cx.metrics.read_bytes += u64::from(bytes);
    cx.reads.windows.begin_read(
        read.number,
        PendingWindowRead { start, bytes, waiters, record_only: is_single },
    );
    out.actions.push(Action::Read { read: read.encode(), position: start, bytes });
}

/// Reads the next windows, if the one before this was read too: the reader probably goes through
/// all of them.
fn read_ahead(cx: &mut ShardContext, start: u64, segment: Segment, out: &mut Outbox) {
    let is_sequential =
        start >= segment.base + WINDOW_BYTES && cx.reads.windows.contains(start - WINDOW_BYTES);
    if !is_sequential {
        return;
    }
    let end = segment.end().min(cx.log.flushed());
    for next in (1..=READ_AHEAD_PER_READER).map(|n| start + n * WINDOW_BYTES) {
        if next + WINDOW_BYTES <= end {
            prefetch_window(cx, segment, next, out);
        }
    }
}
