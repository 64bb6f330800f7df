//! Compares result B with result A.
//!
//! Invariants:
//! - repeats of a side are merged through their histograms; no percentile is ever averaged;
//! - every ratio has a confidence interval from resampling ([`bootstrap`]), which is deterministic;
//! - a metric regresses only if it is worse beyond both the interval and the tolerance.

pub mod bootstrap;
mod side;

use serde::Serialize;
use std::ops::Range;

pub use side::ComparisonSide;

use crate::outcome::DIRECTIONS;
use bootstrap::{PERCENTILES, ResampleEstimates, ResamplePairs};
use ringmq_load::record::SparseHistogram;
use ringmq_load::text::{format_ns, format_table, group_digits};

/// Min samples above a percentile for it to be judged. Fewer are not significant.
const TAIL_SAMPLES_MIN: f64 = 10.0;

/// The result, and the content of `compare.json`.
#[derive(Debug, Clone, Serialize)]
#[allow(missing_docs, reason = "the names are the keys of compare.json and say it")]
pub struct RunComparison {
    pub schema: u32,
    pub before: Vec<String>,
    pub after: Vec<String>,
    pub tolerance_ratio: f64,
    pub resampled: String,
    /// Parameters that differ although they must not. Only with --force.
    pub differences: Vec<String>,
    /// Differences of the hosts.
    pub remarks: Vec<String>,
    pub rows: Vec<MetricComparison>,
    pub regression: bool,
}

/// One metric of both sides.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[allow(missing_docs, reason = "the names are the keys of compare.json and say it")]
pub struct MetricComparison {
    pub figure: String,
    pub unit: MetricUnit,
    pub before: f64,
    pub after: f64,
    /// After / before.
    pub ratio: f64,
    /// 95 % of the resampled ratios lie between these. `None` if there is too little to resample.
    pub interval: Option<(f64, f64)>,
    pub judgement: ChangeVerdict,
}

/// The unit of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "the names are the values in compare.json and say it")]
pub enum MetricUnit {
    MessagesPerSecond,
    Nanoseconds,
}

/// Whether a metric changed significantly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeVerdict {
    /// Worse beyond interval and tolerance.
    Regression,
    /// Better beyond interval and tolerance.
    Improvement,
    /// Neither a regression nor an improvement.
    Same,
    /// There are too few samples, or a single one decides the metric.
    NotJudged,
}

impl RunComparison {
    /// Compares two sides, whose runs must be comparable unless --force is given.
    pub fn new(before: &ComparisonSide, after: &ComparisonSide, tolerance: f64) -> RunComparison {
        let mut rows = Vec::new();
        let mut resampled = String::new();
        if let Some(row) = sweep_row(before, after, tolerance) {
            resampled = "nothing: a sweep is as exact as its resolution".to_owned();
            rows.push(row);
        } else {
            for direction in DIRECTIONS {
                let Some((a, b)) = before.samples(direction).zip(after.samples(direction)) else {
                    continue;
                };
                let resamples = bootstrap::resample(&a, &b);
                resampled.clone_from(&resamples.unit_description);
                rows.extend(direction_rows(direction, before, after, &resamples, tolerance));
            }
        }
        let regression = rows.iter().any(|row| row.judgement == ChangeVerdict::Regression);
        RunComparison {
            schema: ringmq_load::json::SCHEMA_VERSION,
            before: before.names(),
            after: after.names(),
            tolerance_ratio: tolerance,
            resampled,
            differences: before.parameter_differences(after),
            remarks: comparability_warnings(before, after),
            rows,
            regression,
        }
    }

    /// The comparison as a text table.
    pub fn table(&self) -> String {
        let head = ["metric", "A", "B", "B / A", "95 % interval", "verdict"];
        format_table(head, self.rows.iter().map(MetricComparison::table_cells), 1..5)
    }
}

impl MetricComparison {
    fn new(
        metric: String,
        unit: MetricUnit,
        before: f64,
        after: f64,
        interval: Option<(f64, f64)>,
        judged: bool,
        tolerance: f64,
    ) -> MetricComparison {
        let ratio = after / before.max(f64::MIN_POSITIVE);
        let judgement = match interval.filter(|_| judged) {
            Some((low, high)) => classify_change(unit, ratio, low..high, tolerance),
            None => ChangeVerdict::NotJudged,
        };
        MetricComparison { figure: metric, unit, before, after, ratio, interval, judgement }
    }

    /// A cell for each column.
    pub fn table_cells(&self) -> [String; 6] {
        let shown = |value: f64| match self.unit {
            MetricUnit::MessagesPerSecond => format!("{}/s", group_digits(value.round() as u64)),
            MetricUnit::Nanoseconds => format_ns(value as u64),
        };
        let verdict = match self.judgement {
            ChangeVerdict::Regression => "REGRESSION",
            ChangeVerdict::Improvement => "better",
            ChangeVerdict::Same => "same",
            ChangeVerdict::NotJudged => "not judged",
        };
        [
            self.figure.clone(),
            shown(self.before),
            shown(self.after),
            format!("{:.3}", self.ratio),
            self.interval
                .map_or_else(|| "-".to_owned(), |(low, high)| format!("{low:.3} - {high:.3}")),
            verdict.to_owned(),
        ]
    }
}

