//! The percentile curve, drawn with characters.
//!
//! Horizontally: percentiles, each group of columns ten times rarer (0, 90, 99, 99.9, ...).
//! Vertically: latency, on a logarithmic scale. It is plain text, so it survives a log file.

use std::fmt::Write as _;

use crate::record::LatencyHistogram;
use crate::text::format_ns;

/// The labels below the curve.
const LABELS: [(f64, &str); 6] =
    [(0.0, "0"), (90.0, "90"), (99.0, "99"), (99.9, "99.9"), (99.99, "99.99"), (99.999, "99.999")];
const COLUMNS_PER_DECADE: usize = 12;
const COLUMNS: usize = COLUMNS_PER_DECADE * 5 + 1;
const ROWS: usize = 10;

/// One curve and its name.
#[derive(Debug, Clone, Copy)]
pub struct PercentileCurve<'a> {
    /// Shown in the legend.
    pub name: &'a str,
    /// The character that it is drawn with.
    pub mark: char,
    /// The samples to plot.
    pub latencies: &'a LatencyHistogram,
}

/// Draws the curves. Empty without samples.
pub fn percentile_curves(curves: &[PercentileCurve<'_>]) -> String {
    let curves: Vec<&PercentileCurve<'_>> =
        curves.iter().filter(|c| c.latencies.count() > 0).collect();
    let columns: Vec<Vec<f64>> =
        curves.iter().map(|curve| log_latency_by_column(curve.latencies)).collect();
    let all = || columns.iter().flatten().copied();
    let lowest = all().fold(f64::INFINITY, f64::min);
    let highest = all().fold(f64::NEG_INFINITY, f64::max);
    if !lowest.is_finite() {
        return String::new();
    }
    // At least a factor of two from bottom to top: otherwise the noise of a flat line would fill
    // the plot.
    let span = (highest - lowest).max(2f64.ln());
    let mut grid = vec![[' '; COLUMNS]; ROWS];
    for (curve, heights) in curves.iter().zip(&columns) {
        for (column, height) in heights.iter().enumerate() {
            let row = ((height - lowest) / span * (ROWS - 1) as f64).round() as usize;
            grid[ROWS - 1 - row.min(ROWS - 1)][column] = curve.mark;
        }
    }
    render(&grid, lowest, span, &curves)
}

/// ln(latency) at each column's percentile.
fn log_latency_by_column(latencies: &LatencyHistogram) -> Vec<f64> {
    (0..COLUMNS)
        .map(|column| (latencies.percentile_ns(percentile_of(column)).max(1) as f64).ln())
        .collect()
}

/// Column 0 is the minimum; each decade further is ten times rarer.
fn percentile_of(column: usize) -> f64 {
    100.0 - 100.0 / 10f64.powf(column as f64 / COLUMNS_PER_DECADE as f64)
}

fn render(
    grid: &[[char; COLUMNS]],
    lowest: f64,
    span: f64,
    curves: &[&PercentileCurve<'_>],
) -> String {
    let mut text = String::new();
    for (row, cells) in grid.iter().enumerate() {
        let label = if row % 3 == 0 {
            let height = lowest + span * (ROWS - 1 - row) as f64 / (ROWS - 1) as f64;
            format_ns(height.exp() as u64)
        } else {
            String::new()
        };
        let line: String = cells.iter().collect();
        writeln!(text, "{label:>10} |{}", line.trim_end()).expect("a string takes all");
    }
    writeln!(text, "{:>10} +{}", "", "-".repeat(COLUMNS)).expect("a string takes all");
    let mut labels = String::new();
    for (decade, (_, label)) in LABELS.iter().enumerate() {
        let at = decade * COLUMNS_PER_DECADE;
        write!(labels, "{:width$}{label}", "", width = at - labels.len().min(at))
            .expect("a string takes all");
    }
    writeln!(text, "{:>10}  {labels}  percentile", "").expect("a string takes all");
    let legend: Vec<String> =
        curves.iter().map(|curve| format!("{} {}", curve.mark, curve.name)).collect();
    writeln!(text, "{:>10}  {}", "", legend.join("   ")).expect("a string takes all");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_curve_rises_to_the_right() {
        let mut latencies = LatencyHistogram::default();
        for value in 1..100_000u64 {
            latencies.add(value * 100, 1);
        }
        let text =
            percentile_curves(&[PercentileCurve { name: "all", mark: 'o', latencies: &latencies }]);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), ROWS + 3, "{text}");
        let first_mark = |line: &str| line.find('o').expect("a mark in this row");
        assert!(first_mark(lines[0]) > first_mark(lines[ROWS - 1]), "{text}");
        assert!(lines[ROWS + 1].contains("99.9"), "{text}");
        assert!(lines.iter().all(|line| line.chars().count() <= 100), "{text}");
    }

    #[test]
    fn nothing_is_drawn_without_samples() {
        let none = LatencyHistogram::default();
        assert_eq!(
            percentile_curves(&[PercentileCurve { name: "none", mark: 'o', latencies: &none }]),
            ""
        );
    }

    #[test]
    fn a_flat_line_stays_flat() {
        let mut latencies = LatencyHistogram::default();
        latencies.add(5_000, 10);
        let text = percentile_curves(&[PercentileCurve {
            name: "flat",
            mark: '#',
            latencies: &latencies,
        }]);
        let rows = text.lines().take(ROWS).filter(|line| line.contains('#')).count();
        assert_eq!(rows, 1, "{text}");
    }
}
