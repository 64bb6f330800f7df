//! The segments of the log, and the rows of their indexes. A segment is sealed when it is full, and
//! retired from the front.
//!
//! Invariants:
//! - segments have no gaps between them, and their numbers rise by one;
//! - a record is indexed only in the rows of its own segment, and the rows of a sealed segment do
//!   not change;
//! - recovery no longer needs a segment once durable units reference two snapshots that start after
//!   it.

use crate::index::{IndexLayout, SegmentIndexRows};
use crate::interface::{BLOCK_BYTES, Now, Outbox};
use crate::log::unit::OpenUnit;
use crate::log::{Log, SealedSegmentIndexRows, Segment};
use crate::position::LogPosition;

impl Log {
    /// Records that the snapshot at `begin` is complete and durable. Later units reference it.
    pub(crate) fn set_durable_snapshot(&mut self, begin: u64) {
        self.snapshot = self.snapshot.max(begin);
    }

    /// The segment that holds `position`.
    pub(crate) fn segment_of(&self, position: u64) -> Option<Segment> {
        let index = self.segments.partition_point(|s| s.base <= position).checked_sub(1)?;
        self.segments.get(index).copied().filter(|s| position < s.end())
    }

    /// Where the log continues after the closed units whose segments exist. A segment that is only
    /// planned may still be shortened, and a restart would not find it.
    pub(crate) fn closed_units_end(&self) -> LogPosition {
        let planned = self.segments.iter().rev().take_while(|segment| !segment.is_created).last();
        self.progress
            .next()
            .min(planned.map_or(LogPosition::MAX, |segment| LogPosition(segment.base)))
    }

    /// First position that the log still has.
    pub(crate) fn start_position(&self) -> u64 {
        self.segments.front().map_or(self.progress.next().0, |segment| segment.base)
    }

    /// Total length of the segments that exist, with their holes.
    pub(crate) fn bytes(&self) -> u64 {
        let last = self.segments.iter().rev().find(|segment| segment.is_created);
        last.zip(self.segments.front()).map_or(0, |(last, first)| last.end() - first.base)
    }

    /// Number of the active segment; `u32::MAX`: there is none.
    pub(crate) fn active_segment(&self) -> u32 {
        self.active
    }

    /// The segment with this number.
    pub(crate) fn segment_by_number(&self, number: u32) -> Option<Segment> {
        let first = self.segments.front()?.number;
        self.segments.get(number.checked_sub(first)? as usize).copied()
    }

    /// Segments with records that begin before a position, the newest first.
    pub(crate) fn segments_below(&self, position: u64) -> impl Iterator<Item = Segment> {
        let active = self.rows.base;
        let is_later = move |segment: &Segment| segment.base >= position || segment.base > active;
        self.segments.iter().rev().copied().skip_while(is_later)
    }

    /// Index rows of the active segment, or of a sealed one whose rows were not taken yet.
    pub(crate) fn index_rows_in_memory(&self, base: u64) -> Option<&SegmentIndexRows> {
        if self.rows.base == base {
            return Some(&self.rows);
        }
        self.sealed.iter().map(|sealed| &sealed.rows).find(|rows| rows.base == base)
    }

    /// Records that the index of a segment was written.
    pub(crate) fn set_index(&mut self, number: u32, pages: IndexLayout) {
        if let Some(segment) = self.segments.iter_mut().find(|segment| segment.number == number) {
            segment.index = Some(pages);
        }
    }

    /// Stops using the index of a segment.
    pub(crate) fn invalidate_index(&mut self, number: u32) {
        if let Some(segment) = self.segments.iter_mut().find(|segment| segment.number == number) {
            segment.index = None;
        }
    }

    /// Activates the segment of the open unit.
    pub(super) fn activate_open_segment(&mut self) {
        self.activate_segment_at(self.open.as_ref().expect("make_room opened a unit").position);
    }

    /// Activates the segment that holds `position`, and seals the index rows of the previous one.
    #[inline]
    pub(super) fn activate_segment_at(&mut self, position: u64) {
        if position >= self.rows.base && position < self.rows.base + self.rows.bytes {
            return;
        }
        let segment = self.segment_of(position).expect("records lie in a segment");
        let rows = self.empty_rows(segment);
        let before = std::mem::replace(&mut self.rows, rows);
        self.active = segment.number;
        if before.bytes > 0
            && let Some(segment) = self.segment_of(before.base)
        {
            let snapshot = self.snapshot;
            let rows =
                SegmentIndexRows { end: segment.end(), epoch: self.epoch, snapshot, ..before };
            self.sealed.push_back(SealedSegmentIndexRows { segment, rows });
            self.seal_skipped_segments(segment.number + 1);
        }
    }

    fn empty_rows(&self, segment: Segment) -> SegmentIndexRows {
        SegmentIndexRows {
            base: segment.base,
            bytes: segment.bytes,
            shard: self.shard,
            log_id: self.log_id,
            ..SegmentIndexRows::default()
        }
    }

    /// Segments without any records are sealed as well.
    fn seal_skipped_segments(&mut self, from: u32) {
        for number in from..self.active {
            let Some(segment) = self.segment_by_number(number) else { continue };
            let end = segment.end();
            let epoch = self.epoch;
            let rows = SegmentIndexRows { end, epoch, ..self.empty_rows(segment) };
            self.sealed.push_back(SealedSegmentIndexRows { segment, rows });
        }
    }

