//! Clients of the cluster, each of which acts for one user: brokers give its requests the
//! permissions of that user, and of no one else.
//!
//! Invariant: a connection's requests go through the [`UserClient`] of its user. The gateway's own
//! one does only what the gateway itself needs.

use super::{GATEWAY_NAME, GatewayBase};
use crate::config::Config;
use ringmq::gateway::{acting_for_mqtt, any_type, relaying};
use ringmq::{Admin, Client, GroupAccess, Producer, ProducerBuilder, Result};
use ringmq_access::authorization::require_permission;
use ringmq_access::{AclResource, Action};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// A cluster client with its producers, acting with the permissions of one user.
pub struct UserClient {
    /// The user and its address; empty for the gateway itself.
    pub name: Arc<str>,
    /// The same, apart.
    acts_for: Option<(Arc<str>, IpAddr)>,
    pub client: Client,
    pub admin: Admin,
    pub producer: Producer,
    /// For remoting clients, whose messages may be of any type.
    pub any_type_producer: Producer,
    /// An idempotent producer with a longer timeout.
    idempotent_producer: OnceCell<Producer>,
    /// An idempotent producer for each mapping in `mqtt_topics`.
    producers_by_mqtt_mapping: OnceLock<Box<[OnceCell<Producer>]>>,
    /// Begins transactions of AMQP clients.
    pub transactional_producer: OnceCell<Producer>,
    groups: Mutex<HashMap<Arc<str>, GroupAccess>>,
}

impl UserClient {
    pub async fn new(
        acts_for: Option<(Arc<str>, IpAddr)>,
        client: Client,
        config: &Config,
    ) -> Result<Arc<UserClient>> {
        let producer = relaying(client.producer(GATEWAY_NAME))
            .timeout(config.send_timeout)
            .accept_weaker(true);
        let any_type_producer = any_type(producer.clone(), true).build().await?;
        let producer = producer.build().await?;
        let admin = client.admin();
        let (idempotent, transactional, groups) = Default::default();
        let name = acts_for.as_ref().map(|(user, address)| format!("{user}@{address}"));
        Ok(Arc::new(UserClient {
            name: name.unwrap_or_default().into(),
            acts_for,
            client,
            admin,
            producer,
            any_type_producer,
            idempotent_producer: idempotent,
            producers_by_mqtt_mapping: OnceLock::new(),
            transactional_producer: transactional,
            groups,
        }))
    }

    /// The user's name; empty for the gateway itself.
    pub fn user(&self) -> &str {
        self.acts_for.as_ref().map_or("", |(user, _)| user)
    }

    /// Why the user may not do this, by the cached users. They are refreshed before a denial.
    pub async fn denial(
        &self,
        base: &GatewayBase,
        action: Action,
        resource: AclResource<'_>,
    ) -> Option<String> {
        let (name, address) = self.acts_for.as_ref()?;
        let check = || match base.accounts.user(name) {
            Some(user) => {
                require_permission(&user, action, resource, *address).err().map(|it| it.to_string())
            }
            None => Some(format!("user {name} was deleted")),
        };
        check()?;
        // Without a broker, the cache decides.
        let _ = Box::pin(base.accounts.refresh()).await;
        check()
    }

    /// The denial that replaces any error of a request for a topic that the user may not see. Routes
    /// are looked up with the gateway's rights, so the error would tell whether the topic exists.
    pub async fn denial_if_hidden(
        &self,
        base: &GatewayBase,
        action: Action,
        topic: &str,
    ) -> Option<String> {
        let (name, address) = self.acts_for.as_ref()?;
        let resource = AclResource::for_topic(topic);
        if base.accounts.user(name)?.is_allowed(Action::Get, resource, *address) {
            return None;
        }
        self.denial(base, action, resource).await
    }

    /// The producer for clients that do not retry sends themselves.
    pub async fn idempotent_producer(&self, config: &Config) -> Result<&Producer> {
        self.idempotent_producer.get_or_try_init(|| Box::pin(self.build_idempotent(config))).await
    }

