//! What all connections share: the client of the cluster, and a port for each broker.
//!
//! RocketMQ's clients know brokers by address, and not every request names one. So each broker has
//! a port here, by which requests are told apart.

mod commits;

use crate::agents::{Agent, Agents};
use crate::amqp;
use crate::clients::Clients;
use crate::config::Config;
use crate::grpc::Held;
use crate::layout::SHARDS_UNKNOWN;
use crate::listing::Listing;
use crate::locks::Locks;
use crate::metrics::Figures;
use crate::mqtt::Hub;
use crate::pairs::Pairs;
use crate::receivers::Receivers;
use crate::resets::Resets;
use crate::senders::Senders;
use crate::sharing::Sharing;
use crate::tls;
use crate::transactions::Transactions;
use anyhow::Context;
use ringmq::{Admin, Client, GroupAccess, NameServers, Queue, Result, StoredMessageId, Tls};
use ringmq_tls::Connector;
use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsAcceptor;

/// Ports from one broker to the next. Between them are those that clients use with
/// `vipChannelEnabled`, two below.
const PORT_STEP: u16 = 4;
/// See [`PORT_STEP`].
const VIP_STEP: u16 = 2;
/// Pause before name servers are tried again.
const CONNECT_PAUSE: Duration = Duration::from_millis(500);
/// The user as which servers of a cluster connect, with the cluster key.
const SERVER: &str = "$server";
/// Name under which the gateway produces.
pub(crate) const NAME: &str = "ringmq-gateway";

/// Who connects to a port.
#[derive(Debug, Clone)]
pub(crate) enum Port {
    /// Clients that ask what name servers know.
    Names,
    /// Clients that ask a broker.
    Broker(Arc<str>),
    /// Clients with gRPC.
    Grpc,
    /// Clients with MQTT.
    Mqtt { needs_tls: bool },
    /// Clients with AMQP.
    Amqp { needs_tls: bool },
}

/// A listener, and whose port it is.
pub(crate) type Listening = (TcpListener, Port);

/// A broker, as clients reach it.
#[derive(Debug, Clone)]
pub(crate) struct Reached {
    pub(crate) port: u16,
    pub(crate) shards: u16,
    pub(crate) cluster: Arc<str>,
}

/// See the module.
pub(crate) struct Gateway {
    pub(crate) config: Config,
    pub(crate) client: Client,
    pub(crate) admin: Admin,
    /// For what the gateway itself does, and for all clients without access control.
    pub(crate) own: Arc<Agent>,
    pub(crate) agents: Agents,
    pub(crate) senders: Senders,
    pub(crate) clients: Clients,
    pub(crate) sharing: Sharing,
    pub(crate) locks: Locks,
    pub(crate) resets: Resets,
    pub(crate) pairs: Pairs,
    pub(crate) transactions: Transactions,
    /// What clients with gRPC consume, and its port's certificate.
    pub(crate) receivers: Receivers,
    pub(crate) held: Held,
    pub(crate) tls: TlsAcceptor,
    /// What clients with MQTT share.
    pub(crate) mqtt: Hub,
    /// What clients with AMQP share.
    pub(crate) amqp: amqp::Hub,
    pub(crate) listing: Listing,
    pub(crate) figures: Arc<Figures>,
    /// The gateway takes no new clients.
    pub(crate) stopping: watch::Sender<bool>,
    /// If connections to the cluster are encrypted.
    pub(crate) connector: Option<Connector>,
    brokers: tokio::sync::Mutex<BTreeMap<Arc<str>, Reached>>,
    /// Queues that a member of the group owns which is a client of RingMQ's own, as far as commits
    /// met one.
    fenced: Mutex<HashSet<(String, Queue)>>,
    /// Queues in which a group has no position, and a consumer is about to choose one.
    beginning: Mutex<HashSet<(String, Queue)>>,
    listeners: mpsc::UnboundedSender<Listening>,
}

