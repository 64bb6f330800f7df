//! Frees the space of expired messages in segments that also hold live messages.
//!
//! The index of a segment names the queue of each record. Write units become a *hole* if each of
//! their records is an expired message, or a record of the shard's own state from before the
//! snapshots that recovery may use. First a record of the hole becomes durable, then the hole is
//! punched: its disk space is freed.
//!
//! Invariants:
//! - only whole units are punched, never the first of a segment, and never in a segment from which
//!   recovery might replay state;
//! - a segment with pending timers gets no hole: they are first appended again, if that is worth
//!   it;
//! - a segment that the trash pins gets no hole;
//! - one segment is handled at a time, a few pages of its index per step, and it gets a bounded
//!   number of holes.

use crate::context::ShardContext;
use crate::context::deferred::DeferredStep;
use crate::hole::PunchedSegmentHoles;
use crate::index::{
    IndexSection, LogOrderRow, NO_QUEUE, PAGE_BYTES, PLACE_BYTES, QueueRangeDirectoryRow,
    SegmentIndexRows, check_page, decode_rows,
};
use crate::interface::{Action, BLOCK_BYTES, DiskError, LogBlock, Outbox};
use crate::log::Segment;
use crate::maintenance::retention::{is_unpinned, relocate_timers_and_halves};
use crate::reads::{DiskReadOwner, ReadId};
use crate::timers::TimerScheduler;
use ringmq_schema::record::{RecordKind, UNIT_HEADER_BYTES};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// Pages of an index examined in one step.
const PAGES_PER_STEP: u32 = 16;
/// Rows in memory examined in one round.
const ROWS_PER_ROUND: usize = 500_000;
/// Segments examined in one round of retention, which is a second: as many as the fastest log
/// fills. Each segment with holes costs a record, so without a bound a log of small segments would
/// fill itself with them.
const SEGMENTS_PER_ROUND: u32 = 16;

/// The shortest ranges are left out if together they hold at most one part in this many of the
/// space to free. A range costs 16 bytes of memory and of each snapshot, and the disk 0.1 ms (ext4)
/// to 3 ms (ext4 mounted with `discard`), whatever its length.
const SKIPPED_SPACE_DIVISOR: u64 = 16;

/// Frees the disk space of expired messages by punching holes in segment files.
#[derive(Debug, Default)]
pub(crate) struct HolePuncher {
    /// Segments whose holes may not have been punched before the last stop.
    unconfirmed_holes: BTreeSet<u64>,
    /// Segments that were examined, and how many topics owned messages there at that time.
    topic_count_at_last_scan: BTreeMap<u64, usize>,
    step: PunchStage,
    /// Segments that may still be examined in this round.
    round_budget: u32,
    /// Id of the last read. Results with another id belong to abandoned reads.
    last_read_id: u64,
}

#[derive(Debug, Default)]
enum PunchStage {
    #[default]
    Idle,
    /// Pages of the directory, or of the order of records, are being read.
    ReadIndex(Box<PunchableRangeScan>),
    /// The index could not be written. Its rows in memory are examined, from this one on.
    ScanRows(Box<PunchableRangeScan>, Arc<SegmentIndexRows>, usize),
    /// Waiting for the hole's record to become durable, before these ranges are punched.
    AwaitDurableRecord(Vec<(u64, u64)>),
    /// The segment's base, and the number of punches in flight.
    Punch(u64, usize),
}

/// A scan of one segment's index for ranges that can be punched.
#[derive(Debug)]
struct PunchableRangeScan {
    segment: Segment,
    /// How often indexes had changed when the scan began.
    index_version: u64,
    next_page: u32,
    /// Whether the topic of a queue has expired, by [`LogOrderRow::queue`].
    expired_queues: Vec<bool>,
    expired_topics: BTreeSet<u32>,
    finder: DeadRangeFinder,
}

impl PunchableRangeScan {
    fn add_row(&mut self, row: &LogOrderRow) {
        let position = self.segment.base + u64::from(row.place_in_segment) * PLACE_BYTES;
        let is_dead = || self.expired_queues.get(row.queue as usize).copied().unwrap_or(false);
        let is_needed = row.queue != NO_QUEUE && !is_dead();
        self.finder.add_record(position, u64::from(row.bytes), is_needed);
    }
}

/// Finds runs of units that nobody needs, from records in the order of the log.
#[derive(Debug)]
struct DeadRangeFinder {
    /// Position of the write unit that is being examined.
    unit: u64,
    is_needed: bool,
    record_end: u64,
    /// Where the run of unneeded units before it begins, if there is one.
    run_start: Option<u64>,
    min_bytes: u64,
    ranges: Vec<(u64, u64)>,
}

