//! Decides whether a reader that meets corruption waits for its repair, or skips it.
//!
//! A consumer that skips a message commits past it, and a delayed message that is skipped falls
//! below the delivery cursor. No repair undoes that. So in a replica set they wait while any
//! replica is offline, and skip only what all replicas together have not supplied in
//! `repair_wait_ms`.

use crate::config::ReplicationConfig;
use crate::interface::{CorruptRange, Now};
use std::collections::BTreeMap;
use std::ops::Range;

/// Maximum number of records that are waited for although the scrubber has not found them corrupt.
const RECORDS_MAX: usize = 1024;
/// How long the timed-out wait for a record is remembered, before another one may begin.
const WAIT_MEMORY_US: u64 = 600_000_000;
/// The deadline of a wait that cannot time out, because a replica is offline.
const NO_DEADLINE: u64 = u64::MAX;

/// The deadlines until which readers wait for the repair of corrupt records. Times are in
/// `Now::mono_us`.
#[derive(Debug)]
pub(crate) struct RepairWaits {
    /// The log has other replicas, or had them once.
    pub(crate) has_replicas: bool,
    wait_us: u64,
    /// The operator accepts the loss of what only an offline replica has.
    ignores_offline: bool,
    /// A replica that may have an intact copy is unreachable.
    has_offline_replica: bool,
    /// Corrupt ranges, and until when readers wait for each.
    corrupt_range_deadlines: Vec<(Range<u64>, u64)>,
    /// Deadlines for corrupt records outside of `corrupt_range_deadlines`, by position.
    deadlines_by_position: BTreeMap<u64, u64>,
    /// Until this time, readers wait for offsets that are missing from the indexes.
    missing_rows_deadline_us: u64,
}

impl RepairWaits {
    /// `corrupt` has the ranges that recovery found. Startup has queried only the replicas that
    /// name servers knew.
    pub(crate) fn new(
        settings: &ReplicationConfig,
        has_replicas: bool,
        corrupt: &[CorruptRange],
    ) -> RepairWaits {
        let has_offline_replica = has_replicas && !settings.skips_unrepaired;
        let until_us = if has_offline_replica && !corrupt.is_empty() { NO_DEADLINE } else { 0 };
        RepairWaits {
            has_replicas,
            ignores_offline: settings.skips_unrepaired,
            has_offline_replica,
            wait_us: settings.repair_wait_ms.saturating_mul(1000),
            corrupt_range_deadlines: corrupt
                .iter()
                .map(|range| (range.from..range.to, until_us))
                .collect(),
            deadlines_by_position: BTreeMap::new(),
            missing_rows_deadline_us: until_us,
        }
    }

    fn new_deadline_us(&self, now: Now) -> u64 {
        if self.has_offline_replica {
            NO_DEADLINE
        } else {
            now.mono_us.saturating_add(self.wait_us)
        }
    }

    /// Suspends the pending deadlines while a replica is offline, and restarts them when all are
    /// back.
    pub(crate) fn set_replica_offline(&mut self, is_offline: bool, now: Now) {
        let is_offline = is_offline && self.has_replicas && !self.ignores_offline;
        if std::mem::replace(&mut self.has_offline_replica, is_offline) == is_offline {
            return;
        }
        self.restart_deadlines(now);
    }

    /// Restarts the pending deadlines, because a read for a repair has failed: a copy may be intact.
    pub(crate) fn extend_after_failed_read(&mut self, now: Now) {
        if !self.ignores_offline {
            self.restart_deadlines(now);
        }
    }

    fn restart_deadlines(&mut self, now: Now) {
        let deadline = self.new_deadline_us(now);
        let ranges = self.corrupt_range_deadlines.iter_mut().map(|(_, until_us)| until_us);
        let all = ranges
            .chain(self.deadlines_by_position.values_mut())
            .chain([&mut self.missing_rows_deadline_us]);
        all.filter(|until_us| now.mono_us < **until_us).for_each(|until_us| *until_us = deadline);
    }

    /// Whether any reader may be waiting.
    pub(crate) fn has_waits(&self, now: Now) -> bool {
        !self.corrupt_range_deadlines.is_empty()
            || !self.deadlines_by_position.is_empty()
            || self.awaits_missing_rows(now)
    }

    fn range_deadline_us(&self, position: u64) -> Option<u64> {
        self.corrupt_range_deadlines
            .iter()
            .find(|(range, _)| range.contains(&position))
            .map(|(_, until)| *until)
    }

    /// The record at this position is corrupt. Returns whether its reader is to wait.
    pub(crate) fn should_wait(&mut self, position: u64, now: Now) -> bool {
        if !self.has_replicas {
            return false;
        }
        if let Some(until_us) = self.range_deadline_us(position) {
            return now.mono_us < until_us;
        }
        self.deadlines_by_position
            .retain(|_, until_us| now.mono_us < until_us.saturating_add(WAIT_MEMORY_US));
        if self.deadlines_by_position.len() >= RECORDS_MAX
            && !self.deadlines_by_position.contains_key(&position)
        {
            self.deadlines_by_position.pop_last();
        }
        let deadline = self.new_deadline_us(now);
        now.mono_us < *self.deadlines_by_position.entry(position).or_insert(deadline)
    }

    /// Whether readers may be waiting for the corrupt range that has this position.
    pub(crate) fn is_repair_awaited(&self, position: u64, now: Now) -> bool {
        self.range_deadline_us(position).is_some_and(|until_us| now.mono_us < until_us)
    }

    /// Whether a reader is to wait for offsets that no index has.
    pub(crate) fn awaits_missing_rows(&self, now: Now) -> bool {
        self.has_replicas && now.mono_us < self.missing_rows_deadline_us
    }

    /// Records that an index is missing the records at this position until they are repaired and it
    /// is rebuilt.
    pub(crate) fn mark_rows_missing(&mut self, position: u64, now: Now) {
        let until_us = self.range_deadline_us(position).unwrap_or(self.new_deadline_us(now));
        self.missing_rows_deadline_us = self.missing_rows_deadline_us.max(until_us);
    }

    /// Adds a corrupt range that the scrubber found. One that was found before keeps its deadline.
    pub(crate) fn add_corrupt_range(&mut self, found: &CorruptRange, now: Now) {
        let mut until_us = self.new_deadline_us(now);
        let overlaps =
            |(range, _): &mut (Range<u64>, u64)| range.start < found.to && found.from < range.end;
        for (_, earlier_us) in self.corrupt_range_deadlines.extract_if(.., overlaps) {
            until_us = until_us.min(earlier_us);
        }
        self.corrupt_range_deadlines.push((found.from..found.to, until_us));
    }

    /// Ends the waits for a range that is intact again, or was deleted. A range is repaired from
    /// its beginning on.
    pub(crate) fn end_waits_in_range(&mut self, intact: Range<u64>) {
        for (range, _) in self
            .corrupt_range_deadlines
            .iter_mut()
            .filter(|(range, _)| intact.contains(&range.start))
        {
            range.start = intact.end;
        }
        self.corrupt_range_deadlines.retain(|(range, _)| !range.is_empty());
        self.deadlines_by_position.retain(|position, _| !intact.contains(position));
    }
}
