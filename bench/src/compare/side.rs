//! One side of a comparison: a result, or several repeats of it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use ringmq_load::record::LatencyHistogram;
use ringmq_load::record::SparseHistogram;
use ringmq_load::report::{RunReport, TrafficStats};
use serde_json::Value;

use super::bootstrap::{ComparisonSideSamples, ResamplingUnit};
use crate::outcome::{LatencySeries, RUN_FILE, RunResult};

/// Parameters that may differ: addresses, paths and names, which do not change the work.
const IGNORED_PARAMETERS: [&str; 8] =
    ["namesrv", "topic", "out", "dir", "broker_pid", "group", "file", "no_check"];

/// A result or repeats of it.
#[derive(Debug, Clone)]
pub struct ComparisonSide {
    runs: Vec<(String, RunResult)>,
}

impl ComparisonSide {
    /// Reads `A`, `A1,A2` or a directory of results.
    pub fn read(text: &str) -> anyhow::Result<ComparisonSide> {
        let mut runs = Vec::new();
        for name in text.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            for path in result_paths(Path::new(name))? {
                let outcome = RunResult::read(&path)?;
                runs.push((path.display().to_string(), outcome));
            }
        }
        if runs.is_empty() {
            bail!("\"{text}\" names no result: give a directory with a {RUN_FILE}");
        }
        Ok(ComparisonSide { runs })
    }

    /// The files of the runs.
    pub fn names(&self) -> Vec<String> {
        self.runs.iter().map(|(name, _)| name.clone()).collect()
    }

    /// The first run's report.
    pub fn first_report(&self) -> &RunReport {
        &self.runs[0].1.report
    }

    /// Parameters in which any run differs from this side's first run, as `key: value and value`.
    pub fn parameter_differences(&self, other: &ComparisonSide) -> Vec<String> {
        let expected = parameters(self.first_report());
        let mut differences = BTreeMap::new();
        for (_, outcome) in self.runs.iter().chain(&other.runs) {
            let found = parameters(&outcome.report);
            for key in expected.keys().chain(found.keys()) {
                let ours = format_value(expected.get(key));
                let theirs = format_value(found.get(key));
                if ours != theirs {
                    differences.insert(key.clone(), format!("{key}: {ours} and {theirs}"));
                }
            }
        }
        differences.into_values().collect()
    }

    /// Describes the runs that failed or had a saturated generator, whose results are not valid.
    pub fn invalid_runs(&self) -> Vec<String> {
        let unfit = |(name, outcome): &(String, RunResult)| match outcome.report.exit_code() {
            // The last step of a sweep may fail. Only the rate that it found counts.
            _ if outcome
                .report
                .sweep
                .as_ref()
                .is_some_and(|sweep| sweep.messages_per_second.is_some()) =>
            {
                None
            }
            _ if outcome.report.sweep.is_some() => {
                Some(format!("{name}: the search found no rate"))
            }
            0 => None,
            3 => Some(format!("{name}: the generator was saturated")),
            _ => Some(format!("{name}: messages failed verification or sends failed")),
        };
        self.runs.iter().filter_map(unfit).collect()
    }

    /// Differences of the hosts.
    pub fn host_differences(&self, other: &ComparisonSide) -> Vec<String> {
        let a = &self.first_report().environment;
        let b = &other.first_report().environment;
        let cores = |cores: usize| cores.to_string();
        let pairs = [
            ("kernel", a.kernel.clone(), b.kernel.clone()),
            ("cpu", a.cpu.clone(), b.cpu.clone()),
            ("cores", cores(a.cores), cores(b.cores)),
            ("file system", a.disk_filesystem.clone(), b.disk_filesystem.clone()),
            ("disk", a.disk_device.clone(), b.disk_device.clone()),
            ("optimised build", a.optimised.to_string(), b.optimised.to_string()),
        ];
        let mut remarks: Vec<String> = pairs
            .into_iter()
            .filter(|(_, a, b)| a != b)
            .map(|(what, a, b)| format!("the hosts differ in {what}: {a} and {b}"))
            .collect();
        if !a.optimised && !b.optimised {
            remarks.push("the client is a debug build on both sides".to_owned());
        }
        remarks
    }

    /// Messages per second of all runs together.
    pub fn rate(&self, direction: &str) -> f64 {
        let stats =
            || self.runs.iter().filter_map(|(_, run)| traffic_stats(&run.report, direction));
        let messages: u64 = stats().map(|stats| stats.messages).sum();
        let ms: f64 = stats().map(|stats| stats.measured_ms).sum();
        messages as f64 / (ms / 1e3).max(f64::MIN_POSITIVE)
    }

    /// Response times of all runs together; `None` without any.
    pub fn sparse_latencies(&self, direction: &str) -> Option<SparseHistogram> {
        self.latencies(direction).map(|latencies| latencies.to_sparse())
    }

    /// Response times of all runs together, as a full histogram.
    pub fn latencies(&self, direction: &str) -> Option<LatencyHistogram> {
        let mut merged = LatencyHistogram::default();
        for (_, outcome) in &self.runs {
            merged.merge(&latency_series(outcome, direction)?.response);
        }
        Some(merged)
    }

    /// The samples to resample; `None` if a run does not have this direction.
    pub fn samples(&self, direction: &str) -> Option<ComparisonSideSamples> {
        let run = |(_, outcome): &(String, RunResult)| {
            let stats = traffic_stats(&outcome.report, direction)?;
            Some(match latency_series(outcome, direction) {
                // Nothing was sent between time slices if the run was interleaved with raw
                // measurements.
                Some(track) => per_second_units(track, outcome.report.raw.is_none()),
                None => seconds_without_latency(stats),
            })
        };
        let runs: Option<Vec<Vec<ResamplingUnit>>> = self.runs.iter().map(run).collect();
        Some(ComparisonSideSamples { seconds_by_run: runs? })
    }

    /// The mean rate of sweeps and their resolution; `None` if a run is no sweep or found no rate.
    pub fn sweep_rate_and_resolution(&self) -> Option<(f64, f64)> {
        let found = |(_, run): &(String, RunResult)| {
            let rate = run.report.sweep.as_ref()?.messages_per_second?;
            Some((rate as f64, run.report.parameters["resolution_ratio"].as_f64()?))
        };
        let all: Option<Vec<(f64, f64)>> = self.runs.iter().map(found).collect();
        let all = all?;
        let mean = all.iter().map(|(rate, _)| rate).sum::<f64>() / all.len() as f64;
        Some((mean, all.iter().map(|(_, resolution)| *resolution).fold(0.0, f64::max)))
    }
}

