//! Bootstrap confidence intervals: how much a ratio would vary in other runs.
//!
//! Units are drawn with replacement. They are whole runs if each side has at least [`REPEATS_MIN`]
//! repeats, because runs differ more than the seconds of a run. Otherwise they are blocks of
//! consecutive seconds, at most [`BLOCKS_MAX`] of them. Blocks do not show how runs differ from
//! each other, so the result names the unit.
//!
//! The seed is constant, so the same files always give the same interval.

use ringmq_load::record::{SparseHistogram, percentile_ns};

/// Whole runs are drawn if each side has at least this many repeats.
pub const REPEATS_MIN: usize = 3;
/// Max blocks of seconds per side.
pub const BLOCKS_MAX: usize = 120;
/// A side with fewer units gives no interval.
const UNITS_MIN: usize = 3;
const RESAMPLES: usize = 1_000;
const SEED: u64 = 0x52_69_6e_67_4d_51;
/// The share of the resampled ratios below the interval, and above it.
const TAIL_PROBABILITY: f64 = 0.025;

/// The percentiles that are estimated besides the rate.
pub const PERCENTILES: [(f64, &str); 4] =
    [(50.0, "p50"), (99.0, "p99"), (99.9, "p99.9"), (100.0, "max")];

/// A unit that is drawn: seconds, or a run.
#[derive(Debug, Clone, Default)]
pub struct ResamplingUnit {
    /// Response times.
    pub response_times: SparseHistogram,
    /// Number of messages.
    pub messages: u64,
    /// Duration of the unit.
    pub seconds: f64,
}

/// The samples of one direction of a side.
#[derive(Debug, Clone, Default)]
pub struct ComparisonSideSamples {
    /// The complete seconds of each run.
    pub seconds_by_run: Vec<Vec<ResamplingUnit>>,
}

/// The metrics of one resample.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ResampleEstimates {
    /// Messages per second.
    pub rate: f64,
    /// Latency at each of [`PERCENTILES`].
    pub percentiles_ns: [u64; PERCENTILES.len()],
}

/// The resamples of both sides, in pairs.
#[derive(Debug, Clone)]
pub struct ResamplePairs {
    /// The unit that was drawn, in words.
    pub unit_description: String,
    pairs: Vec<(ResampleEstimates, ResampleEstimates)>,
}

impl ResamplePairs {
    /// The 95 % confidence interval of a metric's ratio.
    pub fn ratio_confidence_interval(
        &self,
        metric: &dyn Fn(&ResampleEstimates) -> f64,
    ) -> Option<(f64, f64)> {
        let ratio = |(a, b): &(ResampleEstimates, ResampleEstimates)| metric(b) / metric(a);
        let mut ratios: Vec<f64> =
            self.pairs.iter().map(ratio).filter(|ratio| ratio.is_finite()).collect();
        if ratios.len() < self.pairs.len() || ratios.is_empty() {
            return None;
        }
        ratios.sort_by(f64::total_cmp);
        let last = (ratios.len() - 1) as f64;
        let at = |share: f64| ratios[(share * last).round() as usize];
        Some((at(TAIL_PROBABILITY), at(1.0 - TAIL_PROBABILITY)))
    }
}

/// Resamples both sides repeatedly.
pub fn resample(before: &ComparisonSideSamples, after: &ComparisonSideSamples) -> ResamplePairs {
    let by_run =
        before.seconds_by_run.len() >= REPEATS_MIN && after.seconds_by_run.len() >= REPEATS_MIN;
    let (a, b, unit) = if by_run {
        (before.by_run(), after.by_run(), "whole runs".to_owned())
    } else {
        let length = before.block_length().max(after.block_length());
        let unit = match length {
            1 => "seconds of the runs".to_owned(),
            _ => format!("blocks of {length} seconds of the runs"),
        };
        (before.blocks(length), after.blocks(length), unit)
    };
    if a.len() < UNITS_MIN || b.len() < UNITS_MIN {
        return ResamplePairs {
            unit_description: "nothing: the runs are too short".to_owned(),
            pairs: Vec::new(),
        };
    }
    let a = ResamplingPool::new(&a);
    let b = ResamplingPool::new(&b);
    let mut random = SplitMix64(SEED);
    let pairs = (0..RESAMPLES).map(|_| (a.draw(&mut random), b.draw(&mut random))).collect();
    ResamplePairs { unit_description: unit, pairs }
}

