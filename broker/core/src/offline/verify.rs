//! Aggregates the events of a log walk, and classifies the corruption that it finds.
//!
//! Invariants:
//! - queue offsets rise by one from record to record of a queue, unless the log records a jump. Another gap is
//!   attributed to the corruption between the two records; without any, it counts as corruption itself;
//! - nothing is classified before the end, because the last unit may have the highest `flushed`.

use crate::hole::{PunchedLogHoles, PunchedSegmentHoles};
use crate::offline::walk::{LogCorruption, UNREADABLE, WalkEvent};
use crate::queue::QueueSnapshot;
use crate::state::snapshot::{self, SnapshotItem};
use ringmq_schema::record::{FLAG_MOVED, RecordKind, RecordRef};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Statistics of one segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentStats {
    /// Position of its first byte.
    pub base: u64,
    /// Length of its file.
    pub bytes: u64,
    /// Bytes of valid units.
    pub used_bytes: u64,
    /// Valid units.
    pub units: u64,
    /// Records, except control records.
    pub records: u64,
    /// Records that are messages.
    pub messages: u64,
    /// Unused bytes in units and after a seal.
    pub padding_bytes: u64,
    /// Earliest and latest store time of a record.
    pub store_ms: Option<(i64, i64)>,
    /// Lowest and highest epoch.
    pub epochs: Option<(u32, u32)>,
    /// Whether it ends with a seal: the log continues in the next segment.
    pub sealed: bool,
    /// End of the last valid unit.
    pub end: u64,
}

/// Whether a corrupt range is a torn tail or lies inside the durable log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CorruptionClass {
    /// At or above the durable end: the rest of a write that a crash cut short. The broker
    /// truncates it when it starts.
    TornTail,
    /// Below the durable end, or unreadable: something that may have been durable is missing.
    Interior,
}

/// A corrupt range, and the messages that it affects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorruptionImpact {
    /// The range, and what is wrong with it.
    pub corruption: LogCorruption,
    /// Whether it is a torn tail.
    pub class: CorruptionClass,
    /// Offsets in the corrupt range, first and end, by topic id and queue: those that can still be
    /// read, and those that are missing between the records around it. With several corrupt ranges
    /// between two records, each may be the cause.
    pub affected_offsets: BTreeMap<(u32, u32), (u64, u64)>,
    /// Intact records inside the corrupt range.
    pub readable_records: u64,
}

/// The result of verifying a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerificationReport {
    /// The segments, in order.
    pub segments: Vec<SegmentStats>,
    /// The corrupt ranges, by position.
    pub losses: Vec<CorruptionImpact>,
    /// Bytes freed by holes below the durable end. They held nothing that was still kept.
    pub hole_bytes: u64,
    /// W: the log was durable at least up to here.
    pub flushed: u64,
    /// Where the log ends, without a torn tail.
    pub end: u64,
}

impl VerificationReport {
    /// Whether anything that was durable is lost.
    pub fn is_corrupt(&self) -> bool {
        self.losses.iter().any(|loss| loss.class == CorruptionClass::Interior)
    }
}

#[derive(Debug, Clone)]
struct ExpectedQueueOffset {
    next: u64,
    /// Number of defects found before the queue's last record.
    defects_before: usize,
}

/// The kind of a defect in a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DefectKind {
    /// The bytes are not what was written.
    CorruptBytes,
    /// The bytes are intact, but the offsets are not consecutive.
    NonConsecutiveOffsets,
    /// Segments are missing or overlap. No crash causes this, and the broker rejects such a log.
    SegmentGapOrOverlap,
}

#[derive(Debug, Clone)]
struct LogDefect {
    loss: CorruptionImpact,
    kind: DefectKind,
}

/// Verifies a log from the events of a walk: collects statistics, checks queue offsets and
/// classifies corruption.
#[derive(Debug, Clone, Default)]
pub struct LogVerifier {
    segments: Vec<SegmentStats>,
    defects: Vec<LogDefect>,
    queues: BTreeMap<(u32, u32), ExpectedQueueOffset>,
    /// Queues whose last message came with a move.
    moved: BTreeSet<(u32, u32)>,
    /// Zeros up to the end of a segment that do not follow corruption.
    zeroed_ranges: Vec<(u64, u64)>,
    holes: PunchedLogHoles,
}

