//! Wall-clock time for irreversible decisions, guarded against clock jumps.
//!
//! The wall clock may jump: somebody sets it, a time server corrects it after a start, a virtual
//! machine is resumed. A message deleted because of a wrong clock is lost. So a [`JumpGuardedWallClock`]
//! follows the monotonic clock, and accepts a jump of the wall clock only after the clock has held
//! its new time for a while, the *hold*.
//!
//! Keep one [`JumpGuardedWallClock`] for each hold time, and call [`JumpGuardedWallClock::trusted_wall_ms`] instead of using
//! `Now::wall_ms` for each decision.
//! - [`JumpGuardedWallClock::new`] trusts the wall clock at the start. Use it for what may be early but
//!   must not be late after a start, such as delayed messages.
//! - [`JumpGuardedWallClock::from_log_time`] begins at a time known from the log. Use it for deletions: at
//!   the start, a broker that was off for four days looks like one whose clock is four days ahead.
//!   Only the hold tells them apart.
//!
//! Invariants:
//! - the time read is never ahead of the wall clock;
//! - a forward jump takes effect only after the hold; a backward jump and the return from it take
//!   effect at once.

use crate::interface::Now;

/// The wall clock has jumped if it deviates from the monotonic clock by more than this.
pub(crate) const JUMP_THRESHOLD_MS: u64 = 1_000;

/// A wall clock that accepts a forward jump only after the new time has held for a while.
#[derive(Debug, Clone)]
pub(crate) struct JumpGuardedWallClock {
    trust_jump_after_us: u64,
    /// The trusted offset: wall clock minus monotonic clock, ms.
    trusted_offset_ms: i64,
    /// The offset after a jump that is not trusted yet, and when it was first seen, in
    /// `Now::mono_us`.
    untrusted_jump: Option<(i64, u64)>,
    /// The offset at startup.
    initial_offset_ms: i64,
    /// The clock started from the wall clock and no record confirms that time, so a backward jump
    /// is accepted permanently.
    is_unconfirmed: bool,
}

impl JumpGuardedWallClock {
    /// Begins with the time of the wall clock.
    pub(crate) fn new(now: Now, hold_ms: u64) -> JumpGuardedWallClock {
        let hold_us = hold_ms.saturating_mul(1000);
        let offset_ms = wall_minus_mono_ms(now);
        JumpGuardedWallClock {
            trust_jump_after_us: hold_us,
            trusted_offset_ms: offset_ms,
            untrusted_jump: None,
            initial_offset_ms: offset_ms,
            is_unconfirmed: false,
        }
    }

    /// Begins with `known_ms`, a time before `now`. The wall clock must hold before a later time is
    /// trusted. `None`: the log has no record, and so no time.
    pub(crate) fn from_log_time(
        known_ms: Option<i64>,
        now: Now,
        hold_ms: u64,
    ) -> JumpGuardedWallClock {
        let Some(known_ms) = known_ms else {
            return JumpGuardedWallClock {
                is_unconfirmed: true,
                ..JumpGuardedWallClock::new(now, hold_ms)
            };
        };
        let known = Now { wall_ms: known_ms.min(now.wall_ms), ..now };
        let mut clock = JumpGuardedWallClock {
            initial_offset_ms: wall_minus_mono_ms(now),
            ..JumpGuardedWallClock::new(known, hold_ms)
        };
        clock.trusted_wall_ms(now);
        clock
    }

    /// Returns the trusted wall-clock time, ms since epoch. Call it at least every few seconds: the
    /// hold begins with the first call that sees a jump.
    pub(crate) fn trusted_wall_ms(&mut self, now: Now) -> i64 {
        let offset = wall_minus_mono_ms(now);
        if offset.abs_diff(self.trusted_offset_ms) <= JUMP_THRESHOLD_MS {
            self.untrusted_jump = None;
            return now.wall_ms;
        }
        if self.is_unconfirmed && offset < self.trusted_offset_ms {
            (self.trusted_offset_ms, self.untrusted_jump) = (offset, None);
            return now.wall_ms;
        }
        // Compare with the first offset that was seen: many small steps are a jump too.
        let seen =
            self.untrusted_jump.filter(|(jump, _)| jump.abs_diff(offset) <= JUMP_THRESHOLD_MS);
        let (jump, since) = seen.unwrap_or((offset, now.mono_us));
        if now.mono_us.saturating_sub(since) >= self.trust_jump_after_us {
            (self.trusted_offset_ms, self.untrusted_jump) = (offset, None);
            return now.wall_ms;
        }
        self.untrusted_jump = Some((jump, since));
        now.wall_ms.min(self.trusted_offset_ms.saturating_add(mono_ms(now)))
    }

    /// How far the wall clock is ahead of the trusted time, ms; 0 if they agree.
    pub(crate) fn wall_ahead_of_trusted_ms(&self) -> u64 {
        let ahead =
            self.untrusted_jump.map_or(0, |(jump, _)| jump.saturating_sub(self.trusted_offset_ms));
        u64::try_from(ahead).unwrap_or(0)
    }

