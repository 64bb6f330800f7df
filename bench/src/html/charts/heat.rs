//! Latency over time, as a heat map.

use ringmq_load::record::IntervalHistogram;

use super::super::svg::{AxisScale, SvgPlot, linear_ticks, log_ticks, short_duration};

/// Max columns and rows of a heat map.
const HEAT_COLUMNS: usize = 240;
const HEAT_ROWS: usize = 36;
const HEAT_LEVELS: usize = 10;

/// Latency over time. The darker a cell, the more messages of that second had this latency.
pub(crate) fn heat_map(name: &str, intervals: &[IntervalHistogram]) -> Option<String> {
    let all = || intervals.iter().flat_map(|interval| interval.response.pairs());
    let lowest = all().map(|(ns, _)| *ns).min()? as f64;
    let highest = all().map(|(ns, _)| *ns).max()? as f64;
    let first = intervals.first()?.second;
    let last = intervals.last()?.second + 1;
    let x = AxisScale::linear(first as f64, last as f64);
    let y = heat_scale(lowest, highest);
    let width = ((last - first) as usize).div_ceil(HEAT_COLUMNS).max(1);
    let columns = ((last - first) as usize).div_ceil(width);
    let mut grid = vec![[0u64; HEAT_ROWS]; columns];
    for interval in intervals {
        let column = (interval.second - first) as usize / width;
        for (ns, count) in interval.response.pairs() {
            let row = (y.fraction(*ns as f64) * HEAT_ROWS as f64) as usize;
            grid[column][row.min(HEAT_ROWS - 1)] += count;
        }
    }
    let mut levels = vec![Vec::new(); HEAT_LEVELS + 1];
    for (column, rows) in grid.iter().enumerate() {
        let total: u64 = rows.iter().sum();
        for (row, count) in rows.iter().enumerate().filter(|(_, count)| **count > 0) {
            let start = (first + (column * width) as u64) as f64;
            let end = (start + width as f64).min(last as f64);
            let low = row as f64 / HEAT_ROWS as f64;
            let high = (row + 1) as f64 / HEAT_ROWS as f64;
            let level = heat_level(*count as f64 / total as f64);
            levels[level].push((start, end, y.value_at(low), y.value_at(high)));
        }
    }
    let label = format!("{name}: latency over time as a heat map");
    let mut plot = SvgPlot::new(&label, 300.0, x, y);
    let x_ticks = linear_ticks(x, 12, |at| format!("{at} s"));
    plot.axes(&x_ticks, &log_ticks(y, short_duration), "time since the run began");
    for (level, boxes) in levels.iter().enumerate().filter(|(_, boxes)| !boxes.is_empty()) {
        plot.area("heat", level as f64 / HEAT_LEVELS as f64, boxes);
    }
    // The line is interrupted at seconds without messages.
    for stretch in intervals.chunk_by(|a, b| a.second + 1 == b.second) {
        plot.line("l2", p99_points(stretch));
    }
    plot.legend("l2", false, "p99");
    plot.note(&format!("{name}: the darker, the more messages of that second had this latency"));
    Some(plot.finish())
}

fn heat_scale(lowest: f64, highest: f64) -> AxisScale {
    AxisScale::log((lowest / 1.1).max(1.0), (highest * 1.1).max(lowest * 2.0))
}

/// The shade for a share of the messages. It has a logarithmic scale, on which one message in a
/// hundred thousand is still visible.
fn heat_level(share: f64) -> usize {
    const FAINTEST: f64 = 1e-5;
    let depth = 1.0 - share.max(FAINTEST).ln() / FAINTEST.ln();
    // Squared, so that the most frequent latencies stand out.
    (1.0 + depth * depth * (HEAT_LEVELS - 1) as f64).round() as usize
}

/// The p99, at the middle of each second. A second without neighbours is a short line.
fn p99_points(stretch: &[IntervalHistogram]) -> Vec<(f64, f64)> {
    let at = |interval: &IntervalHistogram, shift: f64| {
        (interval.second as f64 + 0.5 + shift, interval.response.percentile_ns(99.0) as f64)
    };
    match stretch {
        [alone] => vec![at(alone, -0.3), at(alone, 0.3)],
        _ => stretch.iter().map(|interval| at(interval, 0.0)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rare_can_be_seen_and_the_usual_is_darkest() {
        assert_eq!((heat_level(1.0), heat_level(1e-5), heat_level(1e-9)), (HEAT_LEVELS, 1, 1));
        assert!(heat_level(0.1) > heat_level(0.01) && heat_level(0.01) > heat_level(0.001));
    }
}
