//! Results of a run relative to the limits of the raw disk and loopback.

use serde::{Deserialize, Serialize};

use super::traffic::TrafficStats;
use crate::args::FlushMode;
use crate::limits::HardwareLimits;
use crate::text::format_us;

/// A metric compared with its hardware limit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HardwareLimitComparison {
    /// Name of the metric.
    pub figure: String,
    /// Name of the limit.
    pub limit: String,
    /// The unit of both values.
    pub unit: ShareUnit,
    /// The value that RingMQ reached.
    pub figure_value: f64,
    /// The value of the limit.
    pub limit_value: f64,
    /// Metric divided by limit: the share of a rate, or how many times as long it took.
    pub ratio: f64,
}

/// The unit of a metric and its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShareUnit {
    /// Throughput: higher is better.
    BytesPerSecond,
    /// Latency: lower is better.
    Microseconds,
}

impl HardwareLimitComparison {
    fn rate(metric: &str, limit: &str, ours: f64, bare: f64) -> HardwareLimitComparison {
        HardwareLimitComparison::new(ShareUnit::BytesPerSecond, metric, limit, ours, bare)
    }

    fn latency(metric: &str, limit: &str, ours: f64, bare: f64) -> HardwareLimitComparison {
        HardwareLimitComparison::new(ShareUnit::Microseconds, metric, limit, ours, bare)
    }

    fn new(
        unit: ShareUnit,
        metric: &str,
        limit: &str,
        ours: f64,
        bare: f64,
    ) -> HardwareLimitComparison {
        HardwareLimitComparison {
            figure: metric.to_owned(),
            limit: limit.to_owned(),
            unit,
            figure_value: ours,
            limit_value: bare,
            ratio: ours / bare.max(f64::MIN_POSITIVE),
        }
    }

    /// Metric, limit and ratio, formatted for display.
    pub fn display_values(&self) -> [String; 3] {
        let (shown, ratio): (fn(f64) -> String, _) = match self.unit {
            ShareUnit::BytesPerSecond => {
                (|rate| format!("{:.1} MB/s", rate / 1e6), format!("{:.1} %", self.ratio * 100.0))
            }
            ShareUnit::Microseconds => (format_us, format!("{:.2} x", self.ratio)),
        };
        [shown(self.figure_value), shown(self.limit_value), ratio]
    }
}

/// Compares a run's throughput and latency with the limits. Latency is left out if requests were
/// `queued` (a closed loop with many in flight), because it then only reflects the queue depth.
pub fn compare_with_hardware_limits(
    limits: &HardwareLimits,
    produce: Option<&TrafficStats>,
    receive: Option<&TrafficStats>,
    flush: Option<FlushMode>,
    queued: bool,
) -> Vec<HardwareLimitComparison> {
    const STREAM: &str = "one bare loopback stream";
    let mut shares = Vec::new();
    let stream = limits.loopback_one_stream_bytes_per_second;
    let round_trip = limits.loopback_round_trip_256b_two_cpus.p50_us;
    let write = limits.durable_write_4kib.p50_us;
    if let Some(produce) = produce {
        let name = "produce, bytes of bodies";
        let rate = produce.bytes_per_second;
        shares.push(HardwareLimitComparison::rate(name, STREAM, rate, stream));
        let disk = limits.sequential_write_1mib_qd4_bytes_per_second;
        shares.push(HardwareLimitComparison::rate(name, "sequential write, 1 MiB x 4", rate, disk));
        if let Some(service) = produce.service.as_ref().filter(|_| !queued) {
            let (limit, bare) = match flush {
                Some(FlushMode::Async) => ("raw round trip p50", round_trip),
                _ => ("raw durable 4 KiB write + round trip, p50", write + round_trip),
            };
            shares.push(HardwareLimitComparison::latency(
                "produce service p50",
                limit,
                service.p50_us,
                bare,
            ));
        }
        if let (Some(service), Some(FlushMode::Sync), false) = (&produce.service, flush, queued) {
            let bare = limits.durable_write_4kib.p99_9_us;
            let limit = "raw durable 4 KiB write p99.9";
            shares.push(HardwareLimitComparison::latency(
                "produce service p99.9",
                limit,
                service.p99_9_us,
                bare,
            ));
        }
    }
    if let Some(receive) = receive {
        let name = "receive, bytes of bodies";
        let rate = receive.bytes_per_second;
        shares.push(HardwareLimitComparison::rate(name, STREAM, rate, stream));
        if let Some(sendfile) = limits.sendfile_cold_bytes_per_second {
            shares.push(HardwareLimitComparison::rate(
                name,
                "bare sendfile of a cold file",
                rate,
                sendfile,
            ));
        }
        if let Some(response) = receive.response.as_ref().filter(|_| !queued) {
            let limit = "raw durable 4 KiB write + 2 round trips, p50";
            let bare = write + 2.0 * round_trip;
            shares.push(HardwareLimitComparison::latency(
                "end to end p50",
                limit,
                response.p50_us,
                bare,
            ));
        }
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::cache::tests::sample_limits;
    use crate::record::{RequestSample, SampleRecorder};

    #[test]
    fn every_metric_has_its_limit() {
        let mut recorder = SampleRecorder::new(0);
        let sample = RequestSample {
            due_ns: 0,
            sent_ns: 0,
            done_ns: 340_000,
            messages: 1,
            bytes: 1_000_000,
        };
        recorder.record(sample);
        let produce = TrafficStats::from_recorder(&mut recorder, 1_000_000);
        let shares = compare_with_hardware_limits(
            &sample_limits(),
            Some(&produce),
            Some(&produce),
            Some(FlushMode::Sync),
            false,
        );
        let ratio = |metric: &str, limit: &str| {
            let is_match = |share: &&HardwareLimitComparison| {
                share.figure.starts_with(metric) && share.limit == limit
            };
            shares.iter().find(is_match).unwrap_or_else(|| panic!("{metric} / {limit}")).ratio
        };
        // 1 GB/s of 4; 340 µs of 120 + 50.
        assert!((ratio("produce", "one bare loopback stream") - 0.25).abs() < 1e-9);
        let sum = "raw durable 4 KiB write + round trip, p50";
        assert!((ratio("produce service p50", sum) - 2.0).abs() < 0.01);
        assert!((ratio("receive", "bare sendfile of a cold file") - 1.0).abs() < 1e-9);
        let words = shares[0].display_values();
        assert_eq!(words, ["1000.0 MB/s", "4000.0 MB/s", "25.0 %"]);
    }
}
