//! The known corrupt ranges of a log, until they are repaired.
//!
//! A range that recovery found, or in which a consumer's read hit corruption, is only a hint: its
//! segment is read next, and what is found there replaces the hint.

use crate::interface::{CorruptRange, CorruptionEvent, Now};
use crate::log::epochs::EpochKey;
use ringmq_schema::record::UnitHeader;

/// Backoff before a range that could not be repaired is tried again. It doubles up to the maximum.
const RETRY_US: u64 = 1_000_000;
const RETRY_US_MAX: u64 = 60 * RETRY_US;

/// A corrupt range, with the state of its repair.
#[derive(Debug, Clone)]
pub(super) struct TrackedCorruption {
    pub(super) range: CorruptRange,
    /// The range is not a hole: this is the master, or a part of a unit of this log is there.
    pub(super) is_confirmed: bool,
    /// Number and id of the epoch of the last intact unit before the range.
    pub(super) preceding_epoch: EpochKey,
    /// The next intact unit after the range; `None`: it reaches to the end of its segment, or to a
    /// hole.
    pub(super) next_intact_unit: Option<UnitHeader>,
    /// Recovery built the tables without the records of this range.
    pub(super) needs_replay: bool,
    /// A read failed in the range, so its bytes may be intact. It is repaired, because a write
    /// replaces a bad sector, but it is not reported as corrupt.
    pub(super) is_unreadable: bool,
    is_located: bool,
    is_reported: bool,
    /// A failed repair of this range has been reported.
    is_failure_reported: bool,
    repair_due_us: u64,
    backoff_us: u64,
}

impl TrackedCorruption {
    /// A range that a scan of its segment has located.
    pub(super) fn located(
        range: CorruptRange,
        is_confirmed: bool,
        epoch: EpochKey,
        after: Option<UnitHeader>,
    ) -> TrackedCorruption {
        TrackedCorruption {
            range,
            is_confirmed,
            preceding_epoch: epoch,
            next_intact_unit: after,
            needs_replay: false,
            is_unreadable: false,
            is_located: true,
            is_reported: false,
            is_failure_reported: false,
            repair_due_us: 0,
            backoff_us: 0,
        }
    }

    /// Whether the range was read, and is neither intact nor a hole.
    fn is_corrupt(&self) -> bool {
        self.is_confirmed && !self.is_unreadable
    }

    fn overlaps(&self, other: &TrackedCorruption) -> bool {
        self.range.from < other.range.to && other.range.from < self.range.to
    }
}

/// The known corrupt ranges of a log, and when each is due for repair.
#[derive(Debug, Default)]
pub(super) struct CorruptionTracker(Vec<TrackedCorruption>);

impl CorruptionTracker {
    /// Adds the ranges that recovery has found and reported.
    pub(super) fn add_from_recovery(&mut self, ranges: &[CorruptRange]) {
        let from_recovery = |range: &CorruptRange| TrackedCorruption {
            needs_replay: true,
            is_located: false,
            is_reported: true,
            ..TrackedCorruption::located(range.clone(), true, EpochKey::default(), None)
        };
        self.0.extend(ranges.iter().map(from_recovery));
    }

    /// Replaces the ranges between `from` and `to` with the result of a scan. Returns the new
    /// findings.
    pub(super) fn apply_scan(
        &mut self,
        from: u64,
        to: u64,
        found: Vec<TrackedCorruption>,
    ) -> Vec<CorruptionEvent> {
        let is_in_range = |corruption: &TrackedCorruption| {
            from <= corruption.range.from && corruption.range.from < to
        };
        let (before, mut all): (Vec<_>, Vec<_>) = self.0.drain(..).partition(is_in_range);
        for mut corruption in found {
            for known in &before {
                if !known.overlaps(&corruption) {
                    continue;
                }
                corruption.needs_replay |= known.needs_replay;
                corruption.is_unreadable &= !known.is_corrupt();
                corruption.is_confirmed |= known.is_corrupt() && known.is_located;
                corruption.is_reported |= known.is_reported;
                corruption.is_failure_reported |= known.is_failure_reported;
                corruption.repair_due_us = corruption.repair_due_us.max(known.repair_due_us);
                corruption.backoff_us = corruption.backoff_us.max(known.backoff_us);
            }
            all.push(corruption);
        }
        all.sort_by_key(|corruption| corruption.range.from);
        self.0 = all;
        let is_new = |corruption: &&mut TrackedCorruption| {
            corruption.is_corrupt() && !corruption.is_reported
        };
        let findings = self.0.iter_mut().filter(is_new).map(|corruption| {
            corruption.is_reported = true;
            CorruptionEvent::Detected(corruption.range.clone())
        });
        findings.collect()
    }

