//! Rates and CPU over time.

use ringmq_load::cpu::{Cpu, CpuSecond};
use ringmq_load::record::SecondFigures;
use ringmq_load::text::grouped;

use super::super::svg::{Plot, Scale, even_ticks, round_step};

/// A direction's rate.
pub(crate) struct Rates<'a> {
    /// Shown in the legend.
    pub(crate) name: &'a str,
    /// Colour.
    pub(crate) class: &'a str,
    /// What is drawn.
    pub(crate) seconds: &'a [SecondFigures],
    /// When it ended. The second in which it ended is not whole, and is not drawn.
    pub(crate) ended_s: f64,
}

/// Messages per second over time, and failed ones.
pub(crate) fn rates(series: &[Rates<'_>], warm_up_s: f64) -> Option<String> {
    let all = || series.iter().flat_map(|rates| rates.seconds.iter());
    let last = all().map(|second| second.second + 1).max()?;
    let most = all().map(|second| second.messages.max(second.failed)).max()? as f64;
    let (x, y) = (Scale::linear(0.0, last as f64), rising(most));
    let mut plot = Plot::new("messages per second over time", 260.0, x, y);
    plot.shade_until(warm_up_s, "warm-up");
    let up = even_ticks(y, 5, |at| grouped(at as u64));
    plot.axes(&even_ticks(x, 12, |at| format!("{at} s")), &up, "time since the run began");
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

/// Every whole second, also those without messages.
fn rate_points(rates: &Rates<'_>) -> Vec<(f64, f64)> {
    let Some(first) = rates.seconds.first().map(|second| second.second) else { return Vec::new() };
    let last = rates.seconds.last().map_or(first, |second| second.second);
    let mut points: Vec<(f64, f64)> =
        (first..=last).map(|second| (second as f64 + 0.5, 0.0)).collect();
    for second in rates.seconds {
        points[(second.second - first) as usize].1 = second.messages as f64;
    }
    let whole = |point: &(f64, f64)| point.0 + 0.5 <= rates.ended_s + 0.01;
    match points.iter().filter(|point| whole(point)).count() {
        0 | 1 => points,
        _ => points.into_iter().filter(whole).collect(),
    }
}

/// Cores that were busy, over time.
pub(crate) fn cpu(cpu: &Cpu, warm_up_s: f64) -> Option<String> {
    let last = cpu.seconds.last()?.second + 1.0;
    let host = cpu.host_cores as f64;
    let (x, y) = (Scale::linear(0.0, last), Scale::linear(0.0, host * 1.02));
    let mut plot = Plot::new("busy cores over time", 220.0, x, y);
    plot.shade_until(warm_up_s, "warm-up");
    let step = round_step(host / 4.0);
    let up =
        even_ticks(y, 4, |at| if step < 1.0 { format!("{at:.1}") } else { format!("{at:.0}") });
    plot.axes(&even_ticks(x, 12, |at| format!("{at} s")), &up, "time since the run began");
    type Of = fn(&CpuSecond) -> Option<f64>;
    let series: [(&str, &str, Of); 3] = [
        ("l4", "host, everything", |s| Some(s.host_busy_cores)),
        ("l1", "generator", |s| Some(s.generator_busy_cores)),
        ("l2", "broker", |s| s.broker_busy_cores),
    ];
    for (class, name, of) in series {
        let points: Vec<(f64, f64)> =
            cpu.seconds.iter().filter_map(|s| Some((s.second + 0.5, of(s)?))).collect();
        if !points.is_empty() {
            let dashed = name == "broker";
            let drawn = if dashed { format!("{class} dash") } else { class.to_owned() };
            plot.line(&drawn, points);
            plot.legend(class, dashed, name);
        }
    }
    Some(plot.finish())
}

fn rising(most: f64) -> Scale {
    let step = round_step(most.max(1.0) / 5.0);
    Scale::linear(0.0, (most.max(1.0) * 1.05 / step).ceil() * step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_has_every_whole_second() {
        let second = |second, messages| SecondFigures {
            second,
            messages,
            bytes: 0,
            failed: 0,
            p50_us: 0.0,
            p99_us: 0.0,
            max_us: 0.0,
        };
        let seconds = [second(2, 10), second(4, 12), second(5, 1)];
        let rates = |ended_s| Rates { name: "", class: "", seconds: &seconds, ended_s };
        assert_eq!(rate_points(&rates(5.1)), [(2.5, 10.0), (3.5, 0.0), (4.5, 12.0)]);
        assert_eq!(rate_points(&rates(6.0)).len(), 4);
        assert_eq!(rate_points(&rates(0.0)).len(), 4, "a run of parts of seconds is shown anyway");
    }
}
