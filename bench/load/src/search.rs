//! Bisection for the highest rate that meets the SLO. It has no I/O: it returns the next rate to
//! try, and takes the verdict.
//!
//! Rates are halved on a logarithmic scale, because they span decades and the resolution is a
//! ratio. The lowest rate is tried first, and rates far above one that passes as late as possible:
//! an open loop above capacity leaves a backlog that takes long to drain.
//!
//! Invariants:
//! - `holds < fails` at all times, and everything between them is untried;
//! - the result was confirmed by a separate run;
//! - the number of steps is at most the logarithm of the number of resolutions between the rates,
//!   plus a few.

use serde::{Deserialize, Serialize};

/// Failed confirmations after which the search gives up. Each is one resolution lower than the
/// last.
const CONFIRMATIONS_MAX: u32 = 5;

/// The verdict on one rate that was tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepVerdict {
    /// No delivery faults, the schedule was kept, and the SLO is met.
    Holds,
    /// The SLO is missed, or sends failed.
    Misses,
    /// The generator fell behind its schedule.
    Saturated,
    /// Messages were lost, duplicated, out of order or corrupt.
    Faulty,
}

/// The next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextSearchStep {
    /// Try this rate.
    TryRate(u64),
    /// Try this rate for longer: it may be the result.
    ConfirmRate(u64),
    /// The search has finished.
    Done(SearchOutcome),
}

/// The result of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchOutcome {
    /// The highest rate that meets the SLO, and why no higher one does.
    HighestRate(u64, LimitingFactor),
    /// Not even the lowest rate meets the SLO.
    NoRateMeetsSlo,
    /// Rates meet the SLO for a short step, but none for longer.
    NeverConfirmed,
    /// The generator cannot send even the lowest rate on time.
    GeneratorSaturated,
    /// The system loses or corrupts messages, so no rate is valid.
    DeliveryFaults,
}

/// Why the rate that was found is not higher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LimitingFactor {
    /// Higher rates miss the SLO.
    Slo,
    /// The generator cannot send more. The system might take more.
    Generator,
    /// It is the highest rate that was allowed.
    MaxRate,
}

/// State of the bisection.
#[derive(Debug, Clone)]
pub struct RateSearch {
    min_rate: u64,
    max_rate: u64,
    resolution: f64,
    highest_passing_rate: Option<u64>,
    lowest_failing_step: Option<(u64, StepVerdict)>,
    confirmations: u32,
    outcome: Option<SearchOutcome>,
}

impl RateSearch {
    /// From `min` to `max` (`1 <= min <= max`), to a `resolution` above 0 (0.05: 5 %).
    pub fn new(min: u64, max: u64, resolution: f64) -> RateSearch {
        let min = min.max(1);
        let max = max.max(min);
        let holds = None;
        let fails = None;
        let done = None;
        let resolution = resolution.max(1e-6);
        RateSearch {
            min_rate: min,
            max_rate: max,
            resolution,
            highest_passing_rate: holds,
            lowest_failing_step: fails,
            confirmations: 0,
            outcome: done,
        }
    }

    /// Returns the next step.
    pub fn next(&self) -> NextSearchStep {
        if let Some(outcome) = self.outcome {
            return NextSearchStep::Done(outcome);
        }
        let Some(holds) = self.highest_passing_rate else {
            return NextSearchStep::TryRate(self.min_rate);
        };
        let above = self.lowest_failing_step.map_or(self.max_rate, |(rate, _)| rate);
        let close = above as f64 <= holds as f64 * (1.0 + self.resolution) || above <= holds + 1;
        if !close {
            let middle = (holds as f64 * above as f64).sqrt() as u64;
            return NextSearchStep::TryRate(middle.clamp(holds + 1, above - 1));
        }
        let is_max_untried = self.lowest_failing_step.is_none() && holds < self.max_rate;
        if is_max_untried {
            NextSearchStep::TryRate(self.max_rate)
        } else {
            NextSearchStep::ConfirmRate(holds)
        }
    }

