//! Discovers the replica set before a broker starts: which broker is the master, and which logs a
//! new slave must replicate.

use super::dial::connect;
use super::known_logs::free_names;
use super::peer::ServerConnection;
use crate::advertise::advertised_address;
use crate::config::{BrokerConfig, BrokerRole};
use crate::data_dir::restored::is_restored;
use crate::data_dir::{DataDir, InitialLogIds, random_id};
use anyhow::{Context, bail, ensure};
use ringmq_access::handshake::ServerHello;
use ringmq_addresses::Backoff;
use ringmq_core::DataFormat;
use ringmq_core::replicate::learners::LEARNER_REPLICA_NUMBER;
use ringmq_core::replicate::page::ReplicaPage;
use ringmq_schema::admin::{QueryBroker, QueryBrokerAnswer, QueryBrokerArgs};
use ringmq_schema::controller::{
    QueryController, QueryControllerAnswer, QueryControllerArgs, RegisterReplica,
    RegisterReplicaArgs, ShardLog,
};
use ringmq_schema::frame;
use ringmq_schema::known_logs::KnownLogs;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::replicate::{ReplicateEpochs, ReplicateEpochsAnswer, ReplicateEpochsArgs};
use ringmq_schema::route::{
    BrokerHeartbeat, BrokerHeartbeatArgs, QueryCluster, QueryClusterAnswer, QueryClusterArgs,
    WaitingMaster, WaitingMasterArgs,
};
use ringmq_service::tls::PeerDialer;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// How long a starting broker waits for its master or for the name servers.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// An offline name server must not delay startup for long.
const NAME_SERVER_TIMEOUT: Duration = Duration::from_secs(1);
/// Within this time, a running broker has registered at a name server that has just started.
const REGISTRATION_GRACE: Duration =
    Backoff::NAME_SERVERS.max.saturating_add(Duration::from_secs(1));
/// A broker without a heartbeat at the name server for this long counts as offline.
pub(super) const OFFLINE_AFTER_MS: u64 = 3_000;

/// The replica set's master belongs to another cluster. Not retriable.
#[derive(Debug, thiserror::Error)]
#[error(
    "the broker {broker} at {address} is in the cluster {there}, and this one would be in {here}: start it with \
     --cluster {there}, or give it another --broker name"
)]
struct ClusterMismatch {
    broker: String,
    address: String,
    there: String,
    here: String,
}

/// The role in which a broker starts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartupRole {
    pub(crate) role: BrokerRole,
    /// No name server could tell whether this master's log has other replicas.
    pub(crate) is_provisional: bool,
}

impl From<BrokerRole> for StartupRole {
    fn from(role: BrokerRole) -> StartupRole {
        StartupRole { role, is_provisional: false }
    }
}

/// Repeats the choice of a provisional role when the name servers respond. A lone broker starts
/// before them, but its log may be a disk's snapshot from before the first slave.
#[derive(Debug, Default)]
pub(crate) struct RoleReview {
    provisional: OnceLock<BrokerConfig>,
    next_role: OnceLock<BrokerRole>,
}

impl RoleReview {
    /// Makes the role of the broker with these settings provisional.
    pub(crate) fn require(&self, config: &BrokerConfig) {
        self.provisional.get_or_init(|| config.clone());
    }

    /// The role in which the broker must start again, if it must.
    pub(crate) fn next_role(&self) -> Option<BrokerRole> {
        self.next_role.get().copied()
    }

    /// Waits until the role is decided. Returns whether the broker may go on in it.
    pub(super) async fn confirms_role(&self, dial: &PeerDialer) -> bool {
        let Some(config) = self.provisional.get() else { return true };
        let advertised = config.advertise.as_deref().unwrap_or_default();
        let started = Instant::now();
        let set = loop {
            let set = discover_all_slaves(config, dial, advertised).await;
            // A replica that restarted name servers only remember may be running as the master.
            let is_complete = set.replicas.iter().all(|it| it == advertised)
                || started.elapsed() >= REGISTRATION_GRACE;
            if set.has_controller || set.is_conclusive && is_complete {
                break set;
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        };
        let role = role_beside(&set, config, dial, advertised).await;
        // A master compares its log with those of its slaves when it opens it.
        let starts_again = role == BrokerRole::Slave || !set.online_slaves.is_empty();
        if starts_again {
            self.next_role.get_or_init(|| role);
        }
        !starts_again
    }
}

pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.context("making a runtime for the first requests")?.block_on(work))
}