impl Gateway {
    /// Connects to the cluster, and opens a port for each of its brokers. Their listeners are sent
    /// to `listeners`, also later ones.
    pub(crate) async fn connect(
        config: Config,
        listeners: mpsc::UnboundedSender<Listening>,
    ) -> anyhow::Result<Arc<Gateway>> {
        let cluster_tls = config.cluster_tls()?;
        let connector = cluster_tls.as_ref().map(Tls::connector).transpose()?;
        let key = config.cluster_key()?;
        let client = connect(&config.namesrv, cluster_tls, key.as_deref());
        let client = client.await.context("connecting to the cluster")?;
        let own = Agent::new("", client.clone(), &config).await.context("making the producer")?;
        let admin = client.admin();
        let figures = Arc::new(Figures::default());
        let gateway = Arc::new(Gateway {
            clients: Clients::new(client.clone(), config.client_expiry, config.clients_max),
            sharing: Sharing::default(),
            locks: Locks::new(config.lock_time, config.locks_max),
            resets: Resets::default(),
            pairs: Pairs::default(),
            transactions: Transactions::default(),
            receivers: Receivers::default(),
            held: Held::default(),
            tls: tls::acceptor(&config)?,
            mqtt: Hub::new(&config, Arc::clone(&figures))?,
            amqp: amqp::Hub::default(),
            listing: Listing::new(client.clone(), config.listed_max),
            figures,
            stopping: watch::Sender::new(false),
            connector,
            brokers: Default::default(),
            fenced: Default::default(),
            beginning: Default::default(),
            config,
            client,
            admin,
            own,
            agents: Agents::default(),
            senders: Senders::default(),
            listeners,
        });
        // Sorted by name, so that a broker has the same port after a restart of the gateway.
        gateway.find_brokers().await.context("asking for the brokers")?;
        if let Err(error) = gateway.pairs.refresh(&gateway.admin).await {
            tracing::warn!(%error, "the KV config of RocketMQ's tools will be read later");
        }
        Ok(gateway)
    }

    /// Opens ports for brokers that have none.
    async fn find_brokers(&self) -> Result<()> {
        let (here, away) = (self.admin.brokers().await?, self.admin.brokers_away().await?);
        let mut found: Vec<_> = here.into_iter().chain(away).collect();
        found.retain(|broker| broker.broker_id == 0);
        found.sort_by(|a, b| a.broker.cmp(&b.broker));
        for broker in found {
            self.reach(&broker.broker.as_str().into(), broker.shards, &broker.cluster).await;
        }
        Ok(())
    }

    /// Returns where clients reach a broker. Opens a port for it if it has none.
    pub(crate) async fn reach(
        &self,
        broker: &Arc<str>,
        shards: u16,
        cluster: &str,
    ) -> Option<Reached> {
        let mut brokers = self.brokers.lock().await;
        if let Some(known) = brokers.get_mut(broker) {
            // It may have started anew, with other data.
            if shards != SHARDS_UNKNOWN {
                known.shards = shards;
            }
            return Some(known.clone());
        }
        let count = brokers.len() as u16;
        let port = match self.listen_for(broker, count).await {
            Ok(port) => port,
            Err(error) => {
                tracing::error!(%broker, "RocketMQ's clients cannot reach a broker: {error:#}");
                return None;
            }
        };
        let reached = Reached { port, shards, cluster: cluster.into() };
        brokers.insert(Arc::clone(broker), reached.clone());
        Some(reached)
    }

