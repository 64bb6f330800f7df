//! Before a broker starts: who leads its set, and which log a new slave is to copy.

use super::dial::connect;
use super::peer::Peer;
use crate::advertise::advertised;
use crate::config::{BrokerConfig, Role};
use crate::data_dir::{DataDir, NewLogs, random_id};
use anyhow::{Context, bail};
use ringmq_access::exchange::ServerHello;
use ringmq_addresses::Backoff;
use ringmq_core::replicate::page::Page;
use ringmq_schema::admin::{QueryBroker, QueryBrokerAnswer, QueryBrokerArgs};
use ringmq_schema::controller::{
    QueryController, QueryControllerAnswer, QueryControllerArgs, RegisterReplica,
    RegisterReplicaArgs, ShardLog,
};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::replicate::{ReplicateEpochs, ReplicateEpochsAnswer, ReplicateEpochsArgs};
use ringmq_schema::route::{QueryCluster, QueryClusterAnswer, QueryClusterArgs};
use ringmq_service::tls::Dial;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A new slave waits for its master for this long.
const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(200);
/// Within this time, a running broker has registered at a name server that has just started.
const REGISTERED: Duration = Backoff::NAME_SERVERS.max.saturating_add(Duration::from_secs(1));
/// A master that a name server has not heard for longer is not there.
const SILENT_MS: u64 = 3_000;

/// The set is one of another cluster. No wait changes that.
#[derive(Debug, thiserror::Error)]
#[error(
    "the broker {broker} at {address} is in the cluster {there}, and this one would be in {here}: start it with \
     --cluster {there}, or give it another --broker name"
)]
struct OtherCluster {
    broker: String,
    address: String,
    there: String,
    here: String,
}

fn run<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.context("making a runtime for the first requests")?.block_on(work))
}

/// Returns the role in which a broker starts. One that has been in a set keeps the role that it had
/// last, unless another broker leads the set by now: that one may have messages which this log
/// lacks. `page` is the replica page of a shard, if there is one.
pub(crate) fn role(
    (config, dial): (&BrokerConfig, &Dial),
    page: Option<&Page>,
    advertised: &str,
) -> anyhow::Result<Role> {
    let Some(page) = page else {
        if config.role == Role::Slave && config.broker_id == 0 {
            bail!("a slave needs its own ID in replica set {}: use --broker-id 1", config.broker);
        }
        return match config.role {
            Role::Slave => Ok(Role::Slave),
            _ if DataDir::exists(&config.data_dir) => {
                run(role_of_unreplicated(config, dial, advertised))?
            }
            _ => run(role_of_new(config, dial, advertised))?,
        };
    };
    // The controller says when it leads.
    if page.is_governed || !page.leads || config.role == Role::Slave && config.master.is_some() {
        return Ok(Role::Slave);
    }
    let other = run(master(config, dial))?.filter(|master| master != advertised);
    if let Some(other) = other {
        tracing::warn!(
            "{other} is now the master of replica set {}: this broker becomes its slave",
            config.broker
        );
        return Ok(Role::Slave);
    }
    Ok(leading(config.role, Some(page)))
}

/// Returns the role of a broker that has a log and no replica page. It has never had a slave, or it was
/// restored from a backup. Then it must acknowledge nothing that the master of its set would truncate.
async fn role_of_unreplicated(
    config: &BrokerConfig,
    dial: &Dial,
    advertised: &str,
) -> anyhow::Result<Role> {
    let set = find_surely(config, dial, "may be a restored backup", Duration::ZERO).await?;
    let follows = match set.master.filter(|master| master != advertised) {
        Some(master) if !set.is_governed => {
            ids(config, dial, &master).await.is_ok_and(|(_, is_set)| is_set)
        }
        _ => set.is_governed,
    };
    if follows {
        tracing::warn!(
            "replica set {} has a controller or another master, and this log may be a restored backup: \
             the broker starts as a slave",
            config.broker
        );
    }
    Ok(if follows { Role::Slave } else { config.role })
}

