//! Frees the space of expired messages in segments that others still need.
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

use crate::context::Context;
use crate::context::waiting::Then;
use crate::hole::Hole;
use crate::index::{
    NO_QUEUE, OrderRow, PAGE_BYTES, PLACE_BYTES, Section, SegmentRows, Stretch, check_page, rows,
};
use crate::log::Segment;
use crate::reads::{Owner, ReadId};
use crate::seam::{Action, BLOCK_BYTES, Block, DiskError, Memory, Outbox};
use crate::timers::Timers;
use crate::upkeep::retention::{empty, is_free};
use ringmq_schema::record::{Kind, UNIT_HEADER_BYTES};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// Pages of an index examined in one step.
const PAGES_A_STEP: u32 = 16;
/// Rows in memory examined in one round.
const ROWS_A_ROUND: usize = 500_000;
/// Segments examined in one round of retention, which is a second: as many as the fastest log
/// fills. Each segment with holes costs a record, so without a bound a log of small segments would
/// fill itself with them.
const SEGMENTS_A_ROUND: u32 = 16;

/// The shortest ranges are left out if together they hold at most one part in this many of the
/// space to free. A range costs 16 bytes of memory and of each snapshot, and the disk 0.1 ms (ext4)
/// to 3 ms (ext4 mounted with `discard`), whatever its length.
const LEFT_OUT: u64 = 16;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Punching {
    /// Segments whose holes may not have been punched before the last stop.
    unsure: BTreeSet<u64>,
    /// Segments that were examined, and how many topics owned messages there at that time.
    looked_at: BTreeMap<u64, usize>,
    step: Step,
    /// Segments that may still be examined in this round.
    left: u32,
    /// Number of the last read. A result with another number is of a read that was given up.
    read: u64,
}

#[derive(Debug, Default)]
enum Step {
    #[default]
    Idle,
    /// Pages of the directory, or of the order of records, are being read.
    Read(Box<Look>),
    /// The index could not be written. Its rows in memory are examined, from this one on.
    Rows(Box<Look>, Arc<SegmentRows>, usize),
    /// The record of the hole is on its way to the disk. Then these ranges are punched.
    Record(Vec<(u64, u64)>),
    /// This many punches are under way in the segment with this base.
    Punch(u64, usize),
}

/// What is known of the segment that is examined.
#[derive(Debug)]
struct Look {
    segment: Segment,
    /// How often indexes had changed when this began.
    changes: u64,
    next_page: u32,
    /// Whether the topic of a queue has expired, by [`OrderRow::queue`].
    dead: Vec<bool>,
    topics: BTreeSet<u32>,
    units: Units,
}

impl Look {
    fn take(&mut self, row: &OrderRow) {
        let position = self.segment.base + u64::from(row.place) * PLACE_BYTES;
        let is_dead = || self.dead.get(row.queue as usize).copied().unwrap_or(false);
        let is_needed = row.queue != NO_QUEUE && !is_dead();
        self.units.take(position, u64::from(row.bytes), is_needed);
    }
}

/// Finds runs of units that nobody needs, from records in the order of the log.
#[derive(Debug)]
struct Units {
    /// The unit under examination, whether anything in it is needed, and where its last record
    /// ends.
    unit: u64,
    is_needed: bool,
    record_end: u64,
    /// Where the run of unneeded units before it begins, if there is one.
    run: Option<u64>,
    least_bytes: u64,
    ranges: Vec<(u64, u64)>,
}

impl Units {
    fn new(base: u64, least_bytes: u64) -> Units {
        let ranges = Vec::new();
        // The first unit names a snapshot and says whose log it is.
        Units { unit: base, is_needed: true, record_end: base, run: None, least_bytes, ranges }
    }

    fn take(&mut self, position: u64, bytes: u64, is_needed: bool) {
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
            self.run.get_or_insert(self.unit);
        } else {
            self.end_run(self.unit);
        }
        (self.unit, self.is_needed) = (next, false);
    }

    fn end_run(&mut self, end: u64) {
        if let Some(begin) = self.run.take()
            && end - begin >= self.least_bytes
        {
            self.ranges.push((begin, end - begin));
        }
    }

    fn finish(mut self, end: u64, most: usize) -> Vec<(u64, u64)> {
        self.end_unit(end);
        self.end_run(end);
        choose(self.ranges, most)
    }
}

