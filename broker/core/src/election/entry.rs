//! The controller's record of a replica set, decoded from its responses. See "The controller" in
//! `schema/PROTOCOL.md`.

use ringmq_schema::controller::SetEntry;

/// One broker of a replica set, as the controller knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegisteredReplica {
    /// Its number in the replica set.
    pub replica_number: u32,
    /// Its replica id.
    pub disk_id: u64,
    /// host:port.
    pub address: String,
    /// It has every acknowledged message, and can be elected.
    pub in_sync: bool,
    /// Another disk of this replica is in the in-sync set, not the one that registered.
    pub in_sync_with_other_disk: bool,
    /// It is eligible for the in-sync set.
    pub may_join_in_sync_set: bool,
}

/// The controller's record of one replica set: its epoch, its master and its replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaSetEntry {
    /// Random id of the controller.
    pub controller_id: u64,
    /// Grows with each change; 0: the replica set is not known.
    pub revision: u64,
    /// The epoch of `master`.
    pub epoch: u32,
    /// Version of the in-sync set.
    pub in_sync_version: u64,
    /// The replica number of the master.
    pub master: u32,
    /// The master's incarnation; 0: there is no master.
    pub master_incarnation: u64,
    /// The master may be missing acknowledged messages.
    pub loss_accepted: bool,
    /// The last epoch that began with an accepted loss; 0: none.
    pub loss_epoch: u32,
    /// The epoch that is being assigned; 0: none.
    pub electing_epoch: u32,
    /// Replicas that are not in sync are asked for a promise too.
    pub polls_all_replicas: bool,
    /// Two masters claim the replica set, until an operator chooses.
    pub is_disputed: bool,
    /// All brokers of the replica set.
    pub replicas: Vec<RegisteredReplica>,
}

impl ReplicaSetEntry {
    /// Decodes a response of the controller.
    pub fn decode(entry: &SetEntry<'_>) -> ReplicaSetEntry {
        let replicas = entry.replicas().into_iter().flatten().map(|replica| RegisteredReplica {
            replica_number: replica.replica(),
            disk_id: replica.id(),
            address: replica.address().to_owned(),
            in_sync: replica.in_sync(),
            in_sync_with_other_disk: replica.other_disk(),
            may_join_in_sync_set: replica.votes(),
        });
        ReplicaSetEntry {
            controller_id: entry.group(),
            revision: entry.change(),
            epoch: entry.epoch(),
            in_sync_version: entry.version(),
            master: entry.master(),
            master_incarnation: entry.master_run(),
            loss_accepted: entry.loss_accepted(),
            loss_epoch: entry.loss_epoch(),
            electing_epoch: entry.electing(),
            polls_all_replicas: entry.everyone(),
            is_disputed: entry.rivals().is_some_and(|rivals| !rivals.is_empty()),
            replicas: replicas.collect(),
        }
    }

    pub(super) fn find(&self, replica: u32, id: u64) -> Option<&RegisteredReplica> {
        self.replicas.iter().find(|known| known.replica_number == replica && known.disk_id == id)
    }
}
