//! The replication state that a shard's subsystems depend on. Each role has only its own fields.

/// Whether a shard is a master or a slave, with the replication state of that role.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReplicationRole {
    Master {
        /// Another master may have been elected, and have records that this one is missing.
        lacks_lease: bool,
        /// Slaves have yet to replicate the log from here on.
        unreplicated_from: u64,
        /// The slave that readers of old messages are sent to, as name servers number it; 0: none.
        read_replica: u32,
    },
    Slave {
        /// Its tables are missing topics, groups or owners. A snapshot will have them.
        has_partial_state: bool,
        /// It is replicating, and can request corrupt ranges from its master.
        has_master: bool,
    },
}

impl ReplicationRole {
    /// A master without slaves.
    pub(crate) const STANDALONE: ReplicationRole = ReplicationRole::Master {
        lacks_lease: false,
        unreplicated_from: u64::MAX,
        read_replica: 0,
    };

    pub(crate) fn is_slave(self) -> bool {
        matches!(self, ReplicationRole::Slave { .. })
    }

    /// Whether another replica may have messages that this one is missing.
    pub(crate) fn may_be_behind(self) -> bool {
        !matches!(self, ReplicationRole::Master { lacks_lease: false, .. })
    }

    pub(crate) fn has_partial_state(self) -> bool {
        matches!(self, ReplicationRole::Slave { has_partial_state: true, .. })
    }

    pub(crate) fn has_master(self) -> bool {
        matches!(self, ReplicationRole::Slave { has_master: true, .. })
    }

    /// Whether a slave has yet to replicate a part of the log before `end`.
    pub(crate) fn slave_needs_log_before(self, end: u64) -> bool {
        matches!(self, ReplicationRole::Master { unreplicated_from: slaves_from, .. } if slaves_from < end)
    }

    /// The slave that consumers of old messages are redirected to; 0: none.
    pub(crate) fn read_replica(self) -> u32 {
        match self {
            ReplicationRole::Master { read_replica: reads_at, .. } => reads_at,
            ReplicationRole::Slave { .. } => 0,
        }
    }
}
