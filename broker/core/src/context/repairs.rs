//! Decides whether a reader that meets corruption waits for its repair, or skips it.
//!
//! A consumer that skips a message commits past it, and a delayed message that is skipped falls below
//! the mark of delivery. No repair undoes that. So in a replica set they wait while any replica is
//! offline, and skip only what all replicas together have not supplied in `repair_wait_ms`.

use crate::config::Replication;
use crate::seam::{DamagedRange, Now};
use std::collections::BTreeMap;
use std::ops::Range;

/// Most records that are waited for although the scrubber has not found them corrupt.
const RECORDS_MAX: usize = 1024;
/// This long after the wait for such a record is over, another one may begin.
const FORGET_US: u64 = 600_000_000;
/// The end of a wait whose time does not run, because a replica is offline.
const OPEN: u64 = u64::MAX;

/// The waits of a shard's readers. Times are in `Now::mono_us`.
#[derive(Debug)]
pub(crate) struct Repairs {
    /// The log has other replicas, or had them once.
    pub(crate) has_replicas: bool,
    wait_us: u64,
    /// The operator accepts the loss of what only an offline replica has.
    ignores_offline: bool,
    /// A replica that may have a range cannot be asked.
    lacks_replica: bool,
    /// Corrupt ranges, and until when readers wait for each.
    ranges: Vec<(Range<u64>, u64)>,
    /// The same for records outside of these, by position.
    records: BTreeMap<u64, u64>,
    /// Until then, offsets that no index has may come back.
    rows_until_us: u64,
}

impl Repairs {
    /// Recovery found these ranges `corrupt`. The start has asked only the replicas that name servers knew.
    pub(crate) fn new(
        settings: &Replication,
        has_replicas: bool,
        corrupt: &[DamagedRange],
    ) -> Repairs {
        let lacks_replica = has_replicas && !settings.skips_unrepaired;
        let until_us = if lacks_replica && !corrupt.is_empty() { OPEN } else { 0 };
        Repairs {
            has_replicas,
            ignores_offline: settings.skips_unrepaired,
            lacks_replica,
            wait_us: settings.repair_wait_ms.saturating_mul(1000),
            ranges: corrupt.iter().map(|range| (range.from..range.to, until_us)).collect(),
            records: BTreeMap::new(),
            rows_until_us: until_us,
        }
    }

    fn deadline(&self, now: Now) -> u64 {
        if self.lacks_replica { OPEN } else { now.mono_us.saturating_add(self.wait_us) }
    }

    /// Waits that are not over have no end while a replica is offline, and begin again when all are back.
    pub(crate) fn set_lacks_replica(&mut self, lacks: bool, now: Now) {
        let lacks = lacks && self.has_replicas && !self.ignores_offline;
        if std::mem::replace(&mut self.lacks_replica, lacks) == lacks {
            return;
        }
        let deadline = self.deadline(now);
        let ranges = self.ranges.iter_mut().map(|(_, until_us)| until_us);
        let all = ranges.chain(self.records.values_mut()).chain([&mut self.rows_until_us]);
        all.filter(|until_us| now.mono_us < **until_us).for_each(|until_us| *until_us = deadline);
    }

    /// Whether any reader may be waiting.
    pub(crate) fn has_waits(&self, now: Now) -> bool {
        !self.ranges.is_empty() || !self.records.is_empty() || self.awaits_rows(now)
    }

    fn until_us(&self, position: u64) -> Option<u64> {
        self.ranges.iter().find(|(range, _)| range.contains(&position)).map(|(_, until)| *until)
    }

    /// The record at this position is corrupt. Returns whether its reader is to wait.
    pub(crate) fn awaits(&mut self, position: u64, now: Now) -> bool {
        if !self.has_replicas {
            return false;
        }
        if let Some(until_us) = self.until_us(position) {
            return now.mono_us < until_us;
        }
        self.records.retain(|_, until_us| now.mono_us < until_us.saturating_add(FORGET_US));
        if self.records.len() >= RECORDS_MAX && !self.records.contains_key(&position) {
            self.records.pop_last();
        }
        let deadline = self.deadline(now);
        now.mono_us < *self.records.entry(position).or_insert(deadline)
    }

    /// Whether readers may be waiting for the corrupt range that has this position.
    pub(crate) fn is_awaited(&self, position: u64, now: Now) -> bool {
        self.until_us(position).is_some_and(|until_us| now.mono_us < until_us)
    }

    /// Whether a reader is to wait for offsets that no index has.
    pub(crate) fn awaits_rows(&self, now: Now) -> bool {
        self.has_replicas && now.mono_us < self.rows_until_us
    }

    /// An index lacks the records at this position until they are repaired and it is rebuilt.
    pub(crate) fn note_missing_rows(&mut self, position: u64, now: Now) {
        let until_us = self.until_us(position).unwrap_or(self.deadline(now));
        self.rows_until_us = self.rows_until_us.max(until_us);
    }

    /// The scrubber found this range corrupt, perhaps not for the first time.
    pub(crate) fn found(&mut self, found: &DamagedRange, now: Now) {
        let mut until_us = self.deadline(now);
        let overlaps =
            |(range, _): &mut (Range<u64>, u64)| range.start < found.to && found.from < range.end;
        for (_, earlier_us) in self.ranges.extract_if(.., overlaps) {
            until_us = until_us.min(earlier_us);
        }
        self.ranges.push((found.from..found.to, until_us));
    }

    /// This range is intact again, or was deleted. A range is repaired from its beginning on.
    pub(crate) fn forget(&mut self, intact: Range<u64>) {
        for (range, _) in self.ranges.iter_mut().filter(|(range, _)| intact.contains(&range.start))
        {
            range.start = intact.end;
        }
        self.ranges.retain(|(range, _)| !range.is_empty());
        self.records.retain(|position, _| !intact.contains(position));
    }
}
