//! Raw samples of the disk and loopback probes.

use super::results::{HardwareLimits, Throughput};
use crate::record::LatencyHistogram;

/// The samples of every probe.
#[derive(Debug)]
pub struct RawSamples {
    /// 4 KiB durable writes, one at a time.
    pub durable_write: LatencyHistogram,
    /// 256-byte round trips, one at a time, between CPUs.
    pub on_two_cpus: LatencyHistogram,
    /// 256-byte round trips, one at a time, on one CPU.
    pub on_one_cpu: LatencyHistogram,
    /// 1 MiB writes, four in flight.
    pub sequential_write: Throughput,
    /// One stream over the loopback.
    pub stream: Throughput,
    /// `sendfile` from an uncached file to a socket.
    pub transfers: Option<Throughput>,
}

impl RawSamples {
    /// Summarizes the samples.
    pub fn limits(&self) -> HardwareLimits {
        HardwareLimits {
            durable_write_4kib: self.durable_write.summary(),
            sequential_write_1mib_qd4_bytes_per_second: self.sequential_write.bytes_per_second(),
            loopback_round_trip_256b_two_cpus: self.on_two_cpus.summary(),
            loopback_round_trip_256b_one_cpu: self.on_one_cpu.summary(),
            loopback_one_stream_bytes_per_second: self.stream.bytes_per_second(),
            sendfile_cold_bytes_per_second: self.transfers.map(|sent| sent.bytes_per_second()),
        }
    }
}
