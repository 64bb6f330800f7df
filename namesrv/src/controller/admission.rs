//! Which brokers may register as a replica, and which were rejected recently.

use ringmq_rules::liveness::LivenessTracker;
use ringmq_rules::replica_set::{RegisteredReplica, ReplicaRegistration, ReplicaSetState};
use std::collections::BTreeMap;

/// A replica that was seen within this time keeps its number.
pub(super) const NUMBER_HOLD_MS: u64 = 3_000;
/// A rejection is reported for this long. Brokers try again every second.
const REJECTION_TTL_MS: u64 = 3_000;
/// Maximum number of rejections that are reported.
const REJECTIONS_MAX: usize = 64;

/// Rejects a second broker that was started under the replica number of another one: they would
/// take it from each other for ever.
pub(super) fn check_replica_number_free(
    name: &str,
    set: &ReplicaSetState,
    broker: &ReplicaRegistration,
    liveness: &LivenessTracker,
    now_ms: u64,
) -> Result<(), String> {
    let number = broker.number;
    // A copy of a data directory has the same id.
    let is_other = |holder: &&RegisteredReplica| {
        (holder.id, holder.run) != (broker.id, broker.run) && holder.address != broker.address
    };
    let Some(holder) = set.replicas.get(&number).filter(is_other) else { return Ok(()) };
    let last = liveness.last_heartbeat(name, number, now_ms);
    if last.is_some_and(|(idle_ms, heartbeat)| {
        heartbeat.data_dir_id == holder.id && idle_ms < NUMBER_HOLD_MS
    }) {
        return Err(format!(
            "replica {number} of {name} already runs at {}: give the one at {} another broker_id, \
             or another name",
            holder.address, broker.address
        ));
    }
    Ok(())
}

/// Rejects a broker of another cluster.
pub(super) fn check_cluster(
    name: &str,
    set: &ReplicaSetState,
    broker: &ReplicaRegistration,
) -> Result<(), String> {
    let broker_cluster = broker.cluster.as_str();
    match cluster_of(set).filter(|set_cluster| *set_cluster != broker_cluster) {
        Some(set_cluster) => {
            Err(cluster_mismatch_error(name, set_cluster, &broker.address, broker_cluster))
        }
        None => Ok(()),
    }
}

/// Returns the cluster of a replica set, if it is known: that of its in-sync replicas, once nobody
/// can dispute them. A broker that merely registered first must not keep the right ones out.
pub(crate) fn cluster_of(set: &ReplicaSetState) -> Option<&str> {
    let members = set.in_sync.iter().filter(|_| set.settled).filter_map(|(number, member)| {
        set.replicas.get(number).filter(|replica| replica.id == member.id)
    });
    members.map(|replica| replica.cluster.as_str()).find(|cluster| !cluster.is_empty())
}

/// The error for a broker whose replica set belongs to another cluster.
pub(crate) fn cluster_mismatch_error(
    set: &str,
    set_cluster: &str,
    address: &str,
    broker_cluster: &str,
) -> String {
    format!(
        "replica set {set} is in the cluster {set_cluster}, but the broker at {address} is in {broker_cluster}: \
         give it another name, or start it with --cluster {set_cluster}"
    )
}

/// The time and reason of the last rejected registration, by broker address.
#[derive(Debug, Default)]
pub(super) struct RejectedRegistrations(BTreeMap<String, (u64, String)>);

impl RejectedRegistrations {
    pub(super) fn add(&mut self, address: &str, reason: &str, now_ms: u64) {
        self.expire(now_ms);
        if self.0.len() < REJECTIONS_MAX || self.0.contains_key(address) {
            self.0.insert(address.to_owned(), (now_ms, reason.to_owned()));
        }
    }

    pub(super) fn remove(&mut self, address: &str) {
        self.0.remove(address);
    }

    pub(super) fn recent(&mut self, now_ms: u64) -> Vec<String> {
        self.expire(now_ms);
        self.0.values().map(|(_, reason)| reason.clone()).collect()
    }

    fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, (at_ms, _)| now_ms.saturating_sub(*at_ms) < REJECTION_TTL_MS);
    }
}
