//! Replica sets whose topics a name server does not know: it learns topics from masters only.
//!
//! A replica set is *unheard* if the controller or a connected slave names it, and the route table
//! has no master of it, connected or offline. That is so after a restart of the name server, until
//! the set has a master.
//!
//! Invariant: a set whose master left for good, or that an operator had forgotten, is not unheard.

use crate::controller::admission::cluster_of;
use crate::controller::node::Controller;
use crate::route::{Broker, RouteTable};
use ringmq_rules::set::BrokerSet;
use std::collections::{BTreeMap, BTreeSet};

/// What a name server must remember to tell which replica sets are unheard.
#[derive(Debug, Default)]
pub(crate) struct Unheard {
    /// Sets that nobody is to wait for.
    retired: BTreeSet<String>,
}

impl Unheard {
    /// Returns a placeholder for the master of each unheard set, sorted by name. It has no shards.
    pub(crate) fn masters(
        &self,
        table: &RouteTable,
        controller: Option<&Controller>,
    ) -> Vec<Broker> {
        let mut sets = without_master(table, controller);
        sets.retain(|name, _| !self.retired.contains(name));
        sets.into_values().collect()
    }

    /// Stops waiting for a set that has no master in the table. Returns whether it was unheard.
    pub(crate) fn retire(
        &mut self,
        name: &str,
        table: &RouteTable,
        controller: Option<&Controller>,
    ) -> bool {
        let sets = without_master(table, controller);
        // promise: bounded
        self.retired.retain(|name| sets.contains_key(name));
        sets.contains_key(name) && self.retired.insert(name.to_owned())
    }

    /// A master of the set has registered.
    pub(crate) fn heard(&mut self, name: &str) {
        self.retired.remove(name);
    }
}

fn without_master(table: &RouteTable, controller: Option<&Controller>) -> BTreeMap<String, Broker> {
    let mut sets = BTreeMap::new();
    let mut add = |name: &str, cluster: &str, address: &str| {
        if table.master(name).is_none() {
            sets.entry(name.to_owned()).or_insert_with(|| placeholder(name, cluster, address));
        }
    };
    if let Some(controller) = controller {
        controller.table(|known| {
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
    sets
}

/// The address of the last master, or else of any replica.
fn last_address(set: &BrokerSet) -> Option<&str> {
    let master = set.master.and_then(|master| set.replicas.get(&master.number));
    master.or_else(|| set.replicas.values().next()).map(|replica| replica.address.as_str())
}

fn placeholder(name: &str, cluster: &str, address: &str) -> Broker {
    let (name, cluster, address) = (name.to_owned(), cluster.to_owned(), address.to_owned());
    Broker { cluster, name, id: 0, address, instance: 0, shards: 0, data: 0, features: 0 }
}
