//! Records jumps of the wall clock, to compute the true age of messages stored before them.
//!
//! A message has the time that the wall clock showed when it was stored. If the clock is set later,
//! the difference to the new time is not the age of the message, and after a restart nothing else
//! tells its age. So the shard records each jump ([`RecordKind::Leap`]) and converts old times to what
//! the clock would have shown if it had been set before.
//!
//! Invariant: if a segment does not tell whether a message was stored before or after a jump, the
//! message counts as younger.
//!
//! ```text
//! (u64 base of the active segment, i64 what the clock showed before, ms, i64 leap, ms)*
//! ```
//!
//! An empty record has no effect: it is written to seal the segment before it.
//!
//! [`RecordKind::Leap`]: ringmq_schema::record::RecordKind::Leap

use crate::clock::wall_minus_mono_ms;
use crate::interface::Now;
use crate::reader::ByteReader;

/// Smaller differences are ignored: they change the age of a message by no more than this.
const JUMP_THRESHOLD_MS: i64 = 60_000;
/// Maximum number of jumps that are remembered. A clock that is set continuously must not fill the
/// memory.
const JUMPS_MAX: usize = 256;

/// One jump of the wall clock: the active segment, the time before the jump, and its size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClockJump {
    segment_base: u64,
    from_ms: i64,
    by_ms: i64,
}

impl ClockJump {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.segment_base.to_le_bytes());
        out.extend_from_slice(&self.from_ms.to_le_bytes());
        out.extend_from_slice(&self.by_ms.to_le_bytes());
    }

    /// Decodes a sequence of jumps written by [`ClockJump::encode`].
    pub(crate) fn decode_all(reader: &mut ByteReader<'_>) -> Option<Vec<ClockJump>> {
        let mut jumps = Vec::new();
        while !reader.0.is_empty() {
            let base = reader.u64()?;
            let from_ms = reader.u64()? as i64;
            let by_ms = reader.u64()? as i64;
            jumps.push(ClockJump { segment_base: base, from_ms, by_ms });
        }
        Some(jumps)
    }
}

/// The wall-clock jumps that affect the age of messages still in the log.
#[derive(Debug, Default)]
pub(crate) struct ClockJumpHistory {
    /// The jumps, in the order in which they were noticed.
    jumps: Vec<ClockJump>,
    /// Wall clock minus monotonic clock since the last jump, ms.
    wall_minus_mono_ms: Option<i64>,
}

impl ClockJumpHistory {
    /// Restores the jumps of a snapshot, which has all of them.
    pub(crate) fn restore(&mut self, jumps: Vec<ClockJump>) {
        self.jumps = jumps;
    }

    pub(crate) fn add(&mut self, jump: ClockJump) {
        if self.jumps.len() == JUMPS_MAX {
            let first = self.jumps.remove(0);
            // Dropping a backward jump only makes messages count as younger. A forward jump must
            // not be lost, so it is added to the next one.
            if let Some(next) = self.jumps.first_mut().filter(|_| first.by_ms > 0) {
                next.by_ms = next.by_ms.saturating_add(first.by_ms);
            }
        }
        self.jumps.push(jump);
    }

    /// Sets the reference time at startup. `last_record_ms` is the time of the last record. If the clock
    /// shows less, it was set back since; if it shows more, perhaps only time has passed.
    pub(crate) fn init_reference_time(&mut self, last_record_ms: Option<i64>, now: Now) {
        let ahead = self.jumps.last().filter(|jump| jump.by_ms > 0);
        let shown_ms =
            ahead.map(|jump| jump.from_ms.saturating_add(jump.by_ms)).max(last_record_ms);
        let known_ms = shown_ms.map_or(now.wall_ms, |shown_ms| shown_ms.max(now.wall_ms));
        self.wall_minus_mono_ms = Some(wall_minus_mono_ms(Now { wall_ms: known_ms, ..now }));
    }

    /// Returns the jump of the wall clock since the last call, if there was one. Records go to the
    /// segment at `segment_base`.
    pub(crate) fn detect_jump(&mut self, segment_base: u64, now: Now) -> Option<ClockJump> {
        let offset = wall_minus_mono_ms(now);
        let known = *self.wall_minus_mono_ms.get_or_insert(offset);
        let by_ms = offset.saturating_sub(known);
        if by_ms.saturating_abs() < JUMP_THRESHOLD_MS {
            return None;
        }
        self.wall_minus_mono_ms = Some(offset);
        let jump = ClockJump { segment_base, from_ms: now.wall_ms.saturating_sub(by_ms), by_ms };
        self.add(jump);
        Some(jump)
    }

