//! Latency over percentile.

use ringmq_load::record::SparseHistogram;

use super::super::svg::{AxisScale, AxisTick, SvgPlot, log_ticks, short_duration};

/// Points of a curve for each decade of percentiles.
const POINTS_PER_DECADE: usize = 40;
const DECADES_MAX: f64 = 6.0;
/// A percentile curve.
pub(crate) struct SvgCurve<'a> {
    /// Shown in the legend.
    pub(crate) name: &'a str,
    /// CSS class that sets the colour.
    pub(crate) class: &'a str,
    /// Drawn with dashes.
    pub(crate) dashed: bool,
    /// The samples to plot.
    pub(crate) latencies: SparseHistogram,
}

/// Latency over percentile. Each step to the right is ten times rarer.
pub(crate) fn percentile_curves(curves: &[SvgCurve<'_>]) -> Option<String> {
    let max_count = curves
        .iter()
        .map(|curve| curve.latencies.count())
        .max()
        .filter(|max_count| *max_count > 0)?;
    let decades = (max_count as f64).log10().clamp(1.0, DECADES_MAX);
    let points: Vec<Vec<(f64, f64)>> =
        curves.iter().map(|curve| curve_points(&curve.latencies, decades)).collect();
    let latencies = || points.iter().flatten().map(|(_, ns)| *ns);
    let lowest = latencies().fold(f64::MAX, f64::min);
    let highest = latencies().fold(0.0, f64::max);
    let y = AxisScale::log((lowest / 1.3).max(1.0), (highest * 1.3).max(lowest * 3.0));
    let mut plot =
        SvgPlot::new("latency over percentile", 340.0, AxisScale::linear(0.0, decades), y);
    let names = ["0", "90", "99", "99.9", "99.99", "99.999", "99.9999"];
    let mut x_ticks: Vec<AxisTick> = (0..=decades as usize)
        .map(|at| AxisTick { at: at as f64, label: format!("{} %", names[at]) })
        .collect();
    x_ticks.insert(1, AxisTick { at: 2f64.log10(), label: "50 %".to_owned() });
    plot.axes(
        &x_ticks,
        &log_ticks(y, short_duration),
        "percentile (each step to the right: ten times rarer)",
    );
    for (curve, points) in curves.iter().zip(points) {
        let class =
            if curve.dashed { format!("{} dash", curve.class) } else { curve.class.to_owned() };
        plot.line(&class, points);
        plot.legend(curve.class, curve.dashed, curve.name);
    }
    Some(plot.finish())
}

fn curve_points(cells: &SparseHistogram, decades: f64) -> Vec<(f64, f64)> {
    let count = cells.count();
    // Percentiles beyond the last sample are all the maximum.
    let end = (count.max(1) as f64).log10().min(decades);
    let steps = (end * POINTS_PER_DECADE as f64).ceil().max(1.0) as usize;
    let at = |step: usize| (step as f64 / POINTS_PER_DECADE as f64).min(end);
    let mut points: Vec<(f64, f64)> = (0..steps)
        .map(|step| (at(step), cells.percentile_ns(100.0 - 100.0 / 10f64.powf(at(step))) as f64))
        .collect();
    points.push((end, cells.percentile_ns(100.0) as f64));
    points
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_load::record::LatencyHistogram;

    #[test]
    fn a_curve_ends_where_samples_end() {
        let mut latencies = LatencyHistogram::default();
        for at in 1..=1_000u64 {
            latencies.add(at * 1_000, 1);
        }
        let points = curve_points(&latencies.to_sparse(), 6.0);
        let (last, highest) = *points.last().unwrap();
        assert!((last - 3.0).abs() < 1e-9, "{last}");
        assert_eq!(highest, latencies.percentile_ns(100.0) as f64, "the last point is the maximum");
        assert!(points.is_sorted_by(|a, b| a.0 <= b.0 && a.1 <= b.1));
        assert!(percentile_curves(&[]).is_none());
    }
}
