//! Rebuilds the index of a sealed segment when a page of it is damaged, or when most of its rows
//! are of records in holes.
//!
//! The segment is read from its beginning, a part per step. Its records become rows, and the new
//! index replaces the old one. While a damaged index is rebuilt, requests that need it fail with
//! `ReadFailed`. An index that only becomes smaller stays in use until the new one is being
//! written; from then on reads of it wait until all queues know the new one.
//!
//! Invariants:
//! - one segment is handled at a time, and a step is bounded;
//! - nothing is looked up in the new index before all queues know it, because its rows have other
//!   numbers;
//! - data that the disk does not return is not taken for lost: it is read again later, and no index
//!   becomes smaller by it.

use crate::context::Context;
use crate::context::indexes::Indexes;
use crate::hole::Hole;
use crate::index::{Coverage, Indexed, StretchRow};
use crate::log::gathered::Gathered;
use crate::log::salvage::{Salvage, Salvaged};
use crate::log::{Segment, check_unit, is_of};
use crate::peer::QueueId;
use crate::queue::Stretch;
use crate::reads::{Owner, ReadId};
use crate::seam::{Action, BLOCK_BYTES, Block, DiskError, Memory, Now, Outbox};
use crate::state::State;
use crate::timers::Timers;
use ringmq_schema::record::{self, HEADER_BYTES, Kind, RecordRef, UNIT_HEADER_BYTES, UnitHeader};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// Bytes of a segment read in one step, unless a unit is longer.
const READ_BYTES: u64 = 1 << 20;
/// Queues updated in one step.
const QUEUES_A_STEP: u32 = 1000;
/// Indexes with fewer rows are not made smaller.
const ROWS_MIN: u64 = 64;
/// Segments examined in one step for an index that could be smaller.
const SEGMENTS_A_STEP: usize = 100;
/// Pause after a failure. It doubles with each further failure up to the maximum, because the disk
/// may soon work again.
const RETRY_US: u64 = 1_000_000;
const RETRY_US_MAX: u64 = 32 * RETRY_US;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Mending {
    not_before_us: u64,
    /// The last pause after a failure.
    pause_us: u64,
    step: Step,
    /// Number of the read under way, or of the last.
    read: u64,
}

#[derive(Debug, Default)]
enum Step {
    #[default]
    Idle,
    Read(Box<Work>),
    Write {
        segment: Segment,
        /// The old index is good, and only becomes smaller.
        is_shrinking: bool,
    },
    /// Queues below `slot` know the new index.
    Update {
        segment: Segment,
        stretches: BTreeMap<u32, Vec<StretchRow>>,
        indexed: Indexed,
        slot: u32,
    },
}

#[derive(Debug)]
struct Work {
    segment: Segment,
    is_shrinking: bool,
    /// Bytes of the segment that were in holes when this began.
    punched: u64,
    position: u64,
    epoch: u32,
    gathered: Gathered,
    /// The last unit of the segment was read.
    is_sealed: bool,
    /// The intact records of corrupt ranges were taken up to here.
    salvaged: u64,
}

impl Mending {
    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self, indexes: &Indexes) -> Option<u64> {
        match self.step {
            Step::Update { .. } => Some(0),
            Step::Idle if indexes.has_damage() => Some(self.not_before_us),
            _ => None,
        }
    }

    fn retry_later(&mut self, indexes: &mut Indexes, base: u64, now: Now) {
        indexes.note_damage(base);
        self.pause_us = (2 * self.pause_us).clamp(RETRY_US, RETRY_US_MAX);
        self.not_before_us = now.mono_us + self.pause_us;
    }

    /// Whether an index is being written.
    pub(super) fn is_writing(&self) -> bool {
        matches!(self.step, Step::Write { .. })
    }

    /// Whether the index that was written for this segment is one that is rebuilt here.
    pub(super) fn awaits(&self, base: u64) -> bool {
        matches!(&self.step, Step::Write { segment, .. } if segment.base == base)
    }

    /// A segment was deleted.
    pub(crate) fn forget(&mut self, indexes: &mut Indexes, base: u64) {
        indexes.forget(base);
        let is_it = match &self.step {
            Step::Idle => false,
            Step::Read(work) => work.segment.base == base,
            Step::Write { segment, .. } | Step::Update { segment, .. } => segment.base == base,
        };
        if is_it {
            self.step = Step::Idle;
            indexes.end_replacing();
        }
    }
}

