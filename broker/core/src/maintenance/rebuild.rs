//! Rebuilds the index of a sealed segment when a page of it is corrupt or stays unreadable, or when
//! most of its rows are of records in holes.
//!
//! The segment is read from its beginning, a part per step. Its records become rows, and the new
//! index replaces the old one. While a corrupt index is rebuilt, requests that need it fail with
//! `ReadFailed`. An index that only becomes smaller stays in use until the new one is being
//! written; from then on reads of it wait until all queues know the new one.
//!
//! Invariants:
//! - one segment is handled at a time, and a step is bounded;
//! - nothing is looked up in the new index before all queues know it, because its rows have other
//!   numbers;
//! - data that the disk does not return is not treated as lost: it is read again later, and no
//!   index becomes smaller by it.

use crate::context::ShardContext;
use crate::context::indexes::IndexMaintenance;
use crate::hole::PunchedSegmentHoles;
use crate::index::{DirectoryRowSummary, IndexCoverage, IndexSummary};
use crate::interface::{Action, BLOCK_BYTES, DiskError, LogBlock, Now, Outbox};
use crate::log::rows_builder::SegmentRowsBuilder;
use crate::log::salvage::{SalvageCursor, SalvageStep};
use crate::log::{Segment, check_unit, header_matches};
use crate::peer::QueueId;
use crate::queue::IndexedOffsetRange;
use crate::reads::{DiskReadOwner, ReadId};
use crate::state::ShardState;
use crate::timers::TimerScheduler;
use ringmq_schema::record::{
    self, HEADER_BYTES, RecordKind, RecordRef, UNIT_HEADER_BYTES, UnitHeader,
};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// Bytes of a segment read in one step, unless a unit is longer.
const READ_BYTES: u64 = 1 << 20;
/// Queues updated in one step.
const QUEUES_PER_STEP: u32 = 1000;
/// Indexes with fewer rows are not made smaller.
const SHRINK_ROWS_MIN: u64 = 64;
/// Segments examined in one step for an index that could be smaller.
const SEGMENTS_PER_STEP: usize = 100;
/// Backoff after a failure. It doubles with each further failure up to the maximum, because the
/// disk may soon work again.
const BACKOFF_MIN_US: u64 = 1_000_000;
const BACKOFF_MAX_US: u64 = 32 * BACKOFF_MIN_US;

/// Rebuilds corrupt or oversized indexes from their segments, one at a time.
#[derive(Debug, Default)]
pub(crate) struct IndexRebuilder {
    not_before_us: u64,
    /// The last backoff after a failure.
    backoff_us: u64,
    step: RebuildStage,
    last_read_id: u64,
}

#[derive(Debug, Default)]
enum RebuildStage {
    #[default]
    Idle,
    Read(Box<IndexRebuildScan>),
    Write {
        segment: Segment,
        /// The old index is intact, and only becomes smaller.
        is_shrinking: bool,
    },
    /// Queues below `slot` know the new index.
    UpdateQueues {
        segment: Segment,
        stretches: BTreeMap<u32, Vec<DirectoryRowSummary>>,
        indexed: IndexSummary,
        slot: u32,
    },
}

/// Progress of reading one segment to rebuild its index.
#[derive(Debug)]
struct IndexRebuildScan {
    segment: Segment,
    is_shrinking: bool,
    /// Bytes of the segment that were in holes when the scan began.
    punched_bytes: u64,
    position: u64,
    epoch: u32,
    rows: SegmentRowsBuilder,
    /// The last unit of the segment was read.
    has_read_last_unit: bool,
    /// The intact records of corrupt ranges were salvaged up to this position.
    salvaged_until: u64,
}

