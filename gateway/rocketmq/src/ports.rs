//! A port for each broker.
//!
//! RocketMQ's clients know brokers by address, cache their routes, and not every request names its
//! broker. So a port must lead to the same broker after any restart. The brokers store which number
//! belongs to whom, as pairs that are created once and never changed.
//!
//! Invariants:
//! - a port is opened only after its number is stored;
//! - an open port never changes its broker.

use super::RocketMq;
use super::codec::numbers::stored_at;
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

/// Ports from one broker to the next. Between them are those that clients use with
/// `vipChannelEnabled`, two below.
const PORT_STEP: u16 = 4;
/// See [`PORT_STEP`].
const VIP_STEP: u16 = 2;
/// Namespace of the pairs: the key is a number, and the value its broker.
const NUMBERS: &str = "RMQ_SYS_BROKER_PORTS";
/// How often new brokers are looked for, and how often while none has a port.
const LOOK: Duration = Duration::from_secs(2);
const FIRST_LOOK: Duration = Duration::from_millis(200);

/// A listener, and the broker whose port it is.
pub type Listening = (TcpListener, Arc<str>);

/// A broker, as clients reach it.
#[derive(Debug, Clone)]
pub(crate) struct Reached {
    pub(crate) port: u16,
    pub(crate) shards: u16,
    pub(crate) cluster: Arc<str>,
}

/// The brokers that have a port here.
#[derive(Default)]
pub(super) struct Ports {
    open: Mutex<BTreeMap<Arc<str>, Reached>>,
    /// The numbers of open ports. Locked while a port is opened.
    numbers: tokio::sync::Mutex<BTreeSet<u16>>,
    /// Ports of brokers that no name server lists, and no route has named yet.
    retired: Mutex<BTreeMap<Arc<str>, u16>>,
}

/// What a broker without a port gets.
#[derive(Debug, PartialEq, Eq)]
enum Number {
    Stored(u16),
    Free(u16),
}

/// Chooses the number of a broker. Those that are `open` belong to other brokers, whatever is stored.
fn choose(broker: &str, stored: &BTreeMap<u16, String>, open: &BTreeSet<u16>) -> Option<Number> {
    let mut own = stored.iter().filter(|(number, of)| *of == broker && !open.contains(number));
    let is_free = |number: &u16| !stored.contains_key(number) && !open.contains(number);
    let free = || (0..=u16::MAX).find(is_free).map(Number::Free);
    own.next().map(|(number, _)| Number::Stored(*number)).or_else(free)
}

impl RocketMq {
    fn open_ports(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, Reached>> {
        self.ports.open.lock().expect("nothing panics with it locked")
    }

    /// Opens the ports of brokers that appear: clients with a cached route do not ask for them.
    pub(crate) async fn keep_ports(self: Arc<RocketMq>) {
        loop {
            let pause = if self.open_ports().is_empty() { FIRST_LOOK } else { LOOK };
            tokio::time::sleep(pause).await;
            if let Err(error) = self.find_brokers().await {
                tracing::debug!(%error, "new brokers get their ports later");
            }
        }
    }

    /// Opens ports for brokers that have none.
    pub(super) async fn find_brokers(&self) -> Result<()> {
        let (here, away) = (self.admin.brokers().await?, self.admin.brokers_away().await?);
        // Only a master can store or tell a number.
        if !here.iter().any(|broker| broker.broker_id == 0) && self.config.broker_port != 0 {
            return Ok(());
        }
        let mut found: Vec<_> = here.into_iter().chain(away).collect();
        found.retain(|broker| broker.broker_id == 0);
        // Gateways of 0.2.0 store nothing, and count in this order.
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
        let known = || {
            let mut open = self.open_ports();
            let known = open.get_mut(broker)?;
            // It may have started anew, with other data.
            if shards != SHARDS_UNKNOWN {
                known.shards = shards;
            }
            Some(known.clone())
        };
        if let Some(known) = known() {
            return Some(known);
        }
        let mut numbers = self.ports.numbers.lock().await;
        if let Some(known) = known() {
            return Some(known);
        }
        let retired =
            self.ports.retired.lock().expect("nothing panics with it locked").remove(broker);
        let listening = match retired {
            Some(port) => Ok(port),
            None => Box::pin(self.listen_for(broker, &mut numbers)).await,
        };
        let port = match listening {
            Ok(port) => port,
            Err(error) => {
                tracing::error!(%broker, "RocketMQ's clients cannot reach a broker: {error:#}");
                return None;
            }
        };
        let reached = Reached { port, shards, cluster: cluster.into() };
        self.open_ports().insert(Arc::clone(broker), reached.clone());
        Some(reached)
    }

    /// Returns the stored number of a broker, and stores one if it has none.
    async fn number_of(&self, broker: &str, open: &BTreeSet<u16>) -> anyhow::Result<u16> {
        let mut tried = None;
        loop {
            let mut table =
                kv_config::read(&self.admin).await.context("reading its port number")?;
            let stored = table.remove(NUMBERS).into_iter().flatten();
            let stored = stored.filter_map(|(key, of)| Some((key.parse().ok()?, of))).collect();
            let number = match choose(broker, &stored, open).context("no port number is left")? {
                Number::Stored(number) => return Ok(number),
                Number::Free(number) => number,
            };
            anyhow::ensure!(tried != Some(number), "the brokers do not show port number {number}");
            tried = Some(number);
            // It counts when it is read: another gateway may store the same number at this moment.
            match kv_config::create(&self.admin, [NUMBERS, &number.to_string(), broker]).await {
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    tracing::warn!(%error, broker, "the port of a broker can change when the \
                                                    gateway restarts: upgrade to 0.2.0 or later");
                    return Ok(number);
                }
                Err(error) if error.kind() != ErrorKind::Exists => {
                    return Err(error).context("storing its port number");
                }
                _ => {}
            }
        }
    }

