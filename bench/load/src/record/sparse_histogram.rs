//! A histogram as the list of its non-empty cells. A run keeps one for each second.
//!
//! A full histogram always takes 220 KB, the cells of a second a few. Nothing is lost: added to a
//! histogram, they give the same counts at the same values.

/// Pairs of a cell's highest value in ns and its count. Values ascend, and counts are above 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SparseHistogram(Vec<(u64, u64)>);

impl SparseHistogram {
    /// Wraps pairs of value and count. The values must ascend.
    pub fn new(pairs: Vec<(u64, u64)>) -> SparseHistogram {
        debug_assert!(pairs.is_sorted_by(|a, b| a.0 < b.0), "cells ascend");
        SparseHistogram(pairs)
    }

    /// The value and count of each non-empty cell.
    pub fn pairs(&self) -> &[(u64, u64)] {
        &self.0
    }

    /// Number of samples.
    pub fn count(&self) -> u64 {
        self.0.iter().map(|(_, count)| count).sum()
    }

    /// Whether there are no samples.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The value at `percentile`, in ns; 0 without samples.
    pub fn percentile_ns(&self, percentile: f64) -> u64 {
        percentile_ns(self.0.iter().copied(), self.count(), percentile)
    }
}

/// The value at `percentile` of ascending `pairs` with `total` samples; 0 without samples.
/// HdrHistogram gives the same.
pub fn percentile_ns(pairs: impl Iterator<Item = (u64, u64)>, total: u64, percentile: f64) -> u64 {
    let quantile = (percentile / 100.0).min(1.0);
    let rank = ((quantile * total as f64).ceil() as u64).max(1);
    let mut seen = 0;
    let mut last = 0;
    for (value, count) in pairs {
        seen += count;
        last = value;
        if seen >= rank {
            break;
        }
    }
    last
}
