//! What the subjects of a shard must know of replication. Each role has only its own fields.

/// See the module.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Role {
    Master {
        /// Another master may have been elected, and have what this one lacks.
        lacks_lease: bool,
        /// Slaves have yet to replicate the log from here on.
        slaves_from: u64,
        /// The slave that readers of old messages are sent to, as name servers number it; 0: none.
        reads_at: u32,
    },
    Slave {
        /// Its tables lack topics, groups or owners. A snapshot will have them.
        is_partial: bool,
        /// It replicates at present, and can ask its master for what is corrupt here.
        has_master: bool,
    },
}

impl Role {
    /// A master without slaves.
    pub(crate) const ALONE: Role =
        Role::Master { lacks_lease: false, slaves_from: u64::MAX, reads_at: 0 };

    pub(crate) fn is_slave(self) -> bool {
        matches!(self, Role::Slave { .. })
    }

    /// Whether another replica may have messages that this one lacks.
    pub(crate) fn may_be_behind(self) -> bool {
        !matches!(self, Role::Master { lacks_lease: false, .. })
    }

    pub(crate) fn is_partial(self) -> bool {
        matches!(self, Role::Slave { is_partial: true, .. })
    }

    pub(crate) fn has_master(self) -> bool {
        matches!(self, Role::Slave { has_master: true, .. })
    }

    /// Whether a slave has yet to replicate a part of the log before `end`.
    pub(crate) fn is_needed_before(self, end: u64) -> bool {
        matches!(self, Role::Master { slaves_from, .. } if slaves_from < end)
    }

    /// See `reads_at` of [`Role::Master`].
    pub(crate) fn reads_at(self) -> u32 {
        match self {
            Role::Master { reads_at, .. } => reads_at,
            Role::Slave { .. } => 0,
        }
    }
}
