//! The tables of a report.

use ringmq_load::environment::HostEnvironment;
use ringmq_load::record::{LatencyHistogram, PERCENTILES};
use ringmq_load::report::{RunReport, SweepReport, SweepStep};
use ringmq_load::text::{format_us, group_digits};
use serde_json::Value;

use crate::outcome::RunResult;

/// Names and values of the parameters. Nested names are prefixed with that of their object.
pub(super) fn parameter_rows(value: &Value) -> Vec<(String, String)> {
    let mut rows = Vec::new();
    flatten(value, "", &mut rows);
    rows
}

fn flatten(value: &Value, prefix: &str, rows: &mut Vec<(String, String)>) {
    match value {
        Value::Null => {}
        Value::Object(map) => {
            for (key, value) in map {
                let name = if prefix.is_empty() { key.clone() } else { format!("{prefix}.{key}") };
                flatten(value, &name, rows);
            }
        }
        Value::String(text) => rows.push((prefix.to_owned(), text.clone())),
        other => rows.push((prefix.to_owned(), other.to_string())),
    }
}

pub(super) fn environment_rows(host: &HostEnvironment) -> Vec<(String, String)> {
    let gib = host.memory_bytes as f64 / f64::from(1 << 30);
    [
        ("kernel", host.kernel.clone()),
        ("CPU", format!("{} cores of {}", host.cores, host.cpu)),
        ("memory", format!("{gib:.1} GiB")),
        (
            "disk",
            format!("{} on {}, holding {}", host.disk_filesystem, host.disk_device, host.directory),
        ),
        (
            "client",
            format!(
                "{}, {}",
                host.client_version,
                if host.optimised { "release" } else { "debug" }
            ),
        ),
    ]
    .into_iter()
    .map(|(name, value)| (name.to_owned(), value))
    .collect()
}

pub(super) fn correctness_rows(report: &RunReport) -> Vec<(String, String)> {
    let counts = &report.correctness;
    let mut rows = vec![("sent".to_owned(), group_digits(counts.sent))];
    let mut row = |name: &str, value: String| rows.push((name.to_owned(), value));
    row("acknowledged", group_digits(counts.acknowledged));
    if counts.checked {
        row("received", group_digits(counts.received));
        row("faults", counts.faults.to_string());
    }
    row("failed", group_digits(counts.failed));
    if let Some(reason) = &counts.first_failure {
        row("first failure", reason.clone());
    }
    for example in &counts.faults.examples {
        row("example", example.clone());
    }
    if let Some(generator) = &report.generator {
        let late = group_digits(generator.late_requests);
        let all = group_digits(generator.requests);
        row(
            "over 1 ms late",
            format!("{late} of {all} requests, at worst {}", format_us(generator.late_us_max)),
        );
    }
    if let Some(held) = report.generator.as_ref().map(|g| g.held_back_requests).filter(|n| *n > 0) {
        row("held back by a full window", group_digits(held));
    }
    if let Some(backlog) = &report.backlog {
        row("backlog", backlog.summary_line());
    }
    rows
}

pub(super) fn percentile_rows(outcome: &RunResult) -> Vec<Vec<String>> {
    let row = |name: &str, latencies: &LatencyHistogram| {
        let summary = latencies.summary();
        let mut cells =
            vec![name.to_owned(), group_digits(summary.samples), format_us(summary.mean_us)];
        cells
            .extend(PERCENTILES.map(|(at, _)| format_us(latencies.percentile_ns(at) as f64 / 1e3)));
        cells
    };
    let mut rows = Vec::new();
    for track in &outcome.series {
        let name = if track.direction == "produce" { "produce response" } else { "end to end" };
        rows.push(row(name, &track.response));
        rows.extend(track.service.as_ref().map(|service| row("produce service", service)));
    }
    rows
}

pub(super) fn sweep_rows(sweep: &SweepReport) -> Vec<Vec<String>> {
    let row = |step: &SweepStep| {
        let achieved = group_digits(step.achieved_messages_per_second.round() as u64);
        let mut cells = vec![group_digits(step.messages_per_second), achieved];
        let summary = step.response.as_ref();
        let all = summary.map(|f| [f.p50_us, f.p99_us, f.p99_9_us, f.max_us]);
        cells
            .extend(all.map_or_else(|| vec!["-".to_owned(); 4], |all| all.map(format_us).to_vec()));
        cells.extend([group_digits(step.late_requests), step.verdict_text()]);
        cells
    };
    sweep.steps.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_flattened_and_only_null_is_omitted() {
        let value = serde_json::json!({"a": 1, "b": null, "c": {"d": "x<y", "e": [1, 2]}});
        let rows = parameter_rows(&value);
        let expected = [("a", "1"), ("c.d", "x<y"), ("c.e", "[1,2]")];
        assert_eq!(rows, expected.map(|(a, b)| (a.to_owned(), b.to_owned())));
    }
}
