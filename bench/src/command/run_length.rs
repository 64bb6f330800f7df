//! When a run ends.

use std::time::Duration;

use crate::args::LoadArgs;
use crate::progress::ProgressTarget;

/// The warm-up of a run, and its limits on duration and messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunLength {
    pub(super) warm_up: Duration,
    pub(super) duration: Duration,
    pub(super) messages: u64,
}

/// The duration if neither --count nor --duration is given.
const DURATION_DEFAULT: Duration = Duration::from_secs(10);
/// A run with --count and without --duration ends by its count, long before this.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

impl RunLength {
    pub(super) fn from_load(load: &LoadArgs) -> RunLength {
        let (warm_up, duration) = match load.count {
            None => (Duration::from_secs(1), DURATION_DEFAULT),
            Some(_) => (Duration::ZERO, DURATION_MAX),
        };
        RunLength {
            warm_up: load.warmup.unwrap_or(warm_up),
            duration: load.duration.unwrap_or(duration),
            messages: load.count.unwrap_or(u64::MAX),
        }
    }

    pub(super) fn warm_up_ns(&self) -> u64 {
        self.warm_up.as_nanos() as u64
    }

    pub(super) fn progress_target(&self) -> ProgressTarget {
        ProgressTarget {
            duration: (self.duration < DURATION_MAX).then_some(self.duration),
            messages: (self.messages < u64::MAX).then_some(self.messages),
        }
    }
}
