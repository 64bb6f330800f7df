//! Settings of replication, and what the controller has decided for a master.

use crate::settings::{ReplicaSetSettings, RetentionLimits};
use std::sync::Arc;

/// Which replicas have a message when a master acknowledges it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationMode {
    /// All in-sync replicas. Once a slave has been in sync, there must be `min_in_sync` of them.
    Auto,
    /// All in-sync replicas, of which there must be `min_in_sync` (`sync_master`).
    Sync,
    /// Only the master (`async_master`).
    Async,
}

/// How the log is replicated within a replica set: the brokers of the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationConfig {
    /// Number of this broker in the replica set; it never changes.
    pub replica_number: u32,
    /// Random; used when the shard has no replica page yet.
    pub replica_id: u64,
    /// Random id of the epoch that a master begins, another one at each start.
    pub epoch_id: u64,
    /// host:port of this broker, for display.
    pub address: String,
    /// This broker is a learner: its master does not wait for it, and it is never elected.
    pub is_learner: bool,
    /// Whether a master waits for its slaves.
    pub mode: ReplicationMode,
    /// Replicas that must have a message before it is acknowledged, including the master.
    pub min_in_sync: u32,
    /// Whether messages are rejected while fewer than `min_in_sync` replicas are in sync.
    pub rejects_below_min: bool,
    /// An idle master sends its slaves a heartbeat after this time, ms.
    pub heartbeat_ms: u64,
    /// The master stops waiting for a slave that has been silent for this long, ms.
    pub slave_silence_ms_max: u64,
    /// The master stops waiting for a slave that is missing data written this long ago, ms.
    pub slave_lag_ms_max: u64,
    /// A message that the slaves do not have after this time is acknowledged with
    /// `FlushSlaveTimeout`, ms.
    pub slave_ack_timeout_ms: u64,
    /// Consumers and delayed messages wait this long for the repair of a corrupt range, ms. The time runs
    /// while all replicas are online.
    pub repair_wait_ms: u64,
    /// Whether `repair_wait_ms` also runs while a replica is offline.
    pub skips_unrepaired: bool,
    /// With a controller, a master serves requests until no slave has acknowledged anything for
    /// this long, ms.
    pub lease_ms: u64,
    /// What the controller decided, if there is one and it elected this broker.
    pub elected: Option<ElectedEpoch>,
    /// Consumers that read old messages are sent to a slave that has them.
    pub read_from_slaves: bool,
    /// What this broker's own configuration retains, without overrides.
    pub retention: RetentionLimits,
    /// The settings of the replica set that the runtime has applied.
    pub replica_set_settings: Arc<ReplicaSetSettings>,
}

/// The controller's decision that this broker is the master of its replica set in an epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ElectedEpoch {
    /// Number of the epoch.
    pub epoch: u32,
    /// The epoch of a forced election, unless the log has gone on since; 0: none.
    pub loss_epoch: u32,
    /// The slaves that were in sync at the election.
    pub in_sync: InSyncSet,
    /// An operator lets the master acknowledge alone, until a slave is in sync again.
    pub is_alone: bool,
}

/// A slave that the master waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct InSyncMember {
    /// The slave's replica number.
    pub replica_number: u32,
    /// The replica id, which identifies the slave's disk. 0: that disk is gone.
    pub disk_id: u64,
    /// Whether the controller has confirmed it as in sync. If not, the request is about to be sent,
    /// or its response may be lost.
    pub is_controller_approved: bool,
}

/// The in-sync replicas: the slaves that a master waits for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InSyncSet {
    /// Version of the set; later sets have higher versions.
    pub version: u64,
    /// The in-sync replicas, except the master.
    pub members: Vec<InSyncMember>,
}

impl Default for ReplicationConfig {
    fn default() -> ReplicationConfig {
        ReplicationConfig {
            replica_number: 0,
            replica_id: 0,
            epoch_id: 0,
            address: String::new(),
            is_learner: false,
            mode: ReplicationMode::Auto,
            min_in_sync: 2,
            rejects_below_min: true,
            heartbeat_ms: 200,
            slave_silence_ms_max: 600,
            slave_lag_ms_max: 2_000,
            slave_ack_timeout_ms: 2_500,
            repair_wait_ms: 60_000,
            skips_unrepaired: false,
            lease_ms: 1_000,
            elected: None,
            read_from_slaves: false,
            retention: RetentionLimits::default(),
            replica_set_settings: Arc::default(),
        }
    }
}
