//! All broker sets of the controller, as every name server of the group has them.
//!
//! Commands arrive in the same order everywhere, so all tables become the same.

use crate::set::{BrokerSet, Command, Refused};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A broker set, and when it changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The set.
    pub set: BrokerSet,
    /// Number of the command that changed it last. It only rises.
    pub change: u64,
}

/// The controller's replicated state: one entry for each replica set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    /// Random number of this group of name servers.
    pub group: u64,
    /// By name of the set.
    pub sets: BTreeMap<String, Entry>,
    /// Number of elections that ended with a master.
    pub elections: u64,
}

/// A command for one set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// Name of the set.
    pub set: String,
    /// What is to change.
    pub command: Command,
}

impl Table {
    /// Carries out command number `change`. Returns the entry after it.
    pub fn apply(&mut self, change: u64, order: &Order) -> Result<Entry, Refused> {
        let Some(set) = self.decide(order)? else { return Ok(self.sets[&order.set].clone()) };
        self.elections += u64::from(matches!(order.command, Command::Choose { .. }));
        let entry = Entry { set, change };
        match order.command {
            Command::Forget { number: None } => drop(self.sets.remove(&order.set)),
            _ => drop(self.sets.insert(order.set.clone(), entry.clone())),
        }
        Ok(entry)
    }

    /// Returns what the set would be after the command, or `None` if it would stay as it is.
    pub fn decide(&self, order: &Order) -> Result<Option<BrokerSet>, Refused> {
        let before = self.sets.get(&order.set).map(|entry| &entry.set);
        // Only a registration makes a set.
        if before.is_none() && !matches!(order.command, Command::Register(_)) {
            return Err(unknown(&order.set));
        }
        if let Command::Forget { number: None } = order.command {
            return Ok(Some(BrokerSet::default()));
        }
        let mut set = before.cloned().unwrap_or_default();
        set.apply(&order.command)?;
        Ok((before != Some(&set)).then_some(set))
    }
}

/// The refusal of a request for a set that does not exist.
pub fn unknown(set: &str) -> Refused {
    Refused::Unknown(format!("the controller knows no replica set {set:?}"))
}
