//! What disk and loopback do by themselves: the figures that a result is compared with.
//!
//! On most machines they drift from minute to minute, so a ratio is only worth something if both
//! sides were measured in the same run. [`Probes`] measures in slices for that. Figures that were
//! kept ([`kept`]) are better than none, and every report says how old they are.

#[cfg(target_os = "linux")]
mod disk;
mod figures;
pub mod kept;
mod loopback;
#[cfg(target_os = "linux")]
mod probes;
mod samples;
mod slices;

#[cfg(target_os = "linux")]
pub use disk::DurableWrites;
pub use figures::{Limits, Throughput};
pub use loopback::{CHUNK_BYTES, Ends, RoundTrips, pair, read_to_end, sink};
#[cfg(target_os = "linux")]
pub use probes::{Probes, measure};
pub use samples::RawSamples;
