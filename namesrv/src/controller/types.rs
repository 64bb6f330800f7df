//! What the Raft library needs to know about this controller.

use ringmq_rules::set::Refused;
use ringmq_rules::table::{Entry, Order};
use serde::{Deserialize, Serialize};
use std::io::Cursor;

/// Number of a name server in the group. It is never used again after its disk was lost.
pub type NodeId = u64;

/// Where a name server of the group is, and on which disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// host:port.
    pub address: String,
    /// Random number that its data directory got when it was created. A name server that lost its
    /// disk has forgotten its votes, so it may not go on under the same number.
    pub disk: u64,
}

impl std::fmt::Display for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.address)
    }
}

/// The result of a log entry. `None`: it was no command.
pub type Applied = Option<Result<Entry, Refused>>;

openraft::declare_raft_types!(
    /// Types of this Raft group.
    pub Types:
        D = Order,
        R = Applied,
        NodeId = NodeId,
        Node = Node,
        SnapshotData = Cursor<Vec<u8>>,
);

/// An entry of the Raft log.
pub type LogEntry = openraft::Entry<Types>;
/// Place of an entry in the Raft log.
pub type LogId = openraft::LogId<NodeId>;
/// A vote of a name server.
pub type Vote = openraft::Vote<NodeId>;
/// The name servers of the group, and since which entry.
pub type Membership = openraft::StoredMembership<NodeId, Node>;
/// The library's handle.
pub type Raft = openraft::Raft<Types>;
