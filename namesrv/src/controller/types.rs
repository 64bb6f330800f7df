//! The controller's type parameters for the Raft library.

use ringmq_rules::replica_set::CommandRejection;
use ringmq_rules::table::{CommandProposal, ReplicaSetEntry};
use serde::{Deserialize, Serialize};
use std::io::Cursor;

/// Raft node id of a name server. It is never reused after its disk was lost.
pub type NodeId = u64;

/// Address and disk id of a member of the Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftNode {
    /// host:port.
    pub address: String,
    /// Random number that its data directory got when it was created. A name server that lost its
    /// disk has forgotten its votes, so it may not continue under the same node id.
    pub disk: u64,
}

impl std::fmt::Display for RaftNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.address)
    }
}

/// The result of a log entry. `None`: it was no command.
pub type ApplyResult = Option<Result<ReplicaSetEntry, CommandRejection>>;

openraft::declare_raft_types!(
    /// Types of this Raft group.
    pub Types:
        D = CommandProposal,
        R = ApplyResult,
        NodeId = NodeId,
        Node = RaftNode,
        SnapshotData = Cursor<Vec<u8>>,
);

/// An entry of the Raft log.
pub type LogEntry = openraft::Entry<Types>;
/// Identifies an entry of the Raft log by its leader's term and its index.
pub type LogId = openraft::LogId<NodeId>;
/// A vote of a name server.
pub type Vote = openraft::Vote<NodeId>;
/// The members of the Raft group, and the log entry that set them.
pub type Membership = openraft::StoredMembership<NodeId, RaftNode>;
/// Handle to the running Raft node.
pub type Raft = openraft::Raft<Types>;