impl Mending {
    pub(crate) fn step<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        match std::mem::take(&mut self.step) {
            Step::Idle if now.mono_us >= self.not_before_us && !cx.stopping => {
                let Some(base) = cx.indexes.take_damaged() else {
                    return self.begin_shrinking(cx, out);
                };
                let Some(segment) = cx.log.segment_of(base).filter(|s| s.base == base) else {
                    return;
                };
                cx.indexes.give_up();
                cx.log.index_is_gone(segment.number);
                cx.index_pages.forget(base);
                timers.lose_index(base);
                self.read_anew(cx, segment, false, out);
            }
            Step::Update { segment, stretches, indexed, slot } => {
                self.update_queues(cx, timers, segment, stretches, indexed, slot);
            }
            step => self.step = step,
        }
    }

    /// Begins with the next index that is much larger than it needs to be.
    fn begin_shrinking<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        for _ in 0..SEGMENTS_A_STEP {
            let Some(base) = cx.indexes.take_shrinkable() else { return };
            let segment = cx.log.segment_of(base).filter(|segment| segment.base == base);
            if let Some(segment) = segment.filter(|segment| is_mostly_dead(cx, segment)) {
                return self.read_anew(cx, segment, true, out);
            }
        }
    }

    fn read_anew<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        segment: Segment,
        is_shrinking: bool,
        out: &mut Outbox<M::Block>,
    ) {
        let (position, gathered) = (segment.base, Gathered::new(segment, &cx.config));
        let punched = punched_bytes(cx, segment.base);
        let work = Work {
            segment,
            is_shrinking,
            punched,
            position,
            epoch: 0,
            gathered,
            is_sealed: false,
            salvaged: 0,
        };
        self.read_segment(cx, Box::new(work), READ_BYTES, out);
    }

    /// Reads the next part, or writes the index when all was read.
    fn read_segment<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        mut work: Box<Work>,
        bytes: u64,
        out: &mut Outbox<M::Block>,
    ) {
        let hole = cx.state.holes.get(work.segment.base);
        while let Some((from, bytes)) = hole.and_then(|hole| hole.range_at(work.position)) {
            work.position = from + bytes;
        }
        let (position, end) = (work.position, work.segment.end());
        if position >= end {
            return self.write_anew(cx, *work, out);
        }
        let end = hole.and_then(|hole| hole.next_from(position)).unwrap_or(end);
        let bytes = bytes.min(end - position) as u32;
        self.step = Step::Read(work);
        self.read += 1;
        let read = ReadId { owner: Owner::Mending, number: self.read }.code();
        out.actions.push(Action::Read { read, position, bytes });
    }

    /// A part of the segment was read, or could not be.
    pub(crate) fn read_ended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        read: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        if read != self.read || !matches!(self.step, Step::Read(_)) {
            return;
        }
        let Step::Read(mut work) = std::mem::take(&mut self.step) else { return };
        if work.is_shrinking && work.punched != punched_bytes(cx, work.segment.base) {
            // Another hole was punched, so what was read may be gone. The segment is examined again
            // later.
            return;
        }
        let Ok(block) = result else {
            if !work.is_shrinking {
                self.retry_later(&mut cx.indexes, work.segment.base, now);
            }
            return;
        };
        let (start, bytes) = (work.position, block.bytes());
        let mut at = 0;
        while at < bytes.len() {
            work.position = start + at as u64;
            // Where no unit begins, there is damage, a hole, or space that a seal left unused.
            let length = unit_at(cx, work.position, work.segment, &bytes[at..]);
            let length = length.unwrap_or(BLOCK_BYTES);
            let taken = match bytes.get(at..at + length) {
                None => Err(length as u64),
                Some(unit) if take_unit(cx, &mut work, unit) => Ok(()),
                Some(_) => salvage(cx, &mut work, &bytes[at..], length),
            };
            if let Err(needed) = taken {
                return self.read_segment(cx, work, READ_BYTES.max(needed), out);
            }
            at += length;
        }
        work.position = start + bytes.len() as u64;
        self.read_segment(cx, work, READ_BYTES, out);
    }

    fn write_anew<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        work: Work,
        out: &mut Outbox<M::Block>,
    ) {
        let Work { segment, is_shrinking, epoch, gathered, .. } = work;
        if is_shrinking {
            let topics = &cx.state.contents;
            let owned = gathered.entries().filter(|(id, _)| topics.owns(id.topic, segment.number));
            let bytes = owned.flat_map(|(_, entries)| entries).map(|entry| u64::from(entry.bytes));
            if bytes.sum::<u64>() != topics.live_bytes(segment.number) {
                return;
            }
            cx.indexes.give_up();
        }
        self.step = Step::Write { segment, is_shrinking };
        cx.indexes.begin_replacing(segment.base);
        let rows = Arc::new(gathered.finish(epoch));
        out.actions.push(Action::WriteIndex { rows });
    }

    /// The new index was written, or could not be.
    pub(crate) fn written<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        result: Result<Indexed, DiskError>,
    ) {
        let now = cx.now;
        let Step::Write { segment, is_shrinking } = std::mem::take(&mut self.step) else {
            return;
        };
        cx.index_pages.forget(segment.base);
        let Ok(indexed) = result else {
            cx.indexes.end_replacing();
            if !is_shrinking {
                self.retry_later(&mut cx.indexes, segment.base, now);
            }
            return;
        };
        cx.figures.indexes_mended += u64::from(!is_shrinking);
        let mut stretches = BTreeMap::<u32, Vec<StretchRow>>::new();
        for row in &indexed.stretches {
            stretches.entry(row.slot).or_default().push(*row);
        }
        self.step = Step::Update { segment, stretches, indexed, slot: 0 };
    }

    fn update_queues<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        segment: Segment,
        mut stretches: BTreeMap<u32, Vec<StretchRow>>,
        indexed: Indexed,
        slot: u32,
    ) {
        let end = slot.saturating_add(QUEUES_A_STEP).min(cx.state.queues.slots());
        for slot in slot..end {
            let rows = stretches.remove(&slot).unwrap_or_default();
            let number = segment.number;
            let rows = rows.iter().map(|row| Stretch::of(number, row));
            cx.state.queues.at_mut(slot).replace_stretches(number, rows);
        }
        if end < cx.state.queues.slots() {
            self.step = Step::Update { segment, stretches, indexed, slot: end };
            return;
        }
        let State { contents, queues, .. } = &mut cx.state;
        contents.refill(segment.number, &indexed.topics, |topic| {
            let mut slots = queues.slots_of(topic).iter();
            slots.any(|slot| queues.at(*slot).is_in(segment.number))
        });
        self.pause_us = 0;
        cx.indexes.end_replacing();
        cx.index_pages.forget(segment.base);
        cx.log.indexed(segment.number, indexed.pages);
        timers.segment_indexed(cx, segment.number);
    }
}