impl DeadRangeFinder {
    fn new(base: u64, min_bytes: u64) -> DeadRangeFinder {
        let ranges = Vec::new();
        // The first unit names a snapshot and identifies the log.
        DeadRangeFinder {
            unit: base,
            is_needed: true,
            record_end: base,
            run_start: None,
            min_bytes,
            ranges,
        }
    }

    fn add_record(&mut self, position: u64, bytes: u64, is_needed: bool) {
        let unit = position.saturating_sub(UNIT_HEADER_BYTES as u64);
        // Records within a unit have no gaps between them.
        if position > self.record_end && unit.is_multiple_of(BLOCK_BYTES as u64) && unit > self.unit
        {
            self.end_unit(unit);
        }
        self.is_needed |= is_needed;
        self.record_end = position + bytes;
    }

    fn end_unit(&mut self, next: u64) {
        if !self.is_needed {
            self.run_start.get_or_insert(self.unit);
        } else {
            self.end_run(self.unit);
        }
        (self.unit, self.is_needed) = (next, false);
    }

    fn end_run(&mut self, end: u64) {
        if let Some(begin) = self.run_start.take()
            && end - begin >= self.min_bytes
        {
            self.ranges.push((begin, end - begin));
        }
    }

    fn finish(mut self, end: u64, max: usize) -> Vec<(u64, u64)> {
        self.end_unit(end);
        self.end_run(end);
        select_longest_ranges(self.ranges, max)
    }
}

/// The longest ranges, at most `max`, and only as many as free nearly all the space; in order.
fn select_longest_ranges(mut ranges: Vec<(u64, u64)>, max: usize) -> Vec<(u64, u64)> {
    let total: u64 = ranges.iter().map(|(_, bytes)| bytes).sum();
    ranges.sort_unstable_by_key(|(position, bytes)| (std::cmp::Reverse(*bytes), *position));
    let mut chosen = 0;
    let mut is_worth = |bytes: u64| {
        let is_worth = chosen < total - total / SKIPPED_SPACE_DIVISOR;
        chosen += bytes;
        is_worth
    };
    let count = ranges.iter().take(max).take_while(|(_, bytes)| is_worth(*bytes)).count();
    ranges.truncate(count);
    ranges.sort_unstable();
    ranges
}

impl HolePuncher {
    /// The holes of the segments in `unconfirmed_holes` may not have been punched.
    pub(crate) fn new(unconfirmed_holes: BTreeSet<u64>) -> HolePuncher {
        HolePuncher { unconfirmed_holes, ..HolePuncher::default() }
    }
}

impl HolePuncher {
    /// Cancels the scan of a deleted segment.
    fn cancel_scan(&mut self, base: u64) {
        if let PunchStage::ReadIndex(scan) | PunchStage::ScanRows(scan, ..) = &self.step
            && scan.segment.base == base
        {
            self.step = PunchStage::Idle;
        }
    }

    /// Starts a round of punching, after retention has examined all topics.
    pub(super) fn begin_round(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        self.round_budget = if cx.config.hole_bytes_min == 0 { 0 } else { SEGMENTS_PER_ROUND };
        match std::mem::take(&mut self.step) {
            PunchStage::ScanRows(scan, rows, at) => self.scan_rows(cx, timers, scan, rows, at, out),
            other => self.step = other,
        }
        self.punch_next(cx, timers, out);
    }

    /// Begins with the next segment that is worth a hole, unless one is being handled.
    pub(crate) fn punch_next(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        let must_stop = cx.log.failure().is_some() || cx.stopping || self.round_budget == 0;
        if must_stop || !matches!(self.step, PunchStage::Idle) {
            return;
        }
        self.round_budget -= 1;
        if let Some(base) = self.take_maybe_unpunched_segment(cx) {
            let ranges = cx.state.holes.get(base).map(|hole| hole.freed_ranges.clone());
            self.step = PunchStage::AwaitDurableRecord(ranges.unwrap_or_default());
            return self.punch(cx, base, out);
        }
        let (found, with_timers) = self.punchable_and_timer_blocked(cx, timers);
        if let Some(segment) = with_timers {
            relocate_timers_and_halves(cx, timers, segment);
        }
        let Some(segment) = found else {
            // When the timers of one segment have moved, the next segment follows.
            if !timers.is_relocating() {
                self.round_budget = 0;
            }
            return;
        };
        let owners = cx.state.segment_topics.live_topic_count(segment.number).unwrap_or(0);
        self.topic_count_at_last_scan.insert(segment.base, owners);
        let units = DeadRangeFinder::new(segment.base, cx.config.hole_bytes_min);
        let dead = Vec::new();
        let topics = BTreeSet::new();
        let index_version = cx.indexes.generation();
        let scan = PunchableRangeScan {
            segment,
            index_version,
            next_page: 1,
            expired_queues: dead,
            expired_topics: topics,
            finder: units,
        };
        self.continue_scan(cx, timers, Box::new(scan), out);
    }

