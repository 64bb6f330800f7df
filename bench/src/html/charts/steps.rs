//! The steps of a sweep.

use ringmq_load::report::SweepStep;
use ringmq_load::search::StepVerdict;
use ringmq_load::text::group_digits;

use super::super::svg::{AxisScale, SvgPlot, log_ticks, short_duration};

/// Latency over rate, a dot for each step.
pub(crate) fn sweep_chart(steps: &[SweepStep]) -> Option<String> {
    let shown: Vec<(&SweepStep, [f64; 3])> = steps
        .iter()
        .filter_map(|step| {
            let summary = step.response.as_ref().filter(|summary| summary.samples > 0)?;
            let ns = [summary.p50_us, summary.p99_us, summary.p99_9_us].map(|us| us * 1e3);
            Some((step, ns))
        })
        .collect();
    let rates = || shown.iter().map(|(step, _)| step.messages_per_second as f64);
    let latencies = || shown.iter().flat_map(|(_, ns)| *ns);
    let slowest = rates().fold(f64::MAX, f64::min);
    let fastest = rates().fold(0.0, f64::max);
    if shown.is_empty() {
        return None;
    }
    let x = AxisScale::log(slowest / 1.2, fastest * 1.2);
    let low = latencies().fold(f64::MAX, f64::min);
    let high = latencies().fold(0.0, f64::max);
    let y = AxisScale::log((low / 1.5).max(1.0), high * 1.5);
    let mut plot = SvgPlot::new("latency over rate", 300.0, x, y);
    let x_ticks = log_ticks(x, |at| group_digits(at as u64));
    plot.axes(&x_ticks, &log_ticks(y, short_duration), "messages per second");
    // If a rate was tried more than once, the line has the last step.
    let mut ordered = shown.clone();
    ordered.reverse();
    ordered.sort_by_key(|(step, _)| step.messages_per_second);
    ordered.dedup_by_key(|(step, _)| step.messages_per_second);
    for (at, (class, name)) in
        [("l3", "p50"), ("l1", "p99"), ("l2", "p99.9")].into_iter().enumerate()
    {
        let points = ordered.iter().map(|(step, ns)| (step.messages_per_second as f64, ns[at]));
        plot.line(class, points);
        plot.legend(class, false, name);
    }
    for (step, ns) in &shown {
        let class = match step.verdict {
            StepVerdict::Holds => "fgood",
            StepVerdict::Saturated => "fwarn",
            _ => "fbad",
        };
        let tooltip = format!(
            "{} messages/s: {}",
            group_digits(step.messages_per_second),
            step.verdict_text()
        );
        for ns in ns {
            plot.dot(class, step.messages_per_second as f64, *ns, &tooltip);
        }
    }
    plot.note("dots: green holds, red misses, yellow: the generator was saturated");
    Some(plot.finish())
}
