//! How fast a counter grows, as an average over the last seconds.

use ringmq_schema::jumps::OFFSETS_PER_MS;
use std::time::Instant;

/// Time constant of the moving average, in seconds.
const SMOOTHING_SECONDS: f64 = 5.0;

/// An exponentially weighted moving average of a counter's growth per second.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SmoothedRate {
    last: Option<(Instant, u64)>,
    per_second: Option<f64>,
}

impl SmoothedRate {
    /// Samples the counter, and returns its smoothed rate per second.
    pub(super) fn sample(&mut self, total: u64, now: Instant) -> f64 {
        if let Some((before, previous)) = self.last {
            let seconds = now.duration_since(before).as_secs_f64();
            if seconds <= 0.0 {
                return self.per_second.unwrap_or(0.0);
            }
            // A counter that fell was reset: a broker was restarted, or offsets were reset.
            let measured = total.saturating_sub(previous) as f64 / seconds;
            let weight = 1.0 - (-seconds / SMOOTHING_SECONDS).exp();
            let average = self.per_second.unwrap_or(measured);
            self.per_second = Some(average + (measured - average) * weight);
        }
        self.last = Some((now, total));
        self.per_second.unwrap_or(0.0)
    }

    /// Like `sample`, for an offset of a queue. A jump of the queue does not count.
    pub(super) fn sample_offset(&mut self, offset: u64, now: Instant) -> f64 {
        if let Some((before, previous)) = &mut self.last {
            // Jumps outrun the clock by `OFFSETS_PER_MS`, and no queue grows half as fast.
            let elapsed_ms = now.duration_since(*before).as_millis() as u64;
            let growth_max = elapsed_ms.max(1000).saturating_mul(OFFSETS_PER_MS / 2);
            if offset.saturating_sub(*previous) > growth_max {
                *previous = offset;
            }
        }
        self.sample(offset, now)
    }

    /// Whether the counter was last sampled at this time.
    pub(super) fn was_sampled_at(&self, now: Instant) -> bool {
        self.last.is_some_and(|(at, _)| at == now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_rate_follows_its_counter() {
        let begin = Instant::now();
        let mut rate = SmoothedRate::default();
        let after = |seconds| begin + Duration::from_secs(seconds);
        assert_eq!(rate.sample(1000, after(0)), 0.0);
        assert_eq!(rate.sample(1200, after(2)), 100.0);
        let slower = rate.sample(1200, after(4));
        assert!(slower > 0.0 && slower < 100.0, "{slower}");
        assert!(rate.sample(0, after(6)) < slower, "the counter began again");
    }
}