    /// Records the verdict on the rate of [`RateSearch::next`].
    pub fn record_verdict(&mut self, verdict: StepVerdict) {
        let next = self.next();
        match (next, verdict) {
            (NextSearchStep::Done(_), _) => {}
            (_, StepVerdict::Faulty) => self.outcome = Some(SearchOutcome::DeliveryFaults),
            (NextSearchStep::TryRate(rate), StepVerdict::Holds) => {
                self.highest_passing_rate = Some(rate)
            }
            (NextSearchStep::ConfirmRate(rate), StepVerdict::Holds) => {
                self.outcome = Some(SearchOutcome::HighestRate(rate, self.limiting_factor()));
            }
            (NextSearchStep::TryRate(rate), _) => self.record_failure(rate, verdict),
            (NextSearchStep::ConfirmRate(rate), _) => {
                self.confirmations += 1;
                let lower = (rate as f64 / (1.0 + self.resolution)).ceil() as u64;
                self.highest_passing_rate = Some(lower.min(rate - 1));
                self.record_failure(rate, verdict);
                if self.outcome.is_none() && self.confirmations >= CONFIRMATIONS_MAX {
                    self.outcome = Some(SearchOutcome::NeverConfirmed);
                }
            }
        }
    }

    fn record_failure(&mut self, rate: u64, verdict: StepVerdict) {
        self.lowest_failing_step = Some((rate, verdict));
        if self.highest_passing_rate.is_none_or(|holds| holds < self.min_rate) {
            self.outcome = Some(match verdict {
                StepVerdict::Saturated => SearchOutcome::GeneratorSaturated,
                _ => SearchOutcome::NoRateMeetsSlo,
            });
        }
    }

