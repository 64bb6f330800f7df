//! Decides whether one replica's disk is much slower than those of the others.
//!
//! Invariant: a replica is slow only by comparison, and only after several windows or writes in a
//! row. A stall, or a machine on which everything is slow, makes no replica slow.

/// Writes are compared in windows of this length.
pub(super) const WINDOW_US: u64 = 1_000_000;
/// Faster writes are never slow, whatever the other disks do.
const SLOW_WRITE_US: u64 = 50_000;
/// Slow writes take at least this many times as long as those of the other replicas.
const SLOW_FACTOR: u64 = 5;
/// The writes of a slow window take at least this long together: a rare write holds up little.
const SLOW_WINDOW_US: u64 = 300_000;
/// A replica is slow after this many slow windows in a row.
const SLOW_WINDOWS: u32 = 3;
/// A slave that catches up has larger writes than the others. A faster one than this is never slow.
const SLOW_CATCH_UP_WRITE_US: u64 = 150_000;
/// Such a slave is slow after this many slow writes in a row, of which a window may have none.
const SLOW_CATCH_UP_WRITES: u32 = 5;
/// A replica counts as slow for this long after its last slow window.
const PROBATION_US: u64 = 10_000_000;
/// The probation doubles with each relapse, at most this often.
const DOUBLINGS_MAX: u32 = 2;
/// A replica relapses if it becomes slow within this time of its probation.
const RELAPSE_US: u64 = 600_000_000;

/// Whether a write of `write_us` is slow beside those of other replicas, which take `others_us`.
pub(super) fn is_slow_write(write_us: u64, others_us: Option<u64>) -> bool {
    write_us >= SLOW_WRITE_US && others_us.is_some_and(|others| write_us / SLOW_FACTOR >= others)
}

/// The recent durable writes of one replica.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WritePace {
    /// The writes of the current window, and the sums of their times.
    writes: u64,
    disk_us: u64,
    awaited_us: u64,
    slow_windows: u32,
    slow_catch_up_writes: u32,
    /// The mean write time of the last slow window.
    slow_write_us: u64,
    probation_end_us: Option<u64>,
    doublings: u32,
}

impl WritePace {
    /// Records a write that took `disk_us` at the replica, and `awaited_us` as the master saw it.
    pub(super) fn record_write(&mut self, disk_us: u64, awaited_us: u64) {
        self.writes += 1;
        self.disk_us = self.disk_us.saturating_add(disk_us);
        self.awaited_us = self.awaited_us.saturating_add(awaited_us);
    }

    /// Judges a write of a slave that catches up. The writes of the others take `others_us`.
    pub(super) fn record_catch_up_write(
        &mut self,
        disk_us: u64,
        others_us: Option<u64>,
        now_us: u64,
    ) {
        let is_slow = disk_us >= SLOW_CATCH_UP_WRITE_US && is_slow_write(disk_us, others_us);
        self.slow_catch_up_writes =
            if is_slow { self.slow_catch_up_writes.saturating_add(1) } else { 0 };
        if self.slow_catch_up_writes >= SLOW_CATCH_UP_WRITES {
            self.slow_write_us = disk_us;
            self.probation_end_us = self.probation_end_us.max(Some(now_us + PROBATION_US));
        }
    }

    /// How long the master has waited for a write of this window, on average.
    pub(super) fn mean_awaited_us(&self) -> Option<u64> {
        self.awaited_us.checked_div(self.writes)
    }

