//! The report of a run: `run.json`, and the tables on stdout.
//!
//! `run.json` is a contract: `"schema": 1`, raw numbers, units in the keys.

mod correctness;
mod shares;
mod sweep;
mod tables;
mod traffic;

use serde::{Deserialize, Serialize};

pub use correctness::CorrectnessReport;
pub use shares::{HardwareLimitComparison, ShareUnit, compare_with_hardware_limits};
pub use sweep::{SweepReport, SweepStep};
pub use tables::{latency_summary_table, latency_table, rate_table, shares_table};
pub use traffic::TrafficStats;

use crate::cpu::CpuUsage;
use crate::environment::HostEnvironment;
use crate::limits::cache;
use crate::record::{LatencyHistogram, LatencySummary};
use crate::schedule::ScheduleAdherence;
use crate::text::group_digits;

/// All results of a run: the content of `run.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct RunReport {
    pub schema: u32,
    pub verb: String,
    pub parameters: serde_json::Value,
    pub environment: HostEnvironment,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub produce: Option<TrafficStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<TrafficStats>,
    pub correctness: CorrectnessReport,
    /// When the warm-up ended, on the run's clock.
    pub measured_from_ms: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generator: Option<ScheduleAdherenceReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw: Option<RawLatencyComparison>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<CpuUsage>,
    /// Limits of the raw disk and loopback; `null` if they were not measured.
    pub limits: Option<cache::BaselineLimits>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub shares: Vec<HardwareLimitComparison>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sweep: Option<SweepReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog: Option<BacklogReport>,
}

/// A backlog that was built while consumers were stopped, and drained.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct BacklogReport {
    pub wanted_bytes: u64,
    pub reached_bytes: u64,
    pub build_ms: f64,
    pub drain_ms: f64,
    pub drain_messages_per_second: f64,
}

impl BacklogReport {
    /// A human-readable summary.
    pub fn summary_line(&self) -> String {
        format!(
            "backlog: {:.1} MB built in {:.1} s, drained in {:.1} s at {} messages/s while more came",
            self.reached_bytes as f64 / 1e6,
            self.build_ms / 1e3,
            self.drain_ms / 1e3,
            group_digits(self.drain_messages_per_second as u64)
        )
    }
}

/// How well the open loop kept its schedule.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct ScheduleAdherenceReport {
    pub requests: u64,
    pub late_requests: u64,
    /// Late requests that waited because the client's window was full.
    pub held_back_requests: u64,
    pub late_us_max: f64,
    pub saturated: bool,
}

impl From<ScheduleAdherence> for ScheduleAdherenceReport {
    fn from(punctuality: ScheduleAdherence) -> ScheduleAdherenceReport {
        ScheduleAdherenceReport {
            requests: punctuality.due_requests,
            late_requests: punctuality.late_requests,
            held_back_requests: punctuality.late_by_backpressure,
            late_us_max: punctuality.late_ns_max as f64 / 1e3,
            saturated: punctuality.is_generator_saturated(),
        }
    }
}

/// Raw disk and loopback latencies measured during the run, and the ratio of the run's median to
/// their sum.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct RawLatencyComparison {
    pub durable_write_4kib: LatencySummary,
    pub loopback_round_trip_256b_two_cpus: LatencySummary,
    pub loopback_round_trip_256b_one_cpu: LatencySummary,
    pub service_p50_to_durable_write_and_round_trip_two_cpus_ratio: f64,
    pub service_p50_to_durable_write_and_round_trip_one_cpu_ratio: f64,
}

impl RawLatencyComparison {
    /// Compares a run's median with the sum of two: a durable write and a round trip.
    pub fn new(
        durable_write: &LatencyHistogram,
        on_two_cpus: &LatencyHistogram,
        on_one_cpu: &LatencyHistogram,
        service: &LatencyHistogram,
    ) -> RawLatencyComparison {
        let p50_us = |latencies: &LatencyHistogram| latencies.percentile_ns(50.0) as f64 / 1e3;
        let ratio = |round_trip: &LatencyHistogram| {
            let sum = p50_us(durable_write) + p50_us(round_trip);
            p50_us(service) / sum.max(f64::MIN_POSITIVE)
        };
        RawLatencyComparison {
            durable_write_4kib: durable_write.summary(),
            loopback_round_trip_256b_two_cpus: on_two_cpus.summary(),
            loopback_round_trip_256b_one_cpu: on_one_cpu.summary(),
            service_p50_to_durable_write_and_round_trip_two_cpus_ratio: ratio(on_two_cpus),
            service_p50_to_durable_write_and_round_trip_one_cpu_ratio: ratio(on_one_cpu),
        }
    }

    /// The ratios as a human-readable line.
    pub fn summary_line(&self) -> String {
        format!(
            "service p50 is {:.2} x (raw durable write + loopback round trip between two CPUs), \
             {:.2} x with the round trip on one CPU",
            self.service_p50_to_durable_write_and_round_trip_two_cpus_ratio,
            self.service_p50_to_durable_write_and_round_trip_one_cpu_ratio
        )
    }
}

impl RunReport {
    /// 0: success. 1: delivery faults or failed sends. 3: the generator did not keep its schedule.
    pub fn exit_code(&self) -> u8 {
        match &self.generator {
            _ if !self.correctness.is_clean() => 1,
            Some(generator) if generator.saturated => 3,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ratio_is_to_the_sum_of_medians() {
        let at = |ns| {
            let mut latencies = LatencyHistogram::default();
            latencies.add(ns, 1);
            latencies
        };
        let raw = RawLatencyComparison::new(&at(120_000), &at(50_000), &at(8_000), &at(255_000));
        let near = |ratio: f64, expected: f64| (ratio - expected).abs() < 0.01;
        assert!(near(raw.service_p50_to_durable_write_and_round_trip_two_cpus_ratio, 1.5));
        assert!(near(raw.service_p50_to_durable_write_and_round_trip_one_cpu_ratio, 1.99));
    }
}
