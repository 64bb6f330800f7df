//! The clocks that shards see: a monotonic clock, and a wall clock that jumps.

use ringmq_core::interface::Now;

/// A simulated monotonic clock, and a wall clock at an adjustable offset from it.
#[derive(Debug, Clone)]
pub struct SimClock {
    mono_us: u64,
    wall_offset_ms: i64,
}

impl SimClock {
    /// Monotonic time, µs.
    pub fn mono_us(&self) -> u64 {
        self.mono_us
    }

    /// The current monotonic and wall time.
    pub fn now(&self) -> Now {
        let wall_ms = self.wall_offset_ms + (self.mono_us / 1000) as i64;
        Now { mono_us: self.mono_us, wall_ms }
    }

    /// Advances to `mono_us`, which must not be in the past.
    pub fn advance_to(&mut self, mono_us: u64) {
        assert!(mono_us >= self.mono_us, "events are taken in the order of their times");
        self.mono_us = mono_us;
    }

    /// Shifts the wall clock by `ms`.
    pub fn jump_wall_clock(&mut self, ms: i64) {
        self.wall_offset_ms += ms;
    }
}

impl Default for SimClock {
    /// A clock that starts on a day in 2026.
    fn default() -> SimClock {
        SimClock { mono_us: 1_000_000, wall_offset_ms: 1_790_000_000_000 }
    }
}
