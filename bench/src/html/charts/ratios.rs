//! Ratios: shares of the limits, and of one result to another.

use ringmq_load::report::{HardwareLimitComparison, ShareUnit};

use super::super::svg::{AxisScale, AxisTick, SvgPlot, WIDTH, escape};
use crate::compare::{ChangeVerdict, MetricComparison};

/// A bar for each share of a rate.
pub(crate) fn hardware_limit_bars(shares: &[HardwareLimitComparison]) -> Option<String> {
    const ROW_HEIGHT: f64 = 44.0;
    let rates: Vec<&HardwareLimitComparison> =
        shares.iter().filter(|share| share.unit == ShareUnit::BytesPerSecond).collect();
    if rates.is_empty() {
        return None;
    }
    let height = ROW_HEIGHT * rates.len() as f64;
    let mut text = format!(
        "<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"shares of the limits\">"
    );
    for (at, share) in rates.iter().enumerate() {
        let y = at as f64 * ROW_HEIGHT;
        let [ours, bare, ratio] = share.display_values();
        let full = WIDTH - 100.0;
        let width = full * share.ratio.clamp(0.0, 1.0);
        let name = escape(&share.figure);
        let limit = escape(&share.limit);
        text.push_str(&format!(
            "<text class=\"ink\" x=\"0\" y=\"{:.1}\">{name} {ours} of {bare}, {limit}</text>\
             <rect class=\"track\" x=\"0\" y=\"{:.1}\" width=\"{full}\" height=\"14\" rx=\"3\"/>\
             <rect class=\"f1\" x=\"0\" y=\"{:.1}\" width=\"{width:.1}\" height=\"14\" rx=\"3\"/>\
             <text class=\"ink\" x=\"{WIDTH}\" y=\"{:.1}\" text-anchor=\"end\">{ratio}</text>",
            y + 14.0,
            y + 20.0,
            y + 20.0,
            y + 31.5,
        ));
    }
    Some(text + "</svg>")
}

/// Ratios with their intervals, on a logarithmic axis around 1.
pub(crate) fn ratio_chart(rows: &[MetricComparison]) -> Option<String> {
    const ROW_HEIGHT: f64 = 30.0;
    let ends = |row: &MetricComparison| row.interval.unwrap_or((row.ratio, row.ratio));
    let finite = |value: &f64| value.is_finite() && *value > 0.0;
    let all = || {
        rows.iter()
            .flat_map(|row| [ends(row).0, ends(row).1, row.ratio])
            .filter(finite)
            .map(|value| value.max(1.0 / value))
    };
    let widest = all().fold(1.1, f64::max).min(100.0) * 1.05;
    if rows.is_empty() {
        return None;
    }
    let height = 70.0 + ROW_HEIGHT * rows.len() as f64;
    let y = AxisScale::linear(0.0, rows.len() as f64);
    let x = AxisScale::log(1.0 / widest, widest);
    let mut plot = SvgPlot::new("ratios with intervals", height, x, y);
    let steps = [
        0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 0.7, 0.8, 0.9, 0.95, 1.0, 1.05, 1.1, 1.25, 1.5, 2.0, 5.0,
        10.0, 20.0, 50.0, 100.0,
    ];
    let near = |at: &f64| {
        let share = x.fraction(*at);
        let crowded =
            widest > 1.6 && ![0.01, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 100.0].contains(at);
        share > 0.0 && share < 1.0 && !crowded
    };
    let x_ticks: Vec<AxisTick> =
        steps.into_iter().filter(near).map(|at| AxisTick { at, label: format!("{at}") }).collect();
    plot.axes(&x_ticks, &[], "B / A");
    plot.line("l4 dash", [(1.0, 0.0), (1.0, rows.len() as f64)]);
    for (at, row) in rows.iter().enumerate() {
        let middle = rows.len() as f64 - at as f64 - 0.5;
        let class = match row.judgement {
            ChangeVerdict::Regression => "bad",
            ChangeVerdict::Improvement => "good",
            ChangeVerdict::Same => "1",
            ChangeVerdict::NotJudged => "4",
        };
        let (low, high) = ends(row);
        let tooltip = format!("{}: {}", row.figure, row.table_cells()[3..].join(", "));
        plot.area(&format!("f{class}"), 0.35, &[(low, high, middle - 0.16, middle + 0.16)]);
        plot.dot(&format!("f{class}"), row.ratio, middle, &tooltip);
        plot.label(low.min(row.ratio), middle, &row.figure);
    }
    Some(plot.finish())
}
