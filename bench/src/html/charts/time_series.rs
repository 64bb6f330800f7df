//! Rates and CPU over time.

use ringmq_load::cpu::{CpuSecond, CpuUsage};
use ringmq_load::record::SecondStats;
use ringmq_load::text::group_digits;

use super::super::svg::{AxisScale, SvgPlot, linear_ticks, round_step};

/// A direction's rate.
pub(crate) struct RateSeries<'a> {
    /// Shown in the legend.
    pub(crate) name: &'a str,
    /// CSS class that sets the colour.
    pub(crate) class: &'a str,
    /// The statistics of each second.
    pub(crate) seconds: &'a [SecondStats],
    /// When the series ended. That last second is incomplete, and is not drawn.
    pub(crate) ended_s: f64,
}

/// Messages per second over time, and failed ones.
pub(crate) fn rate_chart(series: &[RateSeries<'_>], warm_up_s: f64) -> Option<String> {
    let all = || series.iter().flat_map(|rates| rates.seconds.iter());
    let last = all().map(|second| second.second + 1).max()?;
    let max = all().map(|second| second.messages.max(second.failed)).max()? as f64;
    let x = AxisScale::linear(0.0, last as f64);
    let y = scale_from_zero(max);
    let mut plot = SvgPlot::new("messages per second over time", 260.0, x, y);
    plot.shade_until(warm_up_s, "warm-up");
    let y_ticks = linear_ticks(y, 5, |at| group_digits(at as u64));
    plot.axes(&linear_ticks(x, 12, |at| format!("{at} s")), &y_ticks, "time since the run began");
    for (at, rates) in series.iter().enumerate() {
        // With dashes, so that both lines are visible if one lies on the other.
        let class = if at > 0 { format!("{} dash", rates.class) } else { rates.class.to_owned() };
        plot.line(&class, rate_points(rates));
        plot.legend(rates.class, at > 0, rates.name);
        let failed: Vec<(f64, f64, f64, f64)> = rates
            .seconds
            .iter()
            .filter(|second| second.failed > 0)
            .map(|s| (s.second as f64 + 0.2, s.second as f64 + 0.8, 0.0, s.failed as f64))
            .collect();
        if !failed.is_empty() {
            plot.area("fbad", 0.85, &failed);
            plot.legend("lbad", false, "failed");
        }
    }
    Some(plot.finish())
}

/// A point for every complete second, including those without messages.
fn rate_points(rates: &RateSeries<'_>) -> Vec<(f64, f64)> {
    let Some(first) = rates.seconds.first().map(|second| second.second) else { return Vec::new() };
    let last = rates.seconds.last().map_or(first, |second| second.second);
    let mut points: Vec<(f64, f64)> =
        (first..=last).map(|second| (second as f64 + 0.5, 0.0)).collect();
    for second in rates.seconds {
        points[(second.second - first) as usize].1 = second.messages as f64;
    }
    let is_complete = |point: &(f64, f64)| point.0 + 0.5 <= rates.ended_s + 0.01;
    match points.iter().filter(|point| is_complete(point)).count() {
        0 | 1 => points,
        _ => points.into_iter().filter(is_complete).collect(),
    }
}

/// Cores that were busy, over time.
pub(crate) fn cpu_chart(cpu: &CpuUsage, warm_up_s: f64) -> Option<String> {
    let last = cpu.seconds.last()?.second + 1.0;
    let host = cpu.host_cores as f64;
    let x = AxisScale::linear(0.0, last);
    let y = AxisScale::linear(0.0, host * 1.02);
    let mut plot = SvgPlot::new("busy cores over time", 220.0, x, y);
    plot.shade_until(warm_up_s, "warm-up");
    let step = round_step(host / 4.0);
    let y_ticks =
        linear_ticks(y, 4, |at| if step < 1.0 { format!("{at:.1}") } else { format!("{at:.0}") });
    plot.axes(&linear_ticks(x, 12, |at| format!("{at} s")), &y_ticks, "time since the run began");
    type CoresGetter = fn(&CpuSecond) -> Option<f64>;
    let series: [(&str, &str, CoresGetter); 3] = [
        ("l4", "host, everything", |s| Some(s.host_busy_cores)),
        ("l1", "generator", |s| Some(s.generator_busy_cores)),
        ("l2", "broker", |s| s.broker_busy_cores),
    ];
    for (class, name, value_of) in series {
        let points: Vec<(f64, f64)> =
            cpu.seconds.iter().filter_map(|s| Some((s.second + 0.5, value_of(s)?))).collect();
        if !points.is_empty() {
            let dashed = name == "broker";
            let drawn = if dashed { format!("{class} dash") } else { class.to_owned() };
            plot.line(&drawn, points);
            plot.legend(class, dashed, name);
        }
    }
    Some(plot.finish())
}

fn scale_from_zero(max: f64) -> AxisScale {
    let step = round_step(max.max(1.0) / 5.0);
    AxisScale::linear(0.0, (max.max(1.0) * 1.05 / step).ceil() * step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_has_every_whole_second() {
        let second = |second, messages| SecondStats {
            second,
            messages,
            bytes: 0,
            failed: 0,
            p50_us: 0.0,
            p99_us: 0.0,
            max_us: 0.0,
        };
        let seconds = [second(2, 10), second(4, 12), second(5, 1)];
        let rates = |ended_s| RateSeries { name: "", class: "", seconds: &seconds, ended_s };
        assert_eq!(rate_points(&rates(5.1)), [(2.5, 10.0), (3.5, 0.0), (4.5, 12.0)]);
        assert_eq!(rate_points(&rates(6.0)).len(), 4);
        assert_eq!(rate_points(&rates(0.0)).len(), 4, "a run of parts of seconds is shown anyway");
    }
}