/// Returns the role in which a broker starts. One that has been in a replica set keeps the role
/// that it had last, unless another broker is the master by now: that one may have messages that
/// this log is missing. `page` is the replica page of a shard, if there is one.
pub(crate) fn startup_role(
    config: &BrokerConfig,
    dial: &PeerDialer,
    page: Option<&ReplicaPage>,
    advertised: &str,
) -> anyhow::Result<StartupRole> {
    if config.role == BrokerRole::Learner {
        return Ok(BrokerRole::Learner.into());
    }
    let Some(page) = page else {
        if config.role == BrokerRole::Slave && config.broker_id == 0 {
            bail!("a slave needs its own ID in replica set {}: use --broker-id 1", config.broker);
        }
        return match config.role {
            BrokerRole::Slave => Ok(BrokerRole::Slave.into()),
            _ if DataDir::exists(&config.data_dir) => {
                block_on(role_for_unreplicated_log(config, dial, advertised))?
            }
            // Replicas start in any order, and two that begin a log can never be merged.
            _ if config.broker_id != 0 => Ok(BrokerRole::Slave.into()),
            _ => block_on(role_for_empty_data_dir(config, dial, advertised))?.map(Into::into),
        };
    };
    // With a controller, the broker is a slave until it is elected.
    if page.has_controller
        || !page.is_master
        || config.role == BrokerRole::Slave && config.master.is_some()
    {
        return Ok(BrokerRole::Slave.into());
    }
    let other = block_on(find_master(config, dial))?.filter(|master| master != advertised);
    if let Some(other) = other {
        tracing::warn!(
            "{other} is now the master of replica set {}: this broker becomes its slave",
            config.broker
        );
        return Ok(BrokerRole::Slave.into());
    }
    Ok(role_as_master(config.role, Some(page)).into())
}

/// Returns the role of a broker that has a log and no replica page. It has never had a slave, or it
/// was restored from a backup. Then it must acknowledge nothing that the master of its replica set
/// would truncate.
async fn role_for_unreplicated_log(
    config: &BrokerConfig,
    dial: &PeerDialer,
    advertised: &str,
) -> anyhow::Result<StartupRole> {
    let mut set =
        discover_conclusively(config, dial, "may be a restored backup", Duration::ZERO).await?;
    // An operator who restores a backup has given up the other replicas.
    if set.awaits_slave(config, advertised) && !is_restored(&config.data_dir)? {
        set = discover_all_slaves(config, dial, advertised).await;
    }
    let role = role_beside(&set, config, dial, advertised).await;
    Ok(StartupRole { role, is_provisional: role != BrokerRole::Slave && !set.is_conclusive })
}

