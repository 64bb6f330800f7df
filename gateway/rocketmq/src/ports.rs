//! A port for each broker.
//!
//! RocketMQ's clients know brokers by address, cache their routes, and not every request names its
//! broker. So a port must lead to the same broker after any restart. The brokers store which port
//! index belongs to which broker, as KV config entries that are created once and never changed.
//!
//! Invariants:
//! - a port is opened only after its index is stored;
//! - an open port never changes its broker.

use super::RocketMqGateway;
use super::codec::commit_log_offset::decode_for_broker;
use crate::layout::SHARDS_UNKNOWN;
use anyhow::Context;
use ringmq::{ErrorKind, Result, StoredMessageId};
use ringmq_gateway_base::kv_config;
use ringmq_gateway_base::socket;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::net::TcpListener;

/// Distance between the ports of two brokers. Between them are those that clients use with
/// `vipChannelEnabled`, two below.
const PORT_STEP: u16 = 4;
/// A broker's VIP port is this far below its main port.
const VIP_STEP: u16 = 2;
/// The KV config namespace that maps port indexes to brokers.
const PORTS_NAMESPACE: &str = "RMQ_SYS_BROKER_PORTS";
/// How often new brokers are looked for, and how often while none has a port.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);
const INITIAL_DISCOVERY_INTERVAL: Duration = Duration::from_millis(200);

/// A listener, and the broker whose port it is.
pub type BrokerListener = (TcpListener, Arc<str>);

/// The gateway port that stands for a broker, with the broker's shard count and cluster.
#[derive(Debug, Clone)]
pub(crate) struct BrokerPort {
    /// The port that clients are told.
    pub(crate) port: u16,
    pub(crate) shard_count: u16,
    pub(crate) cluster: Arc<str>,
}

/// The brokers that have a port here.
#[derive(Default)]
pub(super) struct BrokerPorts {
    open_by_broker: Mutex<BTreeMap<Arc<str>, BrokerPort>>,
    /// The indexes of open ports. Locked while a port is opened.
    used_port_indexes: tokio::sync::Mutex<BTreeSet<u16>>,
    /// Ports of brokers that no name server lists, and no route has named yet.
    retired_broker_ports: Mutex<BTreeMap<Arc<str>, u16>>,
}

/// The port index for a broker without an open port: its stored one, or a free one.
#[derive(Debug, PartialEq, Eq)]
enum PortIndexChoice {
    Stored(u16),
    Free(u16),
}

/// Chooses the port index of a broker. Those that are `open` belong to other brokers, whatever is
/// stored.
fn choose_port_index(
    broker: &str,
    stored: &BTreeMap<u16, String>,
    open: &BTreeSet<u16>,
) -> Option<PortIndexChoice> {
    let mut own =
        stored.iter().filter(|(number, owner)| *owner == broker && !open.contains(number));
    let is_free = |number: &u16| !stored.contains_key(number) && !open.contains(number);
    let free = || (0..=u16::MAX).find(is_free).map(PortIndexChoice::Free);
    own.next().map(|(number, _)| PortIndexChoice::Stored(*number)).or_else(free)
}

