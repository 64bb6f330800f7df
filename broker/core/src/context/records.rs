//! Finds records on disk for fetches and pops: in windows that are kept, or by a read that others
//! may share.

use crate::context::Context;
use crate::log::Segment;
use crate::queue::Waiter;
use crate::reads::windows::{AHEAD_OF_ONE, Range, WINDOW_BYTES, WindowRead};
use crate::seam::{Action, BLOCK_BYTES, Memory, Outbox, Slice};
use std::rc::Rc;

/// Where a record on disk was found.
pub(crate) enum Found<B> {
    /// In this window, which begins at this position.
    Kept(u64, Rc<B>),
    /// In a range that is being read, which begins at `start`. `alone`: the range is not a window,
    /// and holds only this record.
    Coming { start: u64, alone: bool },
    /// Nowhere: its segment is gone, or the index names a place outside the durable log.
    Nowhere,
}

/// Finds a record, or begins to read it for a fetch or a pop. `alone`: only the record is read,
/// because a longer read failed.
pub(crate) fn find_record<M: Memory>(
    cx: &mut Context<M>,
    waiter: Waiter,
    (position, bytes): (u64, u32),
    alone: bool,
    out: &mut Outbox<M::Block>,
) -> Found<M::Block> {
    let end = position + u64::from(bytes);
    let Some(segment) = readable_segment(cx, position, end) else { return Found::Nowhere };
    let range = Range::of(segment.base, position, end, alone);
    let Range { start, alone, .. } = range;
    if alone {
        read_range(cx, range, segment, vec![waiter], out);
        return Found::Coming { start, alone };
    }
    let found = match cx.reads.windows.get(start, end) {
        Some(block) => Found::Kept(start, block),
        None => {
            if !cx.reads.windows.join(waiter, start, end) {
                read_range(cx, range, segment, vec![waiter], out);
            }
            Found::Coming { start, alone }
        }
    };
    read_ahead(cx, start, segment, out);
    found
}

/// A record, if a window that is kept has it. `used` is the window used last, with its position.
pub(crate) fn kept_record<M: Memory>(
    cx: &mut Context<M>,
    position: u64,
    bytes: u32,
    used: &mut Option<(u64, Rc<M::Block>)>,
) -> Option<Slice<M::Block>> {
    let segment = cx.log.segment_of(position)?;
    cx.reads.windows.record(used, segment.base, position, bytes)
}

/// Reads ahead for a reader that has reached this window.
pub(crate) fn came_to<M: Memory>(cx: &mut Context<M>, start: u64, out: &mut Outbox<M::Block>) {
    if let Some(segment) = cx.log.segment_of(start) {
        read_ahead(cx, start, segment, out);
    }
}

/// Reads the window of a record ahead. Returns `false` if the window would not be kept.
pub(crate) fn prepare_record<M: Memory>(
    cx: &mut Context<M>,
    position: u64,
    bytes: u32,
    out: &mut Outbox<M::Block>,
) -> bool {
    let Some(segment) = cx.log.segment_of(position) else { return false };
    let range = Range::of(segment.base, position, position + u64::from(bytes), false);
    if range.alone || !cx.reads.windows.keeps(range.bytes.min(segment.bytes)) {
        return false;
    }
    // A window that is kept but lacks the record was read before the record was written.
    if !cx.reads.windows.is_coming(range.start) && cx.reads.windows.may_read_ahead() {
        read_range(cx, range, segment, Vec::new(), out);
    }
    true
}

/// The segment of a record, if the record is durable and lies in one segment.
fn readable_segment<M: Memory>(cx: &Context<M>, position: u64, end: u64) -> Option<Segment> {
    let end_of = |segment: &Segment| segment.end().min(cx.log.flushed());
    cx.log.segment_of(position).filter(|segment| end <= end_of(segment))
}

/// Begins a read, unless nothing after `range.start` is durable, which can happen when reading
/// ahead.
fn read_range<M: Memory>(
    cx: &mut Context<M>,
    range: Range,
    segment: Segment,
    waiters: Vec<Waiter>,
    out: &mut Outbox<M::Block>,
) {
    let Range { start, bytes, alone } = range;
    let flushed = cx.log.flushed().next_multiple_of(BLOCK_BYTES as u64);
    let bytes = (start + bytes).min(segment.end()).min(flushed).saturating_sub(start) as u32;
    if bytes == 0 {
        return;
    }
    let read = cx.reads.next_id();
    cx.figures.read_bytes += u64::from(bytes);
    cx.reads.windows.begin(read.number, WindowRead { start, bytes, waiters, alone });
    out.actions.push(Action::Read { read: read.code(), position: start, bytes });
}

/// Reads the next windows, if the one before this was read too: the reader probably goes through
/// all of them.
fn read_ahead<M: Memory>(
    cx: &mut Context<M>,
    start: u64,
    segment: Segment,
    out: &mut Outbox<M::Block>,
) {
    let is_sequence =
        start >= segment.base + WINDOW_BYTES && cx.reads.windows.has(start - WINDOW_BYTES);
    if !is_sequence {
        return;
    }
    let end = segment.end().min(cx.log.flushed());
    for next in (1..=AHEAD_OF_ONE).map(|n| start + n * WINDOW_BYTES) {
        if next + WINDOW_BYTES <= end
            && !cx.reads.windows.has(next)
            && cx.reads.windows.may_read_ahead()
        {
            read_range(cx, Range::window(next), segment, Vec::new(), out);
        }
    }
}