impl LogVerifier {
    /// Processes the next event of a walk. The walk must cover all segments of one log.
    pub fn handle_event(&mut self, event: &WalkEvent<'_>) {
        match *event {
            WalkEvent::Segment(file) => self.begin_segment(file.base, file.bytes),
            WalkEvent::Corruption(corruption) => {
                self.add_defect(corruption, DefectKind::CorruptBytes)
            }
            WalkEvent::Record { position, record, in_valid_unit } => {
                let header = record.header;
                let message = header.prefix.kind == RecordKind::Message as u8;
                if in_valid_unit {
                    let store_ms = header.store_ms.get();
                    if let Some(segment) = self.segments.last_mut() {
                        segment.records += 1;
                        segment.messages += u64::from(message);
                        let (first, last) = segment.store_ms.unwrap_or((store_ms, store_ms));
                        segment.store_ms = Some((first.min(store_ms), last.max(store_ms)));
                    }
                } else if let Some(found) = self.defects.last_mut() {
                    found.loss.readable_records += 1;
                }
                if in_valid_unit {
                    self.apply_control_record(&record);
                }
                if message {
                    let queue = (header.topic.get(), header.queue.get());
                    let to = position.saturating_add(record.bytes.len() as u64);
                    // A moved queue begins at any offset, and has the gaps of its source.
                    let is_moved = header.flags.get() & FLAG_MOVED != 0;
                    if self.moved.remove(&queue) || is_moved {
                        let last = self
                            .queues
                            .entry(queue)
                            .or_insert(ExpectedQueueOffset { next: 0, defects_before: 0 });
                        if in_valid_unit && last.defects_before == self.defects.len() {
                            last.next = last.next.max(header.offset.get());
                        }
                    }
                    self.moved.extend(is_moved.then_some(queue));
                    self.check_next_offset(queue, header.offset.get(), in_valid_unit, position..to);
                }
            }
            WalkEvent::Unit { header } => {
                // The log continues, so these zeros were not free space at its end.
                self.report_zeroed_ranges();
                let Some(segment) = self.segments.last_mut() else { return };
                let bytes = u64::from(header.unit_bytes.get());
                let epoch = header.epoch.get();
                segment.units += 1;
                segment.used_bytes += bytes;
                segment.end = header.position.get().saturating_add(bytes);
                let (low, high) = segment.epochs.unwrap_or((epoch, epoch));
                segment.epochs = Some((low.min(epoch), high.max(epoch)));
            }
            WalkEvent::Padding { bytes, .. } => {
                if let Some(segment) = self.segments.last_mut() {
                    segment.padding_bytes += bytes;
                }
            }
            WalkEvent::Seal { bytes, rest, .. } => {
                if let Some(segment) = self.segments.last_mut() {
                    segment.padding_bytes += bytes + rest;
                    segment.sealed = true;
                }
            }
            WalkEvent::Free { from, to } => {
                // The preceding corrupt range may have been a seal. Then the zeros after it are
                // normal, so they do not count.
                let follows_corruption =
                    self.defects.last().is_some_and(|last| last.loss.corruption.to == from);
                if !follows_corruption {
                    self.zeroed_ranges.push((from, to));
                }
            }
        }
    }

    /// Collects holes and the ends of queues.
    fn apply_control_record(&mut self, record: &RecordRef<'_>) {
        let kind = record.header.prefix.kind;
        if kind == RecordKind::Hole as u8 {
            PunchedSegmentHoles::decode(record.payload)
                .into_iter()
                .for_each(|hole| self.holes.insert(hole));
        } else if kind == RecordKind::Snapshot as u8 {
            let (mut queues, mut jumps) = (Vec::new(), Vec::new());
            // A slice that does not parse is ignored here. Recovery rejects it.
            let _ = snapshot::read_slice(record.payload, |item| match item {
                SnapshotItem::Hole(hole) => self.holes.insert(hole),
                SnapshotItem::Queue(queue) => queues.push(queue),
                SnapshotItem::Jump(id, jump) => jumps.push(((id.topic, id.queue), jump)),
                _ => {}
            });
            jumps.into_iter().for_each(|(id, jump)| self.pass_jump(id, jump));
            queues.iter().for_each(|queue| self.skip_to_logged_end(queue, queues.len() == 1));
        }
    }

    /// A jump explains a gap only if no message is missing before it.
    fn pass_jump(&mut self, id: (u32, u32), jump: Range<u64>) {
        if self.has_log_start() && jump.start == 0 {
            self.queues.entry(id).or_insert(ExpectedQueueOffset { next: 0, defects_before: 0 });
        }
        if let Some(last) = self.queues.get_mut(&id).filter(|last| last.next == jump.start) {
            last.next = jump.end;
        }
    }

    /// A queue continues where the log says: it may have moved here empty, or skipped offsets that
    /// a restore has lost, which it logs in a slice of its own. After a defect, a gap is still
    /// attributed to that defect.
    fn skip_to_logged_end(&mut self, queue: &QueueSnapshot, has_own_slice: bool) {
        let (id, next) = ((queue.id.topic, queue.id.queue), queue.next_offset);
        let is_all_known = self.has_log_start() && self.defects.is_empty();
        if let Some(last) = self.queues.get_mut(&id) {
            if has_own_slice && last.defects_before == self.defects.len() {
                last.next = last.next.max(next);
            }
        } else if queue.min_offset == next || is_all_known {
            self.queues.insert(id, ExpectedQueueOffset { next, defects_before: 0 });
        }
    }

    fn has_log_start(&self) -> bool {
        self.segments.first().is_some_and(|first| first.base == 0)
    }