impl ComparisonSideSamples {
    fn by_run(&self) -> Vec<ResamplingUnit> {
        self.seconds_by_run.iter().map(|seconds| merge_units(seconds)).collect()
    }

    /// The length of a block in seconds, so that there are at most [`BLOCKS_MAX`].
    fn block_length(&self) -> usize {
        let seconds: usize = self.seconds_by_run.iter().map(Vec::len).sum();
        seconds.div_ceil(BLOCKS_MAX).max(1)
    }

    fn blocks(&self, length: usize) -> Vec<ResamplingUnit> {
        self.seconds_by_run
            .iter()
            .flat_map(|seconds| seconds.chunks(length))
            .map(merge_units)
            .collect()
    }
}

fn merge_units(parts: &[ResamplingUnit]) -> ResamplingUnit {
    let mut pairs: Vec<(u64, u64)> =
        parts.iter().flat_map(|part| part.response_times.pairs().iter().copied()).collect();
    pairs.sort_unstable();
    pairs.dedup_by(|next, kept| {
        let same = next.0 == kept.0;
        kept.1 += if same { next.1 } else { 0 };
        same
    });
    ResamplingUnit {
        response_times: SparseHistogram::new(pairs),
        messages: parts.iter().map(|part| part.messages).sum(),
        seconds: parts.iter().map(|part| part.seconds).sum(),
    }
}

/// The units to draw from. Their cells index one shared list of values, so that merging them is
/// adding arrays.
struct ResamplingPool {
    distinct_latencies_ns: Vec<u64>,
    units: Vec<IndexedResamplingUnit>,
}

/// A unit whose values are indexes into `ResamplingPool::distinct_latencies_ns`.
struct IndexedResamplingUnit {
    counts_by_latency_index: Vec<(u32, u64)>,
    messages: u64,
    seconds: f64,
}

impl ResamplingPool {
    fn new(units: &[ResamplingUnit]) -> ResamplingPool {
        let mut values: Vec<u64> = units
            .iter()
            .flat_map(|unit| unit.response_times.pairs().iter().map(|(value, _)| *value))
            .collect();
        values.sort_unstable();
        values.dedup();
        let number =
            |value: &u64| values.binary_search(value).expect("every value is in it") as u32;
        let numbered = |unit: &ResamplingUnit| {
            let cells =
                unit.response_times.pairs().iter().map(|(value, n)| (number(value), *n)).collect();
            IndexedResamplingUnit {
                counts_by_latency_index: cells,
                messages: unit.messages,
                seconds: unit.seconds,
            }
        };
        let units = units.iter().map(numbered).collect();
        ResamplingPool { distinct_latencies_ns: values, units }
    }

    fn draw(&self, random: &mut SplitMix64) -> ResampleEstimates {
        let mut counts = vec![0u64; self.distinct_latencies_ns.len()];
        let mut total = 0;
        let mut messages = 0;
        let mut seconds = 0.0;
        for _ in 0..self.units.len() {
            let unit = &self.units[random.below(self.units.len())];
            for (number, count) in &unit.counts_by_latency_index {
                counts[*number as usize] += count;
                total += count;
            }
            messages += unit.messages;
            seconds += unit.seconds;
        }
        let pairs = || {
            let all = self.distinct_latencies_ns.iter().copied().zip(counts.iter().copied());
            all.filter(|(_, count)| *count > 0)
        };
        ResampleEstimates {
            rate: messages as f64 / seconds.max(f64::MIN_POSITIVE),
            percentiles_ns: PERCENTILES
                .map(|(percentile, _)| percentile_ns(pairs(), total, percentile)),
        }
    }
}

struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^= mixed >> 31;
        // The bias of a product over 2^64 is far too small for a resample to show.
        ((u128::from(mixed) * bound as u128) >> 64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_load::record::LatencyHistogram;

    /// A second of `messages` around `ns`, some of them 20 times as long.
    fn second(ns: u64, messages: u64, seed: u64) -> ResamplingUnit {
        let mut latencies = LatencyHistogram::default();
        let mut random = SplitMix64(seed);
        for _ in 0..messages {
            let slow = if random.below(500) == 0 { 20 } else { 1 };
            latencies.add(slow * (ns + random.below(ns as usize / 2) as u64), 1);
        }
        ResamplingUnit { response_times: latencies.to_sparse(), messages, seconds: 1.0 }
    }

    fn run(ns: u64, seconds: u64, seed: u64) -> Vec<ResamplingUnit> {
        let mut random = SplitMix64(seed);
        (0..seconds)
            .map(|at| second(ns, 900 + random.below(200) as u64, seed * 1_000 + at))
            .collect()
    }

    fn samples(ns: u64, runs: u64, seed: u64) -> ComparisonSideSamples {
        ComparisonSideSamples {
            seconds_by_run: (0..runs).map(|at| run(ns, 20, seed + at)).collect(),
        }
    }

    #[test]
    fn the_interval_contains_one_only_for_equal_sides() {
        let resamples = resample(&samples(100_000, 1, 1), &samples(100_000, 1, 50));
        let (low, high) = resamples
            .ratio_confidence_interval(&|estimates| estimates.percentiles_ns[0] as f64)
            .unwrap();
        assert!(low < 1.0 && 1.0 < high && high - low < 0.05, "{low} - {high}");
        let (low, high) = resamples.ratio_confidence_interval(&|estimates| estimates.rate).unwrap();
        assert!(low < 1.0 && 1.0 < high && high - low < 0.2, "{low} - {high}");
        let resamples = resample(&samples(100_000, 1, 1), &samples(110_000, 1, 50));
        let (low, high) = resamples
            .ratio_confidence_interval(&|estimates| estimates.percentiles_ns[0] as f64)
            .unwrap();
        assert!(1.05 < low && low < 1.10 && 1.10 < high && high < 1.15, "{low} - {high}");
    }

    #[test]
    fn resampling_is_deterministic() {
        let a = samples(100_000, 2, 1);
        let b = samples(105_000, 2, 9);
        let interval = || {
            resample(&a, &b)
                .ratio_confidence_interval(&|estimates| estimates.percentiles_ns[2] as f64)
        };
        assert_eq!(interval(), interval());
    }

    #[test]
    fn repeats_are_drawn_whole_and_long_runs_in_blocks() {
        assert_eq!(
            resample(&samples(1_000, 3, 1), &samples(1_000, 4, 9)).unit_description,
            "whole runs"
        );
        assert_eq!(
            resample(&samples(1_000, 3, 1), &samples(1_000, 2, 9)).unit_description,
            "seconds of the runs"
        );
        let long = ComparisonSideSamples { seconds_by_run: vec![run(1_000, 300, 5)] };
        let resamples = resample(&long, &samples(1_000, 1, 9));
        assert_eq!(resamples.unit_description, "blocks of 3 seconds of the runs");
        let short = ComparisonSideSamples { seconds_by_run: vec![run(1_000, 2, 5)] };
        assert_eq!(
            resample(&short, &long).ratio_confidence_interval(&|estimates| estimates.rate),
            None
        );
    }

    #[test]
    fn joining_adds_cells_up() {
        let a = second(1_000, 500, 1);
        let b = second(1_200, 400, 2);
        let both = merge_units(&[a.clone(), b.clone()]);
        let merged: LatencyHistogram = [a.response_times, b.response_times].into_iter().collect();
        assert_eq!(both.response_times, merged.to_sparse());
        assert_eq!((both.messages, both.seconds), (900, 2.0));
    }
}
