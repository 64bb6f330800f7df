//! All replica sets of the controller, replicated to every name server of the Raft group.
//!
//! Commands arrive in the same order everywhere, so all tables become the same.

use crate::replica_set::{CommandRejection, ControllerCommand, ReplicaSetState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A replica set's state, and the command that last changed it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSetEntry {
    /// The state of the replica set.
    pub set: ReplicaSetState,
    /// Number of the command that changed it last. It only rises.
    pub change: u64,
}

/// The controller's replicated state: one entry for each replica set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerTable {
    /// Random id of this Raft group of name servers.
    pub group: u64,
    /// The replica sets by name.
    pub sets: BTreeMap<String, ReplicaSetEntry>,
    /// Number of elections that ended with a master.
    pub elections: u64,
}

/// A command, and the replica set that it is proposed for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandProposal {
    /// Name of the replica set.
    pub set: String,
    /// The command to apply.
    pub command: ControllerCommand,
}

impl std::fmt::Display for CommandProposal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} for replica set {:?}", self.command, self.set)
    }
}

impl ControllerTable {
    /// Applies command number `change`. Returns the resulting entry.
    pub fn apply(
        &mut self,
        change: u64,
        proposal: &CommandProposal,
    ) -> Result<ReplicaSetEntry, CommandRejection> {
        let Some(set) = self.dry_run(proposal)? else {
            return Ok(self.sets[&proposal.set].clone());
        };
        self.elections += u64::from(matches!(proposal.command, ControllerCommand::Choose { .. }));
        let entry = ReplicaSetEntry { set, change };
        match proposal.command {
            ControllerCommand::Forget { number: None } => drop(self.sets.remove(&proposal.set)),
            _ => drop(self.sets.insert(proposal.set.clone(), entry.clone())),
        }
        Ok(entry)
    }

    /// Returns what the replica set would be after the command, or `None` if it would stay as it
    /// is.
    pub fn dry_run(
        &self,
        proposal: &CommandProposal,
    ) -> Result<Option<ReplicaSetState>, CommandRejection> {
        let before = self.sets.get(&proposal.set).map(|entry| &entry.set);
        // Only a registration creates a replica set.
        if before.is_none() && !matches!(proposal.command, ControllerCommand::Register(_)) {
            return Err(unknown_replica_set(&proposal.set));
        }
        if let ControllerCommand::Forget { number: None } = proposal.command {
            return Ok(Some(ReplicaSetState::default()));
        }
        let mut set = before.cloned().unwrap_or_default();
        set.apply(&proposal.command)?;
        Ok((before != Some(&set)).then_some(set))
    }
}

/// The rejection for a replica set that does not exist.
pub fn unknown_replica_set(set: &str) -> CommandRejection {
    CommandRejection::Unknown(format!("the controller knows no replica set {set:?}"))
}