    /// Drops the jumps in segments below `segment_base`: the messages from before them were deleted.
    pub(crate) fn retire_below(&mut self, segment_base: u64) {
        self.jumps.retain(|jump| jump.segment_base >= segment_base);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &ClockJump> {
        self.jumps.iter()
    }

    /// Converts `store_ms`, the time of the newest message that the segment at `segment_base` has of a topic, to
    /// what the clock would have shown if it had been set before. Returns at least `store_ms`: when a
    /// clock that was ahead is set right, no message becomes older.
    pub(crate) fn store_ms_adjusted_for_jumps(&self, segment_base: u64, store_ms: i64) -> i64 {
        let mut by_ms = 0i64;
        for jump in self.jumps.iter().filter(|jump| jump.segment_base >= segment_base) {
            let after = by_ms.saturating_add(jump.by_ms);
            if jump.segment_base > segment_base {
                by_ms = after;
            } else if jump.by_ms < 0 {
                // Later messages of the segment may be newer than `store_ms` tells, so a backward jump
                // only cancels forward jumps.
                by_ms = after.max(by_ms.min(0));
            } else if store_ms.saturating_add(by_ms).saturating_sub(jump.from_ms) < jump.by_ms / 2 {
                by_ms = after;
            }
        }
        store_ms.saturating_add(by_ms.max(0))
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
        let mut jumps = ClockJumpHistory::default();
        jumps.init_reference_time(None, at(0, -4 * DAY));
        assert_eq!(
            jumps.detect_jump(0, at(1000, -4 * DAY + 500)),
            None,
            "a small difference is none"
        );
        assert!(jumps.detect_jump(4096, at(10_000, 0)).is_some());
        assert_eq!(jumps.detect_jump(4096, at(11_000, 0)), None);
        assert_eq!(jumps.store_ms_adjusted_for_jumps(0, START - 4 * DAY + 5000), START + 5000);
        assert_eq!(
            jumps.store_ms_adjusted_for_jumps(4096, START - 4 * DAY + 9000),
            START + 9000,
            "before it"
        );
        assert_eq!(
            jumps.store_ms_adjusted_for_jumps(4096, START + 12_000),
            START + 12_000,
            "after it"
        );
        assert_eq!(jumps.store_ms_adjusted_for_jumps(8192, START + 20_000), START + 20_000);
        jumps.retire_below(8192);
        assert_eq!(jumps.iter().count(), 0);
    }

    #[test]
    fn a_reverted_jump_changes_nothing() {
        let mut jumps = ClockJumpHistory::default();
        jumps.init_reference_time(Some(START), at(0, 0));
        jumps.detect_jump(0, at(10_000, 4 * DAY));
        // The broker is restarted, and the clock was set right meanwhile.
        jumps.init_reference_time(Some(START + 10_000), at(20_000, 0));
        assert!(jumps.detect_jump(0, at(20_000, 0)).is_some());
        // Except for the 10 s in which the clock was not read.
        assert_eq!(jumps.store_ms_adjusted_for_jumps(0, START + 5000), START + 15_000);
    }

    #[test]
    fn a_machine_that_starts_without_the_time_of_day_changes_little() {
        let mut jumps = ClockJumpHistory::default();
        let long_ago = at(0, -8000 * DAY);
        jumps.init_reference_time(Some(START - 7000), long_ago);
        assert!(jumps.detect_jump(4096, long_ago).is_some());
        assert!(jumps.detect_jump(4096, at(60_000, 0)).is_some());
        // The machine was off for 7 s, which the log cannot know.
        assert_eq!(jumps.store_ms_adjusted_for_jumps(0, START - 9000), START - 2000);
    }

    #[test]
    fn endless_jumps_use_bounded_memory_and_make_nothing_older() {
        let mut jumps = ClockJumpHistory::default();
        jumps.init_reference_time(None, at(0, 0));
        for n in 0..10_000 {
            jumps.detect_jump(4096 * n as u64, at(n, n % 2 * DAY));
        }
        assert_eq!(jumps.iter().count(), JUMPS_MAX);
        assert!(jumps.store_ms_adjusted_for_jumps(0, START) >= START);
        let mut bytes = Vec::new();
        jumps.iter().for_each(|jump| jump.encode(&mut bytes));
        let read = ClockJump::decode_all(&mut ByteReader(&bytes)).unwrap();
        assert!(read.iter().eq(jumps.iter()));
        assert_eq!(ClockJump::decode_all(&mut ByteReader(&bytes[1..])), None);
    }
}
