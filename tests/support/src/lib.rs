//! Code that tests and benchmarks share. It has no dependencies, so every crate's tests can use it.

pub mod counting;
pub mod extent;
pub mod order;
pub mod output;
pub mod random;
pub mod safety;
pub mod settings;

use std::time::Duration;

/// How long a test waits for a condition or a call: long, because machines are noisy.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
