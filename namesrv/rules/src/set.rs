//! What the controller knows of one broker set, and the commands that change it. Plain data.
//!
//! [`decide`](crate::decide) has the rules.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Epochs stay below this number, because receipts of pops are made from them.
pub const EPOCHS_MAX: u32 = 1 << 24;

/// Number of a replica in its set: the broker's `broker_id`. It never changes.
pub type Number = u32;

/// A broker set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BrokerSet {
    /// The epoch in which `master` leads, or led last. It only rises.
    pub epoch: u32,
    /// Version of `in_sync`. It only rises.
    pub version: u64,
    /// The broker that leads. During an election it is the one that led before it.
    pub master: Option<Master>,
    /// The replicas that have every acknowledged message. Only these can be elected.
    pub in_sync: BTreeMap<Number, Member>,
    /// Every replica that has registered.
    pub replicas: BTreeMap<Number, Replica>,
    /// An operator let a replica lead this epoch that may lack acknowledged messages.
    pub loss_accepted: bool,
    /// The election that is under way.
    pub election: Option<Election>,
    /// Masters that claimed this set at the same time. None of them is served until an operator
    /// chooses one.
    pub rivals: BTreeSet<Number>,
    /// It was adopted a while ago, or had an election. A second master can no longer dispute it.
    pub settled: bool,
    /// The last epoch that began with an accepted loss; 0: none.
    #[serde(default)]
    pub loss_epoch: u32,
    /// High watermark of each shard. It is recorded while some replica is not in sync: elections do not
    /// ask that one, and it may have what an old copy of a member's disk lacks.
    #[serde(default)]
    pub watermarks: Vec<u64>,
}

/// The master of an epoch. It is one run of a process: after a restart it must be elected again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Master {
    /// Which replica.
    pub number: Number,
    /// Which start of that broker.
    pub run: u64,
}

/// A member of the in-sync set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// Id of the disk that has the messages; 0: a recovery waits for it to register.
    pub id: u64,
    /// Its log is known to have had this epoch; 0: not known. A lower one is an old copy.
    pub epoch: u32,
}

/// A replica as it registered last.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Replica {
    /// Random number that its data directory got when it was created.
    pub id: u64,
    /// A different number at every start.
    pub run: u64,
    /// host:port for clients and replicas.
    pub address: String,
    /// Its cluster; empty: not known.
    #[serde(default)]
    pub cluster: String,
    /// The highest epoch that it has seen, in its log or in a promise.
    pub seen: u32,
    /// Whether it may be in the in-sync set.
    pub votes: bool,
}

/// An election that is under way.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Election {
    /// The epoch that is being assigned.
    pub epoch: u32,
    /// This replica asked to be replaced, so it cannot win.
    pub leaving: Option<Number>,
    /// The operator wants this one if it promises in time.
    pub wanted: Option<Number>,
    /// If no member of the in-sync set can lead, another replica may.
    pub accept_loss: bool,
    /// The replicas that accept nothing of a lower epoch any more.
    pub promises: BTreeMap<Number, Promise>,
    /// The replica that leaves cannot reach the others, so it does not stay in sync.
    #[serde(default)]
    pub is_cut_off: bool,
    /// The controller has lost its entry, so any replica may have been in sync.
    #[serde(default)]
    pub is_recovery: bool,
}

/// How far one shard of a replica's log goes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShardEnd {
    /// Epoch of its last unit.
    pub epoch: u32,
    /// Where it ends.
    pub end: u64,
    /// The highest high watermark that the replica knows.
    pub watermark: u64,
}

/// What a replica says when it gives its promise. Its log does not change from then on, until the
/// election is over.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Promise {
    /// The replica's id.
    pub id: u64,
    /// Last epoch of its log; of several shards the lowest.
    pub log_epoch: u32,
    /// Length of the log, all shards together.
    pub length: u64,
    /// Parts of its log are damaged.
    pub damaged: bool,
    /// It crashed after it was last in sync, so it may lack acknowledged ASYNC messages.
    pub crashed: bool,
    /// Its log ends before a position that every member once had: an old copy of its disk.
    pub outdated: bool,
    /// Its process has not had the whole log since it started.
    #[serde(default)]
    pub restarted: bool,
    /// Each shard of the log.
    #[serde(default)]
    pub shards: Vec<ShardEnd>,
}

