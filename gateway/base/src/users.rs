//! Clients of the cluster, each of which acts for one user: brokers give its requests the rights of
//! that user, and of no one else.
//!
//! Invariant: what a client asks goes out through the agent of its user. The gateway's own agent does
//! only what the gateway itself needs.

use super::{Base, NAME};
use crate::config::Config;
use ringmq::gateway::{acting_for_mqtt, any_type};
use ringmq::{Admin, Client, GroupAccess, Producer, ProducerBuilder, Result};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// See the module.
pub struct Agent {
    /// The user and its address; empty for the gateway itself.
    pub name: Arc<str>,
    pub client: Client,
    pub admin: Admin,
    pub producer: Producer,
    /// For remoting clients, whose messages may be of any type.
    pub untyped: Producer,
    /// Waits for longer, and stores each message once.
    patient: OnceCell<Producer>,
    /// The same for each mapping in `mqtt_topics`.
    by_mapping: OnceLock<Box<[OnceCell<Producer>]>>,
    /// Begins transactions of AMQP clients.
    pub transactional: OnceCell<Producer>,
    groups: Mutex<HashMap<Arc<str>, GroupAccess>>,
}

impl Agent {
    pub async fn new(name: &str, client: Client, config: &Config) -> Result<Arc<Agent>> {
        let producer = client.producer(NAME).timeout(config.send_timeout).accept_weaker(true);
        let untyped = any_type(producer.clone(), true).build().await?;
        let (producer, admin) = (producer.build().await?, client.admin());
        let (patient, transactional, groups) = Default::default();
        let name = name.into();
        Ok(Arc::new(Agent {
            name,
            client,
            admin,
            producer,
            untyped,
            patient,
            by_mapping: OnceLock::new(),
            transactional,
            groups,
        }))
    }

    /// The producer for clients that do not send again by themselves.
    pub async fn patient(&self, config: &Config) -> Result<&Producer> {
        self.patient.get_or_try_init(|| Box::pin(self.build_patient(config))).await
    }

    /// Such a producer for one of `count` mappings of MQTT topics. A topic that is throttled or offline fills
    /// only the buffer of its own.
    pub async fn for_mapping(
        &self,
        index: usize,
        count: usize,
        config: &Config,
    ) -> Result<&Producer> {
        let all = self.by_mapping.get_or_init(|| (0..count).map(|_| OnceCell::new()).collect());
        all[index].get_or_try_init(|| Box::pin(self.build_patient(config))).await
    }

    async fn build_patient(&self, config: &Config) -> Result<Producer> {
        self.ordered(NAME, config).timeout(config.mqtt_send_timeout).idempotent(true).build().await
    }

    /// Begins a producer for MQTT or AMQP, whose clients expect an order across a topic.
    pub fn ordered(&self, name: &str, config: &Config) -> ProducerBuilder {
        ringmq::gateway::ordered_topics(self.client.producer(name), config.created_queues)
    }

    /// Reads and commits for a group. Names come from clients: if there are `max`, one is forgotten.
    pub(super) fn group(&self, name: &str, max: usize) -> GroupAccess {
        let mut groups = self.groups();
        if let Some(known) = groups.get(name) {
            return known.clone();
        }
        if groups.len() >= max
            && let Some(other) = groups.keys().next().cloned()
        {
            groups.remove(&other);
        }
        let access = self.client.group_access(name);
        groups.insert(name.into(), access.clone());
        access
    }

    fn groups(&self) -> MutexGuard<'_, HashMap<Arc<str>, GroupAccess>> {
        self.groups.lock().expect("nothing panics with it locked")
    }
}

/// The agents of users, by name, address and whether they serve MQTT, and when each was last used.
#[derive(Default)]
pub struct Agents(tokio::sync::Mutex<ByUser>);

type ByUser = HashMap<(Arc<str>, IpAddr, bool), (Arc<Agent>, Instant)>;

impl Agents {
    /// The agent of a user whose client is at this address.
    pub async fn get(
        &self,
        own: &Client,
        (user, address): (&str, IpAddr),
        is_mqtt: bool,
        config: &Config,
    ) -> Result<Arc<Agent>> {
        let mut all = self.0.lock().await;
        let key = (Arc::from(user), address, is_mqtt);
        if let Some((agent, used)) = all.get_mut(&key) {
            *used = Instant::now();
            return Ok(Arc::clone(agent));
        }
        let name = format!("{user}@{address}");
        let client = if is_mqtt {
            acting_for_mqtt(own, user, address)
        } else {
            own.acting_for(user, address)
        };
        let agent = Agent::new(&name, client, config).await?;
        all.insert(key, (Arc::clone(&agent), Instant::now()));
        Ok(agent)
    }

    /// Forgets those that nobody has used for this long.
    pub async fn expire(&self, after: Duration) {
        let is_used = |agent: &Arc<Agent>| Arc::strong_count(agent) > 1;
        self.0.lock().await.retain(|_, (agent, used)| is_used(agent) || used.elapsed() < after);
    }
}

/// A client that was let in.
#[derive(Clone)]
pub struct Identity {
    pub agent: Arc<Agent>,
    /// Empty: the gateway asks nobody who he is.
    pub user: Arc<str>,
    pub address: IpAddr,
}

impl Identity {
    /// Returns the identity of an authenticated user. An empty name stands for the gateway itself.
    pub async fn of(base: &Base, user: &str, address: IpAddr) -> Result<Identity> {
        let agent = match user {
            "" => Arc::clone(&base.own),
            user => base.agents.get(&base.client, (user, address), false, &base.config).await?,
        };
        Ok(Identity { agent, user: user.into(), address })
    }

    /// The same for an MQTT client. Brokers trust that each of its messages has passed
    /// `mqtt::permissions::check_name`.
    pub async fn for_mqtt(base: &Base, user: &str, address: IpAddr) -> Result<Identity> {
        if user.is_empty() {
            return Identity::of(base, user, address).await;
        }
        let agent = base.agents.get(&base.client, (user, address), true, &base.config).await?;
        Ok(Identity { agent, user: user.into(), address })
    }
}
