//! Replica sets whose topics a name server does not know: it learns topics from masters only.
//!
//! A replica set is *unregistered* if the name server remembers it, or the controller or a connected
//! slave names it, and the route table has no master of it, connected or offline. That is so after a
//! restart of the name server, until the replica set has a master.
//!
//! Invariant: a replica set whose master left permanently, or that an operator removed, does not
//! count as unregistered.

use crate::controller::admission::cluster_of;
use crate::controller::node::Controller;
use crate::route::{LogStanding, RegisteredBroker, RouteTable};
use ringmq_rules::replica_set::ReplicaSetState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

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
    pub(crate) remembered: BTreeMap<String, RememberedMaster>,
    /// Replica sets that clients must not wait for.
    retired_replica_sets: BTreeSet<String>,
}

impl UnregisteredMasters {
    /// Returns a placeholder for the master of each unregistered replica set, sorted by name. It
    /// has no shards.
    pub(crate) fn placeholder_masters(
        &self,
        table: &RouteTable,
        controller: Option<&Controller>,
    ) -> Vec<RegisteredBroker> {
        let mut sets = self.sets_without_master(table, controller);
        sets.retain(|name, _| !self.retired_replica_sets.contains(name));
        sets.into_values().collect()
    }

    /// Stops waiting for a replica set that has no master in the table. Returns whether it counted
    /// as unregistered.
    pub(crate) fn stop_waiting_for(
        &mut self,
        name: &str,
        table: &RouteTable,
        controller: Option<&Controller>,
    ) -> bool {
        let sets = self.sets_without_master(table, controller);
        self.remembered.remove(name);
        // promise: bounded
        self.retired_replica_sets.retain(|name| sets.contains_key(name));
        sets.contains_key(name) && self.retired_replica_sets.insert(name.to_owned())
    }

    /// Records that a master has registered. `limit` is the number of replica sets to remember.
    pub(crate) fn mark_registered(&mut self, master: &RegisteredBroker, limit: usize) {
        let RegisteredBroker { name, cluster, address, .. } = master.clone();
        self.retired_replica_sets.remove(&name);
        // promise: bounded
        if self.remembered.len() < limit || self.remembered.contains_key(&name) {
            self.remembered.insert(name, RememberedMaster { cluster, address });
        }
    }

    fn sets_without_master(
        &self,
        table: &RouteTable,
        controller: Option<&Controller>,
    ) -> BTreeMap<String, RegisteredBroker> {
        let mut sets = BTreeMap::new();
        let mut add = |name: &str, cluster: &str, address: &str| {
            if table.master(name).is_none() {
                sets.entry(name.to_owned()).or_insert_with(|| placeholder(name, cluster, address));
            }
        };
        if let Some(controller) = controller {
            controller.with_table(|known| {
                for (name, entry) in &known.sets {
                    if let Some(address) = last_address(&entry.set) {
                        add(name, cluster_of(&entry.set).unwrap_or_default(), address);
                    }
                }
            });
        }
        let connected = table.brokers().map(|(registered, _)| registered.broker);
        for slave in connected.filter(|broker| broker.id > 0) {
            add(&slave.name, &slave.cluster, &slave.address);
        }
        for (name, master) in &self.remembered {
            add(name, &master.cluster, &master.address);
        }
        sets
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
        features: 0,
        log_standing: LogStanding::Known,
    }
}