    /// How many sealed segments have rows that were not taken yet.
    pub(crate) fn unindexed_segment_count(&self) -> usize {
        self.sealed.len()
    }

    /// Whether rows of a sealed segment can be taken.
    pub(crate) fn has_sealed_rows(&self) -> bool {
        self.sealed.front().is_some_and(|sealed| sealed.segment.end() <= self.progress.flushed().0)
    }

    /// Whether the device has written all of a sealed segment that is not durable yet. Its rows
    /// stay in memory until it is.
    pub(super) fn sealed_segment_awaits_sync(&self) -> bool {
        let end = self.sealed.front().map(|sealed| sealed.segment.end());
        end.is_some_and(|end| end > self.progress.flushed().0 && end <= self.progress.written().0)
    }

    /// Takes the rows of the active segment when the shard stops. They end where the log ends.
    pub(crate) fn take_active_rows(&mut self) -> Option<SealedSegmentIndexRows> {
        debug_assert!(self.is_fully_flushed());
        let segment = self.segment_of(self.rows.base).filter(|_| self.rows.bytes > 0)?;
        let rows = SegmentIndexRows {
            end: self.progress.flushed().0.min(segment.end()),
            epoch: self.epoch,
            snapshot: self.snapshot,
            ..std::mem::take(&mut self.rows)
        };
        Some(SealedSegmentIndexRows { segment, rows })
    }

    /// Sealed segments that are durable to their ends, in order.
    pub(crate) fn sealed_segments(&self) -> impl Iterator<Item = Segment> + '_ {
        let end = self.progress.flushed().0.min(self.rows.base);
        self.segments.iter().copied().take_while(move |segment| segment.end() <= end)
    }

    /// The first segment, if it is sealed and durable to its end.
    pub(crate) fn first_sealed(&self) -> Option<Segment> {
        self.sealed_segments().next()
    }

    /// Whether a durable unit references the newest snapshot.
    pub(crate) fn references_newest_snapshot(&self) -> bool {
        self.referenced_snapshot >= self.snapshot
    }

    /// Recovery does not need segments that end at or below this.
    pub(crate) fn retirable_end(&self) -> u64 {
        self.previous_referenced
    }

    /// Removes the first segment.
    pub(crate) fn retire_first_segment(&mut self) {
        if let Some(first) = self.segments.pop_front() {
            self.mark_ring_stale_before(first.end());
        }
    }

    /// Continues in the next segment, even if this one has space. The first unit there references
    /// the newest snapshot. If the next segment is not ready, that unit goes into this one: the disk
    /// may be full, and then nothing could be written any more, not even to free space.
    pub(crate) fn roll_segment(&mut self, now: Now, out: &mut Outbox) {
        if self.failed.is_some() {
            return;
        }
        self.close_unit(now);
        self.submit(now, out);
        self.ensure_segment_space(BLOCK_BYTES, now, out);
        let Some(segment) = self.segment_of(self.progress.next().0) else { return };
        if segment.base < self.progress.next().0 && self.has_next_segment() {
            self.seal_segment(now, out);
            self.progress.advance_next(LogPosition(segment.end()));
        }
        self.write_flush_mark(now, out);
    }

    /// Takes the rows of the next sealed segment that is durable to its end.
    pub(crate) fn take_sealed_rows(&mut self) -> Option<SealedSegmentIndexRows> {
        let flushed = self.progress.flushed().0;
        self.sealed.pop_front_if(|sealed| sealed.segment.end() <= flushed)
    }

    /// Moves `next` to a segment with space for `need` bytes. Returns how much space it has.
    pub(super) fn ensure_segment_space(
        &mut self,
        need: usize,
        now: Now,
        out: &mut Outbox,
    ) -> usize {
        assert!(need as u64 <= self.limits.segment_bytes, "runs are limited to a segment");
        loop {
            let last = self.segments.back().copied();
            let segment = match self.segment_of(self.progress.next().0) {
                Some(segment) => segment,
                None => {
                    let base = last.map_or(self.progress.next().0, |s| s.end());
                    assert_eq!(base, self.progress.next().0, "segments adjoin");
                    self.add_segment(base, out);
                    continue;
                }
            };
            // The next segment is created while this one fills.
            self.plan_next_segment(out);
            let remaining = segment.end() - self.progress.next().0;
            if need as u64 <= remaining {
                return remaining as usize;
            }
            if remaining > 0 {
                self.seal_segment(now, out);
            }
            self.progress.advance_next(LogPosition(segment.end()));
        }
    }

    /// Writes a seal: one block that marks that the log continues in the next segment.
    fn seal_segment(&mut self, now: Now, out: &mut Outbox) {
        let block = self.memory.allocate(BLOCK_BYTES);
        let mut open = OpenUnit::new(self.progress.next().0, block, BLOCK_BYTES, Vec::new());
        // After plain units, the seal waits for the sync that makes the whole segment durable. A
        // durable seal would need the units before it flushed first: measured at five flushes per
        // segment, and a tenth of the speed.
        open.needs_durable_write = self.units.back().is_none_or(|unit| unit.needs_durable_write);
        open.is_last_in_segment = true;
        self.open = Some(open);
        self.close_unit(now);
        self.submit(now, out);
    }
}
