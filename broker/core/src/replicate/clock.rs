//! A master's wall clock, with the clocks of its slaves as witnesses.
//!
//! A time that the log has seen stays there: in delivered messages, in the mark of the timers, and in
//! the time index. So the whole shard continues in its old time after a jump that only this host's
//! clock has made, in either direction.
//!
//! Invariant: such a jump is ignored until a slave has the new time too. If the slaves disconnect or
//! fall silent, their word lasts for a limited time: they may never return.

use super::MasterReplication;
use crate::clock::{JUMP_THRESHOLD_MS, wall_minus_mono_ms};
use crate::config::ShardConfig;
use crate::interface::Now;

/// The time in which a master works.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WitnessedClock {
    /// That time minus the monotonic clock, ms.
    offset_ms: Option<i64>,
    /// How far the wall clock is ahead of that time, ms.
    ignored_ms: i64,
    /// Without a witness, the jump is ignored until this `Now::mono_us`.
    ignored_until_us: u64,
}

impl WitnessedClock {
    /// The clock at `now`. `witnesses` are the slaves' wall clocks minus this monotonic clock, ms.
    #[inline]
    fn at(self, now: Now, hold_us: u64, witnesses: impl Iterator<Item = i64>) -> WitnessedClock {
        let new_ms = wall_minus_mono_ms(now);
        let accepted = WitnessedClock { offset_ms: Some(new_ms), ..WitnessedClock::default() };
        let before_jump = self.offset_ms.filter(|it| it.abs_diff(new_ms) > JUMP_THRESHOLD_MS);
        let Some(old_ms) = before_jump else { return accepted };
        let has_old_time = witnesses.map(|it| it.abs_diff(old_ms) < it.abs_diff(new_ms));
        let ignored_until_us = match has_old_time.reduce(|all, one| all && one) {
            Some(true) => now.mono_us.saturating_add(hold_us),
            None if now.mono_us < self.ignored_until_us => self.ignored_until_us,
            Some(false) | None => return accepted,
        };
        WitnessedClock { ignored_ms: new_ms.saturating_sub(old_ms), ignored_until_us, ..self }
    }

    #[inline]
    fn correct(self, now: Now) -> Now {
        Now { wall_ms: now.wall_ms.saturating_sub(self.ignored_ms), ..now }
    }
}

impl MasterReplication {
    #[inline]
    fn clock_at(&self, config: &ShardConfig, now: Now) -> WitnessedClock {
        if config.delay_hold_ms == 0 {
            return WitnessedClock::default();
        }
        let hold_us = config.clock_hold_ms.max(config.delay_hold_ms).saturating_mul(1000);
        let slaves = self.slaves.values();
        let heard = slaves.filter(|it| now.mono_us.saturating_sub(it.last_contact_us) < hold_us);
        self.clock.at(now, hold_us, heard.filter_map(|it| it.wall_offset_ms))
    }

    /// Returns the time of a step that begins at `now`.
    #[inline]
    pub(crate) fn advance_clock(&mut self, config: &ShardConfig, now: Now) -> Now {
        self.clock = self.clock_at(config, now);
        self.clock.correct(now)
    }

    /// The time that a step at `now` would have.
    pub(crate) fn read_clock(&self, config: &ShardConfig, now: Now) -> Now {
        self.clock_at(config, now).correct(now)
    }

    /// The size of a forward jump that is being ignored, ms.
    pub(crate) fn ignored_forward_jump_ms(&self) -> u64 {
        u64::try_from(self.clock.ignored_ms).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLD_US: u64 = 600_000_000;

    #[test]
    fn a_jump_is_ignored_until_a_slave_has_made_it_too() {
        for jump_ms in [5_000, -5_000] {
            let jumped = Now { mono_us: 0, wall_ms: jump_ms };
            let after = |clock: WitnessedClock, witnesses: &[i64]| {
                clock.at(jumped, HOLD_US, witnesses.iter().copied())
            };
            let clock = WitnessedClock { offset_ms: Some(0), ..WitnessedClock::default() };
            assert_eq!(after(clock, &[]).correct(jumped).wall_ms, jump_ms);
            let clock = after(clock, &[30, -30]);
            assert_eq!(clock.correct(jumped).wall_ms, 0);
            assert_eq!(after(clock, &[]).correct(jumped).wall_ms, 0);
            assert_eq!(after(clock, &[0, jump_ms]).correct(jumped).wall_ms, jump_ms);
        }
    }

    #[test]
    fn a_master_whose_slaves_stay_away_accepts_the_jump_after_the_hold() {
        let jumped = |mono_us: u64| Now { mono_us, wall_ms: 5_000 + (mono_us / 1000) as i64 };
        let clock = WitnessedClock { offset_ms: Some(0), ..WitnessedClock::default() };
        let clock = clock.at(jumped(0), HOLD_US, std::iter::once(0));
        let clock = clock.at(jumped(HOLD_US - 1), HOLD_US, std::iter::empty());
        assert_eq!(clock.ignored_ms, 5_000);
        assert_eq!(clock.at(jumped(HOLD_US), HOLD_US, std::iter::empty()).ignored_ms, 0);
    }
}
