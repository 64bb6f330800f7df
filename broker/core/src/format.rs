//! Formats of a data directory: which releases can read what it holds.
//!
//! Invariants:
//! - a directory keeps its format until a record needs a newer one, so an upgrade can be rolled back;
//! - ordinary commands would need formats 8 to 11, so an upgraded directory gets them only when an operator
//!   finalizes the upgrade ([`ShardConfig::format_max`](crate::ShardConfig::format_max));
//! - the directory names the newer format durably before such a record is written, on a master and
//!   on a slave ([`Action::RaiseFormat`](crate::Action::RaiseFormat));
//! - a slave gets nothing of a log whose format it cannot read.
//!
//! [`RegistryOp::required_format`](crate::peer::RegistryOp::required_format) says which format a
//! change needs.

/// The version of a data directory's on-disk format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataFormat(pub u32);

impl DataFormat {
    /// Everything that 0.2.0 reads.
    pub const FIRST: DataFormat = DataFormat(1);
    /// Adds fixed topics and the settings of a replica set.
    pub const V0_3: DataFormat = DataFormat(2);
    /// Adds purged messages and handled dead letters.
    pub const REMOVALS: DataFormat = DataFormat(3);
    /// Adds filter functions.
    pub const FUNCTIONS: DataFormat = DataFormat(4);
    /// Adds users with limits, or with ACL rules for MQTT topics.
    pub const USER_LIMITS: DataFormat = DataFormat(5);
    /// Adds rate limits of topics and groups, and priority topics.
    pub const FLOW_CONTROL: DataFormat = DataFormat(6);
    /// Adds queues that move between brokers.
    pub const MOVES: DataFormat = DataFormat(7);
    /// Adds definitions that merge per field, the trash, and the terms of moves.
    pub const METADATA: DataFormat = DataFormat(8);
    /// Adds orderly groups, and the staging ring, whose acknowledged messages an older broker would
    /// ignore.
    pub const STAGING: DataFormat = DataFormat(9);
    /// Adds what 0.5.0 stores: growths of topics, queues that are being restored, the settings of topics and the
    /// reports of lost messages in the trash, the gaps of commits, the differing filters of pops, and the splits of
    /// canary groups.
    pub const V0_5: DataFormat = DataFormat(10);
    /// Adds the queues of each topic's message groups, jumps of offsets, and an explicit limit of 16
    /// attempts.
    pub const V0_6: DataFormat = DataFormat(11);
    /// The newest format that this version reads.
    pub const NEWEST: DataFormat = DataFormat::V0_6;
    /// The newest format that an upgraded directory gets before the upgrade is finalized.
    pub const UNFINALIZED_MAX: DataFormat = DataFormat::MOVES;

    /// The newest format that a broker's directory may get, from the fields of its
    /// `QueryBrokerAnswer`.
    pub fn reported(format_max: u32, is_finalized: Option<bool>) -> DataFormat {
        match (format_max, is_finalized) {
            (0, Some(true)) => DataFormat::STAGING,
            _ => DataFormat(format_max).clamp(DataFormat::UNFINALIZED_MAX, DataFormat::NEWEST),
        }
    }

    /// The oldest release that reads all of this format.
    pub fn oldest_release(self) -> &'static str {
        match self {
            _ if self <= DataFormat::FIRST => "0.2.0",
            _ if self <= DataFormat::MOVES => "0.3.0",
            _ if self <= DataFormat::STAGING => "0.4.0",
            _ if self <= DataFormat::V0_5 => "0.5.0",
            _ => "0.6.0",
        }
    }
}

/// Why a record with correct checksums cannot be read. It is not corruption: the record must stay.
pub(crate) const WRITTEN_BY_NEWER_VERSION: &str = "it was written by a newer version of RingMQ";
