//! Results as tables for a terminal.

use super::shares::HardwareLimitComparison;
use super::traffic::TrafficStats;
use crate::limits::cache;
use crate::record::{LatencyHistogram, LatencySummary, PERCENTILES};
use crate::text::{format_table, format_us, group_digits};

/// Latencies at each percentile, a line for each of `rows` that has samples.
pub fn latency_table(rows: &[(&str, &LatencyHistogram)]) -> String {
    let with_samples = rows.iter().filter(|(_, latencies)| latencies.count() > 0);
    let stats: Vec<(&str, LatencySummary)> =
        with_samples.map(|(name, latencies)| (*name, latencies.summary())).collect();
    let rows: Vec<(&str, &LatencySummary)> = stats.iter().map(|(name, f)| (*name, f)).collect();
    latency_summary_table(&rows)
}

/// Like [`latency_table`], from summaries instead of histograms.
pub fn latency_summary_table(rows: &[(&str, &LatencySummary)]) -> String {
    let [p50, p90, p99, p99_9, p99_99, max] = PERCENTILES.map(|(_, name)| name);
    let row = |(name, f): &(&str, &LatencySummary)| {
        let us = [f.p50_us, f.p90_us, f.p99_us, f.p99_9_us, f.p99_99_us, f.max_us];
        let [p50, p90, p99, p99_9, p99_99, max] = us.map(format_us);
        [(*name).to_owned(), p50, p90, p99, p99_9, p99_99, max]
    };
    format_table(["latency", p50, p90, p99, p99_9, p99_99, max], rows.iter().map(row), 1..7)
}

/// Rates, a line for each of `rows`.
pub fn rate_table(rows: &[(&str, &TrafficStats)]) -> String {
    let row = |(name, stats): &(&str, &TrafficStats)| {
        [
            (*name).to_owned(),
            group_digits(stats.messages),
            format!("{:.2}", stats.measured_ms / 1e3),
            group_digits(stats.messages_per_second as u64),
            format!("{:.1}", stats.bytes_per_second / 1e6),
        ]
    };
    format_table(["rate", "messages", "seconds", "messages/s", "MB/s"], rows.iter().map(row), 1..5)
}

/// RingMQ's results as shares of the limits.
pub fn shares_table(
    limits: Option<&cache::BaselineLimits>,
    shares: &[HardwareLimitComparison],
) -> String {
    let Some(limits) = limits else {
        return "shares of the limits: not measured (`ringmq-bench limits`, or --with-limits)\n"
            .to_owned();
    };
    let rows = shares.iter().map(|share| {
        let [ours, bare, ratio] = share.display_values();
        [share.figure.clone(), ours, bare, ratio, share.limit.clone()]
    });
    let head = ["share of the limits", "RingMQ", "bare", "ratio", "bare is"];
    format!("{}limits: {}\n", format_table(head, rows, 1..4), limits.describe_source())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{RequestSample, SampleRecorder};

    #[test]
    fn tables_show_every_percentile() {
        let mut recorder = SampleRecorder::new(0);
        for at in 1..=1_000u64 {
            let sample = RequestSample {
                due_ns: 0,
                sent_ns: 0,
                done_ns: at * 1_000,
                messages: 1,
                bytes: 1024,
            };
            recorder.record(sample);
        }
        let table = latency_table(&[("produce", &recorder.response_times)]);
        assert!(table.contains("p99.99") && table.contains("500 µs"), "{table}");
        let stats = TrafficStats::from_recorder(&mut recorder, 2_000_000_000);
        assert_eq!(stats.messages_per_second, 500.0);
        assert!(rate_table(&[("produce", &stats)]).contains("500"), "one line of rates");
    }
}
