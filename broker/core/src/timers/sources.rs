//! Merges the pending timers of all segments, from memory or their indexes, in delivery order.
//!
//! Invariants:
//! - [`MergedSegmentTimers::pull`] returns timers in the order of their keys, except for those that are set
//!   meanwhile;
//! - while the next timer of a segment is not known, later timers of the other segments wait;
//! - of a segment with an index, one or two pages are in memory (promise: bounded).

use crate::index::IndexLayout;
use crate::state::timer_key::TimerKey;
use crate::timers::index_cursor::{NextSegmentTimer, TimerIndexCursor};
use std::collections::{BTreeMap, BTreeSet};

/// Number of stale in-memory rows dropped in one step.
const STALE_ROWS_PER_STEP: usize = 1000;

/// The pending timers of all segments, merged in delivery order.
#[derive(Debug, Default)]
pub(crate) struct MergedSegmentTimers {
    segments: BTreeMap<u64, SegmentTimers>,
    /// For each source that has timers left: its next key or, if that is not known, one before it.
    heads: BTreeSet<(TimerKey, u64)>,
    /// Segments whose index may have to be read.
    segments_needing_index_read: BTreeSet<u64>,
    /// Rows that an index has replaced.
    replaced_rows_to_free: Vec<BTreeMap<TimerKey, u32>>,
}

/// The pending timers of one segment.
#[derive(Debug, Default)]
struct SegmentTimers {
    /// The timers with their record lengths. `None`: they are read from the index.
    in_memory_timers: Option<BTreeMap<TimerKey, u32>>,
    cursor: Option<TimerIndexCursor>,
    head: Option<TimerKey>,
    /// End of the last log record that finished one of the segment's timers.
    last_finish_position: u64,
}

/// The next timer in delivery order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextTimer {
    /// The key of the next timer.
    Known(TimerKey),
    /// Not known before a page is read, but it comes after this key.
    UnknownButAfter(TimerKey),
}

impl NextTimer {
    /// A lower bound of the keys of all remaining timers.
    pub(crate) fn key(self) -> TimerKey {
        match self {
            NextTimer::Known(key) | NextTimer::UnknownButAfter(key) => key,
        }
    }
}

/// The key and location of a timer that was pulled from its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimerLocation {
    pub(crate) key: TimerKey,
    pub(crate) bytes: u32,
    /// Base of the record's segment.
    pub(crate) segment_base: u64,
}

impl SegmentTimers {
    fn peek(&self) -> NextSegmentTimer {
        if let Some(memory) = &self.in_memory_timers {
            return memory.first_key_value().map_or(NextSegmentTimer::End, |(key, bytes)| {
                NextSegmentTimer::Known(*key, *bytes)
            });
        }
        self.cursor.as_ref().map_or(NextSegmentTimer::End, TimerIndexCursor::peek)
    }

    fn remaining(&self) -> usize {
        match (&self.in_memory_timers, &self.cursor) {
            (Some(memory), _) => memory.len(),
            (None, Some(cursor)) => cursor.remaining() as usize,
            (None, None) => 0,
        }
    }
}

impl MergedSegmentTimers {
    /// Adds a timer of a segment without an index.
    pub(crate) fn insert(&mut self, base: u64, key: TimerKey, bytes: u32) {
        let source = self.segments.entry(base).or_default();
        source.in_memory_timers.get_or_insert_default().insert(key, bytes);
        if source.head.is_none_or(|head| key < head) {
            self.refresh_head(base);
        }
    }

    /// Switches a segment to its index, skipping timers up to `finished`. Rows in memory stay in
    /// use until the cursor is positioned.
    pub(crate) fn attach_index(&mut self, base: u64, pages: IndexLayout, finished: TimerKey) {
        let has_more = pages.timer_rows > 0 && pages.newest_due_ms >= finished.due_ms;
        let source = self.segments.entry(base).or_default();
        source.cursor = has_more.then(|| TimerIndexCursor::new(base, pages, finished));
        if !has_more {
            self.replaced_rows_to_free.extend(source.in_memory_timers.take());
        }
        self.segments_needing_index_read.insert(base);
        self.refresh_head(base);
    }

