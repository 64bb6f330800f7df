//! Finds corruption in the log before a consumer does, and repairs it from another replica.
//!
//! | part | what it does |
//! |---|---|
//! | `scan` | reads one segment, and finds the ranges without intact units |
//! | `corruption` | the ranges that are corrupt, until they are repaired |
//! | `repair` | fetches the units of a range from another replica |
//! | `merge` | takes single records, where that replica has corruption too |
//! | `at_start` | repairs before a master builds its tables |
//! | `tail` | fetches back the end of the log that a master has lost |
//! | `reindex` | updates caches and indexes after a repair |
//!
//! Sealed segments are scanned continuously, one after the other and at a low rate. A segment in
//! which recovery or a consumer hit corruption is scanned immediately. Masters and slaves do the
//! same: a master requests corrupt ranges from its slaves, and a slave from its master, while it
//! replicates from it.
//!
//! A slave may not know all holes of its master's log yet. So it requests a range without units,
//! and what the master does not have either is a hole.
//!
//! Invariants:
//! - a shard does one thing at a time: one read, one request to a replica, or one write;
//! - corruption stays known until it is repaired, or its segment is deleted;
//! - a range that cannot be read is not corrupt. The scan goes on after it, and it stays known until
//!   a replica replaces it or a later scan reads it;
//! - nothing is overwritten that was read and is intact.

pub(crate) mod at_start;
mod corruption;
mod merge;
mod reindex;
mod repair;
mod scan;
pub(crate) mod tail;
#[cfg(test)]
mod tests;

use crate::config::ShardMetrics;
use crate::context::ShardContext;
use crate::interface::{Action, CorruptRange, CorruptionEvent, DiskError, LogBlock, Outbox};
use crate::log::Segment;
use crate::reads::{DiskReadOwner, ReadId};
use crate::replicate::MasterReplication;
use crate::scrub::corruption::CorruptionTracker;
use crate::scrub::repair::{CorruptRangeRepair, RepairAction};
use crate::scrub::scan::{SegmentScrub, ShardLogId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

/// Part of the error in [`Input::ReplicaResponse`](crate::Input::ReplicaResponse), if the replica
/// could not read the range or did not respond. Readers then keep waiting for the repair.
pub const REPLICA_MAY_HAVE_RANGE: &str = "it may have the range";

/// A round takes at least this long, so that a short log is not read all the time.
const ROUND_MIN_US: u64 = 10_000_000;
/// Delay before a log without a sealed segment is checked again.
const IDLE_CHECK_US: u64 = 1_000_000;
/// A read waits this long while consumers read from the disk, and this often at most.
const BUSY_BACKOFF_US: u64 = 20_000;
const BUSY_WAITS_MAX: u32 = 50;
/// Minimum interval between scans of a segment in which consumers hit corruption.
const RESCAN_INTERVAL_US: u64 = 60_000_000;
/// The rescan interval in a replica set, where consumers wait for the repair.
const REPLICATED_RESCAN_INTERVAL_US: u64 = 2_000_000;
/// Backoff after a failed read.
const READ_BACKOFF_US: u64 = 1_000_000;
/// After this many unreadable blocks in a row, the whole disk may fail. The scan then backs off
/// after each block, so that a repair does not rewrite whole segments.
const UNREADABLE_BLOCKS_MAX: u32 = 256;

/// What the scrubber is doing.
#[derive(Debug, Default)]
enum ScrubActivity {
    #[default]
    Idle,
    /// A segment is being scanned; the flag is set while a read is in flight.
    Scan(Box<SegmentScrub>, bool),
    Repair(Box<CorruptRangeRepair>),
}

/// Scans the log of a shard for corruption in the background, and repairs it from other replicas.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    activity: ScrubActivity,
    corruptions: CorruptionTracker,
    /// Ranges that the master of this slave does not have either: begin and end.
    holes: BTreeMap<u64, u64>,
    /// Positions in segments that are to be scanned immediately.
    urgent_scan_positions: BTreeSet<u64>,
    /// The last segment that was scanned because a consumer hit corruption, and when.
    last_reader_triggered_scan: Option<(u64, u64)>,
    /// Whether the segment that is read now is urgent.
    is_urgent: bool,
    /// The next segment of the round begins here or later.
    next_scan_position: u64,
    round_us: u64,
    due_us: u64,
    busy_backoffs: u32,
    unreadable_in_a_row: u32,
    current_read_id: u64,
    scrubbed_bytes: u64,
    repaired_bytes: u64,
}