    async fn listen_for(&self, broker: &Arc<str>, open: &mut BTreeSet<u16>) -> anyhow::Result<u16> {
        let (ip, first) = (self.config.listen.ip(), self.config.broker_port);
        let own = |port: u16| (SocketAddr::new(ip, port), Arc::clone(broker));
        if first == 0 {
            let (address, broker) = own(0);
            let listener = socket::listen(address).context("no port is free")?;
            let port = listener.local_addr()?.port();
            // The receiver lives as long as the gateway.
            let _ = self.listeners.send((listener, broker));
            return Ok(port);
        }
        let number = self.number_of(broker, open).await?;
        let port = number.checked_mul(PORT_STEP).and_then(|step| first.checked_add(step));
        let port = port.context("no port is left above broker_port")?;
        let (address, owner) = own(port);
        let listener = socket::listen(address)
            .with_context(|| format!("cannot listen on {address}: choose another broker_port"))?;
        open.insert(number);
        let _ = self.listeners.send((listener, owner));
        let (address, owner) = own(port.saturating_sub(VIP_STEP));
        match socket::listen(address) {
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
        if let Some(known) = self.known_broker(name) {
            return Ok(Some(known));
        }
        Box::pin(self.find_brokers()).await?;
        Ok(self.known_broker(name))
    }

    /// The same without asking the name servers.
    pub(crate) fn known_broker(&self, name: &str) -> Option<Reached> {
        self.open_ports().get(name).filter(|reached| reached.shards != SHARDS_UNKNOWN).cloned()
    }

    /// The message that a number stands for which names its broker.
    pub(crate) async fn marked(&self, number: u64) -> Result<Option<StoredMessageId>> {
        let find = || {
            self.open_ports().iter().find_map(|(name, on)| {
                stored_at(number, name, on.shards).filter(|_| on.shards != SHARDS_UNKNOWN)
            })
        };
        if find().is_none() {
            Box::pin(self.find_brokers()).await?;
        }
        Ok(find())
    }

    /// Queues keep the name of a retired broker, and clients may have its port from another gateway.
    pub(super) async fn listen_for_retired(&self) -> anyhow::Result<()> {
        if self.config.broker_port == 0 || self.open_ports().is_empty() {
            return Ok(());
        }
        let stored = kv_config::read(&self.admin).await?.remove(NUMBERS).into_iter().flatten();
        let mut numbers = self.ports.numbers.lock().await;
        for broker in stored.map(|(_, broker)| broker.into()).collect::<BTreeSet<Arc<str>>>() {
            if !self.open_ports().contains_key(&broker) {
                let port = self.listen_for(&broker, &mut numbers).await?;
                self.ports
                    .retired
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
    pub(crate) fn is_cluster(&self, name: &str) -> bool {
        self.open_ports().values().any(|reached| *reached.cluster == *name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_keeps_its_number_and_a_new_one_gets_the_lowest_that_nobody_has() {
        let stored = BTreeMap::from([(0, "a".to_owned()), (2, "b".to_owned())]);
        let none = BTreeSet::new();
        assert_eq!(choose("b", &stored, &none), Some(Number::Stored(2)));
        assert_eq!(choose("c", &stored, &none), Some(Number::Free(1)));
        let taken = BTreeSet::from([1, 2]);
        assert_eq!(choose("b", &stored, &taken), Some(Number::Free(3)), "an open port stays");
    }
}
