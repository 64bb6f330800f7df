//! The report of a run: `run.json`, and the tables on stdout.
//!
//! `run.json` is a contract: `"schema": 1`, raw numbers, units in the keys.

mod correctness;
mod figures;
mod shares;
mod sweep;
mod tables;

use serde::{Deserialize, Serialize};

pub use correctness::Correctness;
pub use figures::Figures;
pub use shares::{Share, Unit, shares};
pub use sweep::{Step, Sweep};
pub use tables::{figures_table, latency_table, rate_table, shares_table};

use crate::cpu::Cpu;
use crate::environment::Environment;
use crate::limits::kept;
use crate::record::{Latencies, LatencyFigures};
use crate::schedule::Punctuality;
use crate::text::grouped;

/// Everything about a run.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct Report {
    pub schema: u32,
    pub verb: String,
    pub parameters: serde_json::Value,
    pub environment: Environment,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub produce: Option<Figures>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<Figures>,
    pub correctness: Correctness,
    /// When the warm-up ended, on the clock of the seconds.
    pub measured_from_ms: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generator: Option<Generator>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw: Option<Raw>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Cpu>,
    /// Disk and loopback alone; `null` if they were not measured.
    pub limits: Option<kept::Used>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub shares: Vec<Share>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sweep: Option<Sweep>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog: Option<Backlog>,
}

/// A backlog that was built while consumers were stopped, and drained.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct Backlog {
    pub wanted_bytes: u64,
    pub reached_bytes: u64,
    pub build_ms: f64,
    pub drain_ms: f64,
    pub drain_messages_per_second: f64,
}

impl Backlog {
    /// For people.
    pub fn line(&self) -> String {
        format!(
            "backlog: {:.1} MB built in {:.1} s, drained in {:.1} s at {} messages/s while more came",
            self.reached_bytes as f64 / 1e6,
            self.build_ms / 1e3,
            self.drain_ms / 1e3,
            grouped(self.drain_messages_per_second as u64)
        )
    }
}

/// How well the open loop kept its schedule.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct Generator {
    pub requests: u64,
    pub late_requests: u64,
    /// Late requests that waited because the client's window was full.
    pub held_back_requests: u64,
    pub late_us_max: f64,
    pub saturated: bool,
}

impl From<Punctuality> for Generator {
    fn from(punctuality: Punctuality) -> Generator {
        Generator {
            requests: punctuality.started,
            late_requests: punctuality.late,
            held_back_requests: punctuality.held_back,
            late_us_max: punctuality.late_ns_max as f64 / 1e3,
            saturated: punctuality.is_saturated(),
        }
    }
}

/// Raw disk and loopback of the same minutes, and the ratio of the run's median to their sum.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct Raw {
    pub durable_write_4kib: LatencyFigures,
    pub loopback_round_trip_256b_two_cpus: LatencyFigures,
    pub loopback_round_trip_256b_one_cpu: LatencyFigures,
    pub service_p50_to_durable_write_and_round_trip_two_cpus_ratio: f64,
    pub service_p50_to_durable_write_and_round_trip_one_cpu_ratio: f64,
}

impl Raw {
    /// Compares a run's median with the sum of two: a durable write and a round trip.
    pub fn of(
        durable_write: &Latencies,
        on_two_cpus: &Latencies,
        on_one_cpu: &Latencies,
        service: &Latencies,
    ) -> Raw {
        let p50_us = |latencies: &Latencies| latencies.at_ns(50.0) as f64 / 1e3;
        let ratio = |round_trip: &Latencies| {
            let sum = p50_us(durable_write) + p50_us(round_trip);
            p50_us(service) / sum.max(f64::MIN_POSITIVE)
        };
        Raw {
            durable_write_4kib: durable_write.figures(),
            loopback_round_trip_256b_two_cpus: on_two_cpus.figures(),
            loopback_round_trip_256b_one_cpu: on_one_cpu.figures(),
            service_p50_to_durable_write_and_round_trip_two_cpus_ratio: ratio(on_two_cpus),
            service_p50_to_durable_write_and_round_trip_one_cpu_ratio: ratio(on_one_cpu),
        }
    }

    /// The ratios, for people.
    pub fn line(&self) -> String {
        format!(
            "service p50 is {:.2} x (raw durable write + loopback round trip between two CPUs), \
             {:.2} x with the round trip on one CPU",
            self.service_p50_to_durable_write_and_round_trip_two_cpus_ratio,
            self.service_p50_to_durable_write_and_round_trip_one_cpu_ratio
        )
    }
}

impl Report {
    /// 0: good. 1: messages at fault or failed sends. 3: the generator did not keep its schedule.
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
            let mut latencies = Latencies::default();
            latencies.add(ns, 1);
            latencies
        };
        let raw = Raw::of(&at(120_000), &at(50_000), &at(8_000), &at(255_000));
        let near = |ratio: f64, expected: f64| (ratio - expected).abs() < 0.01;
        assert!(near(raw.service_p50_to_durable_write_and_round_trip_two_cpus_ratio, 1.5));
        assert!(near(raw.service_p50_to_durable_write_and_round_trip_one_cpu_ratio, 1.99));
    }
}
