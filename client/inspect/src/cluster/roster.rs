//! Which brokers a cluster has, and which of them are online.
//!
//! Name servers list one master for each replica set, and slaves by number. So they lose a master that
//! was replaced, and one that missed a failover keeps the new master as an offline slave. The controller
//! knows every replica by number.
//!
//! Invariants:
//! - each broker is listed once, and never as offline while it is connected in another role;
//! - every replica that the controller knows is listed.

use super::response::{NoResponse, within};
use crate::elections::is_silent;
use futures_util::future::BoxFuture;
use ringmq::{Admin, BrokerSetStatus, BrokerStatus, ControllerStatus, ErrorKind, ReplicaStatus};
use std::collections::BTreeSet;
use std::time::Duration;

/// The last heartbeat to the controller may be this much younger than the last one to the name servers.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// The brokers of a cluster.
#[derive(Debug, Default)]
pub struct Roster {
    /// Brokers that are registered with a name server, sorted by name and id.
    pub connected: Vec<BrokerStatus>,
    /// All others.
    pub offline: Vec<Offline>,
    /// `None`: there is none, or see `controller_failure`.
    pub controller: Option<ControllerStatus>,
    /// Why the state of the controller is unknown.
    pub controller_failure: Option<NoResponse>,
}

/// A broker that clients cannot find.
#[derive(Debug, Clone)]
pub struct Offline {
    /// Its replica set.
    pub set: String,
    /// Its number there; `None`: it is the master.
    pub number: Option<u32>,
    /// Its last address.
    pub address: String,
    /// For how long it has been offline; `None`: since before the name servers started.
    pub absent: Option<Duration>,
    /// It sends heartbeats to the controller, or did so a moment ago.
    pub is_running: bool,
    /// What the name servers remember; `None`: only the controller knows it.
    pub listed: Option<BrokerStatus>,
}

impl Roster {
    /// Asks the name servers. Fails only if none responds, or none serves this client.
    pub fn of(admin: &Admin) -> BoxFuture<'_, ringmq::Result<Roster>> {
        Box::pin(Roster::ask(admin, true, None))
    }

    pub(super) async fn ask(
        admin: &Admin,
        with_controller: bool,
        limit: Option<Duration>,
    ) -> ringmq::Result<Roster> {
        let mut roster = Roster::default();
        if with_controller {
            match within(limit, admin.controller()).await {
                Ok(status) => roster.controller = Some(status),
                Err(failure) if failure.kind == ErrorKind::Unsupported => {}
                Err(failure) => roster.controller_failure = Some(failure),
            }
        }
        let (connected, away) = tokio::try_join!(admin.brokers(), admin.brokers_away())?;
        roster.add_connected(connected, &away);
        away.into_iter().for_each(|broker| roster.add_away(broker));
        roster.add_unlisted();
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
    pub fn entry(&self, set: &str) -> Option<&BrokerSetStatus> {
        self.controller.as_ref()?.sets.iter().find(|entry| entry.name == set)
    }

    /// Whether several brokers claim to be the master, so that nobody knows which log counts.
    pub fn is_disputed(&self, set: &str) -> bool {
        self.entry(set).is_some_and(|entry| !entry.rivals.is_empty())
    }

    /// Replica sets whose master is offline, or that have running replicas and no master.
    pub fn without_master(&self) -> BTreeSet<&str> {
        let connected = self.connected.iter().map(|broker| broker.broker.as_str());
        let offline = self.offline.iter().filter(|it| it.number.is_none() || it.is_running);
        let sets = connected.chain(offline.map(|broker| broker.set.as_str()));
        sets.filter(|set| self.master(set).is_none()).collect()
    }

    fn add_connected(&mut self, mut connected: Vec<BrokerStatus>, away: &[BrokerStatus]) {
        // It left or returned between the two requests.
        connected.retain(|it| {
            !away.iter().any(|gone| gone.broker == it.broker && gone.broker_id == it.broker_id)
        });
        // Masters come first, so a new master that is still listed as a slave counts as the master.
        let mut seen = BTreeSet::new();
        connected.retain(|it| seen.insert((it.broker.clone(), it.address.clone())));
        self.connected = connected;
    }

    /// Masters must come before their slaves.
    fn add_away(&mut self, broker: BrokerStatus) {
        let (set, number) = (&broker.broker, broker.broker_id.checked_sub(1));
        let entry = self.entry(set);
        let is_it = |replica: &&ReplicaStatus| match number {
            Some(number) => replica.number == number,
            None => replica.address == broker.address,
        };
        let replica = entry.and_then(|entry| entry.replicas.iter().find(is_it));
        let is_elected = number.is_some()
            && entry.zip(replica).is_some_and(|(entry, it)| self.is_listed_as_master(entry, it));
        if is_elected || self.listed(set).any(|(_, address)| address == broker.address) {
            return;
        }
        let heard = replica.filter(|replica| !is_silent(replica)).and_then(|replica| replica.idle);
        self.offline.push(Offline {
            set: set.clone(),
            number,
            address: broker.address.clone(),
            absent: Some(broker.idle),
            is_running: heard.is_some_and(|heard| heard + HEARTBEAT < broker.idle),
            listed: Some(broker),
        });
    }

    fn add_unlisted(&mut self) {
        let mut unlisted = Vec::new();
        for entry in self.controller.iter().flat_map(|controller| &controller.sets) {
            for replica in &entry.replicas {
                let is_it = |(number, address): (Option<u32>, &str)| {
                    number == Some(replica.number) || address == replica.address
                };
                if self.listed(&entry.name).any(is_it) || self.is_listed_as_master(entry, replica) {
                    continue;
                }
                unlisted.push(Offline {
                    set: entry.name.clone(),
                    number: Some(replica.number),
                    address: replica.address.clone(),
                    absent: replica.idle,
                    is_running: !is_silent(replica),
                    listed: None,
                });
            }
        }
        self.offline.extend(unlisted);
    }

    /// Number and address of the brokers of a set that are listed so far. The master has no number.
    fn listed<'a>(&'a self, set: &'a str) -> impl Iterator<Item = (Option<u32>, &'a str)> {
        let connected = self.connected.iter().filter(move |it| it.broker == set);
        let offline = self.offline.iter().filter(move |it| it.set == set);
        let connected = connected.map(|it| (it.broker_id.checked_sub(1), it.address.as_str()));
        connected.chain(offline.map(|it| (it.number, it.address.as_str())))
    }

    /// Whether the replica was elected, and the listed master is no other replica.
    fn is_listed_as_master(&self, entry: &BrokerSetStatus, replica: &ReplicaStatus) -> bool {
        let is_other = |address: &str| {
            entry.replicas.iter().any(|it| it.number != replica.number && it.address == address)
        };
        entry.master == Some(replica.number)
            && self.listed(&entry.name).any(|(number, at)| number.is_none() && !is_other(at))
    }
}
