//! Decides whether a shard's topic definitions are current enough for retention to delete messages.
//!
//! Invariant: a shard that may have missed a longer retention expires, compacts and closes nothing,
//! however long it waits. If its disk fills up, it rejects messages.

use crate::context::ShardContext;
use crate::interface::MetadataSyncStatus;
use crate::settings::ReplicaSetSettings;

/// A shard's view of the metadata sync with other brokers.
#[derive(Debug, Default)]
pub(crate) struct MetadataCatchUpState {
    pub(crate) is_starting: bool,
    /// Startup is complete, and the epoch is durable. Requests check only this.
    pub(crate) is_serving: bool,
    /// Other brokers need not wait for this one. Only on the home shard.
    pub(crate) is_retired: bool,
    /// Until then, shards may report start offsets of groups that are missing from the registry;
    /// `Now::mono_us`.
    pub(crate) start_offsets_due_us: u64,
    /// When the lease ends or has ended, in `Now::mono_us`. `None`: it needs none.
    lease_until_us: Option<u64>,
    required_registry_version: u64,
}

impl ShardContext {
    pub(crate) fn apply_metadata_sync_status(&mut self, update: MetadataSyncStatus) {
        let now_us = self.now.mono_us;
        let state = &mut self.catch_up;
        state.lease_until_us = Some(match update.caught_up_for_us {
            0 => state.lease_until_us.map_or(now_us, |until_us| until_us.min(now_us)),
            lease_us => now_us.saturating_add(lease_us),
        });
        state.required_registry_version = update.registry_version;
        state.is_starting = update.is_starting;
        state.is_serving &= !update.is_starting;
    }

    /// Whether retention may delete messages, or close queues.
    pub(crate) fn may_apply_retention(&self) -> bool {
        self.is_caught_up() && self.has_applied_cluster_settings()
    }

    /// Whether the shard has the definitions of all other brokers.
    pub(crate) fn is_caught_up(&self) -> bool {
        let MetadataCatchUpState {
            lease_until_us: until_us,
            required_registry_version: version,
            ..
        } = self.catch_up;
        let has_lease = until_us.is_none_or(|until_us| self.now.mono_us < until_us);
        has_lease && self.state.registry.version() >= version
    }

    /// The runtime turns the cluster's settings into those of the shard, a moment after the log has them.
    fn has_applied_cluster_settings(&self) -> bool {
        let applied = &self.config.replication.replica_set_settings;
        let logged = self.state.registry.replica_set_settings();
        logged.is_none_or(|it| it.version <= applied.version || it.cluster == applied.cluster)
    }

    /// The base for the next settings record: the last logged settings, or the runtime's if those
    /// are newer.
    pub(crate) fn newest_settings(&self) -> &ReplicaSetSettings {
        let known = &self.config.replication.replica_set_settings;
        let logged = self.state.registry.staged_settings();
        logged.filter(|logged| logged.version >= known.version).unwrap_or(known)
    }
}