    /// The idempotent producer for one of `mapping_count` mappings of MQTT topics. A topic that is
    /// throttled or offline fills only its own producer's buffer.
    pub async fn producer_for_mqtt_mapping(
        &self,
        index: usize,
        mapping_count: usize,
        config: &Config,
    ) -> Result<&Producer> {
        let all = self
            .producers_by_mqtt_mapping
            .get_or_init(|| (0..mapping_count).map(|_| OnceCell::new()).collect());
        all[index].get_or_try_init(|| Box::pin(self.build_idempotent(config))).await
    }

    async fn build_idempotent(&self, config: &Config) -> Result<Producer> {
        self.ordered_producer(GATEWAY_NAME, config)
            .timeout(config.mqtt_send_timeout)
            .idempotent(true)
            .build()
            .await
    }

    /// A producer builder for MQTT or AMQP, whose clients expect an order across a topic.
    pub fn ordered_producer(&self, name: &str, config: &Config) -> ProducerBuilder {
        ringmq::gateway::ordered_topics(relaying(self.client.producer(name)), config.created_queues)
    }

    /// The cached handle to read and commit for a group. Names come from clients, so one is evicted
    /// at `max_cached` entries.
    pub(super) fn group_access(&self, name: &str, max_cached: usize) -> GroupAccess {
        let mut groups = self.groups();
        if let Some(known) = groups.get(name) {
            return known.clone();
        }
        if groups.len() >= max_cached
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

/// The cluster clients of users, by name, address and whether they serve MQTT, and when each was
/// last used.
#[derive(Default)]
pub struct UserClientPool(tokio::sync::Mutex<ClientsByUser>);

type ClientsByUser = HashMap<(Arc<str>, IpAddr, bool), (Arc<UserClient>, Instant)>;

impl UserClientPool {
    /// The cluster client for a user who connects from this address. Creates it if needed.
    pub async fn client_for(
        &self,
        own_client: &Client,
        user: &str,
        address: IpAddr,
        is_mqtt: bool,
        config: &Config,
    ) -> Result<Arc<UserClient>> {
        let mut all = self.0.lock().await;
        let key = (Arc::from(user), address, is_mqtt);
        if let Some((user_client, last_used)) = all.get_mut(&key) {
            *last_used = Instant::now();
            return Ok(Arc::clone(user_client));
        }
        let client = if is_mqtt {
            acting_for_mqtt(own_client, user, address)
        } else {
            own_client.acting_for(user, address)
        };
        let user_client = UserClient::new(Some((user.into(), address)), client, config).await?;
        all.insert(key, (Arc::clone(&user_client), Instant::now()));
        Ok(user_client)
    }

    /// Evicts the clients that nobody has used for this long.
    pub async fn evict_idle(&self, max_idle: Duration) {
        let is_used = |user_client: &Arc<UserClient>| Arc::strong_count(user_client) > 1;
        self.0.lock().await.retain(|_, (user_client, last_used)| {
            is_used(user_client) || last_used.elapsed() < max_idle
        });
    }
}

/// An authenticated client, with the cluster client that acts for its user.
#[derive(Clone)]
pub struct AuthenticatedClient {
    pub user_client: Arc<UserClient>,
    /// Empty if access control is off.
    pub user: Arc<str>,
    pub address: IpAddr,
}

impl AuthenticatedClient {
    /// Returns the identity of an authenticated user. An empty name stands for the gateway itself.
    pub async fn for_user(
        base: &GatewayBase,
        user: &str,
        address: IpAddr,
    ) -> Result<AuthenticatedClient> {
        let user_client = match user {
            "" => Arc::clone(&base.own_client),
            user => {
                base.user_clients
                    .client_for(&base.client, user, address, false, &base.config)
                    .await?
            }
        };
        Ok(AuthenticatedClient { user_client, user: user.into(), address })
    }

    /// Returns the identity of an MQTT client. Brokers trust that each of its messages has passed
    /// `mqtt::permissions::check_name`.
    pub async fn for_mqtt(
        base: &GatewayBase,
        user: &str,
        address: IpAddr,
    ) -> Result<AuthenticatedClient> {
        if user.is_empty() {
            return AuthenticatedClient::for_user(base, user, address).await;
        }
        let user_client =
            base.user_clients.client_for(&base.client, user, address, true, &base.config).await?;
        Ok(AuthenticatedClient { user_client, user: user.into(), address })
    }
}