fn traffic_stats<'a>(report: &'a RunReport, direction: &str) -> Option<&'a TrafficStats> {
    match direction {
        "produce" => report.produce.as_ref(),
        _ => report.receive.as_ref(),
    }
}

fn latency_series<'a>(outcome: &'a RunResult, direction: &str) -> Option<&'a LatencySeries> {
    outcome.series.iter().find(|track| track.direction == direction)
}

/// Complete seconds, without the first and the last if there are others. Seconds without messages
/// count as such if `with_empty`.
fn per_second_units(track: &LatencySeries, with_empty: bool) -> Vec<ResamplingUnit> {
    let mut seconds = Vec::new();
    let Some(first) = track.intervals.first() else { return seconds };
    let mut next = first.second;
    for interval in &track.intervals {
        while with_empty && next < interval.second {
            seconds.push(ResamplingUnit { seconds: 1.0, ..ResamplingUnit::default() });
            next += 1;
        }
        let messages = interval.response.count();
        seconds.push(ResamplingUnit {
            response_times: interval.response.clone(),
            messages,
            seconds: 1.0,
        });
        next = interval.second + 1;
    }
    without_first_and_last(seconds)
}

fn seconds_without_latency(stats: &TrafficStats) -> Vec<ResamplingUnit> {
    let second = |messages| ResamplingUnit { messages, seconds: 1.0, ..ResamplingUnit::default() };
    without_first_and_last(stats.seconds.iter().map(|at| second(at.messages)).collect())
}

fn without_first_and_last(mut seconds: Vec<ResamplingUnit>) -> Vec<ResamplingUnit> {
    if seconds.len() > 2 {
        seconds.pop();
        seconds.remove(0);
    }
    seconds
}

/// The result in a directory, or those in its directories.
fn result_paths(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if !path.is_dir() || path.join(RUN_FILE).is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = fs::read_dir(path).with_context(|| format!("reading {}", path.display()))?;
    let mut inner: Vec<PathBuf> = entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.join(RUN_FILE).is_file())
        .collect();
    inner.sort();
    if inner.is_empty() {
        bail!("{} has no {RUN_FILE}, nor has a directory in it", path.display());
    }
    Ok(inner)
}

/// The parameters as a flat list: `workload.topics` beside `size_bytes`.
fn parameters(report: &RunReport) -> BTreeMap<String, Value> {
    let mut flat = BTreeMap::from([("verb".to_owned(), Value::from(report.verb.as_str()))]);
    flatten(&report.parameters, "", &mut flat);
    flat.retain(|key, _| !IGNORED_PARAMETERS.contains(&key.as_str()));
    flat
}

fn flatten(value: &Value, prefix: &str, to: &mut BTreeMap<String, Value>) {
    let Value::Object(map) = value else {
        to.insert(prefix.to_owned(), value.clone());
        return;
    };
    for (key, value) in map {
        let name = if prefix.is_empty() { key.clone() } else { format!("{prefix}.{key}") };
        flatten(value, &name, to);
    }
}

fn format_value(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => "none".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_load::record::IntervalHistogram;

    #[test]
    fn parameters_are_flattened_and_paths_are_ignored() {
        let mut flat = BTreeMap::new();
        flatten(&serde_json::json!({"a": 1, "workload": {"topics": 2}, "out": "x"}), "", &mut flat);
        let names: Vec<&str> = flat.keys().map(String::as_str).collect();
        assert_eq!(names, ["a", "out", "workload.topics"]);
        assert!(
            IGNORED_PARAMETERS.contains(&"out") && !IGNORED_PARAMETERS.contains(&"workload.topics")
        );
    }

    #[test]
    fn a_stall_counts_and_parts_of_seconds_do_not() {
        let mut one = LatencyHistogram::default();
        one.add(1_000, 5);
        let interval = |second| IntervalHistogram { second, response: one.to_sparse() };
        let intervals = [2, 3, 5, 6].map(interval).to_vec();
        let track =
            LatencySeries { direction: "produce", response: one.clone(), service: None, intervals };
        let messages = |with_empty| -> Vec<u64> {
            per_second_units(&track, with_empty).iter().map(|second| second.messages).collect()
        };
        assert_eq!(messages(true), [5, 0, 5]);
        assert_eq!(messages(false), [5, 5]);
    }
}
