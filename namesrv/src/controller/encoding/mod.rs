//! The JSON of votes, log entries and snapshots, on disk and between name servers.
//!
//! These types are the released format, so that a new version of the Raft library cannot change it:
//! name servers of different releases form one group, and open each other's data directories.
//! `namesrv/tests/fixtures/controller` has the bytes. [`messages`] has Raft's RPCs.

pub(super) mod messages;
#[cfg(test)]
mod tests;

use super::types::{
    LeaderId, LogEntry, LogId, Membership, NodeId, RaftGroup, RaftNode, RaftSnapshotMeta, Vote,
};
use openraft::EntryPayload;
use ringmq_rules::table::CommandProposal;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// A [`Vote`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EncodedVote {
    leader_id: EncodedLeaderId,
    committed: bool,
}

/// A [`LogId`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct EncodedLogId {
    leader_id: EncodedLeaderId,
    index: u64,
}

/// A [`LogEntry`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EncodedEntry {
    log_id: EncodedLogId,
    payload: EncodedPayload,
}

/// A [`RaftSnapshotMeta`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EncodedSnapshotMeta {
    last_log_id: Option<EncodedLogId>,
    last_membership: EncodedMembership,
    /// Tells the receiver which chunks belong together.
    pub(super) snapshot_id: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct EncodedLeaderId {
    term: u64,
    node_id: NodeId,
}

#[derive(Debug, Serialize, Deserialize)]
enum EncodedPayload {
    Blank,
    Normal(CommandProposal),
    Membership(EncodedGroup),
}

#[derive(Debug, Serialize, Deserialize)]
struct EncodedGroup {
    /// The voters: two sets during a membership change.
    configs: Vec<BTreeSet<NodeId>>,
    nodes: BTreeMap<NodeId, RaftNode>,
}

#[derive(Debug, Serialize, Deserialize)]
struct EncodedMembership {
    log_id: Option<EncodedLogId>,
    membership: EncodedGroup,
}

impl From<LeaderId> for EncodedLeaderId {
    fn from(LeaderId { term, node_id }: LeaderId) -> EncodedLeaderId {
        EncodedLeaderId { term, node_id }
    }
}

impl From<EncodedLeaderId> for LeaderId {
    fn from(EncodedLeaderId { term, node_id }: EncodedLeaderId) -> LeaderId {
        LeaderId { term, node_id }
    }
}

impl From<Vote> for EncodedVote {
    fn from(Vote { leader_id, committed }: Vote) -> EncodedVote {
        EncodedVote { leader_id: leader_id.into(), committed }
    }
}

impl From<EncodedVote> for Vote {
    fn from(EncodedVote { leader_id, committed }: EncodedVote) -> Vote {
        Vote { leader_id: leader_id.into(), committed }
    }
}

impl From<LogId> for EncodedLogId {
    fn from(LogId { leader_id, index }: LogId) -> EncodedLogId {
        EncodedLogId { leader_id: leader_id.into(), index }
    }
}

impl From<EncodedLogId> for LogId {
    fn from(EncodedLogId { leader_id, index }: EncodedLogId) -> LogId {
        LogId { leader_id: leader_id.into(), index }
    }
}

impl From<&RaftGroup> for EncodedGroup {
    fn from(group: &RaftGroup) -> EncodedGroup {
        let nodes = group.nodes().map(|(id, node)| (*id, node.clone())).collect();
        EncodedGroup { configs: group.get_joint_config().clone(), nodes }
    }
}

impl TryFrom<EncodedGroup> for RaftGroup {
    type Error = io::Error;

    fn try_from(EncodedGroup { configs, nodes }: EncodedGroup) -> io::Result<RaftGroup> {
        RaftGroup::new(configs, nodes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

impl From<LogEntry> for EncodedEntry {
    fn from(LogEntry { log_id, payload }: LogEntry) -> EncodedEntry {
        let payload = match payload {
            EntryPayload::Blank => EncodedPayload::Blank,
            EntryPayload::Normal(proposal) => EncodedPayload::Normal(proposal),
            EntryPayload::Membership(group) => EncodedPayload::Membership((&group).into()),
        };
        EncodedEntry { log_id: log_id.into(), payload }
    }
}

impl TryFrom<EncodedEntry> for LogEntry {
    type Error = io::Error;

    fn try_from(EncodedEntry { log_id, payload }: EncodedEntry) -> io::Result<LogEntry> {
        let payload = match payload {
            EncodedPayload::Blank => EntryPayload::Blank,
            EncodedPayload::Normal(proposal) => EntryPayload::Normal(proposal),
            EncodedPayload::Membership(group) => EntryPayload::Membership(group.try_into()?),
        };
        Ok(LogEntry { log_id: log_id.into(), payload })
    }
}

impl From<&RaftSnapshotMeta> for EncodedSnapshotMeta {
    fn from(meta: &RaftSnapshotMeta) -> EncodedSnapshotMeta {
        let name = |LogId { leader_id: LeaderId { term, node_id }, index }| {
            format!("T{term}-N{node_id}-{index}")
        };
        EncodedSnapshotMeta {
            last_log_id: meta.last_log_id.map(Into::into),
            last_membership: EncodedMembership {
                log_id: meta.last_membership.log_id().map(Into::into),
                membership: meta.last_membership.membership().into(),
            },
            snapshot_id: meta.last_log_id.map_or_default(name),
        }
    }
}

impl TryFrom<EncodedSnapshotMeta> for RaftSnapshotMeta {
    type Error = io::Error;

    fn try_from(meta: EncodedSnapshotMeta) -> io::Result<RaftSnapshotMeta> {
        let EncodedMembership { log_id, membership } = meta.last_membership;
        Ok(RaftSnapshotMeta {
            last_log_id: meta.last_log_id.map(Into::into),
            last_membership: Membership::new(log_id.map(Into::into), membership.try_into()?),
        })
    }
}