/// A broker that starts or connects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Registration {
    /// Which replica.
    pub number: Number,
    /// See [`Replica::id`].
    pub id: u64,
    /// See [`Replica::run`].
    pub run: u64,
    /// See [`Replica::address`].
    pub address: String,
    /// See [`Replica::cluster`].
    #[serde(default)]
    pub cluster: String,
    /// Last epoch of its log; of several shards the lowest. 0: the log is empty.
    pub log_epoch: u32,
    /// The same, of several shards the highest.
    #[serde(default)]
    pub begun: u32,
    /// See [`Replica::seen`].
    pub seen: u32,
    /// See [`Replica::votes`].
    pub votes: bool,
    /// It would lead if there were no controller.
    pub claims: bool,
    /// The epoch in which it leads at the moment; 0: it does not lead.
    pub leads: u32,
    /// All replicas of the set, as a controller told it before; empty: not known.
    #[serde(default)]
    pub roster: BTreeSet<Number>,
}

/// A change that is asked for. Each names the epoch, and where it matters the version, that it
/// changes: a late copy of a request changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Command {
    /// A broker registers.
    Register(Registration),
    /// The master asks to add a replica to the in-sync set, or to remove it.
    Change {
        /// Epoch of the master.
        epoch: u32,
        /// The version that is changed.
        version: u64,
        /// Which replica.
        number: Number,
        /// Its id.
        id: u64,
        /// Whether it is added.
        add: bool,
    },
    /// These members have the first unit of the epoch.
    Reached {
        /// Which epoch.
        epoch: u32,
        /// The version that says who is a member.
        version: u64,
        /// Which members.
        numbers: BTreeSet<Number>,
        /// See [`BrokerSet::watermarks`]; empty: they stay as they are.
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
        leaving: Option<Number>,
        /// See [`Election::is_cut_off`].
        #[serde(default)]
        is_cut_off: bool,
        /// The election that is under way no longer accepts a loss.
        #[serde(default)]
        forbids_loss: bool,
    },
    /// An operator wants another master.
    FailOver {
        /// The epoch that ends.
        epoch: u32,
        /// The version of the in-sync set.
        version: u64,
        /// Which one; `None`: any other.
        to: Option<Number>,
        /// Whether it may lack acknowledged messages.
        accept_loss: bool,
    },
    /// A replica promises.
    Promise {
        /// The epoch that is being assigned.
        epoch: u32,
        /// Which replica.
        number: Number,
        /// What it says.
        promise: Promise,
    },
    /// The election ends: one of these replicas leads.
    Choose {
        /// The epoch that is being assigned.
        epoch: u32,
        /// The replicas that are connected.
        present: BTreeSet<Number>,
    },
    /// The master went on without the controller (`isr --alone`), in an epoch of its own.
    Alone {
        /// The epoch that the controller knows.
        epoch: u32,
        /// The master's new epoch.
        led: u32,
        /// The master.
        number: Number,
        /// Its id.
        id: u64,
        /// Its run.
        run: u64,
    },
    /// Nobody disputed the adoption of the set.
    Settle {
        /// Epoch of the set.
        epoch: u32,
    },
    /// A replica that is away will not return.
    Forget {
        /// Which replica; `None`: the whole set.
        number: Option<Number>,
    },
}

/// Why a command changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Refused {
    /// It names another epoch or version.
    #[error(
        "the request is for epoch {epoch} and version {version}, but the replica set is at epoch \
         {now_epoch} and version {now_version}: ask for its entry"
    )]
    Outdated {
        /// Epoch of the request.
        epoch: u32,
        /// Version of the request.
        version: u64,
        /// Epoch of the set.
        now_epoch: u32,
        /// Version of the set.
        now_version: u64,
    },
    /// An election is under way.
    #[error("epoch {0} is being assigned: the in-sync set cannot change before it has a master")]
    Electing(u32),
    /// Two masters claim the set.
    #[error(
        "replicas {0:?} both claim to be the master of this replica set: choose one with `ringmq \
         cluster failover SET --to N`"
    )]
    Disputed(BTreeSet<Number>),
    /// The set, or a replica of it, is not known.
    #[error("{0}")]
    Unknown(String),
    /// It cannot be done as things are.
    #[error("{0}")]
    Impossible(String),
}
