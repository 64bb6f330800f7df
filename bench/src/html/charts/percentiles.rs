//! Latency over percentile.

use ringmq_load::record::Cells;

use super::super::svg::{Plot, Scale, Tick, log_ticks, short_duration};

/// Points of a curve for each decade of percentiles.
const POINTS_PER_DECADE: usize = 40;
const DECADES_MAX: f64 = 6.0;
/// A percentile curve.
pub(crate) struct Curve<'a> {
    /// Shown in the legend.
    pub(crate) name: &'a str,
    /// Colour.
    pub(crate) class: &'a str,
    /// Drawn with dashes.
    pub(crate) dashed: bool,
    /// Its samples.
    pub(crate) cells: Cells,
}

/// Latency over percentile. Each step to the right is ten times rarer.
pub(crate) fn percentile_curves(curves: &[Curve<'_>]) -> Option<String> {
    let most = curves.iter().map(|curve| curve.cells.count()).max().filter(|most| *most > 0)?;
    let decades = (most as f64).log10().clamp(1.0, DECADES_MAX);
    let points: Vec<Vec<(f64, f64)>> =
        curves.iter().map(|curve| points_of(&curve.cells, decades)).collect();
    let latencies = || points.iter().flatten().map(|(_, ns)| *ns);
    let (lowest, highest) = (latencies().fold(f64::MAX, f64::min), latencies().fold(0.0, f64::max));
    let y = Scale::log((lowest / 1.3).max(1.0), (highest * 1.3).max(lowest * 3.0));
    let mut plot = Plot::new("latency over percentile", 340.0, Scale::linear(0.0, decades), y);
    let names = ["0", "90", "99", "99.9", "99.99", "99.999", "99.9999"];
    let mut across: Vec<Tick> = (0..=decades as usize)
        .map(|at| Tick { at: at as f64, label: format!("{} %", names[at]) })
        .collect();
    across.insert(1, Tick { at: 2f64.log10(), label: "50 %".to_owned() });
    plot.axes(
        &across,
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

fn points_of(cells: &Cells, decades: f64) -> Vec<(f64, f64)> {
    let count = cells.count();
    // Percentiles beyond the last sample are all the maximum.
    let end = (count.max(1) as f64).log10().min(decades);
    let steps = (end * POINTS_PER_DECADE as f64).ceil().max(1.0) as usize;
    let at = |step: usize| (step as f64 / POINTS_PER_DECADE as f64).min(end);
    let mut points: Vec<(f64, f64)> = (0..steps)
        .map(|step| (at(step), cells.at_ns(100.0 - 100.0 / 10f64.powf(at(step))) as f64))
        .collect();
    points.push((end, cells.at_ns(100.0) as f64));
    points
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_load::record::Latencies;

    #[test]
    fn a_curve_ends_where_samples_end() {
        let mut latencies = Latencies::default();
        for at in 1..=1_000u64 {
            latencies.add(at * 1_000, 1);
        }
        let points = points_of(&latencies.cells(), 6.0);
        let (last, highest) = *points.last().unwrap();
        assert!((last - 3.0).abs() < 1e-9, "{last}");
        assert_eq!(highest, latencies.at_ns(100.0) as f64, "the last point is the maximum");
        assert!(points.is_sorted_by(|a, b| a.0 <= b.0 && a.1 <= b.1));
        assert!(percentile_curves(&[]).is_none());
    }
}