    /// The next segment whose hole may not have been punched, if recovery does not need it.
    fn take_maybe_unpunched_segment(&mut self, cx: &mut ShardContext) -> Option<u64> {
        let base = *self.unconfirmed_holes.first()?;
        let segment = cx.log.segment_of(base);
        if segment.is_some_and(|segment| segment.end() > cx.log.retirable_end()) {
            return None;
        }
        self.unconfirmed_holes.pop_first()
    }

    /// The first segment that is worth a hole. If an earlier one would be, but has pending timers,
    /// that one is returned too.
    fn punchable_and_timer_blocked(
        &self,
        cx: &ShardContext,
        timers: &TimerScheduler,
    ) -> (Option<Segment>, Option<Segment>) {
        let retirable = cx.log.retirable_end();
        let pending = timers.pending_count(&cx.state.timer_marks);
        // A segment that nobody needs is deleted instead, unless an earlier one is still needed.
        let mut is_held = false;
        let mut with_timers = None;
        for segment in cx.log.sealed_segments().take_while(|s| s.end() <= retirable) {
            let owners = cx.state.segment_topics.live_topic_count(segment.number);
            if !is_held && owners == Some(0) {
                // Its pending timers hold it until retention has them appended again.
                is_held = !is_unpinned(cx, timers, &segment);
                continue;
            }
            is_held = true;
            let before = self.topic_count_at_last_scan.get(&segment.base);
            let has_new_expiry =
                owners.is_some_and(|owners| before.is_none_or(|before| owners < *before));
            if !has_new_expiry || !cx.is_worth_punching(&segment) {
                continue;
            }
            if is_unpinned(cx, timers, &segment) {
                return (Some(segment), with_timers);
            }
            if with_timers.is_none() {
                let plan = timers.plan_relocation(cx, &segment, pending);
                let has_halves = !cx.is_free_of_half_messages(&segment);
                with_timers = (plan.is_some() || has_halves).then_some(segment);
            }
        }
        (None, with_timers)
    }

    fn continue_scan(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        scan: Box<PunchableRangeScan>,
        out: &mut Outbox,
    ) {
        let Some(pages) = scan.segment.index else {
            self.step = PunchStage::Idle;
            if let Some(rows) = cx.sealing.unwritten_rows(scan.segment.base) {
                self.begin_row_scan(cx, timers, scan, rows, out);
            }
            return;
        };
        let stretches_end =
            1 + pages.directory_rows.div_ceil(IndexSection::Directory.rows_per_page());
        let records_end = pages.order_first_page
            + pages.record_count.div_ceil(IndexSection::Order.rows_per_page());
        let mut scan = scan;
        if scan.next_page >= stretches_end && scan.next_page < pages.order_first_page {
            scan.next_page = pages.order_first_page;
        }
        if scan.next_page >= records_end {
            self.record_hole(cx, timers, *scan, out);
            return;
        }
        let end = if scan.next_page < stretches_end { stretches_end } else { records_end };
        let count = (end - scan.next_page).min(PAGES_PER_STEP);
        let at = u64::from(scan.next_page) * PAGE_BYTES as u64;
        let base = scan.segment.base;
        let bytes = count * PAGE_BYTES as u32;
        self.step = PunchStage::ReadIndex(scan);
        self.last_read_id += 1;
        let read = ReadId { owner: DiskReadOwner::HolePunching, number: self.last_read_id };
        cx.read_index_at(read, base, at, bytes, out);
    }

    /// Starts to scan the in-memory rows of an index that could not be written. The hole may free
    /// the space that the index needs.
    fn begin_row_scan(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        mut scan: Box<PunchableRangeScan>,
        rows: Arc<SegmentIndexRows>,
        out: &mut Outbox,
    ) {
        for queue in &rows.queues {
            let topic = queue.id.topic;
            let slot = queue.slot as usize;
            if !cx.state.segment_topics.is_retained(topic, scan.segment.number) {
                scan.expired_topics.insert(topic);
                scan.expired_queues.resize(scan.expired_queues.len().max(slot + 1), false);
                scan.expired_queues[slot] = true;
            }
        }
        self.scan_rows(cx, timers, scan, rows, 0, out);
    }

