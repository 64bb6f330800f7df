//! The controller's type parameters for the Raft library.

use ringmq_rules::replica_set::CommandRejection;
use ringmq_rules::table::{CommandProposal, ReplicaSetEntry};
use serde::{Deserialize, Serialize};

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
        LeaderId = LeaderId,
);

/// Ordered by term and then by node id. The votes and logs of all releases rely on this order.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, NodeId>;
/// An entry of the Raft log.
pub type LogEntry = openraft::Entry<LeaderId, openraft::EntryPayload<CommandProposal, RaftGroup>>;
/// Identifies an entry of the Raft log by its leader's term and its index.
pub type LogId = openraft::LogId<LeaderId>;
/// A vote of a name server.
pub type Vote = openraft::Vote<LeaderId>;
/// The voters and learners of the Raft group.
pub type RaftGroup = openraft::Membership<NodeId, RaftNode>;
/// The members of the Raft group, and the log entry that set them.
pub type Membership = openraft::StoredMembership<LeaderId, RaftGroup>;
/// Metadata of a snapshot: its last log entry and the membership.
pub type RaftSnapshotMeta = openraft::SnapshotMeta<LeaderId, RaftGroup>;
/// A snapshot, with the table as JSON.
pub type RaftSnapshot = openraft::Snapshot<LeaderId, RaftGroup, Vec<u8>>;