impl IndexRebuilder {
    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self, indexes: &IndexMaintenance) -> Option<u64> {
        match self.step {
            RebuildStage::UpdateQueues { .. } => Some(0),
            RebuildStage::Idle if indexes.has_pending_rebuild() => Some(self.not_before_us),
            _ => None,
        }
    }

    fn retry_later(&mut self, indexes: &mut IndexMaintenance, base: u64, now: Now) {
        indexes.mark_for_rebuild(base);
        self.backoff_us = (2 * self.backoff_us).clamp(BACKOFF_MIN_US, BACKOFF_MAX_US);
        self.not_before_us = now.mono_us + self.backoff_us;
    }

    /// Whether an index is being written.
    pub(super) fn is_writing(&self) -> bool {
        matches!(self.step, RebuildStage::Write { .. })
    }

    /// Whether the rebuilt index of this segment is being written.
    pub(super) fn is_writing_segment(&self, base: u64) -> bool {
        matches!(&self.step, RebuildStage::Write { segment, .. } if segment.base == base)
    }

    /// Cancels any rebuild of a deleted segment.
    pub(crate) fn forget_segment(&mut self, indexes: &mut IndexMaintenance, base: u64) {
        indexes.remove_segment(base);
        let is_current = match &self.step {
            RebuildStage::Idle => false,
            RebuildStage::Read(scan) => scan.segment.base == base,
            RebuildStage::Write { segment, .. } | RebuildStage::UpdateQueues { segment, .. } => {
                segment.base == base
            }
        };
        if is_current {
            self.step = RebuildStage::Idle;
            indexes.end_replacing();
        }
    }
}

impl IndexRebuilder {
    pub(crate) fn step(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        match std::mem::take(&mut self.step) {
            RebuildStage::Idle if now.mono_us >= self.not_before_us && !cx.stopping => {
                let Some(base) = cx.indexes.take_next_rebuild() else {
                    return self.begin_shrinking_index(cx, out);
                };
                let Some(segment) = cx.log.segment_of(base).filter(|s| s.base == base) else {
                    return;
                };
                cx.indexes.invalidate_reads();
                cx.log.invalidate_index(segment.number);
                cx.index_pages.remove_segment(base);
                timers.invalidate_index(base);
                self.begin_rebuild(cx, segment, false, out);
            }
            RebuildStage::UpdateQueues { segment, stretches, indexed, slot } => {
                self.update_queues(cx, timers, segment, stretches, indexed, slot);
            }
            step => self.step = step,
        }
    }

    /// Begins with the next index that is much larger than it needs to be.
    fn begin_shrinking_index(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        for _ in 0..SEGMENTS_PER_STEP {
            let Some(base) = cx.indexes.take_shrinkable() else { return };
            let segment = cx.log.segment_of(base).filter(|segment| segment.base == base);
            if let Some(segment) = segment.filter(|segment| is_index_mostly_punched(cx, segment)) {
                return self.begin_rebuild(cx, segment, true, out);
            }
        }
    }

    fn begin_rebuild(
        &mut self,
        cx: &mut ShardContext,
        segment: Segment,
        is_shrinking: bool,
        out: &mut Outbox,
    ) {
        let position = segment.base;
        let gathered = SegmentRowsBuilder::new(segment, &cx.config);
        let punched = punched_bytes(cx, segment.base);
        let scan = IndexRebuildScan {
            segment,
            is_shrinking,
            punched_bytes: punched,
            position,
            epoch: 0,
            rows: gathered,
            has_read_last_unit: false,
            salvaged_until: 0,
        };
        self.read_segment(cx, Box::new(scan), READ_BYTES, out);
    }

    /// Reads the next part, or writes the index when all was read.
    fn read_segment(
        &mut self,
        cx: &mut ShardContext,
        mut scan: Box<IndexRebuildScan>,
        bytes: u64,
        out: &mut Outbox,
    ) {
        let hole = cx.state.holes.get(scan.segment.base);
        while let Some((from, bytes)) = hole.and_then(|hole| hole.range_at(scan.position)) {
            scan.position = from + bytes;
        }
        let position = scan.position;
        let end = scan.segment.end();
        if position >= end {
            return self.write_index(cx, *scan, out);
        }
        let end = hole.and_then(|hole| hole.next_range_start(position)).unwrap_or(end);
        let bytes = bytes.min(end - position) as u32;
        self.step = RebuildStage::Read(scan);
        self.last_read_id += 1;
        let read =
            ReadId { owner: DiskReadOwner::IndexRebuild, number: self.last_read_id }.encode();
        out.actions.push(Action::Read { read, position, bytes });
    }

