//! The controller's state of one replica set, and the commands that change it. Plain data.
//!
//! [`transitions`](crate::transitions) has the rules.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Epochs stay below this number, because pop receipts are made from them.
pub const EPOCHS_MAX: u32 = 1 << 24;

/// Number of a replica in its replica set: the broker's `broker_id`. It never changes.
pub type ReplicaNumber = u32;

/// The controller's replicated state of one replica set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReplicaSetState {
    /// The epoch of `master`. It only rises.
    pub epoch: u32,
    /// Version of `in_sync`. It only rises.
    pub version: u64,
    /// The current master; during an election, the previous one.
    pub master: Option<ElectedMaster>,
    /// The replicas that have every acknowledged message. Only these can be elected.
    pub in_sync: BTreeMap<ReplicaNumber, InSyncMember>,
    /// Every replica that has registered.
    pub replicas: BTreeMap<ReplicaNumber, RegisteredReplica>,
    /// An operator allowed a master for this epoch that may be missing acknowledged messages.
    pub loss_accepted: bool,
    /// The election in progress.
    pub election: Option<MasterElection>,
    /// Masters that claimed this replica set at the same time. None of them is served until an
    /// operator chooses one.
    pub rivals: BTreeSet<ReplicaNumber>,
    /// The replica set was adopted a while ago, or had an election. A second master can no longer
    /// dispute it.
    pub settled: bool,
    /// The last epoch that began with an accepted loss; 0: none.
    #[serde(default)]
    pub loss_epoch: u32,
    /// High watermark of each shard. It is recorded while some replica is not in sync: elections do
    /// not consult that replica, and it may have what a stale copy of a member's disk lacks.
    #[serde(default)]
    pub watermarks: Vec<u64>,
}

/// The master of an epoch. It is one incarnation of a broker: after a restart it must be elected
/// again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ElectedMaster {
    /// The master's replica number.
    pub number: ReplicaNumber,
    /// The incarnation that was elected.
    pub run: u64,
}

/// A member of the in-sync set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct InSyncMember {
    /// Id of the disk that has the messages; 0: a recovery waits for it to register.
    pub id: u64,
    /// An epoch that the member's log is known to have reached; 0: unknown. A log with a lower one
    /// is a stale copy.
    pub epoch: u32,
}

/// A replica as it registered last.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RegisteredReplica {
    /// Random number that its data directory got when it was created.
    pub id: u64,
    /// The incarnation: a different number at every start.
    pub run: u64,
    /// host:port for clients and replicas.
    pub address: String,
    /// Name of the replica's cluster; empty: unknown.
    #[serde(default)]
    pub cluster: String,
    /// The highest epoch that the replica has seen, in its log or in a promise.
    pub seen: u32,
    /// Whether the replica may be in the in-sync set.
    pub votes: bool,
}

/// A master election in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MasterElection {
    /// The epoch that is being assigned.
    pub epoch: u32,
    /// This replica asked to be replaced, so it cannot win.
    pub leaving: Option<ReplicaNumber>,
    /// The replica that the operator prefers, if it promises in time.
    pub wanted: Option<ReplicaNumber>,
    /// If no member of the in-sync set is eligible, another replica may win.
    pub accept_loss: bool,
    /// The replicas that have promised to reject lower epochs.
    pub promises: BTreeMap<ReplicaNumber, ElectionPromise>,
    /// The master that steps down cannot reach the others, so it does not stay in sync.
    #[serde(default)]
    pub is_cut_off: bool,
    /// The controller has lost its entry, so any replica may have been in sync.
    #[serde(default)]
    pub is_recovery: bool,
}

/// The end of one shard's log on a replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShardLogEnd {
    /// Epoch of the last write unit.
    pub epoch: u32,
    /// End position of the log.
    pub end: u64,
    /// The highest high watermark that the replica knows.
    pub watermark: u64,
}

/// A replica's promise to reject lower epochs, with the state of its log. The log does not change
/// until the election is over.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ElectionPromise {
    /// The replica's id.
    pub id: u64,
    /// Last epoch in the log: the minimum over all shards.
    pub log_epoch: u32,
    /// Length of the log, all shards together.
    pub length: u64,
    /// The log has corrupt ranges.
    pub damaged: bool,
    /// The replica crashed after it was last in sync, so it may lack acknowledged ASYNC messages.
    pub crashed: bool,
    /// The log ends before a position that every member once had: a stale copy of the disk.
    pub outdated: bool,
    /// The replica has not had the complete log since its process started.
    #[serde(default)]
    pub restarted: bool,
    /// The log end of each shard.
    #[serde(default)]
    pub shards: Vec<ShardLogEnd>,
}

