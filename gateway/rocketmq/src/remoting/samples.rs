//! Rates of counters for which brokers keep no history: from their values when a tool asked before.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A rate covers at least this time, once its counter has been known for that long.
const WINDOW_MIN: Duration = Duration::from_secs(30);
/// A counter that nobody asks for is forgotten after this time.
const IDLE_TTL: Duration = Duration::from_secs(600);

/// How much a counter grew, in total and per second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct CounterRate {
    pub(crate) increase: u64,
    pub(crate) tps: f64,
}

/// The older and the newer sample of each counter, by a name.
#[derive(Default)]
pub(crate) struct CounterSamples(Mutex<HashMap<String, [(Instant, u64); 2]>>);

impl CounterSamples {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, [(Instant, u64); 2]>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// Records a sample of one of at most `max_counters` counters, and returns its rate. The first rate is
    /// 0.
    pub(crate) fn record_and_get_rate(
        &self,
        name: String,
        now: Instant,
        value: u64,
        max_counters: usize,
    ) -> CounterRate {
        let mut all = self.lock();
        if all.len() >= max_counters && !all.contains_key(&name) {
            return CounterRate::default();
        }
        let [older, newer] = all.entry(name).or_insert([(now, value); 2]);
        if now.saturating_duration_since(newer.0) >= WINDOW_MIN {
            *older = std::mem::replace(newer, (now, value));
        }
        let sum = value.saturating_sub(older.1);
        let time = now.saturating_duration_since(older.0);
        CounterRate {
            increase: sum,
            tps: if time.is_zero() { 0.0 } else { sum as f64 / time.as_secs_f64() },
        }
    }

    pub(crate) fn expire(&self) {
        self.lock().retain(|_, [_, newer]| newer.0.elapsed() < IDLE_TTL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_covers_the_time_since_an_earlier_sample() {
        let samples = CounterSamples::default();
        let start = Instant::now();
        let rate = |name: &str, seconds, value| {
            samples
                .record_and_get_rate(
                    name.to_owned(),
                    start + Duration::from_secs(seconds),
                    value,
                    1,
                )
                .tps
        };
        assert_eq!([rate("a", 0, 100), rate("a", 10, 150), rate("a", 60, 700)], [0.0, 5.0, 10.0]);
        assert_eq!([rate("a", 120, 760), rate("a", 180, 0)], [1.0, 0.0]);
        assert_eq!([rate("b", 0, 0), rate("b", 10, 50)], [0.0; 2], "one counter is allowed");
    }
}
