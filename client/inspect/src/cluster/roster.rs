//! Which brokers a cluster has, and which of them are online.
//!
//! Name servers list one master for each replica set, and slaves by number. So they lose a master that
//! was replaced, and one that missed a failover keeps the new master as an offline slave. The controller
//! knows every replica by number.
//!
//! Invariants:
//! - each broker is listed once, and never as offline while it is connected in another role;
//! - every replica that the controller knows is listed.

use super::response::{QueryFailure, with_timeout};
use crate::elections::is_unreachable;
use futures_util::future::BoxFuture;
use ringmq::{Admin, BrokerSetStatus, BrokerStatus, ControllerStatus, ErrorKind, ReplicaStatus};
use std::collections::BTreeSet;
use std::time::Duration;

/// The last heartbeat to the controller may be this much more recent than the last one to the name
/// servers.
const HEARTBEAT_SLACK: Duration = Duration::from_secs(1);

/// The brokers of a cluster.
#[derive(Debug, Default)]
pub struct BrokerRoster {
    /// Brokers that are registered with a name server, sorted by name and id.
    pub connected: Vec<BrokerStatus>,
    /// Known brokers that are not registered.
    pub offline: Vec<OfflineBroker>,
    /// The controller's status. `None` if there is no controller, it was not queried, or the query
    /// failed.
    pub controller: Option<ControllerStatus>,
    /// Why the state of the controller is unknown.
    pub controller_failure: Option<QueryFailure>,
}

/// A known broker that is not registered with a name server, so that clients cannot find it.
#[derive(Debug, Clone)]
pub struct OfflineBroker {
    /// Name of the broker's replica set.
    pub replica_set: String,
    /// The broker's replica number; `None` for the master.
    pub slave_number: Option<u32>,
    /// The broker's last known address.
    pub address: String,
    /// For how long it has been offline; `None`: since before the name servers started.
    pub offline_for: Option<Duration>,
    /// Whether the broker sends heartbeats to the controller, or did so a moment ago.
    pub heartbeats_to_controller: bool,
    /// What the name servers remember; `None`: only the controller knows it.
    pub last_registration: Option<BrokerStatus>,
}

impl OfflineBroker {
    /// What the name servers know of a master that runs with another data directory than its own,
    /// and so does not register.
    pub fn unconfirmed(&self) -> Option<&BrokerStatus> {
        self.last_registration.as_ref().filter(|status| status.is_unconfirmed)
    }
}