/// The longest ranges, at most `most`, and only as many as free nearly all the space; in order.
fn choose(mut ranges: Vec<(u64, u64)>, most: usize) -> Vec<(u64, u64)> {
    let all: u64 = ranges.iter().map(|(_, bytes)| bytes).sum();
    ranges.sort_unstable_by_key(|(position, bytes)| (std::cmp::Reverse(*bytes), *position));
    let mut chosen = 0;
    let mut is_worth = |bytes: u64| {
        let is_worth = chosen < all - all / LEFT_OUT;
        chosen += bytes;
        is_worth
    };
    let count = ranges.iter().take(most).take_while(|(_, bytes)| is_worth(*bytes)).count();
    ranges.truncate(count);
    ranges.sort_unstable();
    ranges
}

impl Punching {
    /// The holes of the segments in `unsure` may not have been punched.
    pub(crate) fn new(unsure: BTreeSet<u64>) -> Punching {
        Punching { unsure, ..Punching::default() }
    }
}

impl Punching {
    /// A segment was deleted: what was read of it is dropped.
    fn stop_looking(&mut self, base: u64) {
        if let Step::Read(look) | Step::Rows(look, ..) = &self.step
            && look.segment.base == base
        {
            self.step = Step::Idle;
        }
    }

    /// A round over all topics has ended.
    pub(super) fn begin_round<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        self.left = if cx.config.hole_bytes_min == 0 { 0 } else { SEGMENTS_A_ROUND };
        match std::mem::take(&mut self.step) {
            Step::Rows(look, rows, at) => self.look_at_rows(cx, timers, look, rows, at, out),
            other => self.step = other,
        }
        self.punch_next(cx, timers, out);
    }

    /// Begins with the next segment that is worth a hole, unless one is being handled.
    pub(crate) fn punch_next<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        let is_over = cx.log.failed().is_some() || cx.stopping || self.left == 0;
        if is_over || !matches!(self.step, Step::Idle) {
            return;
        }
        self.left -= 1;
        if let Some(base) = self.next_unsure(cx) {
            let ranges = cx.state.holes.get(base).map(|hole| hole.ranges.clone());
            self.step = Step::Record(ranges.unwrap_or_default());
            return self.punch(cx, base, out);
        }
        let (found, with_timers) = self.next_to_punch(cx, timers);
        if let Some(segment) = with_timers {
            empty(cx, timers, segment);
        }
        let Some(segment) = found else {
            // When the timers of one segment have moved, the next segment follows.
            if !timers.is_moving() {
                self.left = 0;
            }
            return;
        };
        let owners = cx.state.contents.owners(segment.number).unwrap_or(0);
        self.looked_at.insert(segment.base, owners);
        let units = Units::new(segment.base, cx.config.hole_bytes_min);
        let (dead, topics) = (Vec::new(), BTreeSet::new());
        let changes = cx.indexes.changes();
        let look = Look { segment, changes, next_page: 1, dead, topics, units };
        self.read_on(cx, timers, Box::new(look), out);
    }

    /// A segment that may have lost its punches and that recovery does not need.
    fn next_unsure<M: Memory>(&mut self, cx: &mut Context<M>) -> Option<u64> {
        let base = *self.unsure.first()?;
        let segment = cx.log.segment_of(base);
        if segment.is_some_and(|segment| segment.end() > cx.log.retirable()) {
            return None;
        }
        self.unsure.pop_first()
    }

    /// The first segment that is worth a hole. If an earlier one would be, but has pending timers,
    /// that one is returned too.
    fn next_to_punch<M: Memory>(
        &self,
        cx: &Context<M>,
        timers: &Timers,
    ) -> (Option<Segment>, Option<Segment>) {
        let (retirable, pending) = (cx.log.retirable(), timers.pending(&cx.state.marks));
        // A segment that nobody needs is deleted instead, unless an earlier one is still needed.
        let (mut is_held, mut with_timers) = (false, None);
        for segment in cx.log.sealed_segments().take_while(|s| s.end() <= retirable) {
            let owners = cx.state.contents.owners(segment.number);
            if !is_held && owners == Some(0) {
                // Its pending timers hold it until retention has them appended again.
                is_held = !is_free(cx, timers, &segment);
                continue;
            }
            is_held = true;
            let before = self.looked_at.get(&segment.base);
            let is_news = owners.is_some_and(|owners| before.is_none_or(|before| owners < *before));
            if !is_news || !cx.is_worth_a_hole(&segment) {
                continue;
            }
            if is_free(cx, timers, &segment) {
                return (Some(segment), with_timers);
            }
            if with_timers.is_none() {
                let how = timers.how_to_empty(cx, &segment, pending);
                let has_halves = !cx.is_clear_of_halves(&segment);
                with_timers = (how.is_some() || has_halves).then_some(segment);
            }
        }
        (None, with_timers)
    }

    fn read_on<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        look: Box<Look>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(pages) = look.segment.index else {
            self.step = Step::Idle;
            if let Some(rows) = cx.sealing.unwritten(look.segment.base) {
                self.begin_rows(cx, timers, look, rows, out);
            }
            return;
        };
        let stretches_end = 1 + pages.stretches.div_ceil(Section::Directory.per_page());
        let records_end = pages.order + pages.records.div_ceil(Section::Order.per_page());
        let mut look = look;
        if look.next_page >= stretches_end && look.next_page < pages.order {
            look.next_page = pages.order;
        }
        if look.next_page >= records_end {
            self.record_hole(cx, timers, *look, out);
            return;
        }
        let end = if look.next_page < stretches_end { stretches_end } else { records_end };
        let count = (end - look.next_page).min(PAGES_A_STEP);
        let at = u64::from(look.next_page) * PAGE_BYTES as u64;
        let (base, bytes) = (look.segment.base, count * PAGE_BYTES as u32);
        self.step = Step::Read(look);
        self.read += 1;
        let read = ReadId { owner: Owner::Punching, number: self.read };
        cx.read_index_at(read, base, (at, bytes), out);
    }

    /// The index could not be written. The hole may free the space that it needs.
    fn begin_rows<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        mut look: Box<Look>,
        rows: Arc<SegmentRows>,
        out: &mut Outbox<M::Block>,
    ) {
        for queue in &rows.queues {
            let (topic, slot) = (queue.id.topic, queue.slot as usize);
            if !cx.state.contents.owns(topic, look.segment.number) {
                look.topics.insert(topic);
                look.dead.resize(look.dead.len().max(slot + 1), false);
                look.dead[slot] = true;
            }
        }
        self.look_at_rows(cx, timers, look, rows, 0, out);
    }

    fn look_at_rows<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        mut look: Box<Look>,
        rows: Arc<SegmentRows>,
        at: usize,
        out: &mut Outbox<M::Block>,
    ) {
        rows.order.iter_from(at).take(ROWS_A_ROUND).for_each(|row| look.take(row));
        let next = at + ROWS_A_ROUND;
        if next < rows.order.len() {
            self.step = Step::Rows(look, rows, next);
        } else {
            self.record_hole(cx, timers, *look, out);
        }
    }

    /// Pages were read, or could not be.
    pub(crate) fn read_ended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        read: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        if read != self.read || !matches!(self.step, Step::Read(_)) {
            return;
        }
        let Step::Read(mut look) = std::mem::take(&mut self.step) else { return };
        if look.changes != cx.indexes.changes() {
            // An index was rebuilt, perhaps this one: the next round examines the segment again.
            self.looked_at.remove(&look.segment.base);
            return;
        }
        let (Ok(block), Some(pages)) = (result, look.segment.index) else { return };
        for page in block.bytes().chunks_exact(PAGE_BYTES) {
            // If its index cannot be read, the segment stays as it is.
            let Some(room) = check_page(look.segment.base, look.next_page, page) else { return };
            let left = |rows: u32, first: u32, section: Section| {
                let before = (look.next_page - first) * section.per_page();
                rows.saturating_sub(before).min(section.per_page()) as usize
            };
            if look.next_page < pages.order {
                let count = left(pages.stretches, 1, Section::Directory);
                for stretch in rows::<Stretch>(room, count) {
                    let topic = stretch.id.topic;
                    let dead = !cx.state.contents.owns(topic, look.segment.number);
                    look.dead.push(dead);
                    if dead {
                        look.topics.insert(topic);
                    }
                }
            } else {
                let count = left(pages.records, pages.order, Section::Order);
                rows::<OrderRow>(room, count).for_each(|row| look.take(&row));
            }
            look.next_page += 1;
        }
        self.read_on(cx, timers, look, out);
    }

    /// All records were examined: appends the record of the hole, if there is anything new to
    /// punch.
    fn record_hole<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        look: Look,
        out: &mut Outbox<M::Block>,
    ) {
        let Look { segment, topics, units, .. } = look;
        if cx.state.trash.pins(segment.base) {
            // Pinned while its index was read.
            self.looked_at.remove(&segment.base);
            self.step = Step::Idle;
            return;
        }
        let ranges = units.finish(segment.end(), cx.config.holes_per_segment);
        let mut hole = Hole { base: segment.base, ranges, topics };
        let known = cx.state.holes.get(segment.base);
        if let Some(known) = known {
            hole.unite(known);
        }
        let news = hole.beyond(known);
        if cx.log.failed().is_some() || cx.stopping || news.is_empty() {
            self.step = Step::Idle;
            return;
        }
        self.step = Step::Record(news);
        // No timer is pending there, and the index that lists its timers may soon be replaced.
        timers.sources.forget(segment.base);
        let now = cx.now;
        let end = cx.log.append_state(Kind::Hole, &hole.write(), true, now, out);
        // A snapshot that begins after the record must include the hole, even if the record is not
        // durable yet.
        let base = hole.base;
        cx.state.holes.insert(hole);
        cx.next_hole = Some(base);
        cx.waiting.push(end, true, Then::Hole(base));
        cx.log.pump(now, out);
    }

    /// The record of a segment's hole is durable: punches it.
    pub(crate) fn punch<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        base: u64,
        out: &mut Outbox<M::Block>,
    ) {
        cx.next_hole = None;
        let Step::Record(ranges) = std::mem::take(&mut self.step) else { return };
        // The segment may be deleted by now. Then its file has another name, or is gone.
        if ranges.is_empty() || cx.state.holes.get(base).is_none() {
            return;
        }
        self.step = Step::Punch(base, ranges.len());
        for (position, bytes) in ranges {
            cx.figures.punched_bytes += bytes;
            cx.log.erase_staged(position + bytes);
            out.actions.push(Action::Punch { position, bytes });
        }
    }

    /// A punch ended. One that failed frees no space and has no other effect.
    pub(crate) fn punched<M: Memory>(&mut self, cx: &mut Context<M>) {
        self.step = match std::mem::take(&mut self.step) {
            Step::Punch(base, left) if left > 1 => Step::Punch(base, left - 1),
            Step::Punch(base, _) => {
                cx.indexes.note_hole(base);
                Step::Idle
            }
            other => other,
        };
    }

    /// A segment was deleted.
    pub(crate) fn forget<M: Memory>(&mut self, cx: &mut Context<M>, base: u64) {
        cx.state.holes.remove(base);
        self.looked_at.remove(&base);
        self.unsure.remove(&base);
        self.stop_looking(base);
    }
}

