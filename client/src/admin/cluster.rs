//! Lists, inspects and drains brokers and their shards.

use super::Admin;
use super::types::{LearnerStatus, ShardStatus, SlaveStatus};
use crate::boxed::BoxFuture;
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::route::no_master_message;
use crate::types::BrokerStatus;
use ringmq_schema::admin as wire;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::{
    BrokerEntry, ForgetBroker, ForgetBrokerArgs, QueryClusterAnswer, RegisterGateway,
    RegisterGatewayArgs,
};
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

/// Poll interval while the name servers know no master.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A command sends many requests. For this long, they rely on one list of the brokers.
const ONE_CLUSTER_TTL: Duration = Duration::from_secs(1);
/// The operation of the error that refuses a change because several clusters share the name servers.
pub const SELECT_CLUSTER_OPERATION: &str = "select cluster";

impl Admin {
    /// Brokers that are connected to the name servers, sorted by name.
    pub async fn brokers(&self) -> Result<Vec<BrokerStatus>> {
        Ok(self.online_and_offline_brokers().await?.0)
    }

    /// Brokers that were connected to the name servers and are offline, sorted by name.
    /// [`BrokerStatus::idle`] says for how long. Name servers remember such brokers until they are forgotten, by
    /// default.
    ///
    /// A replica set that has had no master since the name servers started is listed as a master
    /// with 0 [shards](BrokerStatus::shards). The name servers do not know its topics.
    pub async fn brokers_away(&self) -> Result<Vec<BrokerStatus>> {
        Ok(self.online_and_offline_brokers().await?.1)
    }

    /// The keys of the settings with whose values some name server can forget an offline broker by
    /// itself: `data_dir` if it has none, and `remember_brokers`.
    pub async fn unsafe_name_server_settings(&self) -> Result<Vec<String>> {
        let mut keys = BTreeSet::new();
        for response in self.routes().refresh_addresses().await? {
            let table = response.read::<QueryClusterAnswer<'_>>("query cluster")?;
            keys.extend(table.unsafe_settings().into_iter().flatten().map(str::to_owned));
        }
        Ok(keys.into_iter().collect())
    }

    /// Fails if several clusters share the name servers, and the client has not
    /// [selected one](crate::ClientBuilder::cluster_name). Changes of topics, queues, groups, users and
    /// functions check this themselves.
    pub async fn check_one_cluster(&self) -> Result<()> {
        let seen_at = *self.single_cluster_seen_at.lock().unwrap_or_else(PoisonError::into_inner);
        if seen_at.is_some_and(|at| at.elapsed() < ONE_CLUSTER_TTL) {
            return Ok(());
        }
        let (online, offline) = self.online_and_offline_brokers().await?;
        let names = cluster_names(online.iter().chain(&offline));
        if names.len() <= 1 {
            return Ok(());
        }
        let text = format!(
            "the clusters {} share the name servers: select one with --cluster-name or \
             RINGMQ_CLUSTER_NAME",
            Vec::from_iter(names).join(", ")
        );
        Err(Error::invalid(SELECT_CLUSTER_OPERATION, text))
    }