/// Whether an index has more than twice as many rows as the segment can still have records.
fn is_mostly_dead<M: Memory>(cx: &Context<M>, segment: &Segment) -> bool {
    let rows = segment.index.map_or(0, |pages| u64::from(pages.records));
    let punched = punched_bytes(cx, segment.base);
    let records_max = segment.bytes.saturating_sub(punched) / HEADER_BYTES as u64;
    rows >= ROWS_MIN && rows > 2 * records_max
}

fn punched_bytes<M: Memory>(cx: &Context<M>, base: u64) -> u64 {
    cx.state.holes.get(base).map_or(0, Hole::bytes)
}

/// Length of the unit that begins here, if one may.
fn unit_at<M: Memory>(
    cx: &Context<M>,
    position: u64,
    segment: Segment,
    bytes: &[u8],
) -> Option<usize> {
    let header = UnitHeader::read(bytes)?;
    let shard = u32::from(cx.config.shard);
    let is_ours = is_of(header, cx.config.log_id, shard, position);
    let length = u64::from(header.unit_bytes.get());
    let fits = length > 0
        && length.is_multiple_of(BLOCK_BYTES as u64)
        && length <= segment.end() - position;
    (is_ours && fits).then_some(length as usize)
}

/// No intact unit begins at the current position, so the new index may lack records. Takes the intact ones that
/// begin in the first `length` of `bytes`. The error is the length that must be read for that.
fn salvage<M: Memory>(
    cx: &mut Context<M>,
    work: &mut Work,
    bytes: &[u8],
    length: usize,
) -> Result<(), u64> {
    if work.is_sealed || work.is_shrinking {
        return Ok(());
    }
    // A hole may have taken the last unit, and then unused space looks the same.
    let has_hole = work.punched > 0;
    work.gathered.set_coverage(if has_hole { Coverage::Unknown } else { Coverage::Partial });
    if !has_hole && cx.repairs.has_replicas {
        cx.reads.is_damaged(work.position);
        cx.repairs.note_missing_rows(work.position, cx.now);
    }
    let (start, hole) = (work.position, cx.state.holes.get(work.segment.base));
    let end = hole.and_then(|hole| hole.next_from(start)).unwrap_or(work.segment.end());
    let mut salvage = Salvage { position: work.salvaged, end };
    loop {
        let next = salvage.next((start, bytes), start + length as u64);
        work.salvaged = salvage.position;
        match next {
            Salvaged::Record(found) => take_record(cx, work, &found),
            Salvaged::Longer(end) => return Err((end - start).next_multiple_of(BLOCK_BYTES as u64)),
            Salvaged::End => return Ok(()),
        }
    }
}

/// Takes the records of the unit at the current position. Returns whether it is intact.
fn take_unit<M: Memory>(cx: &Context<M>, work: &mut Work, unit: &[u8]) -> bool {
    let is_unit = unit_at(cx, work.position, work.segment, unit).is_some();
    let Some(header) = UnitHeader::read(unit).filter(|_| is_unit) else { return false };
    let epoch = header.epoch.get();
    let Ok(is_last) = check_unit(unit, true) else { return false };
    work.is_sealed |= is_last;
    work.epoch = epoch;
    let mut at = UNIT_HEADER_BYTES;
    while at < unit.len() {
        let Ok((next, found)) = record::read_one(unit, at) else { break };
        if let Some(found) = found {
            take_record(cx, work, &found);
        }
        at = next;
    }
    true
}

fn take_record<M: Memory>(cx: &Context<M>, work: &mut Work, found: &RecordRef<'_>) {
    let header = found.header;
    let is_message = header.prefix.kind == Kind::Message as u8;
    let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
    let slot = if is_message { cx.state.queues.slot(id) } else { None };
    work.gathered.take(slot, found);
}
