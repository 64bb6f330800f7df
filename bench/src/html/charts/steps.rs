//! The steps of a sweep.

use ringmq_load::report::Step;
use ringmq_load::search::Verdict;
use ringmq_load::text::grouped;

use super::super::svg::{Plot, Scale, log_ticks, short_duration};

/// Latency over rate, a dot for each step.
pub(crate) fn sweep_steps(steps: &[Step]) -> Option<String> {
    let shown: Vec<(&Step, [f64; 3])> = steps
        .iter()
        .filter_map(|step| {
            let figures = step.response.as_ref().filter(|figures| figures.samples > 0)?;
            let ns = [figures.p50_us, figures.p99_us, figures.p99_9_us].map(|us| us * 1e3);
            Some((step, ns))
        })
        .collect();
    let rates = || shown.iter().map(|(step, _)| step.messages_per_second as f64);
    let latencies = || shown.iter().flat_map(|(_, ns)| *ns);
    let (slowest, fastest) = (rates().fold(f64::MAX, f64::min), rates().fold(0.0, f64::max));
    if shown.is_empty() {
        return None;
    }
    let x = Scale::log(slowest / 1.2, fastest * 1.2);
    let (low, high) = (latencies().fold(f64::MAX, f64::min), latencies().fold(0.0, f64::max));
    let y = Scale::log((low / 1.5).max(1.0), high * 1.5);
    let mut plot = Plot::new("latency over rate", 300.0, x, y);
    let across = log_ticks(x, |at| grouped(at as u64));
    plot.axes(&across, &log_ticks(y, short_duration), "messages per second");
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
            Verdict::Holds => "fgood",
            Verdict::Saturated => "fwarn",
            _ => "fbad",
        };
        let said = format!("{} messages/s: {}", grouped(step.messages_per_second), step.words());
        for ns in ns {
            plot.dot(class, step.messages_per_second as f64, *ns, &said);
        }
    }
    plot.note("dots: green holds, red misses, yellow: the generator was saturated");
    Some(plot.finish())
}