    /// Returns the brokers that are connected to at least one name server, and those that are
    /// offline for all.
    pub(crate) fn online_and_offline_brokers(
        &self,
    ) -> BoxFuture<'_, Result<(Vec<BrokerStatus>, Vec<BrokerStatus>)>> {
        Box::pin(async move {
            let mut connected = BTreeMap::new();
            let mut offline = BTreeMap::new();
            for response in self.routes().refresh_addresses().await? {
                let table = response.read::<QueryClusterAnswer<'_>>("query cluster")?;
                for broker in table.brokers().into_iter().flatten() {
                    // Prefer a broker's later incarnation, and within one the latest heartbeat.
                    // A name server that has just started may not know of another directory yet.
                    let order = |b: &BrokerStatus| {
                        let has_warning = b.is_unconfirmed || b.had_other_directory;
                        (b.instance, has_warning, std::cmp::Reverse(b.idle))
                    };
                    insert_if_greater(&mut connected, read_broker(&broker), order);
                }
                for broker in table.away().into_iter().flatten() {
                    // A name server that has seen the broker knows more than one that has only a
                    // placeholder for it.
                    let order = |b: &BrokerStatus| {
                        (
                            b.shards > 0,
                            b.is_unconfirmed,
                            b.waits_for.is_some(),
                            std::cmp::Reverse(b.idle),
                        )
                    };
                    insert_if_greater(&mut offline, read_broker(&broker), order);
                }
            }
            offline.retain(|identity, _| !connected.contains_key(identity));
            let is_one = cluster_names(connected.values().chain(offline.values())).len() == 1;
            *self.single_cluster_seen_at.lock().unwrap_or_else(PoisonError::into_inner) =
                is_one.then(Instant::now);
            Ok((connected.into_values().collect(), offline.into_values().collect()))
        })
    }

    /// Looks up a broker's address, unless the connection pool already has it.
    pub(crate) async fn discover_broker(&self, broker: &str) -> Result<()> {
        if !self.rpc().pool.has_address(broker) {
            self.masters("find a broker").await?;
        }
        Ok(())
    }

    /// The masters that the name servers know. Waits for the first one, because a cluster that
    /// starts has none yet.
    pub(crate) fn masters(
        &self,
        operation: &'static str,
    ) -> BoxFuture<'_, Result<Vec<BrokerStatus>>> {
        Box::pin(async move {
            let (online, _) = self.brokers_once_master_online(operation).await?;
            Ok(online.into_iter().filter(is_master).collect())
        })
    }

    /// The master with this name. Fails with [`ErrorKind::NotFound`] unless it is online.
    pub(super) async fn online_master(
        &self,
        operation: &'static str,
        broker: &str,
    ) -> Result<BrokerStatus> {
        let found = self.masters(operation).await?.into_iter().find(|it| it.broker == broker);
        let text = "no broker with this name is connected to the name servers";
        found.ok_or_else(|| Error::new(ErrorKind::NotFound, operation, text).on(broker))
    }

    /// Polls [`Admin::online_and_offline_brokers`] until a master is online.
    pub(super) fn brokers_once_master_online(
        &self,
        operation: &'static str,
    ) -> BoxFuture<'_, Result<(Vec<BrokerStatus>, Vec<BrokerStatus>)>> {
        Box::pin(async move {
            let deadline = tokio::time::Instant::now() + self.request_timeout();
            loop {
                let (brokers, offline) = self.online_and_offline_brokers().await?;
                if brokers.iter().any(is_master) {
                    return Ok((brokers, offline));
                }
                if tokio::time::Instant::now() >= deadline {
                    let masters = offline.into_iter().filter(|broker| broker.broker_id == 0);
                    let sets: Vec<String> = masters.map(|master| master.broker).collect();
                    let mut text = format!(
                        "the name servers knew no broker within {:?}",
                        self.request_timeout()
                    );
                    if !sets.is_empty() {
                        text = format!("{text}: {}", no_master_message(&sets));
                    }
                    return Err(Error::new(ErrorKind::Unreachable, operation, text));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }

    /// Statistics of a broker's shards.
    pub async fn shards(&self, broker: &str) -> Result<Vec<ShardStatus>> {
        let operation = "query shards";
        let brokers = self.brokers().await?;
        let Some(found) = brokers.iter().find(|known| known.broker == broker) else {
            let text = "the name servers know no broker with this name";
            return Err(Error::new(ErrorKind::NotFound, operation, text).on(broker));
        };
        let mut shards = Vec::new();
        for shard in 0..found.shards {
            let request = RequestHeader::new(Opcode::QueryShard, operation).shard(shard);
            let response = self.call_broker(&found.broker, request, |fbb| {
                wire::QueryShard::create(fbb, &wire::QueryShardArgs {})
            });
            let response = response.await.map_err(|error| error.on(format!("{broker}/{shard}")))?;
            let table = response.read::<wire::QueryShardAnswer<'_>>(operation)?;
            shards.push(ShardStatus {
                broker: broker.to_owned(),
                shard,
                epoch: table.epoch(),
                appended: table.appended(),
                written: table.written(),
                flushed: table.flushed(),
                messages_in: table.messages_in(),
                messages_out: table.messages_out(),
                bytes_in: table.bytes_in(),
                bytes_out: table.bytes_out(),
                queues: table.queues(),
                connections: table.connections(),
                uptime: Duration::from_millis(table.uptime_ms()),
                failed: table.failed().map(str::to_owned),
                damaged_bytes: table.damaged_bytes(),
                damaged_messages: table.damaged_messages(),
                drained: table.drained(),
                behind: table.behind(),
                refuses: table.refuses().map(str::to_owned),
                log_bytes: table.log_bytes(),
                queues_set_back: table.queues_set_back(),
                follows: table.follows(),
                slaves: table
                    .slaves()
                    .into_iter()
                    .flatten()
                    .map(|slave| read_slave(&slave))
                    .collect(),
                learners: table.learners().into_iter().flatten().map(read_learner).collect(),
                disk_bytes: table.disk_bytes(),
                disk_free_bytes: table.disk_free(),
                disk_reserve_bytes: table.disk_reserve(),
                append_p99: Duration::from_micros(table.append_p99_us()),
                flush_p99: Duration::from_micros(table.flush_p99_us()),
                busy: Duration::from_micros(table.busy_us()),
            });
        }
        Ok(shards)
    }

    /// Takes a broker out of service. It accepts no more messages and no new topics, and its
    /// messages can still be consumed. It stays drained over restarts, until [`Admin::undrain`].
    /// [`ShardStatus::behind`] says how many messages are left to consume.
    pub async fn drain(&self, broker: &str) -> Result<()> {
        self.set_drained("drain broker", broker, true).await
    }

    /// Takes a drained broker into service again.
    pub async fn undrain(&self, broker: &str) -> Result<()> {
        self.set_drained("undrain broker", broker, false).await
    }

    /// Makes the cluster know a running master by its current data directory, and forget any other
    /// that it has had. This ends [`BrokerStatus::is_unconfirmed`] and
    /// [`BrokerStatus::had_other_directory`].
    pub async fn confirm_broker(&self, broker: &str) -> Result<()> {
        self.forget_at_name_servers(broker, 0, true).await
    }

    pub(super) async fn forget_at_name_servers(
        &self,
        broker: &str,
        broker_id: u32,
        other_logs: bool,
    ) -> Result<()> {
        let request = RequestHeader::new(Opcode::ForgetBroker, "forget broker");
        let routes = self.routes();
        let acts_for = self.impersonated_user();
        let sent = routes.broadcast(acts_for.as_ref(), request, |fbb| {
            let broker = Some(fbb.create_string(broker));
            ForgetBroker::create(fbb, &ForgetBrokerArgs { broker, broker_id, other_logs })
        });
        sent.await
    }

    /// Tells every name server to proxy RocketMQ clients to this machine, at this port, as long as
    /// it is connected to this client. Repeat it, because name servers may restart. Only for
    /// gateways that are servers of the cluster: see
    /// [`Client::acting_for`](crate::Client::acting_for).
    pub async fn register_gateway(&self, port: u16) -> Result<()> {
        let request = RequestHeader::new(Opcode::RegisterGateway, "register gateway");
        let routes = self.routes();
        let acts_for = self.impersonated_user();
        let sent = routes.broadcast(acts_for.as_ref(), request, |fbb| {
            RegisterGateway::create(fbb, &RegisterGatewayArgs { port })
        });
        sent.await
    }

    async fn set_drained(
        &self,
        operation: &'static str,
        broker: &str,
        drained: bool,
    ) -> Result<()> {
        let found = self.online_master(operation, broker).await?;
        let request = RequestHeader::new(Opcode::DrainBroker, operation);
        let response = self.call_broker(&found.broker, request, |fbb| {
            wire::DrainBroker::create(fbb, &wire::DrainBrokerArgs { drained, retired: false })
        });
        response.await.map_err(|error| error.on(broker))?;
        Ok(())
    }
}

/// Whether a request changes something that was found by a name, which several clusters may have.
pub(super) fn needs_one_cluster(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::CreateTopic
            | Opcode::AlterTopic
            | Opcode::GrowTopic
            | Opcode::DeleteTopic
            | Opcode::PurgeQueue
            | Opcode::EmptyTrash
            | Opcode::CreateGroup
            | Opcode::AlterGroup
            | Opcode::DeleteGroup
            | Opcode::ResetOffsets
            | Opcode::DeleteOffsets
            | Opcode::DiscardLetters
            | Opcode::ChangeAccess
            | Opcode::ChangeFunction
            | Opcode::BeginMoves
            | Opcode::CancelMoves
            | Opcode::FinalizeFormat
    )
}

pub(super) fn is_master(broker: &BrokerStatus) -> bool {
    broker.broker_id == 0 && broker.shards > 0
}

fn cluster_names<'a>(brokers: impl Iterator<Item = &'a BrokerStatus>) -> BTreeSet<&'a str> {
    brokers.map(|broker| broker.cluster.as_str()).filter(|name| !name.is_empty()).collect()
}