    fn scan_rows(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        mut scan: Box<PunchableRangeScan>,
        rows: Arc<SegmentIndexRows>,
        at: usize,
        out: &mut Outbox,
    ) {
        rows.log_order.iter_from(at).take(ROWS_PER_ROUND).for_each(|row| scan.add_row(row));
        let next = at + ROWS_PER_ROUND;
        if next < rows.log_order.len() {
            self.step = PunchStage::ScanRows(scan, rows, next);
        } else {
            self.record_hole(cx, timers, *scan, out);
        }
    }

    /// Handles a completed or failed read of index pages.
    pub(crate) fn complete_read(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        if read != self.last_read_id || !matches!(self.step, PunchStage::ReadIndex(_)) {
            return;
        }
        let PunchStage::ReadIndex(mut scan) = std::mem::take(&mut self.step) else { return };
        if scan.index_version != cx.indexes.generation() {
            // An index was rebuilt, perhaps this one: the next round examines the segment again.
            self.topic_count_at_last_scan.remove(&scan.segment.base);
            return;
        }
        let Ok(block) = result else {
            // The next round tries again. An index that stays unreadable is rebuilt.
            self.topic_count_at_last_scan.remove(&scan.segment.base);
            self.round_budget = 0;
            return cx.note_bad_index_read(DiskReadOwner::HolePunching, scan.segment.base, true);
        };
        let Some(pages) = scan.segment.index else { return };
        for page in block.bytes().as_chunks::<PAGE_BYTES>().0 {
            // If its index is corrupt, the segment stays as it is.
            let Some(payload) = check_page(scan.segment.base, scan.next_page, page) else { return };
            let rows_on_page = |rows: u32, first: u32, section: IndexSection| {
                let before = (scan.next_page - first) * section.rows_per_page();
                rows.saturating_sub(before).min(section.rows_per_page()) as usize
            };
            if scan.next_page < pages.order_first_page {
                let count = rows_on_page(pages.directory_rows, 1, IndexSection::Directory);
                for stretch in decode_rows::<QueueRangeDirectoryRow>(payload, count) {
                    let topic = stretch.id.topic;
                    let dead = !cx.state.segment_topics.is_retained(topic, scan.segment.number);
                    scan.expired_queues.push(dead);
                    if dead {
                        scan.expired_topics.insert(topic);
                    }
                }
            } else {
                let count =
                    rows_on_page(pages.record_count, pages.order_first_page, IndexSection::Order);
                decode_rows::<LogOrderRow>(payload, count).for_each(|row| scan.add_row(&row));
            }
            scan.next_page += 1;
        }
        self.continue_scan(cx, timers, scan, out);
    }

    /// All records were examined: appends the record of the hole, if there is anything new to
    /// punch.
    fn record_hole(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        scan: PunchableRangeScan,
        out: &mut Outbox,
    ) {
        let PunchableRangeScan { segment, expired_topics: topics, finder: units, .. } = scan;
        if cx.state.trash.is_segment_pinned(segment.base) {
            // The trash pinned the segment while its index was read.
            self.topic_count_at_last_scan.remove(&segment.base);
            self.step = PunchStage::Idle;
            return;
        }
        let ranges = units.finish(segment.end(), cx.config.holes_per_segment);
        let mut hole = PunchedSegmentHoles {
            base: segment.base,
            freed_ranges: ranges,
            expired_topics: topics,
        };
        let known = cx.state.holes.get(segment.base);
        if let Some(known) = known {
            hole.merge(known);
        }
        let new_ranges = hole.new_ranges(known);
        if cx.log.failure().is_some() || cx.stopping || new_ranges.is_empty() {
            self.step = PunchStage::Idle;
            return;
        }
        self.step = PunchStage::AwaitDurableRecord(new_ranges);
        // No timer is pending there, and the index that lists its timers may soon be replaced.
        timers.sources.forget_segment(segment.base);
        let now = cx.now;
        let end = cx.log.append_state(RecordKind::Hole, &hole.encode(), true, now, out);
        // A snapshot that begins after the record must include the hole, even if the record is not
        // durable yet.
        let base = hole.base;
        cx.state.holes.insert(hole);
        cx.pending_hole_segment = Some(base);
        cx.deferred.push(end, true, DeferredStep::HoleRecordDurable(base));
        cx.log.group_commit(now, out);
    }

