//! The controller: name servers that elect the masters of replica sets.

use super::Admin;
use super::cluster::is_master;
use crate::connection::{RequestHeader, TableBuilder};
use crate::error::{Error, ErrorKind, Result};
use ringmq_schema::admin::{ChangeRoleArgs, ForgetPeerAnswer};
use ringmq_schema::controller::{
    FailOver, FailOverArgs, ForgetReplica, ForgetReplicaArgs, QueryController,
    QueryControllerAnswer, QueryControllerArgs, SetEntry,
};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Longest wait for name servers that do not respond at once.
const CONNECT_GRACE: Duration = Duration::from_secs(1);
/// A master that does not respond, and has sent the controller no heartbeat for this long, is dead or
/// cut off.
const MASTER_SILENCE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The controller as its name servers see it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ControllerStatus {
    /// Number of the name server that is the controller leader. `None`: no majority of them is
    /// connected, or they commit nothing, so no master can be elected.
    pub leader: Option<u64>,
    /// The controller's name servers, sorted by number.
    pub servers: Vec<ControllerServer>,
    /// The replica sets, sorted by name.
    pub sets: Vec<BrokerSetStatus>,
    /// Why the controller rejected brokers in the last seconds. Each text names the broker.
    pub rejected: Vec<String>,
}

/// A name server of the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ControllerServer {
    /// The node id in the controller quorum.
    pub number: u64,
    /// Address at which its peers reach this name server; empty: it is not in their quorum.
    pub address: String,
    /// Whether the name server responded.
    pub answers: bool,
    /// Why the name server does not participate, or commits nothing.
    pub fault: Option<String>,
    /// What hinders the name server: a slow disk, or a link that works only one way.
    pub warning: Option<String>,
    /// The name server's setting `rack`, if it has one and has responded.
    pub rack: Option<String>,
}

/// A replica set: all brokers with the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerSetStatus {
    /// Name of the replica set.
    pub name: String,
    /// The epoch that the last election assigned.
    pub epoch: u32,
    /// The replica that is the master, or was before the election in progress.
    pub master: Option<u32>,
    /// The epoch that is being assigned by an election.
    pub electing: Option<u32>,
    /// Why that election cannot end, and what an operator can do.
    pub obstacle: Option<String>,
    /// An operator accepted that the master may be missing acknowledged messages.
    pub loss_accepted: bool,
    /// Replicas that both claim to be the master. Neither acts as master until one is chosen.
    pub rivals: Vec<u32>,
    /// The replicas, sorted by number.
    pub replicas: Vec<ReplicaStatus>,
}

/// A broker of a replica set.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaStatus {
    /// The replica's number in the replica set.
    pub number: u32,
    /// The replica's host:port.
    pub address: String,
    /// The replica has every acknowledged message, and can be elected.
    pub in_sync: bool,
    /// Time since the replica's last heartbeat at any name server. `None`: no name server has had
    /// one since it started.
    pub idle: Option<Duration>,
    /// The replica's log end, summed over all shards.
    pub log_end: u64,
}

impl Admin {
    /// The controller: its name servers, and the master of each replica set. Fails with
    /// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported) if the name servers have none.
    pub async fn controller(&self) -> Result<ControllerStatus> {
        let operation = "query controller";
        let request = RequestHeader::new(Opcode::QueryController, operation);
        let build = |fbb: &mut TableBuilder| QueryController::create(fbb, &QueryControllerArgs {});
        let routes = self.routes();
        let acts_for = self.impersonated_user();
        let started = Instant::now();
        let responses = loop {
            let responses = routes.call_each(acts_for.as_ref(), request, build).await?;
            // Connections to the other name servers may still be opening.
            if responses.len() >= routes.server_count() || started.elapsed() > CONNECT_GRACE {
                break responses;
            }
            sleep(POLL_INTERVAL).await;
        };
        let mut leaders = BTreeMap::new();
        let mut rejected = BTreeSet::new();
        let mut servers: BTreeMap<u64, ControllerServer> = BTreeMap::new();
        let mut sets: BTreeMap<String, (u64, BrokerSetStatus)> = BTreeMap::new();
        let unknown = |number| {
            let address = String::new();
            let answers = false;
            let fault = None;
            ControllerServer { number, address, answers, fault, warning: None, rack: None }
        };
        for response in &responses {
            let table = response.read::<QueryControllerAnswer<'_>>(operation)?;
            leaders.insert(table.node(), table.leader());
            rejected.extend(table.rejected().into_iter().flatten().map(str::to_owned));
            for voter in table.voters().into_iter().flatten() {
                let server = servers.entry(voter.node()).or_insert_with_key(|n| unknown(*n));
                server.address = voter.address().to_owned();
            }
            let own = servers.entry(table.node()).or_insert_with_key(|n| unknown(*n));
            (own.answers, own.fault) = (true, table.fault().map(str::to_owned));
            own.warning = table.warning().map(str::to_owned);
            own.rack = table.rack().filter(|rack| !rack.is_empty()).map(str::to_owned);
            for entry in table.sets().into_iter().flatten() {
                merge_set_entry(&mut sets, &entry);
            }
        }
        // A leader knows better than its followers whether it has a majority.
        let agrees = |leader: &u64| leaders.get(leader).is_none_or(|own| own == leader);
        Ok(ControllerStatus {
            leader: leaders.values().copied().filter(|leader| *leader > 0).find(agrees),
            servers: servers.into_values().collect(),
            sets: sets.into_values().map(|(_, set)| set).collect(),
            rejected: rejected.into_iter().collect(),
        })
    }

