//! What a controller knows of a broker set, as its answers have it. See "The controller" in
//! `schema/PROTOCOL.md`.

use ringmq_schema::controller::SetEntry;

/// A broker of the set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Known {
    /// Its number in the set.
    pub replica: u32,
    /// Its replica id.
    pub id: u64,
    /// host:port.
    pub address: String,
    /// It has every acknowledged message, and can be elected.
    pub in_sync: bool,
    /// Another disk of this replica is counted, not the one that registered.
    pub other_disk: bool,
    /// It may be in sync.
    pub votes: bool,
}

/// The controller's record of one replica set: its epoch, its master and its replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entry {
    /// Random number of the controller.
    pub group: u64,
    /// Grows with each change; 0: the set is not known.
    pub change: u64,
    /// The epoch that `master` leads.
    pub epoch: u32,
    /// Version of the in-sync set.
    pub version: u64,
    /// See `epoch`.
    pub master: u32,
    /// The start of that broker; 0: there is no master.
    pub master_run: u64,
    /// The master may lack acknowledged messages.
    pub loss_accepted: bool,
    /// The last epoch that began with an accepted loss; 0: none.
    pub loss_epoch: u32,
    /// The epoch that is being assigned; 0: none.
    pub electing: u32,
    /// Replicas that are not in sync are asked too.
    pub everyone: bool,
    /// Two masters claim the set, until an operator chooses.
    pub is_disputed: bool,
    /// All brokers of the set.
    pub replicas: Vec<Known>,
}

impl Entry {
    /// Reads an answer of the controller.
    pub fn read(entry: &SetEntry<'_>) -> Entry {
        let replicas = entry.replicas().into_iter().flatten().map(|replica| Known {
            replica: replica.replica(),
            id: replica.id(),
            address: replica.address().to_owned(),
            in_sync: replica.in_sync(),
            other_disk: replica.other_disk(),
            votes: replica.votes(),
        });
        Entry {
            group: entry.group(),
            change: entry.change(),
            epoch: entry.epoch(),
            version: entry.version(),
            master: entry.master(),
            master_run: entry.master_run(),
            loss_accepted: entry.loss_accepted(),
            loss_epoch: entry.loss_epoch(),
            electing: entry.electing(),
            everyone: entry.everyone(),
            is_disputed: entry.rivals().is_some_and(|rivals| !rivals.is_empty()),
            replicas: replicas.collect(),
        }
    }

    pub(super) fn find(&self, replica: u32, id: u64) -> Option<&Known> {
        self.replicas.iter().find(|known| known.replica == replica && known.id == id)
    }
}