impl Scrubber {
    /// A scrubber for a log in which recovery found these corrupt ranges.
    pub(crate) fn new(corrupt: &[CorruptRange]) -> Scrubber {
        let mut scrubber = Scrubber::default();
        scrubber.corruptions.add_from_recovery(corrupt);
        scrubber.schedule_scans(corrupt);
        scrubber
    }

    /// Schedules urgent scans of the segments with these ranges, which may turn out to be intact.
    pub(crate) fn schedule_scans(&mut self, ranges: &[CorruptRange]) {
        self.urgent_scan_positions.extend(ranges.iter().map(|range| range.from));
    }

    /// Schedules urgent scans where readers hit corruption.
    fn schedule_reported_scans(&mut self, cx: &mut ShardContext) {
        let now_us = cx.now.mono_us;
        let delay_us = if cx.repairs.has_replicas {
            REPLICATED_RESCAN_INTERVAL_US
        } else {
            RESCAN_INTERVAL_US
        };
        for position in cx.reads.take_scrub_requests() {
            let Some(Segment { base, .. }) = cx.log.segment_of(position) else { continue };
            let is_known = self.corruptions.contains(position)
                || self.is_urgent
                    && matches!(&self.activity, ScrubActivity::Scan(scan, _) if scan.segment.base == base)
                || self.last_reader_triggered_scan.is_some_and(|(last_base, at_us)| {
                    last_base == base && now_us < at_us + delay_us
                });
            if !is_known {
                self.last_reader_triggered_scan = Some((base, now_us));
                self.urgent_scan_positions.insert(base);
                self.due_us = self.due_us.min(now_us);
            }
        }
    }

    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self, cx: &ShardContext) -> Option<u64> {
        if has_stopped_writing(cx) || cx.role.is_slave() && !cx.role.has_master() {
            return None;
        }
        if cx.reads.has_scrub_requests() {
            return Some(0);
        }
        let repair = self.corruptions.next_due();
        match &self.activity {
            ScrubActivity::Scan(_, true) | ScrubActivity::Repair(_) => None,
            ScrubActivity::Scan(_, false) => Some(self.due_us),
            ScrubActivity::Idle if !self.urgent_scan_positions.is_empty() => Some(self.due_us),
            ScrubActivity::Idle if cx.config.scrub_rate == 0 => repair,
            ScrubActivity::Idle => repair.into_iter().chain([self.due_us]).min(),
        }
    }

    /// Whether an urgent scan is running or pending, after corruption was hit or repaired.
    pub(crate) fn has_urgent_scan(&self) -> bool {
        !self.urgent_scan_positions.is_empty()
            || self.is_urgent && matches!(self.activity, ScrubActivity::Scan(..))
    }

    /// Whether corruption is known in a range.
    pub(crate) fn has_corruption_in(&self, range: &CorruptRange) -> bool {
        self.corruptions.overlaps(range)
    }

    /// Whether any corruption is confirmed.
    pub(crate) fn has_confirmed_corruption(&self) -> bool {
        self.corruptions.confirmed_bytes() > 0
    }

    /// Adds the scrubber's counters to the shard's metrics.
    pub(crate) fn fill_metrics(&self, metrics: &mut ShardMetrics) {
        metrics.scrubbed_bytes = self.scrubbed_bytes;
        metrics.repaired_bytes += self.repaired_bytes;
        metrics.unrepaired_bytes = self.corruptions.confirmed_bytes();
    }

    /// Starts or continues the scan or repair that is due.
    pub(crate) fn step(
        &mut self,
        cx: &mut ShardContext,
        replicas: &MasterReplication,
        out: &mut Outbox,
    ) {
        self.schedule_reported_scans(cx);
        let now = cx.now;
        if self.next_wake(cx).is_none_or(|due| due > now.mono_us) {
            return;
        }
        let first = cx.log.start_position();
        self.corruptions.forget_before(first);
        cx.repairs.end_waits_in_range(0..first);
        self.holes.retain(|_, end| *end > first);
        self.preempt_scan(cx, replicas);
        if let ScrubActivity::Idle = self.activity
            && self.urgent_scan_positions.is_empty()
            && let Some(corruption) = self.corruptions.first_due(now).cloned()
        {
            let others = repair_sources(cx, replicas);
            if others.is_empty() {
                self.corruptions.postpone_all(now);
            } else {
                let mut repair = CorruptRangeRepair::new(log_identity(cx), corruption, others);
                repair.may_have_holes = cx.role.is_slave();
                repair.epochs = (!cx.role.is_slave()).then(|| replicas.epochs().clone());
                let next = repair.begin();
                self.activity = ScrubActivity::Repair(Box::new(repair));
                return self.continue_repair(next, cx, out);
            }
        }
        if let ScrubActivity::Idle = self.activity {
            self.start_next_scan(cx);
        }
        self.continue_scan(cx, out);
    }

    /// Aborts a background scan for urgent work. The segment is scanned again later.
    fn preempt_scan(&mut self, cx: &ShardContext, replicas: &MasterReplication) {
        let ScrubActivity::Scan(scan, false) = &self.activity else { return };
        let has_untried = self.corruptions.has_untried_repair_due(cx.now)
            && !repair_sources(cx, replicas).is_empty();
        if !self.is_urgent && (has_untried || !self.urgent_scan_positions.is_empty()) {
            self.next_scan_position = scan.segment.base;
            self.activity = ScrubActivity::Idle;
        }
    }

    /// Cancels the delay before the next read, which was computed from the old rate.
    pub(crate) fn handle_rate_change(&mut self, now_us: u64) {
        if matches!(self.activity, ScrubActivity::Scan(..)) {
            self.due_us = self.due_us.min(now_us);
        }
    }

    /// Starts to scan the next segment, urgent ones first.
    fn start_next_scan(&mut self, cx: &ShardContext) {
        let now_us = cx.now.mono_us;
        while let Some(position) = self.urgent_scan_positions.pop_first() {
            let Some(segment) = cx.log.segment_of(position) else { continue };
            self.urgent_scan_positions.retain(|other| *other >= segment.end());
            return self.begin_scan(cx, segment, true);
        }
        if cx.config.scrub_rate == 0 || now_us < self.due_us {
            return;
        }
        let next = cx.log.segment_of(self.next_scan_position.max(cx.log.start_position()));
        let Some(segment) = next.filter(|segment| is_sealed(cx, segment)) else {
            // The round is over.
            (self.next_scan_position, self.due_us) =
                (0, (self.round_us + ROUND_MIN_US).max(now_us + IDLE_CHECK_US));
            return;
        };
        if self.next_scan_position == 0 {
            self.round_us = now_us;
        }
        self.next_scan_position = segment.end();
        self.begin_scan(cx, segment, false);
    }

    fn begin_scan(&mut self, cx: &ShardContext, segment: Segment, is_urgent: bool) {
        self.is_urgent = is_urgent;
        let scan = SegmentScrub::new(log_identity(cx), segment, cx.log.flushed());
        self.activity = ScrubActivity::Scan(Box::new(scan), false);
    }

    /// Reads the next part of the segment.
    fn continue_scan(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now_us = cx.now.mono_us;
        let ScrubActivity::Scan(scan, is_reading) = &mut self.activity else { return };
        if !self.is_urgent && cx.config.scrub_rate == 0 {
            // Scrubbing was switched off meanwhile, and resumes with this segment when it is on
            // again.
            (self.next_scan_position, self.activity) = (scan.segment.base, ScrubActivity::Idle);
            return;
        }
        let is_busy = cx.reads.waiters().next().is_some();
        if !self.is_urgent && self.busy_backoffs < BUSY_WAITS_MAX && is_busy {
            (self.busy_backoffs, self.due_us) = (self.busy_backoffs + 1, now_us + BUSY_BACKOFF_US);
            return;
        }
        self.busy_backoffs = 0;
        let Some((position, bytes)) =
            scan.next_read(&|position| hole_end_at(cx, &self.holes, position))
        else {
            return self.end_scan(cx, out);
        };
        *is_reading = true;
        self.current_read_id += 1;
        let read =
            ReadId { owner: DiskReadOwner::Scrubbing, number: self.current_read_id }.encode();
        out.actions.push(Action::Read { read, position, bytes });
        let settings = &cx.config;
        let delay_us = match self.is_urgent {
            true => 0,
            false => {
                u64::from(bytes) * 1_000_000 * u64::from(settings.shards) / settings.scrub_rate
            }
        };
        self.due_us = now_us + delay_us;
    }

    fn end_scan(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let ScrubActivity::Scan(mut scan, _) = std::mem::take(&mut self.activity) else { return };
        let segment = scan.segment;
        let end = scan.end;
        // A master knows all holes.
        scan.found.iter_mut().for_each(|corruption| corruption.is_confirmed |= !cx.role.is_slave());
        cx.rebuild_index_if_incomplete(segment.base);
        scan.found
            .iter()
            .filter(|corruption| !corruption.is_unreadable)
            .for_each(|corruption| cx.repairs.add_corrupt_range(&corruption.range, cx.now));
        if self.is_urgent && cx.repairs.has_replicas {
            // Readers may have seen bytes that were read before a repair, or were read wrongly
            // once.
            cx.reads.windows.invalidate(segment.base, end);
        }
        let findings = self.corruptions.apply_scan(segment.base, end, scan.found);
        out.actions.extend(findings.into_iter().map(Action::Report));
    }

    /// Handles the result of a read for a scan or a repair.
    pub(crate) fn complete_read(
        &mut self,
        cx: &mut ShardContext,
        replicas: &MasterReplication,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        if read != self.current_read_id {
            return;
        }
        if let ScrubActivity::Repair(repair) = &mut self.activity
            && !has_stopped_writing(cx)
        {
            let is_kept = cx.log.segment_of(repair.corruption.range.from).is_some();
            if is_kept && result.is_err() {
                note_failed_read(cx);
            }
            let own = result.ok().filter(|_| is_kept);
            let next = repair.merge_local(own.as_ref().map(|block| block.bytes()));
            return self.continue_repair(next, cx, out);
        }
        let ScrubActivity::Scan(scan, is_reading @ true) = &mut self.activity else { return };
        *is_reading = false;
        if cx.log.segment_of(scan.segment.base).is_none() {
            // The segment was deleted meanwhile.
            self.activity = ScrubActivity::Idle;
            return;
        }
        match result {
            Ok(block) => {
                self.unreadable_in_a_row = 0;
                self.scrubbed_bytes += block.bytes().len() as u64;
                scan.verify(block.bytes(), &|position| hole_end_at(cx, &self.holes, position));
            }
            Err(_) => {
                note_failed_read(cx);
                if !scan.shorten_read() {
                    scan.skip_unreadable_block();
                    let is_repairable = !repair_sources(cx, replicas).is_empty();
                    self.unreadable_in_a_row = self.unreadable_in_a_row.saturating_add(1);
                    if !is_repairable || self.unreadable_in_a_row > UNREADABLE_BLOCKS_MAX {
                        self.due_us = self.due_us.max(cx.now.mono_us + READ_BACKOFF_US);
                    }
                }
            }
        }
        self.step(cx, replicas, out);
    }

    /// Continues a repair with another replica's response, or its failure.
    pub(crate) fn handle_replica_response(
        &mut self,
        cx: &mut ShardContext,
        result: Result<&[u8], String>,
        out: &mut Outbox,
    ) {
        if let ScrubActivity::Repair(repair) = &mut self.activity
            && !has_stopped_writing(cx)
        {
            if result.as_ref().is_err_and(|error| error.contains(REPLICA_MAY_HAVE_RANGE)) {
                cx.repairs.extend_after_failed_read(cx.now);
            }
            let next = repair.handle_response(result);
            self.continue_repair(next, cx, out);
        }
    }

    /// Handles the result of a repair write. Returns the range that was overwritten.
    pub(crate) fn complete_repair_write(
        &mut self,
        cx: &mut ShardContext,
        result: Result<(), DiskError>,
        out: &mut Outbox,
    ) -> Option<Range<u64>> {
        let ScrubActivity::Repair(repair) = &mut self.activity else { return None };
        if has_stopped_writing(cx) {
            return None;
        }
        let (next, overwritten) = match repair.complete_write(result) {
            Err(reason) => (RepairAction::Finished(Err(reason)), None),
            Ok((units, to, epoch)) => {
                let from = repair.corruption.range.from;
                cx.repairs.end_waits_in_range(from..to);
                reindex::reindex_repaired(cx, from, units);
                let end = to.max(from + units.len() as u64);
                if to > from {
                    self.repaired_bytes += units.len() as u64;
                    self.corruptions.mark_repaired_up_to(from, to, epoch);
                }
                repair.has_written = true;
                (repair.advance(to, epoch), Some(from..end))
            }
        };
        self.continue_repair(next, cx, out);
        overwritten
    }

    fn continue_repair(&mut self, mut next: RepairAction, cx: &mut ShardContext, out: &mut Outbox) {
        let ScrubActivity::Repair(repair) = &mut self.activity else { return };
        loop {
            let from = repair.corruption.range.from;
            match next {
                RepairAction::Fetch { position, bytes } => {
                    let address = repair.current_replica_address().to_owned();
                    out.actions.push(Action::ReadFromReplica { address, position, bytes });
                    return;
                }
                RepairAction::ReadLocal { .. } if cx.log.segment_of(from).is_none() => {
                    next = repair.merge_local(None);
                }
                RepairAction::ReadLocal { position, bytes } => {
                    self.current_read_id += 1;
                    let read =
                        ReadId { owner: DiskReadOwner::Scrubbing, number: self.current_read_id }
                            .encode();
                    out.actions.push(Action::Read { read, position, bytes });
                    return;
                }
                RepairAction::Write { bytes } => {
                    repair.corruption.is_confirmed = true;
                    self.corruptions.confirm(from);
                    let block = cx.log.copy_to_block(&repair.received[..bytes]);
                    out.actions.push(Action::WriteRepair { position: from, block });
                    return;
                }
                RepairAction::Hole { to } => {
                    self.holes.insert(from, to);
                    let epoch = repair.corruption.preceding_epoch;
                    self.corruptions.mark_repaired_up_to(from, to, epoch);
                    next = repair.advance(to, epoch);
                }
                RepairAction::Finished(result) => return self.end_repair(result, cx, out),
            }
        }
    }

    fn end_repair(&mut self, result: Result<(), String>, cx: &ShardContext, out: &mut Outbox) {
        let ScrubActivity::Repair(repair) = std::mem::take(&mut self.activity) else { return };
        let from = repair.original_start;
        let left = repair.corruption.range.from;
        let now = cx.now;
        let finding = match result {
            Err(reason) => self.corruptions.postpone_repair(
                left,
                reason,
                now,
                cx.repairs.is_repair_awaited(left, now),
            ),
            // A range that turned out to be a hole is not reported.
            Ok(()) if !repair.corruption.is_confirmed => None,
            Ok(()) => {
                let to = repair.corruption.range.to;
                let was_replayed = repair.corruption.needs_replay;
                let replica = repair.current_replica_address().to_owned();
                Some(CorruptionEvent::Repaired { from, to, replica, needs_replay: was_replayed })
            }
        };
        let has_progressed = left > from || repair.has_written;
        if repair.corruption.is_confirmed && has_progressed {
            // The segment is scanned again, so that its index becomes complete.
            self.urgent_scan_positions.insert(from);
        }
        out.actions.extend(finding.map(Action::Report));
        // A slave knows by itself when its tables are outdated.
        if repair.corruption.needs_replay && has_progressed && !cx.role.is_slave() {
            let reason = "a corrupt range was repaired and must be replayed".to_owned();
            out.actions.push(Action::Reopen { reason });
        }
        self.due_us = self.due_us.min(now.mono_us);
    }
}