impl RocketMqGateway {
    fn open_ports(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, BrokerPort>> {
        self.ports.open_by_broker.lock().expect("nothing panics with it locked")
    }

    /// Opens the ports of brokers that appear: clients with a cached route do not ask for them.
    pub(crate) async fn run_broker_discovery(self: Arc<RocketMqGateway>) {
        loop {
            let interval = if self.open_ports().is_empty() {
                INITIAL_DISCOVERY_INTERVAL
            } else {
                DISCOVERY_INTERVAL
            };
            tokio::time::sleep(interval).await;
            if let Err(error) = self.discover_brokers().await {
                tracing::debug!(%error, "new brokers get their ports later");
            }
        }
    }

    /// Opens ports for brokers that have none.
    pub(super) async fn discover_brokers(&self) -> Result<()> {
        let online = self.admin.brokers().await?;
        let offline = self.admin.brokers_away().await?;
        // Storing or reading a port index needs a master.
        if !online.iter().any(|broker| broker.broker_id == 0) && self.config.broker_port != 0 {
            return Ok(());
        }
        let mut found: Vec<_> = online.into_iter().chain(offline).collect();
        found.retain(|broker| broker.broker_id == 0);
        // Gateways that start together then choose the same ports.
        found.sort_by(|a, b| a.broker.cmp(&b.broker));
        for broker in found {
            self.ensure_port(&broker.broker.as_str().into(), broker.shards, &broker.cluster).await;
        }
        Ok(())
    }

    /// Returns where clients reach a broker. Opens a port for it if it has none.
    pub(crate) async fn ensure_port(
        &self,
        broker: &Arc<str>,
        shards: u16,
        cluster: &str,
    ) -> Option<BrokerPort> {
        let known = || {
            let mut open = self.open_ports();
            let known = open.get_mut(broker)?;
            // The broker may have restarted with other data.
            if shards != SHARDS_UNKNOWN {
                known.shard_count = shards;
            }
            Some(known.clone())
        };
        if let Some(known) = known() {
            return Some(known);
        }
        let mut numbers = self.ports.used_port_indexes.lock().await;
        if let Some(known) = known() {
            return Some(known);
        }
        let retired = self
            .ports
            .retired_broker_ports
            .lock()
            .expect("nothing panics with it locked")
            .remove(broker);
        let listening = match retired {
            Some(port) => Ok(port),
            None => Box::pin(self.open_broker_port(broker, &mut numbers)).await,
        };
        let port = match listening {
            Ok(port) => port,
            Err(error) => {
                tracing::error!(%broker, "RocketMQ's clients cannot reach a broker: {error:#}");
                return None;
            }
        };
        let broker_port = BrokerPort { port, shard_count: shards, cluster: cluster.into() };
        self.open_ports().insert(Arc::clone(broker), broker_port.clone());
        Some(broker_port)
    }

    /// Returns the stored port index of a broker, and stores one if it has none.
    async fn load_or_assign_port_index(
        &self,
        broker: &str,
        open: &BTreeSet<u16>,
    ) -> anyhow::Result<u16> {
        let mut tried = None;
        loop {
            let mut table =
                kv_config::read_all(&self.admin).await.context("reading its port number")?;
            let stored = table.remove(PORTS_NAMESPACE).into_iter().flatten();
            let stored =
                stored.filter_map(|(key, owner)| Some((key.parse().ok()?, owner))).collect();
            let number =
                match choose_port_index(broker, &stored, open).context("no port number is left")? {
                    PortIndexChoice::Stored(number) => return Ok(number),
                    PortIndexChoice::Free(number) => number,
                };
            anyhow::ensure!(tried != Some(number), "the brokers do not show port number {number}");
            tried = Some(number);
            // The index is used only after it is read back: another gateway may store the same one
            // concurrently.
            match kv_config::create(&self.admin, [PORTS_NAMESPACE, &number.to_string(), broker])
                .await
            {
                Err(error) if error.kind() != ErrorKind::Exists => {
                    return Err(error).context("storing its port number");
                }
                _ => {}
            }
        }
    }

    /// Listens for a broker, and returns the port that clients are told.
    async fn open_broker_port(
        &self,
        broker: &Arc<str>,
        open: &mut BTreeSet<u16>,
    ) -> anyhow::Result<u16> {
        let ip = self.config.listen.ip();
        let first = self.config.broker_port;
        let own = |port: u16| (SocketAddr::new(ip, port), Arc::clone(broker));
        if first == 0 {
            let (address, broker) = own(0);
            let listener = socket::listen(address).context("no port is free")?;
            let port = listener.local_addr()?.port();
            // The receiver lives as long as the gateway.
            let _ = self.new_broker_listeners.send((listener, broker));
            return Ok(port);
        }
        let number = self.load_or_assign_port_index(broker, open).await?;
        let above = |first: u16| first.checked_add(number.checked_mul(PORT_STEP)?);
        let port = above(first).context("no port is left above broker_port")?;
        let first_advertised = self.config.advertise.and_then(|it| it.broker_port).unwrap_or(first);
        let advertised =
            above(first_advertised).context("no port is left above that of advertise")?;
        let (address, owner) = own(port);
        let listener = socket::listen(address)
            .with_context(|| format!("cannot listen on {address}: choose another broker_port"))?;
        open.insert(number);
        let _ = self.new_broker_listeners.send((listener, owner));
        let (address, owner) = own(port.saturating_sub(VIP_STEP));
        match socket::listen(address) {
            Ok(listener) => drop(self.new_broker_listeners.send((listener, owner))),
            Err(error) => tracing::warn!(
                %error, %address, "clients with vipChannelEnabled cannot use a broker"
            ),
        }
        Ok(advertised)
    }

    /// Returns a known broker, or looks for it. A broker that only the layout of a fixed topic names
    /// has a port, but is not known.
    pub(crate) async fn find_broker_port(&self, name: &str) -> Result<Option<BrokerPort>> {
        if let Some(known) = self.cached_broker_port(name) {
            return Ok(Some(known));
        }
        Box::pin(self.discover_brokers()).await?;
        Ok(self.cached_broker_port(name))
    }

    /// Returns a known broker, without asking the name servers.
    pub(crate) fn cached_broker_port(&self, name: &str) -> Option<BrokerPort> {
        self.open_ports()
            .get(name)
            .filter(|broker_port| broker_port.shard_count != SHARDS_UNKNOWN)
            .cloned()
    }

    /// The message at a commit log offset whose high bits identify its broker.
    pub(crate) async fn resolve_broker_tagged_offset(
        &self,
        commit_log_offset: u64,
    ) -> Result<Option<StoredMessageId>> {
        let find = || {
            self.open_ports().iter().find_map(|(name, on)| {
                decode_for_broker(commit_log_offset, name, on.shard_count)
                    .filter(|_| on.shard_count != SHARDS_UNKNOWN)
            })
        };
        if find().is_none() {
            Box::pin(self.discover_brokers()).await?;
        }
        Ok(find())
    }

    /// Opens the ports of retired brokers. Queues keep the name of a retired broker, and clients
    /// may have its port from another gateway.
    pub(super) async fn listen_for_retired(&self) -> anyhow::Result<()> {
        if self.config.broker_port == 0 || self.open_ports().is_empty() {
            return Ok(());
        }
        let stored =
            kv_config::read_all(&self.admin).await?.remove(PORTS_NAMESPACE).into_iter().flatten();
        let mut numbers = self.ports.used_port_indexes.lock().await;
        for broker in stored.map(|(_, broker)| broker.into()).collect::<BTreeSet<Arc<str>>>() {
            if !self.open_ports().contains_key(&broker) {
                let port = self.open_broker_port(&broker, &mut numbers).await?;
                self.ports
                    .retired_broker_ports
                    .lock()
                    .expect("nothing panics with it locked")
                    .insert(broker, port);
            }
        }
        Ok(())
    }

    /// The name of the only broker, if there are no others.
    pub(crate) fn only_broker(&self) -> Option<Arc<str>> {
        let open = self.open_ports();
        open.keys().next().filter(|_| open.len() == 1).cloned()
    }

    /// Whether a broker is in the cluster with this name.
    pub(crate) fn is_known_cluster_name(&self, name: &str) -> bool {
        self.open_ports().values().any(|broker_port| *broker_port.cluster == *name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_keeps_its_number_and_a_new_one_gets_the_lowest_that_nobody_has() {
        let stored = BTreeMap::from([(0, "a".to_owned()), (2, "b".to_owned())]);
        let none = BTreeSet::new();
        assert_eq!(choose_port_index("b", &stored, &none), Some(PortIndexChoice::Stored(2)));
        assert_eq!(choose_port_index("c", &stored, &none), Some(PortIndexChoice::Free(1)));
        let taken = BTreeSet::from([1, 2]);
        assert_eq!(
            choose_port_index("b", &stored, &taken),
            Some(PortIndexChoice::Free(3)),
            "an open port stays"
        );
    }
}