fn comparability_warnings(before: &ComparisonSide, after: &ComparisonSide) -> Vec<String> {
    let mut remarks = before.host_differences(after);
    if before.names().len().min(after.names().len()) < bootstrap::REPEATS_MIN {
        remarks.push(format!(
            "fewer than {} repeats a side: the intervals do not show how runs differ from each other",
            bootstrap::REPEATS_MIN
        ));
    }
    remarks
}

/// Lower latencies are better, and higher rates.
fn classify_change(
    unit: MetricUnit,
    ratio: f64,
    interval: Range<f64>,
    tolerance: f64,
) -> ChangeVerdict {
    let greater = interval.start > 1.0 && ratio > 1.0 + tolerance;
    let smaller = interval.end < 1.0 && ratio < 1.0 - tolerance;
    match (unit, greater, smaller) {
        (_, false, false) => ChangeVerdict::Same,
        (MetricUnit::Nanoseconds, true, _) | (MetricUnit::MessagesPerSecond, _, true) => {
            ChangeVerdict::Regression
        }
        _ => ChangeVerdict::Improvement,
    }
}

fn direction_rows(
    direction: &str,
    before: &ComparisonSide,
    after: &ComparisonSide,
    resamples: &ResamplePairs,
    tolerance: f64,
) -> Vec<MetricComparison> {
    let interval = |value_of: &dyn Fn(&ResampleEstimates) -> f64| {
        resamples.ratio_confidence_interval(value_of)
    };
    let rate_before = before.rate(direction);
    let rate_after = after.rate(direction);
    let rate = interval(&|estimates| estimates.rate);
    let mut rows = vec![MetricComparison::new(
        format!("{direction} rate"),
        MetricUnit::MessagesPerSecond,
        rate_before,
        rate_after,
        rate,
        true,
        tolerance,
    )];
    let Some((a, b)) = before.sparse_latencies(direction).zip(after.sparse_latencies(direction))
    else {
        return rows;
    };
    for (at, (percentile, name)) in PERCENTILES.iter().enumerate() {
        let value_of = |cells: &SparseHistogram| cells.percentile_ns(*percentile) as f64;
        let beyond = a.count().min(b.count()) as f64 * (1.0 - percentile / 100.0);
        rows.push(MetricComparison::new(
            format!("{direction} {name}"),
            MetricUnit::Nanoseconds,
            value_of(&a),
            value_of(&b),
            interval(&|estimates| estimates.percentiles_ns[at] as f64),
            beyond >= TAIL_SAMPLES_MIN,
            tolerance,
        ));
    }
    rows
}

/// Sweeps are compared by their rates: latencies at different rates are not comparable.
fn sweep_row(
    before: &ComparisonSide,
    after: &ComparisonSide,
    tolerance: f64,
) -> Option<MetricComparison> {
    let (a, resolution_a) = before.sweep_rate_and_resolution()?;
    let (b, resolution_b) = after.sweep_rate_and_resolution()?;
    let ratio = b / a.max(f64::MIN_POSITIVE);
    let slack = 1.0 + resolution_a.max(resolution_b);
    let interval = Some((ratio / slack, ratio * slack));
    let metric = "highest rate".to_owned();
    Some(MetricComparison::new(
        metric,
        MetricUnit::MessagesPerSecond,
        a,
        b,
        interval,
        true,
        tolerance,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worse_is_beyond_interval_and_tolerance() {
        let latency =
            |ratio, interval| classify_change(MetricUnit::Nanoseconds, ratio, interval, 0.05);
        assert_eq!(latency(1.20, 1.1..1.3), ChangeVerdict::Regression);
        assert_eq!(latency(1.20, 0.9..1.5), ChangeVerdict::Same, "within the interval");
        assert_eq!(latency(1.04, 1.03..1.05), ChangeVerdict::Same, "within the tolerance");
        assert_eq!(latency(0.80, 0.7..0.9), ChangeVerdict::Improvement);
        let rate =
            |ratio, interval| classify_change(MetricUnit::MessagesPerSecond, ratio, interval, 0.05);
        assert_eq!(rate(0.80, 0.7..0.9), ChangeVerdict::Regression);
        assert_eq!(rate(1.20, 1.1..1.3), ChangeVerdict::Improvement);
        assert_eq!(rate(0.97, 0.96..0.98), ChangeVerdict::Same);
    }

    #[test]
    fn a_metric_that_is_not_judged_is_no_regression() {
        let row = MetricComparison::new(
            "p99.9".into(),
            MetricUnit::Nanoseconds,
            1.0,
            9.0,
            Some((8.0, 9.5)),
            false,
            0.0,
        );
        assert_eq!((row.ratio, row.judgement), (9.0, ChangeVerdict::NotJudged));
        let row =
            MetricComparison::new("p50".into(), MetricUnit::Nanoseconds, 1.0, 9.0, None, true, 0.0);
        assert_eq!(row.judgement, ChangeVerdict::NotJudged);
        assert_eq!(row.table_cells()[4], "-");
    }
}
