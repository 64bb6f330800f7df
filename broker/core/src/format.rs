//! Formats of a data directory: which releases can read what it holds.
//!
//! Every format from 1 on is read. A broker raises its directory to [`DataFormat::PREVIOUS`] when it opens it.
//!
//! Invariants:
//! - an upgraded directory gets [`DataFormat::NEWEST`] only when an operator finalizes the upgrade, so that
//!   it can be rolled back until then;
//! - the directory names a format durably before a record of that format is written, on a master and
//!   on a slave ([`Action::RaiseFormat`](crate::Action::RaiseFormat));
//! - a slave gets nothing of a log whose format it cannot read.

/// The version of a data directory's on-disk format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataFormat(pub u32);

impl DataFormat {
    /// The newest format that the previous release reads, and the oldest that is written.
    pub const PREVIOUS: DataFormat = DataFormat(10);
    /// Adds the queues of each topic's message groups, jumps of offsets, an explicit limit of 16
    /// attempts, the first position of a copied delayed message, and the bounds of each queue's due
    /// times.
    pub const NEWEST: DataFormat = DataFormat(11);

    /// The oldest release that reads all that this version writes in this format.
    pub fn oldest_release(self) -> &'static str {
        if self < DataFormat::NEWEST { "0.5.0" } else { "0.6.0" }
    }
}

/// Why a record with correct checksums cannot be read. It is not corruption: the record must stay.
pub(crate) const WRITTEN_BY_NEWER_VERSION: &str = "it was written by a newer version of RingMQ";
