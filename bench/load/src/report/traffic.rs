//! Rates and latencies of producing, or of receiving.

use serde::{Deserialize, Serialize};

use crate::record::{LatencySummary, SampleRecorder, SecondStats};

/// Rates and latencies of one direction: produce or receive.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct TrafficStats {
    pub messages: u64,
    pub bytes: u64,
    pub measured_ms: f64,
    pub messages_per_second: f64,
    pub bytes_per_second: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response: Option<LatencySummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<LatencySummary>,
    pub seconds: Vec<SecondStats>,
}

impl TrafficStats {
    /// The statistics of `recorder` over `measured_ns` of load.
    pub fn from_recorder(recorder: &mut SampleRecorder, measured_ns: u64) -> TrafficStats {
        let seconds = measured_ns.max(1) as f64 / 1e9;
        TrafficStats {
            messages: recorder.messages(),
            bytes: recorder.bytes(),
            measured_ms: measured_ns as f64 / 1e6,
            messages_per_second: recorder.messages() as f64 / seconds,
            bytes_per_second: recorder.bytes() as f64 / seconds,
            response: Some(recorder.response_times.summary()),
            service: Some(recorder.service_times.summary()),
            seconds: recorder.per_second_stats().to_vec(),
        }
    }

    /// Removes latencies that mean nothing, because they count from due times of another process.
    pub fn clear_latencies(&mut self) {
        (self.response, self.service) = (None, None);
        for second in &mut self.seconds {
            (second.p50_us, second.p99_us, second.max_us) = (0.0, 0.0, 0.0);
        }
    }
}