    async fn listen_for(&self, broker: &Arc<str>, number: u16) -> anyhow::Result<u16> {
        let (ip, first) = (self.config.listen.ip(), self.config.broker_port);
        let own = |port: u16| (SocketAddr::new(ip, port), Port::Broker(Arc::clone(broker)));
        if first == 0 {
            let (address, broker) = own(0);
            let listener = TcpListener::bind(address).await.context("no port is free")?;
            let port = listener.local_addr()?.port();
            // The receiver lives as long as the gateway.
            let _ = self.listeners.send((listener, broker));
            return Ok(port);
        }
        let port = number.checked_mul(PORT_STEP).and_then(|step| first.checked_add(step));
        let port = port.context("no port is left above broker_port")?;
        let (address, owner) = own(port);
        let listener = TcpListener::bind(address)
            .await
            .with_context(|| format!("cannot listen on {address}: choose another broker_port"))?;
        let _ = self.listeners.send((listener, owner));
        let (address, owner) = own(port.saturating_sub(VIP_STEP));
        match TcpListener::bind(address).await {
            Ok(listener) => drop(self.listeners.send((listener, owner))),
            Err(error) => tracing::warn!(
                %error, %address, "clients with vipChannelEnabled cannot use a broker"
            ),
        }
        Ok(port)
    }

    /// Returns a known broker, or looks for it. A broker that only the layout of a fixed topic names
    /// has a port, but is not known.
    pub(crate) async fn broker(&self, name: &str) -> Result<Option<Reached>> {
        let is_known = |reached: &&Reached| reached.shards != SHARDS_UNKNOWN;
        if let Some(known) = self.brokers.lock().await.get(name).filter(is_known) {
            return Ok(Some(known.clone()));
        }
        self.find_brokers().await?;
        Ok(self.brokers.lock().await.get(name).filter(is_known).cloned())
    }

    /// Whether a name server may have this address.
    pub(crate) async fn is_name_server(&self, ip: IpAddr) -> bool {
        if ip.to_canonical().is_loopback() {
            return true;
        }
        for server in self.client.name_servers() {
            let found = tokio::net::lookup_host(&*server).await;
            if found.is_ok_and(|mut found| found.any(|at| at.ip() == ip.to_canonical())) {
                return true;
            }
        }
        false
    }

    /// The name of the only broker, if there are no others.
    pub(crate) async fn only_broker(&self) -> Option<Arc<str>> {
        let brokers = self.brokers.lock().await;
        brokers.keys().next().filter(|_| brokers.len() == 1).cloned()
    }

    /// Reads and commits for a group, with the rights of this agent.
    pub(crate) fn group(&self, agent: &Agent, name: &str) -> GroupAccess {
        agent.group(name, self.config.groups_max, |name| self.clients.has_group(name))
    }

    /// The message that has this number on a broker.
    pub(crate) async fn stored_id(&self, broker: &str, number: u64) -> Result<StoredMessageId> {
        let shards = self.broker(broker).await?.map_or(1, |reached| reached.shards);
        Ok(StoredMessageId::from_number(broker, number, shards))
    }

    /// Whether the gateway takes no new clients.
    pub(crate) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Waits until the gateway takes no new clients.
    pub(crate) async fn stops(&self) {
        // The sender is here.
        let _ = self.stopping.subscribe().wait_for(|stops| *stops).await;
    }

    /// Finishes what clients sent.
    pub(crate) async fn close(&self, limit: Duration) -> Result<()> {
        self.client.shutdown(limit).await
    }
}

/// Connects to the name servers, or to those that this host names for all clients. Waits for them:
/// they may start at the same time.
async fn connect(namesrv: &str, tls: Option<Tls>, key: Option<&str>) -> Result<Client> {
    let namesrv = match namesrv {
        "" => NameServers::configured()?.map(|found| found.addresses),
        given => Some(given.to_owned()),
    };
    // Without any, the error says where they can be named.
    let Some(namesrv) = namesrv else { return Client::from_env().await };
    loop {
        let mut client = Client::builder(&namesrv).name(NAME).tls(tls.clone());
        if let Some(key) = key {
            client = client.credentials(SERVER, key);
        }
        match client.connect().await {
            Err(error) if error.is_retryable() => {
                tracing::warn!(%error, "waiting for the name servers");
                tokio::time::sleep(CONNECT_PAUSE).await;
            }
            connected => return connected,
        }
    }
}

/// A queue by its names.
pub(crate) fn queue(topic: &str, broker: &Arc<str>, id: u32) -> Queue {
    Queue::new(topic, Arc::clone(broker), id)
}