fn note_failed_read(cx: &mut ShardContext) {
    cx.reads.failures.note(DiskReadOwner::Scrubbing, cx.now.mono_us);
    cx.repairs.extend_after_failed_read(cx.now);
}

/// Whether the shard is stopping or has failed.
fn has_stopped_writing(cx: &ShardContext) -> bool {
    cx.stopping || cx.log.failure().is_some()
}

fn log_identity(cx: &ShardContext) -> ShardLogId {
    ShardLogId { id: cx.config.log_id, shard: u32::from(cx.config.shard) }
}

fn is_sealed(cx: &ShardContext, segment: &Segment) -> bool {
    cx.log.sealed_segments().any(|sealed| sealed.base == segment.base)
}

/// Addresses of the replicas to repair from, the best one last. An empty one is the master's.
fn repair_sources(cx: &ShardContext, replicas: &MasterReplication) -> Vec<String> {
    if cx.role.is_slave() {
        return vec![String::new()];
    }
    let mut slaves = replicas.slave_states(cx);
    slaves.sort_by_key(|slave| std::cmp::Reverse(slave.behind_bytes));
    slaves.into_iter().map(|slave| slave.address).filter(|it| !it.is_empty()).collect()
}

/// End of the hole that has a position. `found`: holes that the tables may not have yet.
fn hole_end_at(cx: &ShardContext, found: &BTreeMap<u64, u64>, position: u64) -> Option<u64> {
    let found = found.range(..=position).next_back().map(|(_, end)| *end);
    found.filter(|end| position < *end).or_else(|| {
        let segment = cx.log.segment_of(position)?;
        let (from, bytes) = cx.state.holes.get(segment.base)?.range_at(position)?;
        Some(from + bytes)
    })
}
