//! The measured limits of disk and loopback.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::record::LatencySummary;

/// The content of `limits.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of limits.json and say it")]
pub struct HardwareLimits {
    pub durable_write_4kib: LatencySummary,
    pub sequential_write_1mib_qd4_bytes_per_second: f64,
    pub loopback_round_trip_256b_two_cpus: LatencySummary,
    pub loopback_round_trip_256b_one_cpu: LatencySummary,
    pub loopback_one_stream_bytes_per_second: f64,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub sendfile_cold_bytes_per_second: Option<f64>,
}

/// Bytes and the time that they took.
#[derive(Debug, Clone, Copy, Default)]
pub struct Throughput {
    bytes: u64,
    elapsed: Duration,
}

impl Throughput {
    /// Adds the result of one time slice.
    pub fn add(&mut self, bytes: u64, elapsed: Duration) {
        self.bytes += bytes;
        self.elapsed += elapsed;
    }

    /// Adds the bytes and time of `other`.
    pub fn merge(&mut self, other: Throughput) {
        self.add(other.bytes, other.elapsed);
    }

    /// The rate over all slices.
    pub fn bytes_per_second(&self) -> f64 {
        self.bytes as f64 / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
    }
}