/// Returns the role of a broker with an empty directory. If its set has messages, it copies them: its
/// disk was replaced.
async fn role_of_new(config: &BrokerConfig, dial: &Dial, advertised: &str) -> anyhow::Result<Role> {
    let Set { master, has_slaves, is_governed, .. } =
        find_surely(config, dial, "is empty", REGISTERED).await?;
    let master = master.filter(|master| master != advertised);
    if let Some(master) = &master {
        // Without copies of its log, another broker has this name by mistake. It keeps the name.
        let is_set = match ids(config, dial, master).await {
            Err(error) if error.is::<OtherCluster>() => return Err(error),
            found => found.is_ok_and(|(_, is_set)| is_set),
        };
        return Ok(if is_set { Role::Slave } else { config.role });
    }
    if is_governed {
        // One of the others will lead.
        return Ok(Role::Slave);
    }
    if has_slaves {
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

/// Asks the name servers, for a `sync_master` until one of them knows. With a replaced disk it must not
/// begin a second log only because it started first, or because restarted name servers have not heard of
/// its slaves yet. They get `grace` for that. `state` describes the data directory.
async fn find_surely(
    config: &BrokerConfig,
    dial: &Dial,
    state: &str,
    grace: Duration,
) -> anyhow::Result<Set> {
    let begun = Instant::now();
    let has_servers = !config.name_servers().is_empty() || config.endpoint()?.is_some();
    let (mut reported, mut sure_since) = (false, None);
    loop {
        let set = find(config, dial).await;
        sure_since = set.is_sure.then(|| sure_since.unwrap_or_else(Instant::now));
        let exists = set.is_governed || set.is_sure && (set.master.is_some() || set.has_slaves);
        let is_new = sure_since.is_some_and(|since| since.elapsed() >= grace);
        if exists || is_new || config.role != Role::SyncMaster || !has_servers {
            return Ok(set);
        }
        let why = format!(
            "the data directory {state}, and no name server can tell whether replica set {} exists",
            config.broker
        );
        if begun.elapsed() > PATIENCE && !set.is_sure {
            bail!("{why}: start the name servers, or correct `namesrv`");
        }
        if !std::mem::replace(&mut reported, true) {
            tracing::info!("waiting: {why}");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the role of a broker that leads. A slave that was promoted leads as its master did.
pub(crate) fn leading(set: Role, page: Option<&Page>) -> Role {
    match set {
        Role::Slave if page.is_some_and(|page| page.waits) => Role::SyncMaster,
        Role::Slave => Role::AsyncMaster,
        role => role,
    }
}

/// Returns the log ids of the master, for a slave without a data directory. Waits for the master.
pub(crate) fn logs(config: &BrokerConfig, dial: &Dial) -> anyhow::Result<NewLogs> {
    let disk = random_id();
    run(async {
        let begun = Instant::now();
        let mut reported = false;
        loop {
            let mut known = None;
            let master = match &config.master {
                Some(master) => Some(master.clone()),
                None => known.insert(find(config, dial).await).master.clone(),
            };
            let found = match master {
                Some(address) => ids(config, dial, &address).await.map(|(ids, _)| ids),
                None if known.as_ref().is_some_and(|set| set.is_governed) => Err(anyhow::anyhow!(
                    "none is elected. Start a replica that has its data. If all have lost their disks, \
                     run `ringmq cluster forget {}` and start them again",
                    config.broker
                )),
                None => Err(anyhow::anyhow!("no name server knows one, and `master` is not set")),
            };
            let error = match found {
                Ok(ids) => return Ok(ids),
                Err(error) => error,
            };
            if begun.elapsed() > PATIENCE || error.is::<OtherCluster>() {
                return Err(error).with_context(|| {
                    format!("this new slave needs the master of replica set {}", config.broker)
                });
            }
            if !std::mem::replace(&mut reported, true) {
                tracing::info!(
                    "waiting for the master of replica set {}: {error:#}",
                    config.broker
                );
            }
            let known = match known {
                Some(known) => known,
                None => find(config, dial).await,
            };
            report_empty_disk(config, dial, &known.electing, disk).await;
            tokio::time::sleep(PAUSE).await;
        }
    })?
}

/// Tells these name servers that this replica has lost its disk. Their election may be waiting for it,
/// while it waits for the winner.
async fn report_empty_disk(config: &BrokerConfig, dial: &Dial, servers: &[String], disk: u64) {
    let address = advertised(config, SocketAddr::new(config.listen, config.port.max(1)));
    for server in servers {
        let report = async {
            let mut peer = Peer::connect(dial, server, &config.broker).await?;
            let asked = peer.ask(Opcode::RegisterReplica, |fbb| {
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
            asked.await.map(drop)
        };
        if let Err(error) = report.await {
            tracing::debug!("name server {server}: {error:#}");
        }
    }
}

/// Returns the addresses of the other replicas that name servers know, including offline ones, and
/// whether a controller knows the set.
pub(crate) fn other_replicas(
    config: &BrokerConfig,
    dial: &Dial,
) -> anyhow::Result<(BTreeSet<String>, bool)> {
    let Set { mut replicas, is_governed, .. } = run(find(config, dial))?;
    replicas.extend(config.master.clone());
    replicas.retain(|address| Some(address) != config.advertise.as_ref());
    Ok((replicas, is_governed))
}

/// Brokers with the name of this one.
#[derive(Debug, Default)]
struct Set {
    master: Option<String>,
    has_slaves: bool,
    /// A controller knows the set.
    is_governed: bool,
    /// The name servers that say that the controller is electing a master.
    electing: Vec<String>,
    /// A name server responded, and its controller, if it has one, has a leader.
    is_sure: bool,
    /// Addresses of all of them.
    replicas: BTreeSet<String>,
}

/// Returns the address of the broker that leads the set, if one is set or a name server knows one.
async fn master(config: &BrokerConfig, dial: &Dial) -> Option<String> {
    match &config.master {
        Some(master) => Some(master.clone()),
        None => find(config, dial).await.master,
    }
}

async fn name_servers(config: &BrokerConfig) -> Vec<String> {
    let mut servers = config.name_servers().to_vec();
    if let Ok(Some(endpoint)) = config.endpoint() {
        servers.extend(endpoint.ask().await.unwrap_or_default());
    }
    servers
}

/// Asks the name servers.
async fn find(config: &BrokerConfig, dial: &Dial) -> Set {
    let mut all = Set::default();
    for server in name_servers(config).await {
        match known_at(config, dial, &server).await {
            Ok(known) => {
                all.master = all.master.or(known.master);
                all.has_slaves |= known.has_slaves;
                all.is_governed |= known.is_governed;
                all.electing.extend(known.electing);
                all.is_sure |= known.is_sure;
                all.replicas.extend(known.replicas);
            }
            Err(error) => tracing::debug!("name server {server}: {error:#}"),
        }
    }
    all
}

async fn known_at(config: &BrokerConfig, dial: &Dial, server: &str) -> anyhow::Result<Set> {
    // A name server that is away must not hold up a start for long.
    let trying = connect(dial, server, server);
    tokio::time::timeout(Duration::from_secs(1), trying).await.context("connecting")??;
    let mut peer = Peer::connect(dial, server, &config.broker).await?;
    let answer =
        peer.ask(Opcode::QueryCluster, |fbb| QueryCluster::create(fbb, &QueryClusterArgs {}));
    let answer = answer.await?;
    let table = frame::read_large_table::<QueryClusterAnswer<'_>>(&answer)?;
    let mut set = Set { is_sure: true, ..Set::default() };
    let brokers = table.brokers().into_iter().flatten();
    for broker in brokers.filter(|b| b.broker() == config.broker && b.idle_ms() < SILENT_MS) {
        match broker.broker_id() {
            0 => set.master = Some(broker.address().to_owned()),
            _ => set.has_slaves = true,
        }
    }
    let all = table.brokers().into_iter().chain(table.away()).flatten();
    let replicas = all.filter(|broker| broker.broker() == config.broker);
    set.replicas.extend(replicas.map(|broker| broker.address().to_owned()));
    // A name server without a controller refuses this.
    let answer = peer
        .ask(Opcode::QueryController, |fbb| QueryController::create(fbb, &QueryControllerArgs {}));
    if let Ok(answer) = answer.await {
        let table = frame::read_large_table::<QueryControllerAnswer<'_>>(&answer)?;
        let entry = table.sets().into_iter().flatten().find(|entry| entry.set() == config.broker);
        (set.is_governed, set.is_sure) = (entry.is_some(), table.leader() != 0);
        set.electing.extend(entry.filter(|entry| entry.electing() > 0).map(|_| server.to_owned()));
        let replicas = entry.and_then(|entry| entry.replicas()).into_iter().flatten();
        set.replicas.extend(replicas.map(|replica| replica.address().to_owned()));
    }
    Ok(set)
}

/// Returns the log ids of a master, and whether its log was copied before.
async fn ids(config: &BrokerConfig, dial: &Dial, address: &str) -> anyhow::Result<(NewLogs, bool)> {
    let mut peer = Peer::connect(dial, address, &config.broker).await?;
    let ServerHello { cluster, broker, broker_id: id, shards, .. } = peer.server().clone();
    if (broker.as_str(), id) != (config.broker.as_str(), 0) {
        bail!("{address} is broker {broker:?} with the id {id}, not the master");
    }
    if cluster != config.cluster {
        return Err(anyhow::Error::new(OtherCluster {
            broker: config.broker.clone(),
            address: address.to_owned(),
            there: cluster,
            here: config.cluster.clone(),
        }));
    }
    let (mut ids, mut is_set) = (Vec::new(), false);
    for shard in 0..shards {
        let answer = peer.ask_shard(Opcode::ReplicateEpochs, shard, |fbb| {
            let args = ReplicateEpochsArgs {
                replica: config.broker_id,
                format: ringmq_core::Format::NEWEST.0,
                ..Default::default()
            };
            ReplicateEpochs::create(fbb, &args)
        });
        let answer = answer.await?;
        let answer = frame::read_table::<ReplicateEpochsAnswer<'_>>(&answer)?;
        ids.push(answer.log_id());
        is_set |= answer.in_set();
    }
    let args = QueryBrokerArgs::default();
    let report = peer.ask(Opcode::QueryBroker, |fbb| QueryBroker::create(fbb, &args)).await?;
    let is_finalized =
        frame::read_table::<QueryBrokerAnswer<'_>>(&report)?.finalized() == Some(true);
    Ok((NewLogs { ids, is_finalized }, is_set))
}
