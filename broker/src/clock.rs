//! The clock of a broker's shards.

use rustix::time::{ClockId, clock_gettime};

/// Monotonic time since the broker's start. It advances while the machine is suspended, because
/// another broker may be the master by the time it resumes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BrokerUptimeClock {
    started_us: u64,
}

fn now_us() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec as u64 * 1_000_000 + now.tv_nsec as u64 / 1000
}

impl Default for BrokerUptimeClock {
    /// Starts a clock at 0.
    fn default() -> BrokerUptimeClock {
        BrokerUptimeClock { started_us: now_us() }
    }
}

impl BrokerUptimeClock {
    /// Time since the start, as in `Now::mono_us`.
    pub(crate) fn elapsed_us(self) -> u64 {
        now_us() - self.started_us
    }
}