    /// Takes back timers that were pulled from a segment and are still pending. This needs no read
    /// and no index: until the timers are known again, later ones of other segments wait.
    pub(super) fn rewind(
        &mut self,
        base: u64,
        finished: TimerKey,
        pulled: impl Iterator<Item = (TimerKey, u32)>,
    ) {
        let Some(source) = self.segments.get_mut(&base) else { return };
        if let Some(memory) = &mut source.in_memory_timers {
            memory.extend(pulled.filter(|(key, _)| *key > finished));
        }
        source.cursor = source.cursor.as_ref().map(|cursor| cursor.fork(finished));
        self.segments_needing_index_read.insert(base);
        self.refresh_head(base);
    }

    /// Stops reading a segment's index until there is a new one.
    pub(super) fn invalidate_index(&mut self, base: u64) {
        if let Some(cursor) = self.segments.get_mut(&base).and_then(|source| source.cursor.as_mut())
        {
            cursor.invalidate();
            self.refresh_head(base);
        }
    }

    /// Drops a deleted segment.
    pub(crate) fn forget_segment(&mut self, base: u64) {
        if let Some(source) = self.segments.remove(&base) {
            self.heads.retain(|(_, head_base)| *head_base != base);
            self.replaced_rows_to_free.extend(source.in_memory_timers);
        }
        self.segments_needing_index_read.remove(&base);
    }

    /// The next timer of all segments.
    pub(crate) fn head(&self) -> Option<NextTimer> {
        let (key, base) = self.heads.first()?;
        Some(self.resolve_head(*key, *base))
    }

    /// The next timer of one segment.
    pub(super) fn head_in(&self, base: u64) -> Option<NextTimer> {
        let key = self.segments.get(&base)?.head?;
        Some(self.resolve_head(key, base))
    }

    fn resolve_head(&self, key: TimerKey, base: u64) -> NextTimer {
        match self.segments[&base].peek() {
            NextSegmentTimer::Known(key, _) => NextTimer::Known(key),
            NextSegmentTimer::UnknownButAfter(_) | NextSegmentTimer::End => {
                NextTimer::UnknownButAfter(key)
            }
        }
    }

    /// Removes and returns the next timer, if it is known. Timers pulled from memory may be
    /// returned again when the index takes over.
    pub(super) fn pull(&mut self) -> Option<TimerLocation> {
        let (_, base) = *self.heads.first()?;
        self.pull_from(base)
    }

    /// Removes and returns the next timer of one segment, if it is known.
    pub(super) fn pull_from(&mut self, base: u64) -> Option<TimerLocation> {
        let source = self.segments.get_mut(&base)?;
        let NextSegmentTimer::Known(key, bytes) = source.peek() else { return None };
        match (&mut source.in_memory_timers, &mut source.cursor) {
            (Some(memory), _) => drop(memory.pop_first()),
            (None, Some(cursor)) => {
                cursor.advance(key);
                self.segments_needing_index_read.insert(base);
            }
            (None, None) => return None,
        }
        self.refresh_head(base);
        Some(TimerLocation { key, bytes, segment_base: base })
    }

    /// The pages to be read now, with their segments.
    pub(crate) fn request_pages(&mut self) -> Vec<(u64, u32)> {
        let mut pages = Vec::new();
        for base in std::mem::take(&mut self.segments_needing_index_read) {
            let Some(source) = self.segments.get_mut(&base) else { continue };
            let Some(cursor) = source.cursor.as_mut() else { continue };
            pages.extend(cursor.request_page().map(|page| (base, page)));
            // From here on the index is used instead of memory.
            if matches!(cursor.peek(), NextSegmentTimer::Known(..) | NextSegmentTimer::End) {
                self.replaced_rows_to_free.extend(source.in_memory_timers.take());
            }
            self.refresh_head(base);
        }
        pages
    }

    /// Handles the result of a page read. Returns `false` if the page is unreadable or corrupt.
    pub(super) fn accept_page(&mut self, base: u64, page: u32, bytes: Option<&[u8]>) -> bool {
        let source = self.segments.get_mut(&base);
        let Some(cursor) = source.and_then(|source| source.cursor.as_mut()) else { return true };
        let is_valid = cursor.accept_page(page, bytes);
        self.segments_needing_index_read.insert(base);
        self.refresh_head(base);
        is_valid
    }

