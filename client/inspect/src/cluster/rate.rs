//! How fast a counter grows, as an average over the last seconds.

use std::time::Instant;

/// Time over which a change of the rate shows, in seconds.
const SMOOTHING: f64 = 5.0;

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Rate {
    last: Option<(Instant, u64)>,
    per_second: Option<f64>,
}

impl Rate {
    /// Notes the counter, and returns by how much it grows in a second.
    pub(super) fn note(&mut self, total: u64, now: Instant) -> f64 {
        if let Some((before, was)) = self.last {
            let seconds = now.duration_since(before).as_secs_f64();
            if seconds <= 0.0 {
                return self.per_second.unwrap_or(0.0);
            }
            // A counter that fell began again: a broker was restarted, or offsets were reset.
            let found = total.saturating_sub(was) as f64 / seconds;
            let weight = 1.0 - (-seconds / SMOOTHING).exp();
            let present = self.per_second.unwrap_or(found);
            self.per_second = Some(present + (found - present) * weight);
        }
        self.last = Some((now, total));
        self.per_second.unwrap_or(0.0)
    }

    /// Whether the counter was noted at this time.
    pub(super) fn is_of(&self, now: Instant) -> bool {
        self.last.is_some_and(|(at, _)| at == now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_rate_follows_its_counter() {
        let (begin, mut rate) = (Instant::now(), Rate::default());
        let after = |seconds| begin + Duration::from_secs(seconds);
        assert_eq!(rate.note(1000, after(0)), 0.0);
        assert_eq!(rate.note(1200, after(2)), 100.0);
        let slower = rate.note(1200, after(4));
        assert!(slower > 0.0 && slower < 100.0, "{slower}");
        assert!(rate.note(0, after(6)) < slower, "the counter began again");
    }
}