    fn limiting_factor(&self) -> LimitingFactor {
        match self.lowest_failing_step {
            None => LimitingFactor::MaxRate,
            Some((_, StepVerdict::Saturated)) => LimitingFactor::Generator,
            Some(_) => LimitingFactor::Slo,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server with one queue: latency is the service time divided by the idle fraction.
    struct QueueModel {
        capacity: f64,
        service_ms: f64,
        generator_max: u64,
    }

    impl QueueModel {
        fn with_capacity(capacity: u64) -> QueueModel {
            QueueModel { capacity: capacity as f64, service_ms: 1.0, generator_max: u64::MAX }
        }

        fn verdict(&self, rate: u64, limit_ms: f64) -> StepVerdict {
            let idle = 1.0 - rate as f64 / self.capacity;
            if rate > self.generator_max {
                return StepVerdict::Saturated;
            }
            let holds = idle > 0.0 && self.service_ms / idle < limit_ms;
            if holds { StepVerdict::Holds } else { StepVerdict::Misses }
        }

        /// Runs a search. Returns its outcome, and the rates that were tried.
        fn search(&self, mut search: RateSearch, limit_ms: f64) -> (SearchOutcome, Vec<u64>) {
            let mut tried = Vec::new();
            loop {
                let rate = match search.next() {
                    NextSearchStep::Done(outcome) => return (outcome, tried),
                    NextSearchStep::TryRate(rate) | NextSearchStep::ConfirmRate(rate) => rate,
                };
                tried.push(rate);
                assert!(tried.len() < 100, "it ends: {tried:?}");
                search.record_verdict(self.verdict(rate, limit_ms));
            }
        }
    }

    #[test]
    fn the_highest_rate_that_holds_is_found_to_the_resolution() {
        for capacity in [2_000, 17_777, 250_000, 999_999, 5_000_000] {
            for resolution in [0.2, 0.05, 0.01] {
                let search = RateSearch::new(500, 10_000_000, resolution);
                // Latency of 10 ms is reached at 90 % of the capacity.
                let (outcome, tried) = QueueModel::with_capacity(capacity).search(search, 10.0);
                let best = 0.9 * capacity as f64;
                let SearchOutcome::HighestRate(rate, LimitingFactor::Slo) = outcome else {
                    panic!("{outcome:?}")
                };
                assert!(rate as f64 <= best, "{rate} of {best}: {tried:?}");
                assert!(rate as f64 * (1.0 + resolution) >= best - 1.0, "{rate} of {best}");
                assert_eq!(tried.last(), Some(&rate), "the last run confirms: {tried:?}");
                // Bisection of a range of 20 000 : 1, plus the first step, the confirmation and
                // rounding.
                let steps = ((20_000f64.ln() / resolution.ln_1p()).log2()).ceil() as usize + 4;
                assert!(tried.len() <= steps, "{} of {steps} steps: {tried:?}", tried.len());
            }
        }
    }

    #[test]
    fn the_search_ends_at_the_max_if_every_rate_passes() {
        let (outcome, _) = QueueModel::with_capacity(100_000_000)
            .search(RateSearch::new(1_000, 50_000, 0.05), 10.0);
        assert_eq!(outcome, SearchOutcome::HighestRate(50_000, LimitingFactor::MaxRate));
        let (outcome, tried) =
            QueueModel::with_capacity(100_000_000).search(RateSearch::new(700, 700, 0.05), 10.0);
        assert_eq!(
            (outcome, tried.len()),
            (SearchOutcome::HighestRate(700, LimitingFactor::MaxRate), 2)
        );
    }

    #[test]
    fn the_search_ends_at_once_if_the_lowest_rate_fails() {
        let (outcome, tried) =
            QueueModel::with_capacity(500).search(RateSearch::new(1_000, 50_000, 0.05), 10.0);
        assert_eq!((outcome, tried), (SearchOutcome::NoRateMeetsSlo, vec![1_000]));
    }

    #[test]
    fn a_saturated_generator_yields_a_rate_only_if_a_lower_one_passes() {
        let system = QueueModel { generator_max: 20_000, ..QueueModel::with_capacity(1_000_000) };
        let (outcome, _) = system.search(RateSearch::new(1_000, 500_000, 0.05), 10.0);
        let SearchOutcome::HighestRate(rate, LimitingFactor::Generator) = outcome else {
            panic!("{outcome:?}")
        };
        assert!((19_000..=20_000).contains(&rate), "{rate}");
        let (outcome, tried) = system.search(RateSearch::new(30_000, 500_000, 0.05), 10.0);
        assert_eq!((outcome, tried), (SearchOutcome::GeneratorSaturated, vec![30_000]));
    }

    #[test]
    fn a_delivery_fault_ends_the_search() {
        let mut search = RateSearch::new(1_000, 500_000, 0.05);
        search.record_verdict(StepVerdict::Holds);
        search.record_verdict(StepVerdict::Faulty);
        assert_eq!(search.next(), NextSearchStep::Done(SearchOutcome::DeliveryFaults));
    }

    #[test]
    fn a_rate_that_is_not_confirmed_is_lowered() {
        let mut search = RateSearch::new(1_000, 1_040, 0.05);
        search.record_verdict(StepVerdict::Holds);
        assert_eq!(search.next(), NextSearchStep::TryRate(1_040));
        search.record_verdict(StepVerdict::Misses);
        assert_eq!(search.next(), NextSearchStep::ConfirmRate(1_000));
        search.record_verdict(StepVerdict::Misses);
        assert_eq!(
            search.next(),
            NextSearchStep::Done(SearchOutcome::NoRateMeetsSlo),
            "nothing is below the lowest"
        );

        let mut search = RateSearch::new(1_000, 100_000, 0.05);
        while let NextSearchStep::TryRate(rate) = search.next() {
            search.record_verdict(if rate < 10_000 {
                StepVerdict::Holds
            } else {
                StepVerdict::Misses
            });
        }
        let mut rates = Vec::new();
        while let NextSearchStep::ConfirmRate(rate) = search.next() {
            rates.push(rate);
            search.record_verdict(if rates.len() < 3 {
                StepVerdict::Misses
            } else {
                StepVerdict::Holds
            });
        }
        assert_eq!(rates.len(), 3);
        assert!(rates.is_sorted_by(|a, b| *a as f64 >= 1.04 * *b as f64), "{rates:?}");
        assert_eq!(
            search.next(),
            NextSearchStep::Done(SearchOutcome::HighestRate(rates[2], LimitingFactor::Slo))
        );
    }

    #[test]
    fn rates_that_fail_every_confirmation_are_unsteady() {
        let mut search = RateSearch::new(1, 1_000_000, 0.05);
        loop {
            match search.next() {
                NextSearchStep::TryRate(rate) => {
                    search.record_verdict(if rate < 10_000 {
                        StepVerdict::Holds
                    } else {
                        StepVerdict::Misses
                    });
                }
                NextSearchStep::ConfirmRate(_) => search.record_verdict(StepVerdict::Misses),
                NextSearchStep::Done(outcome) => {
                    return assert_eq!(outcome, SearchOutcome::NeverConfirmed);
                }
            }
        }
    }
}
