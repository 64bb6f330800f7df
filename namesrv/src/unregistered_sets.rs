//! Replica sets whose topics a name server does not know: it learns topics from masters only.
//!
//! A replica set is *unregistered* if the name server remembers it, or the controller, a connected
//! slave or an unconfirmed master names it, and the route table has no master of it, connected or
//! offline. That is so after a restart of the name server, until the replica set has a master.
//!
//! Invariant: a replica set whose master left permanently, or that an operator removed, does not
//! count as unregistered.

use crate::controller::admission::cluster_of;
use crate::controller::node::Controller;
use crate::route::{LogStanding, RegisteredBroker, RouteTable, SessionId};
use ringmq_rules::replica_set::ReplicaSetState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A waiting master repeats its report within this time, also if replicas are slow to refuse it.
const WAIT_REPORT_MS: u64 = 15_000;

/// The master that a replica set has had last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RememberedMaster {
    pub(crate) cluster: String,
    pub(crate) address: String,
}

/// Finds the replica sets that are known to exist, but whose master has not registered.
#[derive(Debug, Default)]
pub(crate) struct UnregisteredMasters {
    /// Every replica set that has had a master here, also before a restart.
    remembered: BTreeMap<String, RememberedMaster>,
    /// How often `remembered` has changed.
    change_count: u64,
    /// Replica sets that clients must not wait for.
    retired_replica_sets: BTreeSet<String>,
    /// The masters that run with another log than the known one, and so do not register.
    pub(crate) unconfirmed: BTreeMap<SessionId, RegisteredBroker>,
    /// What the starting masters of remembered replica sets wait for, and when they said so.
    waits: BTreeMap<String, (String, u64)>,
}

impl UnregisteredMasters {
    /// Starts with what was stored.
    pub(crate) fn new(remembered: BTreeMap<String, RememberedMaster>) -> UnregisteredMasters {
        UnregisteredMasters { remembered, ..UnregisteredMasters::default() }
    }

    pub(crate) fn remembered(&self) -> &BTreeMap<String, RememberedMaster> {
        &self.remembered
    }

    pub(crate) fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Records that a starting master waits for another replica.
    pub(crate) fn note_wait(&mut self, name: &str, reason: &str, now_ms: u64) {
        self.waits.retain(|_, (_, at_ms)| now_ms < *at_ms + WAIT_REPORT_MS);
        if self.remembered.contains_key(name) {
            self.waits.insert(name.to_owned(), (reason.to_owned(), now_ms));
        }
    }

    /// What the master that runs in place of this offline broker waits for.
    pub(crate) fn wait_of(&self, offline: &RegisteredBroker, now_ms: u64) -> Option<&str> {
        let (reason, at_ms) = self.waits.get(&offline.name)?;
        (offline.id == 0 && now_ms < at_ms + WAIT_REPORT_MS).then_some(reason.as_str())
    }

    /// Returns the master that runs under this name with another log.
    pub(crate) fn unconfirmed_master(&self, name: &str) -> Option<&RegisteredBroker> {
        self.unconfirmed.values().find(|master| master.name == name)
    }

    /// Returns a placeholder for the master of each unregistered replica set, sorted by name. It
    /// has no shards.
    pub(crate) fn placeholder_masters(
        &self,
        table: &RouteTable,
        controller: Option<&Controller>,
    ) -> Vec<RegisteredBroker> {
        let connected = table.brokers().map(|(registered, _)| registered.broker);
        let running = connected.chain(self.unconfirmed.values()).map(|broker| &broker.name);
        let mut names: BTreeSet<String> = running.chain(self.remembered.keys()).cloned().collect();
        if let Some(controller) = controller {
            controller.with_table(|known| names.extend(known.sets.keys().cloned()));
        }
        names.iter().filter_map(|name| self.placeholder_master(name, table, controller)).collect()
    }

    /// Returns a placeholder for the master of this replica set, if that is unregistered.
    pub(crate) fn placeholder_master(
        &self,
        name: &str,
        table: &RouteTable,
        controller: Option<&Controller>,
    ) -> Option<RegisteredBroker> {
        if self.retired_replica_sets.contains(name) {
            return None;
        }
        self.missing_master(name, table, controller)
    }

    /// Stops waiting for a replica set that has no master in the table. Returns whether it counted
    /// as unregistered.
    pub(crate) fn stop_waiting_for(
        &mut self,
        name: &str,
        table: &RouteTable,
        controller: Option<&Controller>,
    ) -> bool {
        let was_awaited = self.placeholder_master(name, table, controller).is_some();
        self.change_count += u64::from(self.remembered.remove(name).is_some());
        self.unconfirmed.retain(|_, master| master.name != name);
        let mut retired = std::mem::take(&mut self.retired_replica_sets);
        retired.insert(name.to_owned());
        // promise: bounded
        retired.retain(|name| self.missing_master(name, table, controller).is_some());
        self.retired_replica_sets = retired;
        was_awaited
    }

    /// Forgets the replica sets that have no master in the table, for `remember_brokers`.
    pub(crate) fn expire(&mut self, table: &RouteTable) {
        let expired = self.remembered.extract_if(.., |name, _| table.master(name).is_none());
        self.change_count += expired.count() as u64;
    }

    /// Records that a master has registered. `limit` is the number of replica sets to remember.
    pub(crate) fn mark_registered(&mut self, master: &RegisteredBroker, limit: usize) {
        let RegisteredBroker { name, cluster, address, .. } = master.clone();
        self.retired_replica_sets.remove(&name);
        self.waits.remove(&name);
        let master = RememberedMaster { cluster, address };
        // promise: bounded
        let fits = self.remembered.len() < limit || self.remembered.contains_key(&name);
        if fits && self.remembered.get(&name) != Some(&master) {
            self.remembered.insert(name, master);
            self.change_count += 1;
        }
    }

    /// Like [`UnregisteredMasters::placeholder_master`], also for a retired replica set.
    fn missing_master(
        &self,
        name: &str,
        table: &RouteTable,
        controller: Option<&Controller>,
    ) -> Option<RegisteredBroker> {
        if table.master(name).is_some() {
            return None;
        }
        let like = |broker: &RegisteredBroker| placeholder(name, &broker.cluster, &broker.address);
        let by_controller = || {
            controller?.with_table(|known| {
                let set = &known.sets.get(name)?.set;
                Some(placeholder(name, cluster_of(set).unwrap_or_default(), last_address(set)?))
            })
        };
        let by_slave = || {
            let mut connected = table.brokers().map(|(registered, _)| registered.broker);
            connected.find(|broker| broker.name == name).map(like)
        };
        let by_memory =
            || self.remembered.get(name).map(|it| placeholder(name, &it.cluster, &it.address));
        let running = self.unconfirmed_master(name).map(like);
        running.or_else(by_controller).or_else(by_slave).or_else(by_memory)
    }
}

/// The address of the last master, or else of any replica.
fn last_address(set: &ReplicaSetState) -> Option<&str> {
    let master = set.master.and_then(|master| set.replicas.get(&master.number));
    master.or_else(|| set.replicas.values().next()).map(|replica| replica.address.as_str())
}

fn placeholder(name: &str, cluster: &str, address: &str) -> RegisteredBroker {
    let name = name.to_owned();
    let cluster = cluster.to_owned();
    let address = address.to_owned();
    RegisteredBroker {
        cluster,
        name,
        id: 0,
        address,
        incarnation: 0,
        shards: 0,
        data_dir_id: 0,
        log_standing: LogStanding::Known,
    }
}