    /// Handles a completed or failed read of a part of the segment.
    pub(crate) fn complete_read(
        &mut self,
        cx: &mut ShardContext,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        if read != self.last_read_id || !matches!(self.step, RebuildStage::Read(_)) {
            return;
        }
        let RebuildStage::Read(mut scan) = std::mem::take(&mut self.step) else { return };
        if scan.is_shrinking && scan.punched_bytes != punched_bytes(cx, scan.segment.base) {
            // Another hole was punched, so what was read may be gone. The segment is examined again
            // later.
            return;
        }
        let Ok(block) = result else {
            cx.note_failed_read(DiskReadOwner::IndexRebuild, scan.position);
            if !scan.is_shrinking {
                self.retry_later(&mut cx.indexes, scan.segment.base, now);
            }
            return;
        };
        let start = scan.position;
        let bytes = block.bytes();
        let mut at = 0;
        while at < bytes.len() {
            scan.position = start + at as u64;
            // Where no unit begins, there is corruption, a hole, or space that a seal left unused.
            let length = unit_length_at(cx, scan.position, scan.segment, &bytes[at..]);
            let length = length.unwrap_or(BLOCK_BYTES);
            let indexed = match bytes.get(at..at + length) {
                None => Err(length as u64),
                Some(unit) if index_unit(cx, &mut scan, unit) => Ok(()),
                Some(_) => salvage_records(cx, &mut scan, &bytes[at..], length),
            };
            if let Err(needed) = indexed {
                return self.read_segment(cx, scan, READ_BYTES.max(needed), out);
            }
            at += length;
        }
        scan.position = start + bytes.len() as u64;
        self.read_segment(cx, scan, READ_BYTES, out);
    }

    fn write_index(&mut self, cx: &mut ShardContext, scan: IndexRebuildScan, out: &mut Outbox) {
        let IndexRebuildScan { segment, is_shrinking, epoch, rows: gathered, .. } = scan;
        if is_shrinking {
            let topics = &cx.state.segment_topics;
            let owned =
                gathered.entries().filter(|(id, _)| topics.is_retained(id.topic, segment.number));
            let bytes = owned.flat_map(|(_, entries)| entries).map(|entry| u64::from(entry.bytes));
            if bytes.sum::<u64>() != topics.live_bytes(segment.number) {
                return;
            }
            cx.indexes.invalidate_reads();
        }
        self.step = RebuildStage::Write { segment, is_shrinking };
        cx.indexes.begin_replacing(segment.base);
        let rows = Arc::new(gathered.finish(epoch));
        out.actions.push(Action::WriteIndex { rows });
    }

    /// Handles the completed or failed write of the new index.
    pub(crate) fn complete_write(
        &mut self,
        cx: &mut ShardContext,
        result: Result<IndexSummary, DiskError>,
    ) {
        let now = cx.now;
        let RebuildStage::Write { segment, is_shrinking } = std::mem::take(&mut self.step) else {
            return;
        };
        cx.index_pages.remove_segment(segment.base);
        let Ok(indexed) = result else {
            cx.indexes.end_replacing();
            if !is_shrinking {
                self.retry_later(&mut cx.indexes, segment.base, now);
            }
            return;
        };
        cx.metrics.indexes_rebuilt += u64::from(!is_shrinking);
        let mut stretches = BTreeMap::<u32, Vec<DirectoryRowSummary>>::new();
        for row in &indexed.stretches {
            stretches.entry(row.slot).or_default().push(*row);
        }
        self.step = RebuildStage::UpdateQueues { segment, stretches, indexed, slot: 0 };
    }

    fn update_queues(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        segment: Segment,
        mut stretches: BTreeMap<u32, Vec<DirectoryRowSummary>>,
        indexed: IndexSummary,
        slot: u32,
    ) {
        let end = slot.saturating_add(QUEUES_PER_STEP).min(cx.state.queues.slot_count());
        for slot in slot..end {
            let rows = stretches.remove(&slot).unwrap_or_default();
            let number = segment.number;
            let rows = rows.iter().map(|row| IndexedOffsetRange::from_row(number, row));
            cx.state.queues.at_mut(slot).replace_indexed_ranges(number, rows);
        }
        if end < cx.state.queues.slot_count() {
            self.step = RebuildStage::UpdateQueues { segment, stretches, indexed, slot: end };
            return;
        }
        let ShardState { segment_topics: contents, queues, .. } = &mut cx.state;
        contents.add_repaired(segment.number, &indexed.topics, |topic| {
            let mut slots = queues.slots_of(topic).iter();
            slots.any(|slot| queues.at(*slot).is_indexed_in(segment.number))
        });
        self.backoff_us = 0;
        cx.indexes.end_replacing();
        cx.index_pages.remove_segment(segment.base);
        cx.log.set_index(segment.number, indexed.layout);
        timers.attach_index(cx, segment.number);
    }
}