    /// Punches a segment's hole once its record is durable.
    pub(crate) fn punch(&mut self, cx: &mut ShardContext, base: u64, out: &mut Outbox) {
        cx.pending_hole_segment = None;
        let PunchStage::AwaitDurableRecord(ranges) = std::mem::take(&mut self.step) else { return };
        // The segment may be deleted by now. Then its file has another name, or is gone.
        if ranges.is_empty() || cx.state.holes.get(base).is_none() {
            return;
        }
        self.step = PunchStage::Punch(base, ranges.len());
        for (position, bytes) in ranges {
            cx.metrics.punched_bytes += bytes;
            cx.log.mark_ring_stale_before(position + bytes);
            out.actions.push(Action::PunchHole { position, bytes });
        }
    }

    /// Handles a completed punch. One that failed frees no space and has no other effect.
    pub(crate) fn complete_punch(&mut self, cx: &mut ShardContext) {
        self.step = match std::mem::take(&mut self.step) {
            PunchStage::Punch(base, left) if left > 1 => PunchStage::Punch(base, left - 1),
            PunchStage::Punch(base, _) => {
                cx.indexes.mark_shrinkable(base);
                PunchStage::Idle
            }
            other => other,
        };
    }

    /// Drops the state of a deleted segment.
    pub(crate) fn forget_segment(&mut self, cx: &mut ShardContext, base: u64) {
        cx.state.holes.remove(base);
        self.topic_count_at_last_scan.remove(&base);
        self.unconfirmed_holes.remove(&base);
        self.cancel_scan(base);
    }
}

impl ShardContext {
    pub(super) fn is_worth_punching(&self, segment: &Segment) -> bool {
        let live = self.state.segment_topics.live_bytes(segment.number);
        let dead = segment.bytes.saturating_sub(live);
        // After a start no segment has been examined, but earlier holes may already hold most of
        // the gain.
        let punched =
            self.state.holes.get(segment.base).map_or(0, PunchedSegmentHoles::freed_bytes);
        let gain = dead.saturating_sub(punched);
        dead >= segment.bytes / 4
            && gain >= (segment.bytes / 16).max(self.config.hole_bytes_min)
            && !self.state.trash.is_segment_pinned(segment.base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Units of two records of 1000 bytes, one in each block; `dead` says which records nobody
    /// needs.
    fn punched_ranges(dead: &[(bool, bool)]) -> Vec<(u64, u64)> {
        let mut units = DeadRangeFinder::new(40_960, 8192);
        for (n, (first, second)) in (0..).zip(dead) {
            let position = 40_960 + n * 4096 + UNIT_HEADER_BYTES as u64;
            units.add_record(position, 1000, !first);
            units.add_record(position + 1000, 1000, !second);
        }
        units.finish(40_960 + dead.len() as u64 * 4096, 1000)
    }

    #[test]
    fn the_longest_ranges_are_punched_until_nearly_all_space_is_freed() {
        let ranges = |lengths: &[u64]| -> Vec<(u64, u64)> {
            lengths.iter().enumerate().map(|(n, bytes)| (n as u64 * 1000, *bytes)).collect()
        };
        assert_eq!(
            select_longest_ranges(ranges(&[3, 900, 2, 800, 1]), 10),
            [(1000, 900), (3000, 800)]
        );
        assert_eq!(select_longest_ranges(ranges(&[500, 600, 700]), 2), [(1000, 600), (2000, 700)]);
        assert_eq!(select_longest_ranges(ranges(&[5; 4]), 10), ranges(&[5; 4]));
        assert_eq!(select_longest_ranges(Vec::new(), 10), []);
    }

    #[test]
    fn only_whole_units_that_nobody_needs_are_punched() {
        let dead = (true, true);
        let half = (true, false);
        let live = (false, false);
        assert_eq!(punched_ranges(&[dead, dead, dead]), [(40_960 + 4096, 8192)], "never the first");
        assert_eq!(punched_ranges(&[live, dead, half, dead]), [], "too short");
        assert_eq!(
            punched_ranges(&[live, dead, dead, half, dead, dead, dead]),
            [(45_056, 8192), (40_960 + 4 * 4096, 3 * 4096)]
        );
        assert_eq!(punched_ranges(&[live, dead, dead, live, half]), [(45_056, 8192)]);
        assert_eq!(punched_ranges(&[live]), []);
    }
}