/// Queries the name servers until they list no offline slave that a log without a replica page must
/// be compared with.
async fn discover_all_slaves(
    config: &BrokerConfig,
    dial: &PeerDialer,
    advertised: &str,
) -> DiscoveredReplicaSet {
    let mut reported = false;
    loop {
        let set = discover(config, dial).await;
        if !set.awaits_slave(config, advertised) {
            return set;
        }
        let reason = format!(
            "this log has never had a slave, so it may be a snapshot that lacks the messages of an \
             offline slave. This master waits: start the slaves {:?}, or run `ringmq cluster forget \
             {} --number N`",
            &set.slave_numbers - &set.online_slaves,
            config.broker
        );
        if !std::mem::replace(&mut reported, true) {
            tracing::warn!("{reason}");
        }
        report_wait(config, dial, &reason).await;
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
}

/// Returns the role of a broker whose log has no replica page, beside these replicas.
async fn role_beside(
    set: &DiscoveredReplicaSet,
    config: &BrokerConfig,
    dial: &PeerDialer,
    advertised: &str,
) -> BrokerRole {
    let is_slave = match set.master.as_deref().filter(|master| *master != advertised) {
        Some(master) if !set.has_controller => {
            // A new slave may have crashed before it wrote its page.
            config.broker_id != 0
                || query_log_ids(config, dial, master)
                    .await
                    .is_ok_and(|(_, is_replicated)| is_replicated)
        }
        _ => set.has_controller,
    };
    if is_slave {
        tracing::warn!(
            "replica set {} has a controller or another master, and this log may be a restored backup: \
             the broker starts as a slave",
            config.broker
        );
    }
    if is_slave { BrokerRole::Slave } else { config.role }
}

/// Returns the role of a broker with an empty directory. If its replica set has messages, it
/// replicates them: its disk was replaced.
async fn role_for_empty_data_dir(
    config: &BrokerConfig,
    dial: &PeerDialer,
    advertised: &str,
) -> anyhow::Result<BrokerRole> {
    let DiscoveredReplicaSet { master, online_slaves, has_controller, .. } =
        discover_conclusively(config, dial, "is empty", REGISTRATION_GRACE).await?;
    let master = master.filter(|master| master != advertised);
    if let Some(master) = &master {
        // If that master's log was never replicated, it has the same name by mistake. It keeps the
        // name.
        let is_replicated = match query_log_ids(config, dial, master).await {
            Err(error) if error.is::<ClusterMismatch>() => return Err(error),
            found => found.is_ok_and(|(_, is_replicated)| is_replicated),
        };
        return Ok(if is_replicated { BrokerRole::Slave } else { config.role });
    }
    if has_controller {
        // The controller will elect one of the other replicas.
        return Ok(BrokerRole::Slave);
    }
    if !online_slaves.is_empty() {
        bail!(
            "{} is new, and replica set {} has slaves with its messages: promote one first \
             (`ringmq cluster promote {}`), then this broker replicates from it",
            config.data_dir.display(),
            config.broker,
            config.broker
        );
    }
    Ok(config.role)
}

/// Queries the name servers; a broker that may be a replica retries until the result is conclusive,
/// or fails. With a replaced disk it must not begin a second log only because it started first, or
/// because restarted name servers have not heard of its slaves yet. They get `grace` for that.
/// `state` describes the data directory.
async fn discover_conclusively(
    config: &BrokerConfig,
    dial: &PeerDialer,
    state: &str,
    grace: Duration,
) -> anyhow::Result<DiscoveredReplicaSet> {
    let started = Instant::now();
    let has_servers = !config.name_servers().is_empty() || config.namesrv_endpoint()?.is_some();
    let is_empty = !DataDir::exists(&config.data_dir);
    let is_restored = !is_empty && is_restored(&config.data_dir)?;
    // A lone broker and its one name server start in either order. Three name servers may run a
    // controller, which would replace a provisional master.
    let may_be_replica = config.name_servers().len() > if is_empty { 1 } else { 2 };
    let waits =
        may_be_replica || has_servers && (config.role == BrokerRole::SyncMaster || is_restored);
    let mut reported = false;
    let mut conclusive_since = None;
    loop {
        let set = discover(config, dial).await;
        conclusive_since = set.is_conclusive.then(|| conclusive_since.unwrap_or_else(Instant::now));
        let is_running = set.master.is_some() || !set.online_slaves.is_empty();
        let exists = set.has_controller || set.is_conclusive && is_running;
        let is_new = conclusive_since.is_some_and(|since| since.elapsed() >= grace);
        if exists || is_new || !waits {
            return Ok(set);
        }
        let reason = format!(
            "the data directory {state}, and no name server can tell whether replica set {} exists{}",
            config.broker,
            set.last_error.as_ref().map_or_else(String::new, |error| format!(" ({error})"))
        );
        ensure!(
            set.is_conclusive || started.elapsed() <= DISCOVERY_TIMEOUT,
            "{reason}: start the name servers, or correct `namesrv`"
        );
        if !std::mem::replace(&mut reported, true) {
            tracing::info!("waiting: {reason}");
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
}

/// Returns the role that a broker with this setting and this replica page takes as the master.
pub(crate) fn role_as_master(configured: BrokerRole, page: Option<&ReplicaPage>) -> BrokerRole {
    if configured == BrokerRole::AsyncMaster && page.is_some_and(|page| page.sync_replication) {
        tracing::warn!(
            "replication is no longer synchronous, because this broker's `role` is async_master. A \
             failover can lose acknowledged messages. To prevent that, remove the setting"
        );
    }
    if configured == BrokerRole::Slave { BrokerRole::Auto } else { configured }
}

/// Returns the log ids of the master, for a slave or a learner without a data directory. Waits for
/// the master.
pub(crate) fn wait_for_master_log_ids(
    config: &BrokerConfig,
    dial: &PeerDialer,
) -> anyhow::Result<InitialLogIds> {
    let disk = random_id();
    let is_learner = config.role == BrokerRole::Learner;
    block_on(async {
        let started = Instant::now();
        let mut reported = false;
        loop {
            let mut known = None;
            let master = match &config.master {
                Some(master) => Some(master.clone()),
                None => known.insert(discover(config, dial).await).master.clone(),
            };
            let found = match master {
                Some(address) => query_log_ids(config, dial, &address).await.map(|(ids, _)| ids),
                None if known.as_ref().is_some_and(|set| set.has_controller) => {
                    Err(anyhow::anyhow!(
                        "none is elected. Start a replica that has its data. If all have lost their disks, \
                     run `ringmq cluster forget {}` and start them again",
                        config.broker
                    ))
                }
                None => Err(anyhow::anyhow!("no name server knows one, and `master` is not set")),
            };
            let error = match found {
                Ok(ids) => return Ok(ids),
                Err(error) => error,
            };
            if started.elapsed() > DISCOVERY_TIMEOUT || error.is::<ClusterMismatch>() {
                let role = if is_learner { "learner" } else { "slave" };
                return Err(error).with_context(|| {
                    format!(
                        "this new {role} needs the master of replica set {}; only a broker with \
                         `broker_id = 0` begins a log",
                        config.broker
                    )
                });
            }
            if !std::mem::replace(&mut reported, true) {
                tracing::info!(
                    "waiting for the master of replica set {}: {error:#}",
                    config.broker
                );
            }
            // No election waits for a learner, and its ID may be that of a replica.
            if !is_learner {
                let known = match known {
                    Some(known) => known,
                    None => discover(config, dial).await,
                };
                report_empty_disk(config, dial, &known.servers_reporting_election, disk).await;
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    })?
}

/// Tells these name servers that this replica has lost its disk. Their election may be waiting for it,
/// while it waits for the winner.
async fn report_empty_disk(
    config: &BrokerConfig,
    dial: &PeerDialer,
    servers: &[String],
    disk: u64,
) {
    let address = advertised_address(config, SocketAddr::new(config.listen, config.port.max(1)));
    for server in servers {
        let report = async {
            let mut peer = ServerConnection::connect(dial, server, &config.broker).await?;
            let request = peer.request(Opcode::RegisterReplica, |fbb| {
                let args = RegisterReplicaArgs {
                    set: Some(fbb.create_string(&config.broker)),
                    replica: config.broker_id,
                    id: disk,
                    run: disk,
                    address: Some(fbb.create_string(&address)),
                    cluster: Some(fbb.create_string(&config.cluster)),
                    shards: Some(fbb.create_vector(&[ShardLog::new(0, 0)])),
                    ..Default::default()
                };
                RegisterReplica::create(fbb, &args)
            });
            request.await.map(drop)
        };
        if let Err(error) = report.await {
            tracing::debug!("name server {server}: {error:#}");
        }
    }
}

/// Tells the name servers what this starting master waits for. `ringmq doctor` cannot ask it.
pub(crate) async fn report_wait(config: &BrokerConfig, dial: &PeerDialer, reason: &str) {
    for server in name_servers(config).await {
        let report = async {
            let mut peer = ServerConnection::connect(dial, &server, &config.broker).await?;
            let request = peer.request(Opcode::BrokerHeartbeat, |fbb| {
                let broker = Some(fbb.create_string(&config.broker));
                let reason = Some(fbb.create_string(reason));
                let waiting =
                    Some(WaitingMaster::create(fbb, &WaitingMasterArgs { broker, reason }));
                BrokerHeartbeat::create(fbb, &BrokerHeartbeatArgs { waiting, ..Default::default() })
            });
            request.await.map(drop)
        };
        if let Ok(Err(error)) = tokio::time::timeout(NAME_SERVER_TIMEOUT, report).await {
            tracing::debug!("name server {server}: {error:#}");
        }
    }
}

/// The other replicas that name servers know, including offline ones.
#[derive(Debug, Default)]
pub(crate) struct OtherReplicas {
    pub(crate) addresses: BTreeSet<String>,
    /// The replica numbers of the slaves.
    pub(crate) numbers: BTreeSet<u32>,
    /// A controller knows the replica set.
    pub(crate) has_controller: bool,
}

/// Asks the name servers for the replicas that can repair this broker's log.
pub(crate) fn other_replicas(
    config: &BrokerConfig,
    dial: &PeerDialer,
) -> anyhow::Result<OtherReplicas> {
    let DiscoveredReplicaSet {
        repair_sources: mut addresses,
        slave_numbers: numbers,
        has_controller,
        ..
    } = block_on(discover(config, dial))?;
    addresses.extend(config.master.clone());
    addresses.retain(|address| Some(address) != config.advertise.as_ref());
    Ok(OtherReplicas { addresses, numbers, has_controller })
}

/// What the name servers know of the brokers that share this broker's name.
#[derive(Debug, Default)]
pub(super) struct DiscoveredReplicaSet {
    pub(super) master: Option<String>,
    /// The epoch in the controller's entry; 0 without one.
    pub(super) epoch: u32,
    /// Names of the cluster's other brokers, offline ones included.
    pub(super) other_brokers: BTreeSet<String>,
    /// Names of the other brokers that were retired or forgotten.
    pub(super) removed_brokers: BTreeSet<String>,
    /// The replica numbers of the slaves that are online.
    online_slaves: BTreeSet<u32>,
    /// The replica numbers of all slaves.
    slave_numbers: BTreeSet<u32>,
    /// A controller manages the replica set.
    has_controller: bool,
    /// The name servers that say that the controller is electing a master.
    servers_reporting_election: Vec<String>,
    /// A name server responded, and its controller, if it has one, has a leader.
    is_conclusive: bool,
    /// Why a name server did not respond.
    last_error: Option<String>,
    /// Addresses of all replicas.
    pub(super) replicas: BTreeSet<String>,
    /// Those without an offline master that only the routes list. For a starting master, that is
    /// itself at an earlier address, or the master that it has replaced.
    repair_sources: BTreeSet<String>,
}

impl DiscoveredReplicaSet {
    /// Whether a slave is offline, and nobody but this broker would compare their logs.
    fn awaits_slave(&self, config: &BrokerConfig, advertised: &str) -> bool {
        !self.has_controller
            && !config.skip_unrepaired
            && self.master.as_deref().is_none_or(|master| master == advertised)
            && !self.slave_numbers.is_subset(&self.online_slaves)
    }
}

/// Returns the master's address, if one is configured or a name server knows one.
async fn find_master(config: &BrokerConfig, dial: &PeerDialer) -> Option<String> {
    match &config.master {
        Some(master) => Some(master.clone()),
        None => discover(config, dial).await.master,
    }
}

pub(super) async fn name_servers(config: &BrokerConfig) -> Vec<String> {
    let mut servers = config.name_servers().to_vec();
    if let Ok(Some(endpoint)) = config.namesrv_endpoint() {
        servers.extend(endpoint.fetch_addresses().await.unwrap_or_default());
    }
    servers
}

/// Queries all name servers for this broker's replica set, and merges the results.
async fn discover(config: &BrokerConfig, dial: &PeerDialer) -> DiscoveredReplicaSet {
    let mut all = DiscoveredReplicaSet::default();
    for server in name_servers(config).await {
        match query_name_server(config, dial, &server).await {
            Ok(known) => {
                all.master = all.master.or(known.master);
                all.online_slaves.extend(known.online_slaves);
                all.slave_numbers.extend(known.slave_numbers);
                all.has_controller |= known.has_controller;
                all.servers_reporting_election.extend(known.servers_reporting_election);
                all.is_conclusive |= known.is_conclusive;
                all.replicas.extend(known.replicas);
                all.repair_sources.extend(known.repair_sources);
            }
            Err(error) => {
                let error = all.last_error.insert(format!("{server}: {error:#}"));
                tracing::debug!("name server {error}");
            }
        }
    }
    all
}

pub(super) async fn query_name_server(
    config: &BrokerConfig,
    dial: &PeerDialer,
    server: &str,
) -> anyhow::Result<DiscoveredReplicaSet> {
    let probe = connect(dial, server, server);
    tokio::time::timeout(NAME_SERVER_TIMEOUT, probe).await.context("connecting")??;
    let mut peer = ServerConnection::connect(dial, server, &config.broker).await?;
    let response =
        peer.request(Opcode::QueryCluster, |fbb| QueryCluster::create(fbb, &QueryClusterArgs {}));
    let response = response.await?;
    let table = frame::read_large_table::<QueryClusterAnswer<'_>>(&response)?;
    let mut set = DiscoveredReplicaSet { is_conclusive: true, ..DiscoveredReplicaSet::default() };
    let logs = KnownLogs::read(table.logs());
    set.removed_brokers = free_names(&logs).filter(|name| *name != config.broker).collect();
    let brokers = table.brokers().into_iter().flatten();
    for broker in brokers.filter(|b| b.broker() == config.broker && b.idle_ms() < OFFLINE_AFTER_MS)
    {
        match broker.broker_id() {
            0 => set.master = Some(broker.address().to_owned()),
            id => _ = set.online_slaves.insert(id - 1),
        }
    }
    let all = table.brokers().into_iter().chain(table.away()).flatten();
    for broker in all {
        if broker.broker() == config.broker {
            set.replicas.insert(broker.address().to_owned());
            set.slave_numbers.extend(broker.broker_id().checked_sub(1));
            if broker.broker_id() != 0 || set.master.as_deref() == Some(broker.address()) {
                set.repair_sources.insert(broker.address().to_owned());
            }
        } else if broker.cluster().is_none_or(|it| it.is_empty() || it == config.cluster) {
            set.other_brokers.insert(broker.broker().to_owned());
        }
    }
    // A name server without a controller rejects this.
    let response = peer.request(Opcode::QueryController, |fbb| {
        QueryController::create(fbb, &QueryControllerArgs {})
    });
    if let Ok(response) = response.await {
        let table = frame::read_large_table::<QueryControllerAnswer<'_>>(&response)?;
        let entry = table.sets().into_iter().flatten().find(|entry| entry.set() == config.broker);
        (set.has_controller, set.is_conclusive) = (entry.is_some(), table.leader() != 0);
        set.epoch = entry.map_or(0, |entry| entry.epoch());
        set.servers_reporting_election
            .extend(entry.filter(|entry| entry.electing() > 0).map(|_| server.to_owned()));
        let replicas = entry.and_then(|entry| entry.replicas()).into_iter().flatten();
        for replica in replicas {
            set.replicas.insert(replica.address().to_owned());
            set.slave_numbers.insert(replica.replica());
            set.repair_sources.insert(replica.address().to_owned());
        }
    }
    Ok(set)
}

/// Returns the log ids of a master, and whether its log has been replicated before.
async fn query_log_ids(
    config: &BrokerConfig,
    dial: &PeerDialer,
    address: &str,
) -> anyhow::Result<(InitialLogIds, bool)> {
    let mut peer = ServerConnection::connect(dial, address, &config.broker).await?;
    let ServerHello { cluster, broker, broker_id: id, shards, .. } = peer.server().clone();
    if (broker.as_str(), id) != (config.broker.as_str(), 0) {
        bail!("{address} is broker {broker:?} with the id {id}, not the master");
    }
    if cluster != config.cluster {
        return Err(anyhow::Error::new(ClusterMismatch {
            broker: config.broker.clone(),
            address: address.to_owned(),
            there: cluster,
            here: config.cluster.clone(),
        }));
    }
    let mut ids = Vec::new();
    let mut is_replicated = false;
    let learner = config.role == BrokerRole::Learner;
    for shard in 0..shards {
        let response = peer.request_shard(Opcode::ReplicateEpochs, shard, |fbb| {
            let args = ReplicateEpochsArgs {
                replica: if learner { LEARNER_REPLICA_NUMBER } else { config.broker_id },
                learner,
                format: DataFormat::NEWEST.0,
                ..Default::default()
            };
            ReplicateEpochs::create(fbb, &args)
        });
        let response = response.await?;
        let response = frame::read_table::<ReplicateEpochsAnswer<'_>>(&response)?;
        ids.push(response.log_id());
        is_replicated |= response.in_set();
    }
    let args = QueryBrokerArgs::default();
    let report = peer.request(Opcode::QueryBroker, |fbb| QueryBroker::create(fbb, &args)).await?;
    let report = frame::read_table::<QueryBrokerAnswer<'_>>(&report)?;
    let format = DataFormat(report.format_max()).clamp(DataFormat::PREVIOUS, DataFormat::NEWEST);
    Ok((InitialLogIds { ids, format, are_new: false }, is_replicated))
}
