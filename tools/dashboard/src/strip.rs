//! The queue strip: a bar for each queue, as tall as its delay, red when it is lagging. One red
//! bar: one queue is stuck. All red: the consumers are too slow.

use askama::Template;
use std::fmt::Write as _;
use std::time::Duration;

/// Maximum number of bars. The queues with the longest delays are kept.
const BARS_MAX: usize = 32;

/// An SVG with one bar per queue, which shows its consumer delay on a logarithmic scale.
#[derive(Debug, Clone, Template)]
#[template(
    source = r#"<svg class="strip" viewBox="0 0 {{width}} {{height}}" width="{{width}}" height="{{height}}" preserveAspectRatio="xMinYMax" role="img" aria-label="{{label}}"><path d="{{other}}"/>{% if !lagging.is_empty() %}<path class="late" d="{{lagging}}"/>{% endif %}</svg>"#,
    ext = "html"
)]
pub(crate) struct QueueLagStrip {
    width: usize,
    height: usize,
    label: String,
    other: String,
    lagging: String,
}

impl QueueLagStrip {
    /// A small strip for a table row.
    pub(crate) fn small(delays: &[Duration], lag_threshold: Duration) -> QueueLagStrip {
        QueueLagStrip::new(delays, lag_threshold, 5, 16)
    }

    /// A large strip for the panel of a lagging group.
    pub(crate) fn large(delays: &[Duration], lag_threshold: Duration) -> QueueLagStrip {
        QueueLagStrip::new(delays, lag_threshold, 20, 44)
    }

    fn new(
        delays: &[Duration],
        lag_threshold: Duration,
        step: usize,
        height: usize,
    ) -> QueueLagStrip {
        let mut shown: Vec<(usize, Duration)> = delays.iter().copied().enumerate().collect();
        if shown.len() > BARS_MAX {
            shown.sort_by_key(|(_, delay)| std::cmp::Reverse(*delay));
            shown.truncate(BARS_MAX);
            shown.sort_unstable();
        }
        let full = (lag_threshold.as_millis() as f64).ln_1p();
        let mut other = String::new();
        let mut lagging = String::new();
        for (at, (_, delay)) in shown.iter().enumerate() {
            let share = (delay.as_millis() as f64).ln_1p() / full;
            let bar = (share * height as f64).round().clamp(1.0, height as f64);
            let x = (at * step) as f64 + step as f64 / 2.0;
            let path = if *delay > lag_threshold { &mut lagging } else { &mut other };
            // Writing to a string cannot fail.
            let _ = write!(path, "M{x} {height}v-{bar}");
        }
        let all = delays.len();
        let count = delays.iter().filter(|delay| **delay > lag_threshold).count();
        let label = match (count, all) {
            (0, 1) => "1 queue keeping up".to_owned(),
            (0, _) => format!("{all} queues keeping up"),
            _ => format!("{count} of {all} queues lagging"),
        };
        QueueLagStrip { width: shown.len().max(1) * step, height, label, other, lagging }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lagging_queue_has_full_height_and_a_class() {
        let delays = [Duration::from_millis(20), Duration::from_secs(90)];
        let drawn = QueueLagStrip::small(&delays, Duration::from_secs(60)).to_string();
        assert!(drawn.contains(r#"<path class="late" d="M7.5 16v-16"/>"#), "{drawn}");
        assert!(drawn.contains("1 of 2 queues lagging"), "{drawn}");
        let many = QueueLagStrip::small(&[Duration::ZERO; 100], Duration::from_secs(60));
        assert_eq!(many.width, BARS_MAX * 5);
    }
}
