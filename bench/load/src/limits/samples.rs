//! Raw samples of the disk and loopback probes.

use super::results::{HardwareLimits, Throughput};
use crate::record::LatencyHistogram;

/// The samples of every probe.
#[derive(Debug)]
pub struct HardwareProbeSamples {
    /// 4 KiB durable writes, one at a time.
    pub durable_write: LatencyHistogram,
    /// 256-byte round trips, one at a time, between CPUs.
    pub round_trip_two_cpus: LatencyHistogram,
    /// 256-byte round trips, one at a time, on one CPU.
    pub round_trip_one_cpu: LatencyHistogram,
    /// 1 MiB writes, four in flight.
    pub sequential_write: Throughput,
    /// One stream over the loopback.
    pub loopback_stream: Throughput,
    /// `sendfile` from an uncached file to a socket.
    pub sendfile: Option<Throughput>,
}

impl HardwareProbeSamples {
    /// Summarizes the samples.
    pub fn limits(&self) -> HardwareLimits {
        HardwareLimits {
            durable_write_4kib: self.durable_write.summary(),
            sequential_write_1mib_qd4_bytes_per_second: self.sequential_write.bytes_per_second(),
            loopback_round_trip_256b_two_cpus: self.round_trip_two_cpus.summary(),
            loopback_round_trip_256b_one_cpu: self.round_trip_one_cpu.summary(),
            loopback_one_stream_bytes_per_second: self.loopback_stream.bytes_per_second(),
            sendfile_cold_bytes_per_second: self.sendfile.map(|sent| sent.bytes_per_second()),
        }
    }
}
