//! Leaps of the wall clock, and the age of messages from before them.
//!
//! A message has the time that the wall clock showed when it was stored. If the clock is set later,
//! the difference to the new time is not the age of the message, and after a restart nothing else
//! tells its age. So the shard records each leap ([`Kind::Leap`]) and converts old times to what
//! the clock would have shown if it had been set before.
//!
//! Invariant: if a segment does not tell whether a message was stored before or after a leap, the
//! message counts as younger.
//!
//! ```text
//! (u64 base of the active segment, i64 what the clock showed before, ms, i64 leap, ms)*
//! ```
//!
//! An empty record has no effect: it is written to seal the segment before it.
//!
//! [`Kind::Leap`]: ringmq_schema::record::Kind::Leap

use crate::clock::offset_ms;
use crate::reader::Reader;
use crate::seam::Now;

/// Smaller differences are ignored: they change the age of a message by no more than this.
const LEAP_MS: i64 = 60_000;
/// Most leaps that are remembered. A clock that is set again and again must not fill the memory.
const LEAPS_MAX: usize = 256;

/// One leap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leap {
    base: u64,
    from_ms: i64,
    by_ms: i64,
}

impl Leap {
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.base.to_le_bytes());
        out.extend_from_slice(&self.from_ms.to_le_bytes());
        out.extend_from_slice(&self.by_ms.to_le_bytes());
    }

    /// Reads what [`Leap::write`] wrote, one after the other.
    pub(crate) fn read_all(reader: &mut Reader<'_>) -> Option<Vec<Leap>> {
        let mut leaps = Vec::new();
        while !reader.0.is_empty() {
            let base = reader.u64()?;
            let (from_ms, by_ms) = (reader.u64()? as i64, reader.u64()? as i64);
            leaps.push(Leap { base, from_ms, by_ms });
        }
        Some(leaps)
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Leaps {
    /// In the order in which they were noticed.
    leaps: Vec<Leap>,
    /// Wall clock minus monotonic clock since the last leap, ms.
    offset_ms: Option<i64>,
}

impl Leaps {
    /// Takes over the leaps of a snapshot, which has all of them.
    pub(crate) fn restore(&mut self, leaps: Vec<Leap>) {
        self.leaps = leaps;
    }

    pub(crate) fn add(&mut self, leap: Leap) {
        if self.leaps.len() == LEAPS_MAX {
            let first = self.leaps.remove(0);
            // Without a leap back, messages only count as younger. A leap ahead must not get lost,
            // so the next leap includes it.
            if let Some(next) = self.leaps.first_mut().filter(|_| first.by_ms > 0) {
                next.by_ms = next.by_ms.saturating_add(first.by_ms);
            }
        }
        self.leaps.push(leap);
    }

    /// `last_ms` is the time of the last record. If the clock shows less, it was set back since; if
    /// it shows more, perhaps only time has passed.
    pub(crate) fn open(&mut self, last_ms: Option<i64>, now: Now) {
        let ahead = self.leaps.last().filter(|leap| leap.by_ms > 0);
        let shown_ms = ahead.map(|leap| leap.from_ms.saturating_add(leap.by_ms)).max(last_ms);
        let known_ms = shown_ms.map_or(now.wall_ms, |shown_ms| shown_ms.max(now.wall_ms));
        self.offset_ms = Some(offset_ms(Now { wall_ms: known_ms, ..now }));
    }

    /// Returns the leap of the wall clock since the last call, if there was one. Records go to the
    /// segment at `base`.
    pub(crate) fn look(&mut self, base: u64, now: Now) -> Option<Leap> {
        let offset = offset_ms(now);
        let known = *self.offset_ms.get_or_insert(offset);
        let by_ms = offset.saturating_sub(known);
        if by_ms.saturating_abs() < LEAP_MS {
            return None;
        }
        self.offset_ms = Some(offset);
        let leap = Leap { base, from_ms: now.wall_ms.saturating_sub(by_ms), by_ms };
        self.add(leap);
        Some(leap)
    }

    /// Forgets leaps in segments below `base`: the messages from before them were deleted.
    pub(crate) fn retire_below(&mut self, base: u64) {
        self.leaps.retain(|leap| leap.base >= base);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Leap> {
        self.leaps.iter()
    }

    /// Converts `ms`, the time of the newest message that the segment at `base` has of a topic, to
    /// what the clock would have shown if it had been set before. Returns at least `ms`: when a
    /// clock that was ahead is set right, no message becomes older.
    pub(crate) fn present_ms(&self, base: u64, ms: i64) -> i64 {
        let mut by_ms = 0i64;
        for leap in self.leaps.iter().filter(|leap| leap.base >= base) {
            let after = by_ms.saturating_add(leap.by_ms);
            if leap.base > base {
                by_ms = after;
            } else if leap.by_ms < 0 {
                // Later messages of the segment may be newer than `ms` tells, so a leap back only
                // cancels leaps ahead.
                by_ms = after.max(by_ms.min(0));
            } else if ms.saturating_add(by_ms).saturating_sub(leap.from_ms) < leap.by_ms / 2 {
                by_ms = after;
            }
        }
        ms.saturating_add(by_ms.max(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;
    const START: i64 = 1_700_000_000_000;

    fn at(ms: i64, ahead_ms: i64) -> Now {
        Now { mono_us: 5_000_000 + ms as u64 * 1000, wall_ms: START + ms + ahead_ms }
    }

    #[test]
    fn ages_are_those_of_a_clock_that_was_always_right() {
        let mut leaps = Leaps::default();
        leaps.open(None, at(0, -4 * DAY));
        assert_eq!(leaps.look(0, at(1000, -4 * DAY + 500)), None, "a small difference is none");
        assert!(leaps.look(4096, at(10_000, 0)).is_some());
        assert_eq!(leaps.look(4096, at(11_000, 0)), None);
        assert_eq!(leaps.present_ms(0, START - 4 * DAY + 5000), START + 5000);
        assert_eq!(leaps.present_ms(4096, START - 4 * DAY + 9000), START + 9000, "before it");
        assert_eq!(leaps.present_ms(4096, START + 12_000), START + 12_000, "after it");
        assert_eq!(leaps.present_ms(8192, START + 20_000), START + 20_000);
        leaps.retire_below(8192);
        assert_eq!(leaps.iter().count(), 0);
    }

    #[test]
    fn a_leap_that_is_taken_back_changes_nothing() {
        let mut leaps = Leaps::default();
        leaps.open(Some(START), at(0, 0));
        leaps.look(0, at(10_000, 4 * DAY));
        // The broker is restarted, and the clock was set right meanwhile.
        leaps.open(Some(START + 10_000), at(20_000, 0));
        assert!(leaps.look(0, at(20_000, 0)).is_some());
        // Except for the 10 s without a look at the clock.
        assert_eq!(leaps.present_ms(0, START + 5000), START + 15_000);
    }

    #[test]
    fn a_machine_that_starts_without_the_time_of_day_changes_little() {
        let mut leaps = Leaps::default();
        let long_ago = at(0, -8000 * DAY);
        leaps.open(Some(START - 7000), long_ago);
        assert!(leaps.look(4096, long_ago).is_some());
        assert!(leaps.look(4096, at(60_000, 0)).is_some());
        // The machine was off for 7 s, which the log cannot know.
        assert_eq!(leaps.present_ms(0, START - 9000), START - 2000);
    }

    #[test]
    fn a_clock_that_never_rests_fills_no_memory_and_makes_nothing_older() {
        let mut leaps = Leaps::default();
        leaps.open(None, at(0, 0));
        for n in 0..10_000 {
            leaps.look(4096 * n as u64, at(n, n % 2 * DAY));
        }
        assert_eq!(leaps.iter().count(), LEAPS_MAX);
        assert!(leaps.present_ms(0, START) >= START);
        let mut bytes = Vec::new();
        leaps.iter().for_each(|leap| leap.write(&mut bytes));
        let read = Leap::read_all(&mut Reader(&bytes)).unwrap();
        assert!(read.iter().eq(leaps.iter()));
        assert_eq!(Leap::read_all(&mut Reader(&bytes[1..])), None);
    }
}