    /// Judges the current window, in which the writes of the other replicas took `others_us`.
    pub(super) fn close_window(&mut self, others_us: Option<u64>, now_us: u64) {
        let mean_us = self.disk_us.checked_div(self.writes).unwrap_or(0);
        let is_slow = self.disk_us >= SLOW_WINDOW_US && is_slow_write(mean_us, others_us);
        (self.writes, self.disk_us, self.awaited_us) = (0, 0, 0);
        self.slow_windows = if is_slow { self.slow_windows.saturating_add(1) } else { 0 };
        let was_slow = self.slow_write_us(now_us).is_some();
        if !(self.is_still_slow() || is_slow && was_slow) {
            return;
        }
        if !was_slow {
            let is_relapse = self.probation_end_us.is_some_and(|end| now_us < end + RELAPSE_US);
            self.doublings = if is_relapse { DOUBLINGS_MAX.min(self.doublings + 1) } else { 0 };
        }
        self.slow_write_us = mean_us;
        self.probation_end_us = Some(now_us + (PROBATION_US << self.doublings));
    }

    pub(super) fn was_last_window_slow(&self) -> bool {
        self.slow_windows > 0
    }

    /// Whether the latest windows were slow.
    pub(super) fn is_still_slow(&self) -> bool {
        self.slow_windows >= SLOW_WINDOWS
    }

    /// How long the replica's writes took, if it is slow or on probation.
    pub(super) fn slow_write_us(&self, now_us: u64) -> Option<u64> {
        self.probation_end_us.filter(|end| now_us < *end).map(|_| self.slow_write_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a replica is slow after windows with these numbers and times of writes.
    fn is_slow_after(windows: &[(u64, u64)], others_us: Option<u64>) -> bool {
        let mut pace = WritePace::default();
        for (writes, write_us) in windows {
            (0..*writes).for_each(|_| pace.record_write(*write_us, *write_us));
            pace.close_window(others_us, 0);
        }
        pace.slow_write_us(0).is_some()
    }

    #[test]
    fn only_a_lasting_and_costly_difference_makes_a_replica_slow() {
        let slow = (10, SLOW_WRITE_US);
        let others_us = SLOW_WRITE_US / SLOW_FACTOR;
        assert!(is_slow_after(&[slow; 3], Some(others_us)));
        assert!(!is_slow_after(&[slow; 3], Some(others_us + 1)), "the others are slow too");
        assert!(!is_slow_after(&[slow; 3], None), "there is nothing to compare with");
        assert!(!is_slow_after(&[slow, slow, (0, 0), slow, slow], Some(0)), "it does not last");
        assert!(!is_slow_after(&[(10, SLOW_WRITE_US - 1); 3], Some(0)), "it is fast enough");
        assert!(!is_slow_after(&[(1, SLOW_WINDOW_US - 1); 3], Some(0)), "it is mostly idle");
    }

    #[test]
    fn a_slave_that_is_too_slow_to_catch_up_is_slow() {
        let is_slow_after = |writes_us: &[u64]| {
            let mut pace = WritePace::default();
            for write_us in writes_us {
                pace.record_catch_up_write(*write_us, Some(1_000), 0);
                pace.close_window(Some(1_000), 0);
            }
            pace.slow_write_us(0).is_some()
        };
        let slow = [SLOW_CATCH_UP_WRITE_US; SLOW_CATCH_UP_WRITES as usize];
        assert!(is_slow_after(&slow));
        assert!(!is_slow_after(&[&slow[1..], &[0], &slow[1..]].concat()), "it does not last");
        assert!(!is_slow_after(&slow.map(|it| it - 1)), "its writes are large");
    }

    #[test]
    fn the_probation_doubles_with_relapses_up_to_a_limit() {
        let mut pace = WritePace::default();
        let mut now_us = 0;
        for (pause_us, factor) in [(0, 1), (0, 2), (0, 4), (0, 4), (RELAPSE_US, 1)] {
            now_us += pause_us;
            for _ in 0..SLOW_WINDOWS {
                pace.record_write(WINDOW_US, WINDOW_US);
                pace.close_window(Some(0), now_us);
            }
            now_us += factor * PROBATION_US;
            assert_eq!(pace.slow_write_us(now_us - 1), Some(WINDOW_US));
            pace.close_window(Some(0), now_us);
            assert_eq!(pace.slow_write_us(now_us), None);
        }
    }
}