    /// Fails over a replica set to another broker: replica `to`, or the best candidate. A running
    /// master first rejects writes until that replica has its whole log. If it has not within the
    /// request timeout, the master resumes, and the call fails.
    ///
    /// With `accept_loss` nothing waits for the master, and a replica that may be missing
    /// acknowledged messages is chosen if no other can become the master.
    pub async fn fail_over(&self, set: &str, to: Option<u32>, accept_loss: bool) -> Result<()> {
        if !accept_loss && Box::pin(self.hand_over(set, to)).await? {
            return Ok(());
        }
        let request = RequestHeader::new(Opcode::FailOver, "fail over");
        let routes = self.routes();
        let acts_for = self.impersonated_user();
        // A name server forwards the request to the leader. A duplicate would start a second
        // election.
        let response = routes.call_first_reachable(acts_for.as_ref(), request, |fbb| {
            let set = Some(fbb.create_string(set));
            let to = to.map_or(-1, i64::from);
            FailOver::create(fbb, &FailOverArgs { set, to, accept_loss, epoch: 0 })
        });
        response.await.map(drop).map_err(|error| error.on(set))
    }

    /// Has the master hand over and request the election. Returns false if the controller must
    /// decide alone: there is no running master, or the request is invalid.
    async fn hand_over(&self, name: &str, to: Option<u32>) -> Result<bool> {
        let operation = "fail over";
        let deadline = Instant::now() + self.request_timeout();
        let mut failure: Option<(u32, Error)> = None;
        loop {
            let sets = self.controller().await?.sets;
            let Some(set) = sets.iter().find(|set| set.name == name) else { return Ok(false) };
            let Some(master) = master_to_replace(set, to) else { return Ok(false) };
            match failure {
                // Only the response was lost.
                Some((epoch, _)) if epoch < set.epoch && to.is_none() => return Ok(true),
                Some(_) if master.idle.is_none_or(|idle| idle > MASTER_SILENCE) => {
                    return Ok(false);
                }
                Some((_, error)) if Instant::now() >= deadline => return Err(error),
                _ => {}
            }
            let brokers = self.brokers().await?;
            let registered =
                brokers.iter().find(|it| it.broker_id == 0 && it.address == master.address);
            let args =
                ChangeRoleArgs { elects: true, to: to.map_or(-1, i64::from), ..Default::default() };
            let result = match registered {
                Some(master) => self.change_role(operation, master, args).await,
                None => {
                    let text = "its master is running, but not registered with the name servers";
                    Err(Error::new(ErrorKind::Unreachable, operation, text).on(name))
                }
            };
            let Err(error) = result else { return Ok(true) };
            match error.kind() {
                ErrorKind::Invalid | ErrorKind::Denied | ErrorKind::Unsupported => {
                    return Err(error);
                }
                _ => failure = Some((set.epoch, error)),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Forgets a replica that is offline and will not return. If it does return, it joins the
    /// replica set as a new replica. A master without the setting `role` whose slaves are all
    /// forgotten acknowledges messages with a single copy.
    pub async fn forget_replica(&self, set: &str, number: u32) -> Result<()> {
        // In routes, a slave's broker id is its replica number + 1: the master has 0.
        let broker_id = number.saturating_add(1);
        let result = self.forget_in_controller_and_routes(set, i64::from(number), broker_id).await;
        // Name servers drop a slave that stops, while its master still expects it.
        if result.as_ref().is_err_and(|error| error.kind() != ErrorKind::NotFound) {
            return result;
        }
        if self.forget_at_master(set, number).await? { Ok(()) } else { result }
    }

    /// Returns whether a master is online that has expected the replica.
    async fn forget_at_master(&self, set: &str, number: u32) -> Result<bool> {
        let operation = "forget replica";
        let brokers = self.brokers().await?;
        let master = brokers.iter().find(|it| it.broker == set && is_master(it));
        let mut was_known = false;
        for shard in 0..master.map_or(0, |master| master.shards) {
            let request = RequestHeader::new(Opcode::ForgetSlave, operation).shard(shard);
            let response = self.call_broker(set, request, |fbb| {
                let set = Some(fbb.create_string(set));
                ForgetReplica::create(fbb, &ForgetReplicaArgs { set, replica: number.into() })
            });
            was_known |= match response.await {
                Ok(response) => response.read::<ForgetPeerAnswer<'_>>(operation)?.was_known(),
                // A master of 0.5.0 expects no replica.
                Err(error) if error.status() == Some(Status::UnknownOpcode) => break,
                Err(error) => return Err(error.on(set)),
            };
        }
        Ok(was_known)
    }

    /// Removes a replica from the controller and from the routes. It is no error if only one of
    /// them knows it.
    pub(super) async fn forget_in_controller_and_routes(
        &self,
        set: &str,
        replica: i64,
        broker_id: u32,
    ) -> Result<()> {
        let request = RequestHeader::new(Opcode::ForgetReplica, "forget replica");
        let routes = self.routes();
        let acts_for = self.impersonated_user();
        let by_controller = routes.call_first_reachable(acts_for.as_ref(), request, |fbb| {
            let set = Some(fbb.create_string(set));
            ForgetReplica::create(fbb, &ForgetReplicaArgs { set, replica })
        });
        let by_controller = by_controller.await.map(drop).map_err(|error| error.on(set));
        let is_unknown = |error: &Error| {
            let kind = error.kind();
            matches!(kind, ErrorKind::Unsupported | ErrorKind::NotFound)
        };
        if by_controller.as_ref().is_err_and(|error| !is_unknown(error)) {
            return by_controller;
        }
        match self.forget_at_name_servers(set, broker_id, false).await {
            Err(error) if by_controller.is_ok() && is_unknown(&error) => Ok(()),
            result => result,
        }
    }
}

/// The master of a replica set that has one, and a replica that `to` could name as its successor.
fn master_to_replace(set: &BrokerSetStatus, to: Option<u32>) -> Option<&ReplicaStatus> {
    let master = set.master.filter(|_| set.electing.is_none() && set.rivals.is_empty())?;
    let mut others = set.replicas.iter().filter(|replica| replica.number != master);
    others.find(|replica| to.is_none_or(|to| to == replica.number))?;
    set.replicas.iter().find(|replica| replica.number == master)
}

/// Keeps the newest entry of each replica set, and the latest heartbeat of each replica.
fn merge_set_entry(sets: &mut BTreeMap<String, (u64, BrokerSetStatus)>, entry: &SetEntry<'_>) {
    let mut set = read_set(entry);
    if let Some((change, known)) = sets.get_mut(&set.name) {
        let (newer, older) =
            if *change < entry.change() { (&mut set, &*known) } else { (known, &set) };
        for replica in &mut newer.replicas {
            let other = older.replicas.iter().find(|other| other.number == replica.number);
            let Some(other) = other.filter(|other| other.idle.is_some()) else { continue };
            if replica.idle.is_none_or(|idle| other.idle.is_some_and(|other| other < idle)) {
                (replica.idle, replica.log_end) = (other.idle, other.log_end);
            }
        }
        if *change >= entry.change() {
            return;
        }
    }
    sets.insert(set.name.clone(), (entry.change(), set));
}

fn read_set(entry: &SetEntry<'_>) -> BrokerSetStatus {
    let replicas = entry.replicas().into_iter().flatten().map(|replica| ReplicaStatus {
        number: replica.replica(),
        address: replica.address().to_owned(),
        in_sync: replica.in_sync(),
        idle: Some(replica.idle_ms())
            .filter(|idle| *idle < u32::MAX)
            .map(|idle| Duration::from_millis(idle.into())),
        log_end: replica.end(),
    });
    BrokerSetStatus {
        name: entry.set().to_owned(),
        epoch: entry.epoch(),
        master: (entry.master_run() > 0).then(|| entry.master()),
        electing: Some(entry.electing()).filter(|epoch| *epoch > 0),
        obstacle: entry.obstacle().map(str::to_owned),
        loss_accepted: entry.loss_accepted(),
        rivals: entry.rivals().into_iter().flatten().collect(),
        replicas: replicas.collect(),
    }
}