fn read_learner(learner: wire::Learner<'_>) -> LearnerStatus {
    LearnerStatus {
        id: learner.id(),
        address: learner.address().unwrap_or_default().to_owned(),
        behind_bytes: learner.behind_bytes(),
        behind: Duration::from_millis(learner.behind_ms()),
    }
}

fn read_slave(slave: &wire::Slave<'_>) -> SlaveStatus {
    SlaveStatus {
        number: slave.replica(),
        address: slave.address().unwrap_or_default().to_owned(),
        is_in_sync: slave.is_member(),
        lacks: slave.behind_bytes(),
        behind: Duration::from_millis(slave.behind_ms()),
    }
}

/// Keeps, for each broker, the entry that is greatest by `order`.
fn insert_if_greater<K: Ord>(
    known: &mut BTreeMap<(String, u32), BrokerStatus>,
    broker: BrokerStatus,
    order: impl Fn(&BrokerStatus) -> K,
) {
    let identity = (broker.broker.clone(), broker.broker_id);
    if known.get(&identity).is_none_or(|present| order(present) < order(&broker)) {
        known.insert(identity, broker);
    }
}

fn read_broker(broker: &BrokerEntry<'_>) -> BrokerStatus {
    BrokerStatus {
        cluster: broker.cluster().unwrap_or_default().to_owned(),
        broker: broker.broker().to_owned(),
        broker_id: broker.broker_id(),
        address: broker.address().to_owned(),
        instance: broker.instance(),
        shards: broker.shards(),
        topics: broker.topics(),
        version: broker.version(),
        idle: Duration::from_millis(broker.idle_ms()),
        topics_lost: broker.lost_topics(),
        is_unconfirmed: broker.unconfirmed(),
        had_other_directory: broker.had_other_log(),
        waits_for: broker.waits_for().map(str::to_owned),
    }
}