impl<M: Memory> Context<M> {
    pub(super) fn is_worth_a_hole(&self, segment: &Segment) -> bool {
        let live = self.state.contents.live_bytes(segment.number);
        let gone = segment.bytes.saturating_sub(live);
        // After a start no segment has been examined, but earlier holes may already hold most of
        // the gain.
        let punched = self.state.holes.get(segment.base).map_or(0, Hole::bytes);
        let gain = gone.saturating_sub(punched);
        gone >= segment.bytes / 4
            && gain >= (segment.bytes / 16).max(self.config.hole_bytes_min)
            && !self.state.trash.pins(segment.base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Units of two records of 1000 bytes, one in each block; `dead` says which records nobody
    /// needs.
    fn ranges(dead: &[(bool, bool)]) -> Vec<(u64, u64)> {
        let mut units = Units::new(40_960, 8192);
        for (n, (first, second)) in (0..).zip(dead) {
            let position = 40_960 + n * 4096 + UNIT_HEADER_BYTES as u64;
            units.take(position, 1000, !first);
            units.take(position + 1000, 1000, !second);
        }
        units.finish(40_960 + dead.len() as u64 * 4096, 1000)
    }

    #[test]
    fn the_longest_ranges_are_punched_until_nearly_all_space_is_freed() {
        let ranges = |lengths: &[u64]| -> Vec<(u64, u64)> {
            lengths.iter().enumerate().map(|(n, bytes)| (n as u64 * 1000, *bytes)).collect()
        };
        assert_eq!(choose(ranges(&[3, 900, 2, 800, 1]), 10), [(1000, 900), (3000, 800)]);
        assert_eq!(choose(ranges(&[500, 600, 700]), 2), [(1000, 600), (2000, 700)]);
        assert_eq!(choose(ranges(&[5; 4]), 10), ranges(&[5; 4]));
        assert_eq!(choose(Vec::new(), 10), []);
    }

    #[test]
    fn only_whole_units_that_nobody_needs_are_punched() {
        let (dead, half, live) = ((true, true), (true, false), (false, false));
        assert_eq!(ranges(&[dead, dead, dead]), [(40_960 + 4096, 8192)], "never the first");
        assert_eq!(ranges(&[live, dead, half, dead]), [], "too short");
        assert_eq!(
            ranges(&[live, dead, dead, half, dead, dead, dead]),
            [(45_056, 8192), (40_960 + 4 * 4096, 3 * 4096)]
        );
        assert_eq!(ranges(&[live, dead, dead, live, half]), [(45_056, 8192)]);
        assert_eq!(ranges(&[live]), []);
    }
}