    fn begin_segment(&mut self, base: u64, bytes: u64) {
        let expected = self.segments.last().map(|last| last.base.saturating_add(last.bytes));
        if let Some(expected) = expected.filter(|&expected| expected != base) {
            let reason = if expected < base {
                "a segment is missing before this one"
            } else {
                "two segments overlap"
            };
            let from = expected.min(base);
            let to = expected.max(base);
            self.add_defect(LogCorruption { from, to, reason }, DefectKind::SegmentGapOrOverlap);
        }
        self.segments.push(SegmentStats {
            base,
            bytes,
            used_bytes: 0,
            units: 0,
            records: 0,
            messages: 0,
            padding_bytes: 0,
            store_ms: None,
            epochs: None,
            sealed: false,
            end: base,
        });
    }

    fn report_zeroed_ranges(&mut self) {
        for (from, to) in std::mem::take(&mut self.zeroed_ranges) {
            let reason = "there are zeros instead of a unit";
            self.add_defect(LogCorruption { from, to, reason }, DefectKind::CorruptBytes);
        }
    }

    fn add_defect(&mut self, corruption: LogCorruption, kind: DefectKind) {
        // `finish` sets the final class.
        let verdict = CorruptionClass::Interior;
        let loss = CorruptionImpact {
            corruption,
            class: verdict,
            affected_offsets: BTreeMap::new(),
            readable_records: 0,
        };
        self.defects.push(LogDefect { loss, kind });
    }

    /// Checks that a message has the next offset of its queue, and attributes a gap to earlier
    /// corruption.
    fn check_next_offset(
        &mut self,
        queue: (u32, u32),
        offset: u64,
        in_valid_unit: bool,
        range: Range<u64>,
    ) {
        let count = self.defects.len();
        if !in_valid_unit {
            if let Some(found) = self.defects.last_mut() {
                add_affected_offsets(&mut found.loss, queue, offset, offset.saturating_add(1));
            }
            return;
        }
        // The front of the log may have been deleted, and the first offsets of the queue with it.
        let start = if self.has_log_start() { 0 } else { offset };
        let fresh = ExpectedQueueOffset { next: start, defects_before: 0 };
        let last = self.queues.entry(queue).or_insert(fresh);
        let expected = last.next;
        let since = last.defects_before;
        *last = ExpectedQueueOffset { next: offset.saturating_add(1), defects_before: count };
        if offset == expected {
            return;
        }
        if offset > expected && since < count {
            let mut explained = false;
            for found in &mut self.defects[since..] {
                if found.kind != DefectKind::NonConsecutiveOffsets {
                    add_affected_offsets(&mut found.loss, queue, expected, offset);
                    explained = true;
                }
            }
            if explained {
                return;
            }
        }
        let reason = if offset > expected {
            "queue offsets are missing before this record, and nothing before it is corrupt"
        } else {
            "the queue offset of this record was already used"
        };
        self.add_defect(
            LogCorruption { from: range.start, to: range.end, reason },
            DefectKind::NonConsecutiveOffsets,
        );
        if let Some(found) = self.defects.last_mut() {
            add_affected_offsets(
                &mut found.loss,
                queue,
                expected.min(offset),
                expected.max(offset),
            );
        }
        if let Some(last) = self.queues.get_mut(&queue) {
            last.defects_before = self.defects.len();
        }
    }

    /// Classifies the defects. `flushed` is that of the walk after all segments.
    pub fn finish(mut self, flushed: u64) -> VerificationReport {
        let last_unit = self.segments.iter().filter(|s| s.units > 0).map(|s| s.end).max();
        if self.zeroed_ranges.iter().any(|&(from, _)| from < flushed) {
            self.report_zeroed_ranges();
        }
        let holes = std::mem::take(&mut self.holes);
        let mut hole_bytes = 0;
        self.defects.retain(|LogDefect { loss, kind }| {
            let LogCorruption { from, to, .. } = loss.corruption;
            let is_hole =
                *kind == DefectKind::CorruptBytes && to <= flushed && holes.covers(from, to);
            hole_bytes += if is_hole { to - from } else { 0 };
            !is_hole
        });
        let cut = self.defects.iter().filter(|found| found.kind == DefectKind::CorruptBytes);
        let cut = cut.map(|found| found.loss.corruption.from).filter(|&from| from >= flushed).min();
        let mut losses = Vec::with_capacity(self.defects.len());
        for mut found in self.defects {
            let limit = match found.kind {
                // What was not read may show that it was durable.
                DefectKind::CorruptBytes if found.loss.corruption.reason == UNREADABLE => u64::MAX,
                DefectKind::CorruptBytes => flushed,
                DefectKind::NonConsecutiveOffsets => cut.unwrap_or(u64::MAX),
                DefectKind::SegmentGapOrOverlap => u64::MAX,
            };
            if found.loss.corruption.from >= limit {
                found.loss.class = CorruptionClass::TornTail;
            }
            losses.push(found.loss);
        }
        losses.sort_by_key(|loss| loss.corruption.from);
        let start = self.segments.first().map_or(0, |first| first.base);
        let end = cut.or(last_unit).unwrap_or(start);
        VerificationReport { segments: self.segments, losses, hole_bytes, flushed, end }
    }
}

fn add_affected_offsets(loss: &mut CorruptionImpact, queue: (u32, u32), first: u64, end: u64) {
    let range = loss.affected_offsets.entry(queue).or_insert((first, end));
    *range = (range.0.min(first), range.1.max(end));
}
