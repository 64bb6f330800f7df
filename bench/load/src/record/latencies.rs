//! A histogram of latencies, and its percentiles.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use super::sparse_histogram::SparseHistogram;

/// The longest latency, 2 min. Longer ones count as this.
const LATENCY_NS_MAX: u64 = 120_000_000_000;
/// Significant digits: an error of 0.1 %.
const DIGITS: u8 = 3;

/// The percentiles of every table, and their names.
pub const PERCENTILES: [(f64, &str); 6] = [
    (50.0, "p50"),
    (90.0, "p90"),
    (99.0, "p99"),
    (99.9, "p99.9"),
    (99.99, "p99.99"),
    (100.0, "max"),
];

/// A histogram of latencies in nanoseconds.
#[derive(Debug, Clone)]
pub struct LatencyHistogram {
    histogram: Histogram<u64>,
}

impl Default for LatencyHistogram {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1, LATENCY_NS_MAX, DIGITS)
            .expect("constant bounds that HdrHistogram takes");
        LatencyHistogram { histogram }
    }
}

impl LatencyHistogram {
    /// Adds `count` samples of one value.
    pub fn add(&mut self, latency_ns: u64, count: u64) {
        self.histogram.saturating_record_n(latency_ns.max(1), count);
    }

    /// Adds all samples of another histogram.
    pub fn merge(&mut self, other: &LatencyHistogram) {
        self.histogram.add(&other.histogram).expect("equal bounds always add");
    }

    /// Adds the samples of a sparse histogram.
    pub fn add_sparse(&mut self, cells: &SparseHistogram) {
        for (value, count) in cells.pairs() {
            self.add(*value, *count);
        }
    }

    /// The non-empty cells.
    pub fn to_sparse(&self) -> SparseHistogram {
        let cell = |at: hdrhistogram::iterators::IterationValue<u64>| {
            (at.value_iterated_to(), at.count_at_value())
        };
        SparseHistogram::new(self.histogram.iter_recorded().map(cell).collect())
    }

    /// The histogram itself, to write it to a file.
    pub fn histogram(&self) -> &Histogram<u64> {
        &self.histogram
    }

    /// Adds all samples of a histogram that was read.
    pub fn add_histogram(&mut self, read: &Histogram<u64>) {
        for cell in read.iter_recorded() {
            self.add(cell.value_iterated_to(), cell.count_at_value());
        }
    }

    /// Removes every sample.
    pub fn clear(&mut self) {
        self.histogram.reset();
    }

    /// Number of samples.
    pub fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// The value at `percentile`, in ns; 0 without samples.
    pub fn percentile_ns(&self, percentile: f64) -> u64 {
        if percentile >= 100.0 {
            return self.histogram.max();
        }
        self.histogram.value_at_percentile(percentile)
    }

    /// The value at `percentile`, in µs.
    pub fn percentile_us(&self, percentile: f64) -> f64 {
        self.percentile_ns(percentile) as f64 / 1_000.0
    }

    /// The mean and percentiles for `run.json`.
    pub fn summary(&self) -> LatencySummary {
        LatencySummary {
            samples: self.count(),
            // More digits of a mean are meaningless, and readers of JSON may round them
            // differently.
            mean_us: self.histogram.mean().round() / 1_000.0,
            p50_us: self.percentile_us(50.0),
            p90_us: self.percentile_us(90.0),
            p99_us: self.percentile_us(99.0),
            p99_9_us: self.percentile_us(99.9),
            p99_99_us: self.percentile_us(99.99),
            max_us: self.percentile_us(100.0),
        }
    }
}

/// Percentiles in microseconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct LatencySummary {
    pub samples: u64,
    pub mean_us: f64,
    pub p50_us: f64,
    pub p90_us: f64,
    pub p99_us: f64,
    pub p99_9_us: f64,
    pub p99_99_us: f64,
    pub max_us: f64,
}

impl FromIterator<SparseHistogram> for LatencyHistogram {
    fn from_iter<I: IntoIterator<Item = SparseHistogram>>(all: I) -> LatencyHistogram {
        let mut merged = LatencyHistogram::default();
        all.into_iter().for_each(|cells| merged.add_sparse(&cells));
        merged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn near(measured: f64, expected: f64) -> bool {
        (measured - expected).abs() <= expected * 0.002
    }

    #[test]
    fn percentiles_of_a_known_distribution() {
        let mut latencies = LatencyHistogram::default();
        for value in 1..=10_000u64 {
            latencies.add(value * 1_000, 1);
        }
        let summary = latencies.summary();
        assert_eq!(summary.samples, 10_000);
        assert!(near(summary.p50_us, 5_000.0), "{summary:?}");
        assert!(near(summary.p99_us, 9_900.0), "{summary:?}");
        assert!(near(summary.p99_9_us, 9_990.0), "{summary:?}");
        assert!(near(summary.p99_99_us, 9_999.0), "{summary:?}");
        assert!(near(summary.max_us, 10_000.0), "{summary:?}");
    }

    #[test]
    fn merging_equals_recording_in_one() {
        let (mut one, mut a, mut b) = Default::default();
        for value in 1..1_000u64 {
            let half: &mut LatencyHistogram = if value % 3 == 0 { &mut a } else { &mut b };
            half.add(value * value, 1);
            LatencyHistogram::add(&mut one, value * value, 1);
        }
        a.merge(&b);
        assert_eq!(a.summary(), one.summary());
    }

    #[test]
    fn a_latency_beyond_the_range_counts_as_the_longest() {
        let mut latencies = LatencyHistogram::default();
        latencies.add(10 * LATENCY_NS_MAX, 1);
        assert_eq!(latencies.count(), 1);
        assert!(latencies.percentile_ns(100.0) >= LATENCY_NS_MAX);
    }

    fn random_latencies(seed: u64, samples: u64) -> LatencyHistogram {
        let mut latencies = LatencyHistogram::default();
        let mut state = seed;
        for _ in 0..samples {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            latencies.add(1_000 + (state >> 33) % 50_000_000, 1);
        }
        latencies
    }

    #[test]
    fn the_sparse_form_is_lossless() {
        let latencies = random_latencies(7, 20_000);
        let cells = latencies.to_sparse();
        assert_eq!(cells.count(), 20_000);
        let back: LatencyHistogram = [cells.clone()].into_iter().collect();
        assert_eq!(back.to_sparse(), cells);
        assert_eq!(back.summary(), latencies.summary());
    }

    #[test]
    fn percentiles_of_cells_are_those_of_the_histogram() {
        for samples in [1, 2, 10, 999, 1_000, 12_345] {
            let latencies = random_latencies(samples, samples);
            let cells = latencies.to_sparse();
            for percentile in [10.0, 50.0, 90.0, 99.0, 99.9, 99.99, 100.0] {
                assert_eq!(
                    cells.percentile_ns(percentile),
                    latencies.percentile_ns(percentile),
                    "{percentile} of {samples}"
                );
            }
        }
        assert_eq!(SparseHistogram::default().percentile_ns(50.0), 0);
    }
}
