//! Raw performance of disk and loopback: the baselines that a result is compared with.
//!
//! On most machines they drift from minute to minute, so a ratio is only worth something if both
//! sides were measured in the same run. [`HardwareProbes`] measures in time slices for that. Cached results
//! ([`cache`]) are better than none, and every report says how old they are.

pub mod cache;
#[cfg(target_os = "linux")]
mod disk;
mod loopback;
mod probe_thread;
#[cfg(target_os = "linux")]
mod probes;
mod results;
mod samples;

#[cfg(target_os = "linux")]
pub use disk::DurableWriteProbe;
pub use loopback::{
    CHUNK_BYTES, CpuPlacement, RoundTripProbe, connect_sink, read_to_end, socket_pair,
};
#[cfg(target_os = "linux")]
pub use probes::{HardwareProbes, measure};
pub use results::{HardwareLimits, Throughput};
pub use samples::HardwareProbeSamples;
