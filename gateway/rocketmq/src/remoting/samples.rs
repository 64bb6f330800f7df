//! Rates of counters for which brokers keep no history: from their values when a tool asked before.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A rate is of at least this time, once its counter has been known for that long.
const SPAN: Duration = Duration::from_secs(30);
/// A counter that nobody asks for is forgotten after this time.
const KEPT: Duration = Duration::from_secs(600);

/// How much a counter grew.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Rate {
    pub(crate) sum: u64,
    pub(crate) tps: f64,
}

/// The older and the newer sample of each counter, by a name.
#[derive(Default)]
pub(crate) struct Samples(Mutex<HashMap<String, [(Instant, u64); 2]>>);

impl Samples {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, [(Instant, u64); 2]>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// Takes the value of one of at most `max` counters. Its first rate is 0.
    pub(crate) fn rate(&self, name: String, (now, value): (Instant, u64), max: usize) -> Rate {
        let mut all = self.lock();
        if all.len() >= max && !all.contains_key(&name) {
            return Rate::default();
        }
        let [older, newer] = all.entry(name).or_insert([(now, value); 2]);
        if now.saturating_duration_since(newer.0) >= SPAN {
            *older = std::mem::replace(newer, (now, value));
        }
        let (sum, time) = (value.saturating_sub(older.1), now.saturating_duration_since(older.0));
        Rate { sum, tps: if time.is_zero() { 0.0 } else { sum as f64 / time.as_secs_f64() } }
    }

    pub(crate) fn expire(&self) {
        self.lock().retain(|_, [_, newer]| newer.0.elapsed() < KEPT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_of_the_time_since_an_earlier_question() {
        let (samples, begun) = (Samples::default(), Instant::now());
        let rate = |name: &str, seconds, value| {
            samples.rate(name.to_owned(), (begun + Duration::from_secs(seconds), value), 1).tps
        };
        assert_eq!([rate("a", 0, 100), rate("a", 10, 150), rate("a", 60, 700)], [0.0, 5.0, 10.0]);
        assert_eq!([rate("a", 120, 760), rate("a", 180, 0)], [1.0, 0.0]);
        assert_eq!([rate("b", 0, 0), rate("b", 10, 50)], [0.0; 2], "one counter is allowed");
    }
}
