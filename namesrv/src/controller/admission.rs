//! Which brokers may register as a replica, and which were rejected a moment ago.

use ringmq_rules::liveness::Presence;
use ringmq_rules::set::{BrokerSet, Registration, Replica};
use std::collections::BTreeMap;

/// A replica that was heard of within this time keeps its number.
pub(super) const HOLDS_NUMBER_MS: u64 = 3_000;
/// A rejection is reported for this long. Brokers try again every second.
const REPORTED_MS: u64 = 3_000;
/// Most rejections that are reported.
const REPORTED_MAX: usize = 64;

/// Refuses a second broker that was started under the number of another one: they would take it from
/// each other for ever.
pub(super) fn check_number(
    (name, set): (&str, &BrokerSet),
    broker: &Registration,
    (presence, now_ms): (&Presence, u64),
) -> Result<(), String> {
    let number = broker.number;
    // A copy of a data directory has the same id.
    let is_other = |holder: &&Replica| {
        (holder.id, holder.run) != (broker.id, broker.run) && holder.address != broker.address
    };
    let Some(holder) = set.replicas.get(&number).filter(is_other) else { return Ok(()) };
    let last = presence.last(name, number, now_ms);
    if last.is_some_and(|(idle_ms, beat)| beat.id == holder.id && idle_ms < HOLDS_NUMBER_MS) {
        return Err(format!(
            "replica {number} of {name} already runs at {}: give the one at {} another broker_id, \
             or another name",
            holder.address, broker.address
        ));
    }
    Ok(())
}

/// Refuses a broker of another cluster. Brokers of 0.2.0 name none.
pub(super) fn check_cluster(
    (name, set): (&str, &BrokerSet),
    broker: &Registration,
) -> Result<(), String> {
    let here = broker.cluster.as_str();
    match cluster_of(set).filter(|there| !here.is_empty() && *there != here) {
        Some(there) => Err(in_other_cluster(name, there, (&broker.address, here))),
        None => Ok(()),
    }
}

/// Returns the cluster of a set, if it is known: that of its in-sync replicas, once nobody can dispute
/// them. A broker that merely registered first must not keep the right ones out.
pub(crate) fn cluster_of(set: &BrokerSet) -> Option<&str> {
    let members = set.in_sync.iter().filter(|_| set.settled).filter_map(|(number, member)| {
        set.replicas.get(number).filter(|replica| replica.id == member.id)
    });
    members.map(|replica| replica.cluster.as_str()).find(|cluster| !cluster.is_empty())
}

/// The error for the broker at `address`.
pub(crate) fn in_other_cluster(set: &str, there: &str, (address, here): (&str, &str)) -> String {
    format!(
        "replica set {set} is in the cluster {there}, but the broker at {address} is in {here}: \
         give it another name, or start it with --cluster {there}"
    )
}

/// By address of the broker: when it was last rejected, and why.
#[derive(Debug, Default)]
pub(super) struct Rejections(BTreeMap<String, (u64, String)>);

impl Rejections {
    pub(super) fn add(&mut self, address: &str, why: &str, now_ms: u64) {
        self.expire(now_ms);
        if self.0.len() < REPORTED_MAX || self.0.contains_key(address) {
            self.0.insert(address.to_owned(), (now_ms, why.to_owned()));
        }
    }

    pub(super) fn remove(&mut self, address: &str) {
        self.0.remove(address);
    }

    pub(super) fn recent(&mut self, now_ms: u64) -> Vec<String> {
        self.expire(now_ms);
        self.0.values().map(|(_, why)| why.clone()).collect()
    }

    fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, (at_ms, _)| now_ms.saturating_sub(*at_ms) < REPORTED_MS);
    }
}