/// What a broker sends to the controller when it starts or reconnects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReplicaRegistration {
    /// The broker's replica number.
    pub number: ReplicaNumber,
    /// See [`RegisteredReplica::id`].
    pub id: u64,
    /// See [`RegisteredReplica::run`].
    pub run: u64,
    /// See [`RegisteredReplica::address`].
    pub address: String,
    /// See [`RegisteredReplica::cluster`].
    #[serde(default)]
    pub cluster: String,
    /// Last epoch in the log: the minimum over all shards. 0: the log is empty.
    pub log_epoch: u32,
    /// Last epoch in the log: the maximum over all shards.
    #[serde(default)]
    pub begun: u32,
    /// See [`RegisteredReplica::seen`].
    pub seen: u32,
    /// See [`RegisteredReplica::votes`].
    pub votes: bool,
    /// The broker would be master if there were no controller.
    pub claims: bool,
    /// The epoch in which the broker is currently master; 0: it is not the master.
    pub leads: u32,
    /// All replicas of the replica set, as last received from a controller; empty: unknown.
    #[serde(default)]
    pub roster: BTreeSet<ReplicaNumber>,
}

/// A requested change to a replica set. Each names the epoch, and where it matters the version,
/// that it changes, so a delayed duplicate changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ControllerCommand {
    /// A broker registers.
    Register(ReplicaRegistration),
    /// The master asks to add a replica to the in-sync set, or to remove it.
    Change {
        /// Epoch of the master.
        epoch: u32,
        /// The version that is changed.
        version: u64,
        /// The replica to add or remove.
        number: ReplicaNumber,
        /// Id of the replica's data directory.
        id: u64,
        /// `true` adds the replica, `false` removes it.
        add: bool,
    },
    /// Records the members that have the first write unit of the epoch.
    Reached {
        /// The current epoch.
        epoch: u32,
        /// The version of the in-sync set.
        version: u64,
        /// The members that have reached the epoch.
        numbers: BTreeSet<ReplicaNumber>,
        /// See [`ReplicaSetState::watermarks`]; empty: they stay as they are.
        #[serde(default)]
        watermarks: Vec<u64>,
    },
    /// An election begins.
    Call {
        /// The epoch that ends.
        epoch: u32,
        /// The version of the in-sync set.
        version: u64,
        /// The master, if it asks for the election itself.
        leaving: Option<ReplicaNumber>,
        /// See [`MasterElection::is_cut_off`].
        #[serde(default)]
        is_cut_off: bool,
        /// The election in progress no longer accepts a loss.
        #[serde(default)]
        forbids_loss: bool,
    },
    /// An operator wants another master.
    FailOver {
        /// The epoch that ends.
        epoch: u32,
        /// The version of the in-sync set.
        version: u64,
        /// The preferred master; `None`: any other replica.
        to: Option<ReplicaNumber>,
        /// Whether the new master may be missing acknowledged messages.
        accept_loss: bool,
    },
    /// A replica promises to reject lower epochs.
    Promise {
        /// The epoch that is being assigned.
        epoch: u32,
        /// The replica that promises.
        number: ReplicaNumber,
        /// The state of the replica's log.
        promise: ElectionPromise,
    },
    /// The election ends: one of these replicas becomes master.
    Choose {
        /// The epoch that is being assigned.
        epoch: u32,
        /// The replicas that are connected.
        present: BTreeSet<ReplicaNumber>,
    },
    /// The master continued without the controller (`isr --alone`), in an epoch of its own.
    Alone {
        /// The epoch that the controller knows.
        epoch: u32,
        /// The master's new epoch.
        led: u32,
        /// The master.
        number: ReplicaNumber,
        /// Id of the master's data directory.
        id: u64,
        /// The master's incarnation.
        run: u64,
    },
    /// No other master disputed the adoption of the replica set.
    Settle {
        /// Epoch of the replica set.
        epoch: u32,
    },
    /// Removes a replica that is permanently offline.
    Forget {
        /// The replica to remove; `None`: the entire replica set.
        number: Option<ReplicaNumber>,
    },
}

/// Why the controller rejected a command.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum CommandRejection {
    /// The command names another epoch or version than the current one.
    #[error(
        "the request is for epoch {epoch} and version {version}, but the replica set is at epoch \
         {now_epoch} and version {now_version}: ask for its entry"
    )]
    Outdated {
        /// Epoch of the request.
        epoch: u32,
        /// Version of the request.
        version: u64,
        /// Current epoch of the replica set.
        now_epoch: u32,
        /// Current version of the in-sync set.
        now_version: u64,
    },
    /// An election is in progress.
    #[error("epoch {0} is being assigned: the in-sync set cannot change before it has a master")]
    Electing(u32),
    /// Two masters claim the replica set.
    #[error(
        "replicas {0:?} both claim to be the master of this replica set: choose one with `ringmq \
         cluster failover SET --to N`"
    )]
    Disputed(BTreeSet<ReplicaNumber>),
    /// The replica set or the replica is unknown.
    #[error("{0}")]
    Unknown(String),
    /// The command is not valid in the current state.
    #[error("{0}")]
    Impossible(String),
}