    /// Like `wall_ahead_of_trusted_ms`, but 0 if the wall clock has not jumped since startup: then the gap is the
    /// broker's downtime.
    pub(crate) fn untrusted_forward_jump_ms(&self) -> u64 {
        let has_jumped =
            |(jump, _): (i64, u64)| jump.abs_diff(self.initial_offset_ms) > JUMP_THRESHOLD_MS;
        if self.untrusted_jump.is_some_and(has_jumped) {
            self.wall_ahead_of_trusted_ms()
        } else {
            0
        }
    }
}

fn mono_ms(now: Now) -> i64 {
    i64::try_from(now.mono_us / 1000).unwrap_or(i64::MAX)
}

/// Wall clock minus monotonic clock, ms: it changes only when the wall clock is set.
pub(crate) fn wall_minus_mono_ms(now: Now) -> i64 {
    now.wall_ms.saturating_sub(mono_ms(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;
    const HOLD: u64 = 600_000;
    const START: i64 = 1_700_000_000_000;

    /// The time `ms` after the start, with a wall clock that is ahead by `ahead_ms`.
    fn at(ms: i64, ahead_ms: i64) -> Now {
        Now { mono_us: 5_000_000 + ms as u64 * 1000, wall_ms: START + ms + ahead_ms }
    }

    #[test]
    fn a_forward_jump_applies_only_after_the_hold() {
        let mut clock = JumpGuardedWallClock::new(at(0, 0), HOLD);
        assert_eq!(clock.trusted_wall_ms(at(10, 3)), START + 13, "a small difference is none");
        for ms in (1000..7000).step_by(500) {
            assert_eq!(clock.trusted_wall_ms(at(ms, 4 * DAY)), START + ms);
            assert_eq!(clock.wall_ahead_of_trusted_ms(), 4 * DAY as u64);
        }
        assert_eq!(clock.trusted_wall_ms(at(7000, 0)), START + 7000);
        assert_eq!(clock.wall_ahead_of_trusted_ms(), 0);
        // The hold begins again.
        let hold = HOLD as i64;
        assert_eq!(clock.trusted_wall_ms(at(8000, 4 * DAY)), START + 8000);
        assert_eq!(clock.trusted_wall_ms(at(7999 + hold, 4 * DAY)), START + 7999 + hold);
        assert_eq!(clock.trusted_wall_ms(at(8000 + hold, 4 * DAY)), START + 8000 + hold + 4 * DAY);
        assert_eq!(clock.wall_ahead_of_trusted_ms(), 0);
    }

    #[test]
    fn a_backward_jump_and_the_return_from_it_apply_at_once() {
        let mut clock = JumpGuardedWallClock::new(at(0, 0), HOLD);
        assert_eq!(clock.trusted_wall_ms(at(1000, -DAY)), START + 1000 - DAY);
        assert_eq!(clock.wall_ahead_of_trusted_ms(), 0);
        assert_eq!(clock.trusted_wall_ms(at(2000, 0)), START + 2000);
    }

    #[test]
    fn a_clock_that_keeps_drifting_is_never_trusted() {
        let mut clock = JumpGuardedWallClock::new(at(0, 0), HOLD);
        for ms in (0..3 * HOLD as i64).step_by(1000) {
            // Twice as fast as time passes.
            let read = clock.trusted_wall_ms(at(ms, ms));
            assert!(read <= START + ms + JUMP_THRESHOLD_MS as i64, "{ms}: {}", read - START);
        }
    }

    #[test]
    fn the_clock_starts_from_the_time_in_the_log() {
        let hold = HOLD as i64;
        let mut clock = JumpGuardedWallClock::from_log_time(Some(START - 4 * DAY), at(0, 0), HOLD);
        assert_eq!(clock.wall_ahead_of_trusted_ms(), 4 * DAY as u64);
        assert_eq!(clock.trusted_wall_ms(at(5000, 0)), START - 4 * DAY + 5000);
        assert_eq!(clock.untrusted_forward_jump_ms(), 0, "nobody has to look at the clock");
        let mut jumped = clock.clone();
        jumped.trusted_wall_ms(at(6000, DAY));
        assert_eq!(jumped.untrusted_forward_jump_ms(), 5 * DAY as u64);
        assert_eq!(clock.trusted_wall_ms(at(hold, 0)), START + hold, "it was off for four days");
        let mut clock = JumpGuardedWallClock::from_log_time(Some(START + DAY), at(0, 0), HOLD);
        assert_eq!(clock.trusted_wall_ms(at(1, 0)), START + 1, "never ahead of the wall clock");
        let mut clock = JumpGuardedWallClock::from_log_time(Some(START - DAY), at(0, 0), 0);
        assert_eq!(clock.trusted_wall_ms(at(1, 0)), START + 1, "without a hold");
    }

    #[test]
    fn with_an_empty_log_a_backward_correction_is_permanent() {
        let mut clock = JumpGuardedWallClock::from_log_time(None, at(0, 34 * DAY), HOLD);
        assert_eq!(clock.trusted_wall_ms(at(1000, 0)), START + 1000, "it was set right");
        assert_eq!(clock.trusted_wall_ms(at(2000, 31 * DAY)), START + 2000);
    }
}
