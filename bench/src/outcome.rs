//! The outcome of a run: the report and its samples, as files in one directory.
//!
//! ```text
//! run.json   run.hlog   produce-response.hgrm   produce-service.hgrm   receive-response.hgrm   report.html
//! ```
//!
//! Invariants:
//! - all files in the directory are of the same run: others of an earlier run are removed;
//! - `run.hlog` holds every sample of the response times in `run.json`.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, bail};
use ringmq_load::json::write_json;
use ringmq_load::record::{IntervalHistogram, LatencyHistogram, SampleRecorder};
use ringmq_load::report::{RunReport, TrafficStats};

use crate::hlog;

/// File name of the report.
pub const RUN_FILE: &str = "run.json";
/// File name of the interval log.
pub const LOG_FILE: &str = "run.hlog";
/// File name of the page that [`crate::html`] renders.
pub const PAGE_FILE: &str = "report.html";

/// The directions that have latencies, with their names in files.
pub const DIRECTIONS: [&str; 2] = ["produce", "receive"];

/// The samples of one direction: produce or receive.
#[derive(Debug, Clone)]
pub struct LatencySeries {
    /// One of [`DIRECTIONS`].
    pub direction: &'static str,
    /// Response times: from due to done.
    pub response: LatencyHistogram,
    /// Service times: from sent to done, if that was measured.
    pub service: Option<LatencyHistogram>,
    /// The samples of each second.
    pub intervals: Vec<IntervalHistogram>,
}

impl LatencySeries {
    /// The samples of a recorder.
    pub fn from_recorder(
        direction: &'static str,
        recorder: &mut SampleRecorder,
        with_service: bool,
    ) -> LatencySeries {
        LatencySeries {
            direction,
            response: recorder.response_times.clone(),
            service: with_service.then(|| recorder.service_times.clone()),
            intervals: recorder.per_second_histograms().to_vec(),
        }
    }
}

/// A report and its samples.
#[derive(Debug, Clone)]
pub struct RunResult {
    /// The content of `run.json`.
    pub report: RunReport,
    /// The samples; empty if no latency was measured.
    pub series: Vec<LatencySeries>,
}

impl RunResult {
    /// Writes all files but the page, and removes those of an earlier run.
    pub fn write(&self, directory: &Path) -> anyhow::Result<()> {
        let percentiles = DIRECTIONS.iter().flat_map(|direction| {
            ["response", "service"].map(|kind| format!("{direction}-{kind}.hgrm"))
        });
        for name in [LOG_FILE, PAGE_FILE].map(str::to_owned).into_iter().chain(percentiles) {
            match fs::remove_file(directory.join(&name)) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("removing an older {name}"));
                }
                _ => {}
            }
        }
        write_json(directory, RUN_FILE, &self.report)?;
        if self.series.is_empty() {
            return Ok(());
        }
        let tracks: Vec<(&str, &[IntervalHistogram])> =
            self.series.iter().map(|t| (t.direction, t.intervals.as_slice())).collect();
        let comment = format!("ringmq-bench {}: response times in ns", self.report.verb);
        let started_at_ms = self.report.environment.started_at_ms;
        hlog::write_log(&directory.join(LOG_FILE), started_at_ms, &comment, &tracks)?;
        for track in &self.series {
            let kinds = [("response", Some(&track.response)), ("service", track.service.as_ref())];
            for (kind, latencies) in kinds {
                if let Some(latencies) = latencies {
                    let name = format!("{}-{kind}.hgrm", track.direction);
                    hlog::write_percentiles(&directory.join(name), latencies)?;
                }
            }
        }
        Ok(())
    }

    /// Reads an outcome from a directory, or from the `run.json` in it. Service times are not read
    /// back.
    pub fn read(path: &Path) -> anyhow::Result<RunResult> {
        let file = if path.is_dir() { path.join(RUN_FILE) } else { path.to_owned() };
        let text = ringmq_load::json::read_text(&file)?;
        let report: RunReport = serde_json::from_str(&text)
            .with_context(|| format!("{} is no run.json of this version", file.display()))?;
        let has_latencies =
            |stats: Option<&TrafficStats>| stats.is_some_and(|f| f.response.is_some());
        let expected = [
            ("produce", has_latencies(report.produce.as_ref())),
            ("receive", has_latencies(report.receive.as_ref())),
        ];
        let mut tracks = Vec::new();
        if expected.iter().any(|(_, expected)| *expected) {
            let log = file.with_file_name(LOG_FILE);
            let mut intervals = hlog::read_log(&log)
                .context("the histograms lie beside run.json; both files are needed")?;
            for (direction, _) in expected.into_iter().filter(|(_, expected)| *expected) {
                let ours = intervals.extract_if(.., |(tag, _)| tag == direction);
                let intervals: Vec<IntervalHistogram> =
                    ours.map(|(_, interval)| interval).collect();
                let response: LatencyHistogram =
                    intervals.iter().map(|i| i.response.clone()).collect();
                tracks.push(LatencySeries { direction, response, service: None, intervals });
            }
        }
        let outcome = RunResult { report, series: tracks };
        outcome.check_same_run().with_context(|| format!("{} and {LOG_FILE}", file.display()))?;
        Ok(outcome)
    }

    /// Checks that samples and report are of the same run.
    fn check_same_run(&self) -> anyhow::Result<()> {
        for track in &self.series {
            let stats = match track.direction {
                "produce" => self.report.produce.as_ref(),
                _ => self.report.receive.as_ref(),
            };
            let reported = stats.and_then(|f| f.response.as_ref()).map_or(0, |r| r.samples);
            if reported != track.response.count() {
                let logged = track.response.count();
                bail!(
                    "they are of different runs: {reported} samples in one, {logged} in the other"
                );
            }
        }
        Ok(())
    }
}
