//! Figures as tables for a terminal.

use super::figures::Figures;
use super::shares::Share;
use crate::limits::kept;
use crate::record::{Latencies, LatencyFigures, PERCENTILES};
use crate::text::{duration_us, grouped, table};

/// Latencies at each percentile, a line for each of `rows` that has samples.
pub fn latency_table(rows: &[(&str, &Latencies)]) -> String {
    let with_samples = rows.iter().filter(|(_, latencies)| latencies.count() > 0);
    let figures: Vec<(&str, LatencyFigures)> =
        with_samples.map(|(name, latencies)| (*name, latencies.figures())).collect();
    let rows: Vec<(&str, &LatencyFigures)> = figures.iter().map(|(name, f)| (*name, f)).collect();
    figures_table(&rows)
}

/// The same of figures.
pub fn figures_table(rows: &[(&str, &LatencyFigures)]) -> String {
    let [p50, p90, p99, p99_9, p99_99, max] = PERCENTILES.map(|(_, name)| name);
    let row = |(name, f): &(&str, &LatencyFigures)| {
        let us = [f.p50_us, f.p90_us, f.p99_us, f.p99_9_us, f.p99_99_us, f.max_us];
        let [p50, p90, p99, p99_9, p99_99, max] = us.map(duration_us);
        [(*name).to_owned(), p50, p90, p99, p99_9, p99_99, max]
    };
    table(["latency", p50, p90, p99, p99_9, p99_99, max], rows.iter().map(row), 1..7)
}

/// Rates, a line for each of `rows`.
pub fn rate_table(rows: &[(&str, &Figures)]) -> String {
    let row = |(name, figures): &(&str, &Figures)| {
        [
            (*name).to_owned(),
            grouped(figures.messages),
            format!("{:.2}", figures.measured_ms / 1e3),
            grouped(figures.messages_per_second as u64),
            format!("{:.1}", figures.bytes_per_second / 1e6),
        ]
    };
    table(["rate", "messages", "seconds", "messages/s", "MB/s"], rows.iter().map(row), 1..5)
}

/// RingMQ's figures as shares of the limits.
pub fn shares_table(limits: Option<&kept::Used>, shares: &[Share]) -> String {
    let Some(limits) = limits else {
        return "shares of the limits: not measured (`ringmq-bench limits`, or --with-limits)\n"
            .to_owned();
    };
    let rows = shares.iter().map(|share| {
        let [ours, bare, ratio] = share.words();
        [share.figure.clone(), ours, bare, ratio, share.limit.clone()]
    });
    let head = ["share of the limits", "RingMQ", "bare", "ratio", "bare is"];
    format!("{}limits: {}\n", table(head, rows, 1..4), limits.words())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Recorder, Sample};

    #[test]
    fn tables_show_every_percentile() {
        let mut recorder = Recorder::new(0);
        for at in 1..=1_000u64 {
            let sample =
                Sample { due_ns: 0, sent_ns: 0, done_ns: at * 1_000, messages: 1, bytes: 1024 };
            recorder.note(sample);
        }
        let table = latency_table(&[("produce", &recorder.response)]);
        assert!(table.contains("p99.99") && table.contains("500 µs"), "{table}");
        let figures = Figures::of(&mut recorder, 2_000_000_000);
        assert_eq!(figures.messages_per_second, 500.0);
        assert!(rate_table(&[("produce", &figures)]).contains("500"), "one line of rates");
    }
}
