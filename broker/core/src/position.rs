//! Log positions and queue offsets, which must not be confused with each other, or with lengths,
//! times and ids.
//!
//! Replication and the log's progress use these types. The wire, the disk and `interface` have bare
//! numbers, and both types print as bare numbers.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};

/// A position in the log of a shard, in bytes from its very beginning. It is the same on all
/// replicas.
///
/// A length can be added to a position, and the difference of two positions is a length.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(transparent)]
pub struct LogPosition(pub u64);

impl LogPosition {
    /// Where a new log begins.
    pub const ZERO: LogPosition = LogPosition(0);
    /// Beyond the end of every log: as a limit, it limits nothing.
    pub const MAX: LogPosition = LogPosition(u64::MAX);

    /// By how many bytes this lies beyond `other`; 0 if it does not.
    pub fn bytes_beyond(self, other: LogPosition) -> u64 {
        self.0.saturating_sub(other.0)
    }
}

impl Add<u64> for LogPosition {
    type Output = LogPosition;

    fn add(self, bytes: u64) -> LogPosition {
        LogPosition(self.0 + bytes)
    }
}

impl AddAssign<u64> for LogPosition {
    fn add_assign(&mut self, bytes: u64) {
        self.0 += bytes;
    }
}

impl Sub for LogPosition {
    type Output = u64;

    fn sub(self, earlier: LogPosition) -> u64 {
        self.0 - earlier.0
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// The number of a message in its queue, counted from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(transparent)]
pub(crate) struct QueueOffset(pub(crate) u64);

impl Add<u64> for QueueOffset {
    type Output = QueueOffset;

    fn add(self, messages: u64) -> QueueOffset {
        QueueOffset(self.0 + messages)
    }
}

impl fmt::Display for QueueOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for QueueOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}