    /// Total length of the confirmed corrupt ranges.
    pub(super) fn confirmed_bytes(&self) -> u64 {
        let certain = self.0.iter().filter(|corruption| corruption.is_corrupt());
        certain.map(|corruption| corruption.range.to - corruption.range.from).sum()
    }

    /// Whether a position lies in a range that is known exactly.
    pub(super) fn contains(&self, position: u64) -> bool {
        let is_in = |corruption: &TrackedCorruption| {
            corruption.is_located
                && corruption.range.from <= position
                && position < corruption.range.to
        };
        self.0.iter().any(is_in)
    }

    /// Whether a range has corruption.
    pub(super) fn overlaps(&self, range: &CorruptRange) -> bool {
        self.0
            .iter()
            .any(|corruption| corruption.range.from < range.to && range.from < corruption.range.to)
    }

    /// The first range that is to be repaired now.
    pub(super) fn first_due(&self, now: Now) -> Option<&TrackedCorruption> {
        self.0
            .iter()
            .find(|corruption| corruption.is_located && corruption.repair_due_us <= now.mono_us)
    }

    /// Whether a range is to be repaired now that was not tried before.
    pub(super) fn has_untried_repair_due(&self, now: Now) -> bool {
        let is_new =
            |corruption: &TrackedCorruption| corruption.is_located && corruption.backoff_us == 0;
        self.0
            .iter()
            .any(|corruption| is_new(corruption) && corruption.repair_due_us <= now.mono_us)
    }

    /// Postpones all repairs, because no replica is available.
    pub(super) fn postpone_all(&mut self, now: Now) {
        for corruption in &mut self.0 {
            corruption.repair_due_us = corruption.repair_due_us.max(now.mono_us + RETRY_US);
        }
    }

    /// When the next range is to be repaired, in `Now::mono_us`.
    pub(super) fn next_due(&self) -> Option<u64> {
        let located = self.0.iter().filter(|corruption| corruption.is_located);
        located.map(|corruption| corruption.repair_due_us).min()
    }

    fn starting_at(&mut self, from: u64) -> Option<&mut TrackedCorruption> {
        self.0.iter_mut().find(|corruption| corruption.range.from == from)
    }

    /// Confirms a range as corrupt: the master has units there, so it is not a hole, or not yet.
    /// Only the repair is reported.
    pub(super) fn confirm(&mut self, from: u64) {
        if let Some(corruption) = self.starting_at(from) {
            (corruption.is_confirmed, corruption.is_reported) = (true, true);
        }
    }

    /// The range that begins at `from` is intact up to `to`, in epoch `epoch`. Returns whether all
    /// of it is.
    pub(super) fn mark_repaired_up_to(&mut self, from: u64, to: u64, epoch: EpochKey) -> bool {
        let Some(corruption) = self.starting_at(from) else { return true };
        (corruption.range.from, corruption.preceding_epoch) = (to, epoch);
        let is_repaired = to >= corruption.range.to;
        self.0.retain(|corruption| corruption.range.from < corruption.range.to);
        is_repaired
    }

    /// The range that begins at `from` cannot be repaired now. While it `is_awaited`, the backoff
    /// stays short.
    pub(super) fn postpone_repair(
        &mut self,
        from: u64,
        reason: String,
        now: Now,
        is_awaited: bool,
    ) -> Option<CorruptionEvent> {
        let corruption = self.starting_at(from)?;
        let max_us = if is_awaited { RETRY_US } else { RETRY_US_MAX };
        corruption.backoff_us = (2 * corruption.backoff_us).clamp(RETRY_US, max_us);
        corruption.repair_due_us = now.mono_us + corruption.backoff_us;
        let is_new = corruption.is_corrupt()
            && !std::mem::replace(&mut corruption.is_failure_reported, true);
        let CorruptRange { from, to, .. } = corruption.range;
        is_new.then_some(CorruptionEvent::NotRepaired { from, to, reason })
    }

    /// Drops the ranges before `first`, whose segments were deleted.
    pub(super) fn forget_before(&mut self, first: u64) {
        self.0.retain(|corruption| corruption.range.from >= first);
    }
}
