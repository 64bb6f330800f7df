//! The line with a run's progress, on a terminal only.

use std::io::{IsTerminal as _, stderr};
use std::sync::Arc;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use ringmq_load::record::SecondStats;
use ringmq_load::run::{LoadRun, RunProgress};
use ringmq_load::text::format_us;
use ringmq_load::text::group_digits;

/// When a run ends, for the estimate of the time left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProgressTarget {
    /// The run ends after this time.
    pub duration: Option<Duration>,
    /// The run ends after this many messages: sent, or received if none are sent.
    pub messages: Option<u64>,
}

/// The progress line, which is shown until this is dropped.
#[derive(Debug)]
pub struct ProgressLine {
    task: tokio::task::JoinHandle<()>,
    bar: ProgressBar,
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.task.abort();
        self.bar.finish_and_clear();
    }
}

/// Shows the progress each second. `None` if stderr is not a terminal.
pub fn show(run: &Arc<LoadRun>, target: ProgressTarget, title: &str) -> Option<ProgressLine> {
    if !stderr().is_terminal() {
        return None;
    }
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
    let style = ProgressStyle::with_template("{spinner} {prefix}{wide_msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
    bar.set_prefix(if title.is_empty() { String::new() } else { format!("{title}  ") });
    let run = Arc::clone(run);
    let shown = bar.clone();
    let task = tokio::spawn(async move {
        let mut every = tokio::time::interval(Duration::from_secs(1));
        let mut before = snapshot(&run);
        loop {
            every.tick().await;
            let now = snapshot(&run);
            shown.set_message(format_line(&before, &now, target));
            shown.tick();
            before = now;
        }
    });
    Some(ProgressLine { task, bar })
}

#[derive(Debug, Clone)]
struct ProgressSnapshot {
    at_ns: u64,
    progress: RunProgress,
    last_send_second: Option<SecondStats>,
    last_receive_second: Option<SecondStats>,
}

fn snapshot(run: &LoadRun) -> ProgressSnapshot {
    ProgressSnapshot {
        at_ns: run.clock.now_ns(),
        progress: run.progress(),
        last_send_second: run.send_recorder().last_second().cloned(),
        last_receive_second: run.receive_recorder().last_second().cloned(),
    }
}

fn format_line(
    before: &ProgressSnapshot,
    now: &ProgressSnapshot,
    target: ProgressTarget,
) -> String {
    let elapsed = (now.at_ns.saturating_sub(before.at_ns) as f64 / 1e9).max(1e-3);
    let rate = |counter: fn(&RunProgress) -> u64| {
        let more = counter(&now.progress).saturating_sub(counter(&before.progress));
        (more as f64 / elapsed).round() as u64
    };
    let sent = rate(|p| p.acknowledged);
    let received = rate(|p| p.received);
    let mut parts = vec![format!("in {}/s  out {}/s", group_digits(sent), group_digits(received))];
    if let Some(second) = now.last_send_second.as_ref().or(now.last_receive_second.as_ref()) {
        parts.push(format!("p50 {}  p99 {}", format_us(second.p50_us), format_us(second.p99_us)));
    }
    parts.push(match now.progress.failed {
        0 => "no errors".to_owned(),
        failed => format!("{} failed", group_digits(failed)),
    });
    parts
        .extend(seconds_left(now, target, sent.max(received)).map(|left| format!("{left} s left")));
    parts.join("  ")
}

/// Seconds until the duration or the message count is reached, whichever is first.
fn seconds_left(now: &ProgressSnapshot, target: ProgressTarget, rate: u64) -> Option<u64> {
    let by_time = target.duration.map(|all| {
        let elapsed = Duration::from_nanos(now.at_ns);
        all.saturating_sub(elapsed).as_secs_f64().ceil() as u64
    });
    let by_count = target.messages.filter(|_| rate > 0).map(|all| {
        let done = now.progress.sent.max(now.progress.received);
        all.saturating_sub(done).div_ceil(rate)
    });
    match (by_time, by_count) {
        (Some(time), Some(count)) => Some(time.min(count)),
        (time, count) => time.or(count),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(second: u64, messages: u64, failed: u64) -> ProgressSnapshot {
        let progress = RunProgress {
            sent: messages,
            acknowledged: messages,
            failed,
            received: messages / 2,
            last_arrival_ns: 0,
        };
        let stats = SecondStats {
            second,
            messages,
            bytes: 0,
            failed,
            p50_us: 210.0,
            p99_us: 1_500.0,
            max_us: 2_000.0,
        };
        let at_ns = second * 1_000_000_000;
        ProgressSnapshot {
            at_ns,
            progress,
            last_send_second: Some(stats),
            last_receive_second: None,
        }
    }

    #[test]
    fn rates_latencies_errors_and_the_time_left_are_shown() {
        let target = ProgressTarget { duration: Some(Duration::from_secs(10)), messages: None };
        let text = format_line(&snapshot(2, 20_000, 0), &snapshot(3, 32_000, 0), target);
        let expected = "in 12 000/s  out 6 000/s  p50 210 µs  p99 1.50 ms  no errors  7 s left";
        assert_eq!(text, expected);
        let target = ProgressTarget { duration: None, messages: Some(56_000) };
        let text = format_line(&snapshot(2, 20_000, 0), &snapshot(3, 32_000, 1_234), target);
        assert!(text.ends_with("1 234 failed  2 s left"), "{text}");
    }

    #[test]
    fn without_a_target_or_a_rate_no_time_is_estimated() {
        let text = format_line(&snapshot(2, 0, 0), &snapshot(3, 0, 0), ProgressTarget::default());
        assert!(text.ends_with("no errors"), "{text}");
        let target = ProgressTarget { duration: None, messages: Some(5) };
        assert!(!format_line(&snapshot(2, 0, 0), &snapshot(3, 0, 0), target).contains("left"));
    }
}