    /// Discards a page of an index that may have been replaced, so that it is requested again.
    /// Always returns `true`.
    pub(crate) fn discard_stale_page(&mut self, base: u64, page: u32) -> bool {
        let source = self.segments.get_mut(&base);
        if let Some(cursor) = source.and_then(|source| source.cursor.as_mut()) {
            cursor.discard_stale_page(page);
            self.segments_needing_index_read.insert(base);
        }
        true
    }

    /// Records that the log up to `end` finishes a timer of this segment.
    pub(crate) fn record_finished(&mut self, base: u64, end: u64) {
        let source = self.segments.entry(base).or_default();
        source.last_finish_position = source.last_finish_position.max(end);
    }

    /// Whether a segment has no timers left here, and that is durable once everything below
    /// `flushed` is.
    pub(super) fn is_segment_durably_empty(&self, base: u64, flushed: u64) -> bool {
        let source = self.segments.get(&base);
        source.is_none_or(|source| source.head.is_none() && source.last_finish_position <= flushed)
    }

    /// How many timers a segment has left. The number is too high until its index cursor is
    /// positioned.
    pub(super) fn remaining_in(&self, base: u64) -> usize {
        self.segments.get(&base).map_or(0, SegmentTimers::remaining)
    }

    /// How many timers all segments have left.
    pub(crate) fn remaining(&self) -> usize {
        self.segments.values().map(SegmentTimers::remaining).sum()
    }

    /// Whether there are rows to drop.
    pub(super) fn has_replaced_rows(&self) -> bool {
        !self.replaced_rows_to_free.is_empty()
    }

    /// Whether a page may have to be read.
    pub(super) fn needs_read(&self) -> bool {
        !self.segments_needing_index_read.is_empty()
    }

    /// Drops some of the rows that an index has replaced.
    pub(super) fn free_some_replaced_rows(&mut self) {
        let Some(rows) = self.replaced_rows_to_free.last_mut() else { return };
        for _ in 0..STALE_ROWS_PER_STEP {
            if rows.pop_first().is_none() {
                self.replaced_rows_to_free.pop();
                return;
            }
        }
    }

    /// An independent view of the timers after a key, of which at most `max` are needed. `finished`
    /// returns the key up to which a segment's timers are finished. `extra` are timers that were
    /// already pulled, or are pending below the delivery mark.
    pub(super) fn fork_after(
        &self,
        after: TimerKey,
        max: usize,
        finished: impl Fn(u64) -> TimerKey,
        extra: impl Iterator<Item = (TimerKey, u32)>,
    ) -> MergedSegmentTimers {
        use std::ops::Bound::{Excluded, Unbounded};
        let mut view = MergedSegmentTimers::default();
        for (base, source) in &self.segments {
            let copy = view.segments.entry(*base).or_default();
            if let Some(memory) = &source.in_memory_timers {
                let rows = memory.range((Excluded(after), Unbounded)).take(max);
                copy.in_memory_timers = Some(rows.map(|(key, bytes)| (*key, *bytes)).collect());
            } else if let Some(cursor) = &source.cursor {
                copy.cursor = Some(cursor.fork(after.max(finished(*base))));
                view.segments_needing_index_read.insert(*base);
            }
            view.refresh_head(*base);
        }
        // No segment begins at this position.
        let base = u64::MAX;
        let copy = view.segments.entry(base).or_default();
        copy.in_memory_timers = Some(extra.filter(|(key, _)| *key > after).collect());
        view.refresh_head(base);
        view
    }

    /// Whether an index that has to be read is being rebuilt.
    pub(crate) fn awaits_index_rebuild(&self) -> bool {
        let first = self.heads.first().and_then(|(_, base)| self.segments.get(base));
        first.is_some_and(|source| {
            source.in_memory_timers.is_none()
                && source.cursor.as_ref().is_some_and(TimerIndexCursor::is_invalidated)
        })
    }

    /// Updates the head of a source.
    fn refresh_head(&mut self, base: u64) {
        let Some(source) = self.segments.get_mut(&base) else { return };
        let head = match source.peek() {
            NextSegmentTimer::Known(key, _) | NextSegmentTimer::UnknownButAfter(key) => Some(key),
            NextSegmentTimer::End => None,
        };
        if head == source.head {
            return;
        }
        if let Some(before) = std::mem::replace(&mut source.head, head) {
            self.heads.remove(&(before, base));
        }
        self.heads.extend(head.map(|key| (key, base)));
    }
}
