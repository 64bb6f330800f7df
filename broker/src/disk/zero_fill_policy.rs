//! Decides whether zeros are written ahead of the log. They double the bytes that the disk writes,
//! so they stop during bulk writes, and wherever they make durable writes slower, as on a volume
//! with a bandwidth limit.
//!
//! Only a trial can tell the latter: now and then one period does the opposite of the others, and
//! the mean times of their durable writes are compared.

use std::time::{Duration, Instant};

/// A non-durable write up to this size benefits from zero-filling. For a larger one, the extent
/// conversion is negligible.
pub(super) const SHORT_WRITE_BYTES: u64 = 8 << 10;
/// A durable write, which also waits for the journal, benefits from zero-filling up to this size.
pub(super) const SHORT_DURABLE_BYTES: u64 = 32 << 10;
/// Longer writes above this rate run at the speed of the disk, and gain nothing from zeros.
const BULK_BYTES_PER_SECOND: u64 = 48 << 20;
/// They count as bulk once they are this far ahead of that rate, and for as long after their end.
const BULK_WINDOW: Duration = Duration::from_millis(50);
/// A period spans several slices of 100 ms, in which Linux enforces a bandwidth limit.
const PERIOD: Duration = Duration::from_millis(250);
/// With fewer durable writes, one stall would decide a trial.
const PERIOD_WRITES_MIN: u32 = 200;
/// Periods between trials. The interval doubles whenever a trial confirms the choice.
const TRIAL_INTERVAL_MIN: u32 = 2;
const TRIAL_INTERVAL_MAX: u32 = 128;
/// Without zeros, writes must be faster by this factor. Less is noise.
const FASTER_WITHOUT_ZEROS_MIN: f64 = 1.15;

/// The durable writes since the choice last changed or was confirmed.
#[derive(Debug, Default)]
struct WritePeriod {
    start: Option<Instant>,
    writes: u32,
    bytes: u64,
    time: Duration,
}

/// Whether zeros pay on one shard's disk under its present load.
#[derive(Debug)]
pub(super) struct ZeroFillPolicy {
    /// When the long writes so far would end at [`BULK_BYTES_PER_SECOND`].
    bulk_end: Option<Instant>,
    is_filling: bool,
    period: WritePeriod,
    /// During a trial, the mean time of a write in the period before it.
    mean_before_trial: Option<Duration>,
    periods_since_trial: u32,
    trial_interval: u32,
}

impl ZeroFillPolicy {
    pub(super) fn new() -> ZeroFillPolicy {
        ZeroFillPolicy {
            bulk_end: None,
            is_filling: true,
            period: WritePeriod::default(),
            mean_before_trial: None,
            periods_since_trial: 0,
            trial_interval: TRIAL_INTERVAL_MIN,
        }
    }

    /// Counts a write that begins. Returns whether zeros are to run ahead of it.
    pub(super) fn begin_write(&mut self, bytes: u64, durable: bool, now: Instant) -> bool {
        let bulk_end = self.bulk_end.map_or(now, |end| end.max(now));
        if bytes <= SHORT_WRITE_BYTES || durable && bytes <= SHORT_DURABLE_BYTES {
            return self.is_filling && bulk_end <= now + BULK_WINDOW;
        }
        let time = Duration::from_micros(bytes * 1_000_000 / BULK_BYTES_PER_SECOND);
        self.bulk_end = Some((bulk_end + time).min(now + 2 * BULK_WINDOW));
        false
    }

    /// Counts a completed durable write to a segment that is not recycled.
    pub(super) fn end_write(&mut self, bytes: u64, was_zeroed: bool, time: Duration, now: Instant) {
        // Such a write has the benefit of earlier zeros without their cost.
        if was_zeroed && !self.is_filling {
            return;
        }
        let period = &mut self.period;
        let start = *period.start.get_or_insert(now);
        period.writes += 1;
        period.bytes += bytes;
        period.time += time;
        if period.writes >= PERIOD_WRITES_MIN && now >= start + PERIOD {
            let period = std::mem::take(period);
            self.end_period(period.bytes / u64::from(period.writes), period.time / period.writes);
        }
    }

    fn end_period(&mut self, mean_bytes: u64, mean: Duration) {
        if mean_bytes <= SHORT_WRITE_BYTES {
            // Lone messages reach no bandwidth limit, and a trial would be most of their p99.
            *self = ZeroFillPolicy { bulk_end: self.bulk_end, ..ZeroFillPolicy::new() };
        } else if let Some(before) = self.mean_before_trial.take() {
            let (with, without) = if self.is_filling { (mean, before) } else { (before, mean) };
            let should_fill = with < without.mul_f64(FASTER_WITHOUT_ZEROS_MIN);
            self.trial_interval = match should_fill == self.is_filling {
                true => TRIAL_INTERVAL_MIN,
                false => (2 * self.trial_interval).min(TRIAL_INTERVAL_MAX),
            };
            (self.is_filling, self.periods_since_trial) = (should_fill, 0);
        } else {
            self.periods_since_trial += 1;
            if self.periods_since_trial >= self.trial_interval {
                (self.is_filling, self.mean_before_trial) = (!self.is_filling, Some(mean));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: u64 = 2 << 30;
    const LIMITED: u64 = 60 << 20;

    /// Writes one after the other to a disk that takes longer for fresh blocks.
    struct ModelLog {
        policy: ZeroFillPolicy,
        now: Instant,
    }

    impl ModelLog {
        fn new() -> ModelLog {
            ModelLog { policy: ZeroFillPolicy::new(), now: Instant::now() }
        }

        /// Returns the percentage of the time that had zeros.
        fn write(&mut self, seconds: u64, bytes: u64, bytes_per_second: u64) -> u128 {
            let (start, mut zeroed) = (self.now, Duration::ZERO);
            while self.now < start + Duration::from_secs(seconds) {
                let is_zeroed = self.policy.begin_write(bytes, true, self.now);
                let (latency_us, written) = if is_zeroed { (120, 2 * bytes) } else { (200, bytes) };
                let transfer_us = written * 1_000_000 / bytes_per_second;
                let time = Duration::from_micros(transfer_us.max(latency_us));
                self.now += time;
                zeroed += time * u32::from(is_zeroed);
                self.policy.end_write(bytes, is_zeroed, time, self.now);
            }
            zeroed.as_micros() * 100 / (self.now - start).as_micros()
        }
    }

    #[test]
    fn zeros_continue_at_any_rate_while_they_make_writes_faster() {
        assert!(ModelLog::new().write(60, 24 << 10, FAST) >= 96);
    }

    #[test]
    fn zeros_stop_at_a_bandwidth_limit_and_return_when_it_is_lifted() {
        let mut log = ModelLog::new();
        assert!(log.write(60, 24 << 10, LIMITED) <= 4);
        log.write(35, 24 << 10, FAST);
        assert!(log.write(60, 24 << 10, FAST) >= 96);
    }

    #[test]
    fn lone_messages_always_get_zeros() {
        let mut log = ModelLog::new();
        log.write(60, 24 << 10, LIMITED);
        log.write(1, 4096, LIMITED);
        assert_eq!(log.write(60, 4096, LIMITED), 100);
    }

    #[test]
    fn short_writes_between_bulk_writes_get_no_zeros() {
        let mut log = ModelLog::new();
        assert_eq!(log.write(1, SHORT_DURABLE_BYTES + 4096, FAST), 0);
        log.policy.is_filling = true;
        assert!(!log.policy.begin_write(4096, true, log.now));
        assert!(log.policy.begin_write(4096, true, log.now + BULK_WINDOW));
    }
}