/// Whether an index has more than twice as many rows as the segment can still have records.
fn is_index_mostly_punched(cx: &ShardContext, segment: &Segment) -> bool {
    let rows = segment.index.map_or(0, |pages| u64::from(pages.record_count));
    let punched = punched_bytes(cx, segment.base);
    let records_max = segment.bytes.saturating_sub(punched) / HEADER_BYTES as u64;
    rows >= SHRINK_ROWS_MIN && rows > 2 * records_max
}

fn punched_bytes(cx: &ShardContext, base: u64) -> u64 {
    cx.state.holes.get(base).map_or(0, PunchedSegmentHoles::freed_bytes)
}

/// Length of the write unit at this position, if its header is plausible.
fn unit_length_at(
    cx: &ShardContext,
    position: u64,
    segment: Segment,
    bytes: &[u8],
) -> Option<usize> {
    let header = UnitHeader::read(bytes)?;
    let shard = u32::from(cx.config.shard);
    let is_ours = header_matches(header, cx.config.log_id, shard, position);
    let length = u64::from(header.unit_bytes.get());
    let fits = length > 0
        && length.is_multiple_of(BLOCK_BYTES as u64)
        && length <= segment.end() - position;
    (is_ours && fits).then_some(length as usize)
}

/// No intact unit begins at the current position, so the new index may lack records. Indexes the
/// intact ones that begin in the first `length` of `bytes`. The error is the length that must be
/// read for that.
fn salvage_records(
    cx: &mut ShardContext,
    scan: &mut IndexRebuildScan,
    bytes: &[u8],
    length: usize,
) -> Result<(), u64> {
    if scan.has_read_last_unit || scan.is_shrinking {
        return Ok(());
    }
    // A hole may have taken the last unit, and then unused space looks the same.
    let has_hole = scan.punched_bytes > 0;
    scan.rows.set_coverage(if has_hole { IndexCoverage::Unknown } else { IndexCoverage::Partial });
    if !has_hole && cx.repairs.has_replicas {
        cx.reads.request_scrub(scan.position);
        cx.repairs.mark_rows_missing(scan.position, cx.now);
    }
    let start = scan.position;
    let hole = cx.state.holes.get(scan.segment.base);
    let end = hole.and_then(|hole| hole.next_range_start(start)).unwrap_or(scan.segment.end());
    let mut salvage = SalvageCursor { position: scan.salvaged_until, end };
    loop {
        let next = salvage.next(start, bytes, start + length as u64);
        scan.salvaged_until = salvage.position;
        match next {
            SalvageStep::Record(found) => index_record(cx, scan, &found),
            SalvageStep::NeedsBytesUntil(end) => {
                return Err((end - start).next_multiple_of(BLOCK_BYTES as u64));
            }
            SalvageStep::End => return Ok(()),
        }
    }
}

/// Indexes the records of the unit at the current position. Returns whether it is intact.
fn index_unit(cx: &ShardContext, scan: &mut IndexRebuildScan, unit: &[u8]) -> bool {
    let is_unit = unit_length_at(cx, scan.position, scan.segment, unit).is_some();
    let Some(header) = UnitHeader::read(unit).filter(|_| is_unit) else { return false };
    let epoch = header.epoch.get();
    let Ok(is_last) = check_unit(unit, true) else { return false };
    scan.has_read_last_unit |= is_last;
    scan.epoch = epoch;
    let mut at = UNIT_HEADER_BYTES;
    while at < unit.len() {
        let Ok((next, found)) = record::read_at(unit, at) else { break };
        if let Some(found) = found {
            index_record(cx, scan, &found);
        }
        at = next;
    }
    true
}

fn index_record(cx: &ShardContext, scan: &mut IndexRebuildScan, found: &RecordRef<'_>) {
    let header = found.header;
    let is_message = header.prefix.kind == RecordKind::Message as u8;
    let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
    let slot = if is_message { cx.state.queues.slot(id) } else { None };
    scan.rows.add_record(slot, found);
}
