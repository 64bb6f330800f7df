//! The file through which a test controls the faults of a server. The library in the server,
//! `tests/examples/ringmq_test_faults.rs`, includes this module too.
//!
//! Each switch is one byte, so the server never sees half of a change. 0 is off.

/// The environment variable with the file's path.
pub(crate) const SWITCHES_VARIABLE: &str = "TEST_FAULT_SWITCHES";
/// The length of the file.
pub(crate) const SWITCH_COUNT: usize = 5;
/// The unit of the two delays.
pub(crate) const DELAY_UNIT_MS: u64 = 10;

/// A byte of the file.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FaultSwitch {
    /// Reads fail with EIO.
    ReadsFail,
    /// Reads wait until the switch is off.
    ReadsHang,
    /// The disk does one read at a time, and each takes this long.
    ReadDelay,
    /// Each sync, and each write that bypasses the page cache, takes this long.
    WriteDelay,
    /// The wall clock is this many hours ahead, as an `i8`.
    ClockHours,
}