impl BrokerRoster {
    /// Queries the name servers. Fails only if none responds, or none serves this client.
    pub fn fetch(admin: &Admin) -> BoxFuture<'_, ringmq::Result<BrokerRoster>> {
        Box::pin(BrokerRoster::fetch_with(admin, true, None))
    }

    pub(super) async fn fetch_with(
        admin: &Admin,
        with_controller: bool,
        timeout: Option<Duration>,
    ) -> ringmq::Result<BrokerRoster> {
        let mut roster = BrokerRoster::default();
        if with_controller {
            match with_timeout(timeout, admin.controller()).await {
                Ok(status) => roster.controller = Some(status),
                Err(failure) if failure.kind == ErrorKind::Unsupported => {}
                Err(failure) => roster.controller_failure = Some(failure),
            }
        }
        let (connected, offline) = tokio::try_join!(admin.brokers(), admin.brokers_away())?;
        roster.add_connected(connected, &offline);
        offline.into_iter().for_each(|broker| roster.add_offline(broker));
        roster.add_controller_only_replicas();
        Ok(roster)
    }

    /// The master of a replica set, if it is connected.
    pub fn master(&self, set: &str) -> Option<&BrokerStatus> {
        self.connected.iter().find(|broker| broker.broker == set && broker.broker_id == 0)
    }

    /// The connected slaves of a replica set.
    pub fn slaves<'a>(&'a self, set: &'a str) -> impl Iterator<Item = &'a BrokerStatus> {
        self.connected.iter().filter(move |broker| broker.broker == set && broker.broker_id > 0)
    }

    /// What the controller knows of a replica set.
    pub fn controller_entry(&self, set: &str) -> Option<&BrokerSetStatus> {
        self.controller.as_ref()?.sets.iter().find(|entry| entry.name == set)
    }

    /// Whether several brokers claim to be the master, so that nobody knows which log is
    /// authoritative.
    pub fn has_rival_masters(&self, set: &str) -> bool {
        self.controller_entry(set).is_some_and(|entry| !entry.rivals.is_empty())
    }

    /// Replica sets whose master is offline, or that have running replicas and no master.
    pub fn sets_without_master(&self) -> BTreeSet<&str> {
        let connected = self.connected.iter().map(|broker| broker.broker.as_str());
        let offline = self
            .offline
            .iter()
            .filter(|it| it.slave_number.is_none() || it.heartbeats_to_controller);
        let sets = connected.chain(offline.map(|broker| broker.replica_set.as_str()));
        sets.filter(|set| self.master(set).is_none()).collect()
    }

    fn add_connected(&mut self, mut connected: Vec<BrokerStatus>, offline: &[BrokerStatus]) {
        // A broker in both lists left or returned between the two requests. Count it as offline.
        connected.retain(|it| {
            !offline.iter().any(|gone| gone.broker == it.broker && gone.broker_id == it.broker_id)
        });
        // Masters come first, so a new master that is still listed as a slave counts as the master.
        let mut seen = BTreeSet::new();
        connected.retain(|it| seen.insert((it.broker.clone(), it.address.clone())));
        self.connected = connected;
    }

    /// Adds an offline broker unless it is already listed. Masters must be added before their
    /// slaves.
    fn add_offline(&mut self, broker: BrokerStatus) {
        let set = &broker.broker;
        let number = broker.broker_id.checked_sub(1);
        let entry = self.controller_entry(set);
        let is_same = |replica: &&ReplicaStatus| match number {
            Some(number) => replica.number == number,
            None => replica.address == broker.address,
        };
        let replica = entry.and_then(|entry| entry.replicas.iter().find(is_same));
        let is_elected = number.is_some()
            && entry.zip(replica).is_some_and(|(entry, it)| self.is_listed_as_master(entry, it));
        if is_elected || self.listed_brokers(set).any(|(_, address)| address == broker.address) {
            return;
        }
        let heartbeat_age =
            replica.filter(|replica| !is_unreachable(replica)).and_then(|replica| replica.idle);
        self.offline.push(OfflineBroker {
            replica_set: set.clone(),
            slave_number: number,
            address: broker.address.clone(),
            offline_for: Some(broker.idle),
            heartbeats_to_controller: heartbeat_age
                .is_some_and(|heartbeat_age| heartbeat_age + HEARTBEAT_SLACK < broker.idle),
            last_registration: Some(broker),
        });
    }

    fn add_controller_only_replicas(&mut self) {
        let mut unlisted = Vec::new();
        for entry in self.controller.iter().flat_map(|controller| &controller.sets) {
            for replica in &entry.replicas {
                let is_same = |(number, address): (Option<u32>, &str)| {
                    number == Some(replica.number) || address == replica.address
                };
                if self.listed_brokers(&entry.name).any(is_same)
                    || self.is_listed_as_master(entry, replica)
                {
                    continue;
                }
                unlisted.push(OfflineBroker {
                    replica_set: entry.name.clone(),
                    slave_number: Some(replica.number),
                    address: replica.address.clone(),
                    offline_for: replica.idle,
                    heartbeats_to_controller: !is_unreachable(replica),
                    last_registration: None,
                });
            }
        }
        self.offline.extend(unlisted);
    }

    /// Number and address of the brokers of a replica set that are listed so far. The master has no
    /// number.
    fn listed_brokers<'a>(&'a self, set: &'a str) -> impl Iterator<Item = (Option<u32>, &'a str)> {
        let connected = self.connected.iter().filter(move |it| it.broker == set);
        let offline = self.offline.iter().filter(move |it| it.replica_set == set);
        let connected = connected.map(|it| (it.broker_id.checked_sub(1), it.address.as_str()));
        connected.chain(offline.map(|it| (it.slave_number, it.address.as_str())))
    }

    /// Whether the replica was elected, and the listed master is no other replica.
    fn is_listed_as_master(&self, entry: &BrokerSetStatus, replica: &ReplicaStatus) -> bool {
        let is_other = |address: &str| {
            entry.replicas.iter().any(|it| it.number != replica.number && it.address == address)
        };
        entry.master == Some(replica.number)
            && self
                .listed_brokers(&entry.name)
                .any(|(number, at)| number.is_none() && !is_other(at))
    }
}
