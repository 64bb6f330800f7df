//! What was measured of disk and loopback.

use super::figures::{Limits, Throughput};
use crate::record::Latencies;

/// Samples of every figure.
#[derive(Debug)]
pub struct RawSamples {
    /// 4 KiB durable writes, one at a time.
    pub durable_write: Latencies,
    /// 256-byte round trips, one at a time, between CPUs.
    pub on_two_cpus: Latencies,
    /// The same on one CPU.
    pub on_one_cpu: Latencies,
    /// 1 MiB writes, four in flight.
    pub sequential_write: Throughput,
    /// One stream over the loopback.
    pub stream: Throughput,
    /// A cold file to a socket.
    pub transfers: Option<Throughput>,
}

impl RawSamples {
    /// The figures.
    pub fn limits(&self) -> Limits {
        Limits {
            durable_write_4kib: self.durable_write.figures(),
            sequential_write_1mib_qd4_bytes_per_second: self.sequential_write.bytes_per_second(),
            loopback_round_trip_256b_two_cpus: self.on_two_cpus.figures(),
            loopback_round_trip_256b_one_cpu: self.on_one_cpu.figures(),
            loopback_one_stream_bytes_per_second: self.stream.bytes_per_second(),
            sendfile_cold_bytes_per_second: self.transfers.map(|sent| sent.bytes_per_second()),
        }
    }
}
