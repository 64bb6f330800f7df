//! Builds the result of a run from what it recorded, for every subcommand.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use ringmq_load::cpu::CpuUsage;
use ringmq_load::environment::HostEnvironment;
use ringmq_load::json::SCHEMA_VERSION;
use ringmq_load::limits::{HardwareProbeSamples, cache};
use ringmq_load::report::{
    CorrectnessReport, RawLatencyComparison, RunReport, TrafficStats, compare_with_hardware_limits,
};
use ringmq_load::run::LoadRun;
use ringmq_load::schedule::ScheduleAdherence;
use serde::Serialize;

use crate::args::FlushMode;
use crate::outcome::{LatencySeries, RunResult};

/// What is measured of the receiving side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiveMetrics {
    /// Nothing: messages are only read for the checker.
    NotReported,
    /// Only the rate, over this many ns. Due times are on the clock of another process.
    RateOverNs(u64),
    /// Rate, and latency from when messages were due. This many ns in which nothing was sent do not
    /// count for the rate.
    RateAndLatencyWithPausedNs(u64),
}

/// The measurements of a run that has finished.
#[derive(Debug)]
pub struct FinishedRun {
    /// The run's recorders and checkers.
    pub run: Arc<LoadRun>,
    /// How long messages were sent; `None` if none were.
    pub send_duration_ns: Option<u64>,
    /// How the schedule was kept, in an open loop.
    pub adherence: Option<ScheduleAdherence>,
    /// What is reported of the receiving side.
    pub receiving: ReceiveMetrics,
    /// Whether stored messages were read back.
    pub was_read_back: bool,
    /// Raw disk and loopback samples taken during the run.
    pub hardware_samples: Option<HardwareProbeSamples>,
    /// CPU usage during the run.
    pub cpu: Option<CpuUsage>,
}

/// The conditions of a run that its report needs.
#[derive(Debug, Clone, Copy)]
pub struct ReportContext<'a> {
    /// The subcommand.
    pub verb: &'a str,
    /// A directory on the disk that the report names.
    pub measured_disk_dir: &'a Path,
    /// The requested durability.
    pub flush: Option<FlushMode>,
    /// Whether the run was a closed loop with many requests in flight.
    pub is_pipelined_closed_loop: bool,
    /// The directory for results. Limits that are stored there can serve as the baseline.
    pub results_dir: Option<&'a Path>,
}

impl FinishedRun {
    /// Builds the report and samples of a run with `parameters`.
    pub fn into_result(
        self,
        context: &ReportContext<'_>,
        parameters: &impl Serialize,
    ) -> anyhow::Result<RunResult> {
        let run = &self.run;
        let mut tracks = Vec::new();
        let produce = self.send_duration_ns.map(|ns| {
            let mut recorder = run.send_recorder();
            tracks.push(LatencySeries::from_recorder("produce", &mut recorder, true));
            TrafficStats::from_recorder(&mut recorder, ns)
        });
        let receive = (self.receiving != ReceiveMetrics::NotReported).then(|| {
            let mut recorder = run.receive_recorder();
            let ns = match self.receiving {
                ReceiveMetrics::RateOverNs(ns) => ns,
                ReceiveMetrics::RateAndLatencyWithPausedNs(paused_ns) => {
                    recorder.measured_ns().saturating_sub(paused_ns)
                }
                ReceiveMetrics::NotReported => recorder.measured_ns(),
            };
            let mut stats = TrafficStats::from_recorder(&mut recorder, ns);
            stats.service = None;
            match self.receiving {
                ReceiveMetrics::RateAndLatencyWithPausedNs(_) => {
                    tracks.push(LatencySeries::from_recorder("receive", &mut recorder, false))
                }
                _ => stats.clear_latencies(),
            }
            stats
        });
        let mut environment = HostEnvironment::read(context.measured_disk_dir);
        environment.started_at_ms = run.started_at_ms;
        let limits = self.baseline_limits(context, &environment);
        let shares = limits.as_ref().map(|used| {
            compare_with_hardware_limits(
                &used.limits,
                produce.as_ref(),
                receive.as_ref(),
                context.flush,
                context.is_pipelined_closed_loop,
            )
        });
        let raw = self.hardware_samples.as_ref().map(|raw| {
            let service = &run.send_recorder().service_times;
            RawLatencyComparison::new(
                &raw.durable_write,
                &raw.round_trip_two_cpus,
                &raw.round_trip_one_cpu,
                service,
            )
        });
        let report = RunReport {
            schema: SCHEMA_VERSION,
            verb: context.verb.to_owned(),
            parameters: serde_json::to_value(parameters).context("writing the parameters")?,
            environment,
            correctness: CorrectnessReport::from_run(run, self.was_read_back),
            measured_from_ms: run.warm_up_end_ns() as f64 / 1e6,
            produce,
            receive,
            generator: self.adherence.map(Into::into),
            raw,
            cpu: self.cpu,
            limits,
            shares: shares.unwrap_or_default(),
            sweep: None,
            backlog: None,
        };
        Ok(RunResult { report, series: tracks })
    }

    fn baseline_limits(
        &self,
        context: &ReportContext<'_>,
        here: &HostEnvironment,
    ) -> Option<cache::BaselineLimits> {
        if let Some(raw) = &self.hardware_samples {
            return Some(cache::BaselineLimits::interleaved(raw.limits()));
        }
        let cache = cache::cache_directory();
        let directories: Vec<&Path> =
            context.results_dir.into_iter().chain(cache.as_deref()).collect();
        cache::find_newest(here, &directories)
    }
}
