//! Formats of a data directory: which releases can read what it holds.
//!
//! Invariants:
//! - a directory keeps its format until a record needs a newer one, so an upgrade can be rolled back;
//! - ordinary commands would need formats 8 and 9, so an upgraded directory gets them only when an operator
//!   finalizes the upgrade ([`ShardConfig::format_max`](crate::ShardConfig::format_max));
//! - the directory names the newer format durably before such a record is written, on a master and
//!   on a slave ([`Action::RaiseFormat`](crate::Action::RaiseFormat));
//! - a slave gets nothing of a log whose format it cannot read.
//!
//! [`Change::format`](crate::peer::Change::format) says which format a change needs.

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Format(pub u32);

impl Format {
    /// Everything that 0.2.0 reads.
    pub const FIRST: Format = Format(1);
    /// Also fixed topics and the settings of a replica set.
    pub const OF_0_3: Format = Format(2);
    /// Also purged messages and handled dead letters.
    pub const REMOVALS: Format = Format(3);
    /// Also filter functions.
    pub const FUNCTIONS: Format = Format(4);
    /// Also users with limits, or with ACL rules for MQTT topics.
    pub const USER_LIMITS: Format = Format(5);
    /// Also rate limits of topics and groups, and priority topics.
    pub const FLOW_CONTROL: Format = Format(6);
    /// Also queues that move between brokers.
    pub const MOVES: Format = Format(7);
    /// Also definitions that merge per field, the trash, and the terms of moves.
    pub const METADATA: Format = Format(8);
    /// Also orderly groups, and the staging ring, whose acknowledged messages an older broker would ignore.
    pub const STAGING: Format = Format(9);
    /// The newest that this version reads.
    pub const NEWEST: Format = Format::STAGING;
    /// The newest that an upgraded directory gets before the upgrade is finalized.
    pub const UNFINALIZED_MAX: Format = Format::MOVES;

    /// The oldest release that reads all of this format.
    pub fn oldest_release(self) -> &'static str {
        match self {
            _ if self <= Format::FIRST => "0.2.0",
            _ if self <= Format::MOVES => "0.3.0",
            _ => "0.4.0",
        }
    }
}

/// Why a record with correct checksums cannot be read. It is not corruption: the record must stay.
pub(crate) const NEWER: &str = "it was written by a newer version of RingMQ";
