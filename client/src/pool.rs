//! Connections to brokers: one for each broker, shard and purpose.
//!
//! Sends, fetches and other requests have separate connections, so that a long transfer never
//! delays an acknowledgement.
//!
//! Requests name their broker, and only the pool knows addresses. If a broker starts at another
//! address, the pool finds it there for everyone.
//!
//! A broker is the master of its replica set. Readers may connect to its slaves too, whose logs are
//! the same.
//!
//! Invariants:
//! - a connection is handed out only after the server has confirmed that it is this broker;
//! - a working connection is replaced by one to another address only after the broker has responded
//!   there;
//! - connections of the background thread are opened and read there, whoever asks for them.

use crate::background::{BackgroundThread, spawn_with_shutdown_hook};
use crate::boxed::BoxFuture;
use crate::connection::{
    BrokerIdentity, ConnectOptions, Connection, ImpersonatedUser, PingInterval, TlsConnector,
};
use crate::error::{ClosedErrorFactory, Error, ErrorKind, Result};
use crate::registration::ClientRegistrations;
use ringmq_access::handshake::Credentials;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ConnectionPurpose {
    Produce,
    Control,
    Fetch,
    /// Fetches from a busy shard. It is open only while it has a [`ConnectionClaim`].
    BusyFetch,
}

/// Identifies a connection in the pool.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionKey {
    /// Name of the master broker, whatever its address is.
    pub(crate) broker: Arc<str>,
    pub(crate) shard: u16,
    pub(crate) purpose: ConnectionPurpose,
    /// 0: the master. Otherwise this slave of its replica set, as name servers number it.
    broker_id: u32,
    /// The connection belongs to the background thread. The pool sets this.
    is_background: bool,
}

impl ConnectionKey {
    pub(crate) fn broker(
        broker: &Arc<str>,
        shard: u16,
        purpose: ConnectionPurpose,
    ) -> ConnectionKey {
        ConnectionKey {
            broker: Arc::clone(broker),
            shard,
            purpose,
            broker_id: 0,
            is_background: false,
        }
    }

    /// For fetches from a slave.
    pub(crate) fn slave(broker: &Arc<str>, slave: u32, shard: u16) -> ConnectionKey {
        ConnectionKey {
            broker_id: slave,
            ..ConnectionKey::broker(broker, shard, ConnectionPurpose::Fetch)
        }
    }
}

/// A broker's cluster and address, as the name servers last reported.
#[derive(Debug, Clone, PartialEq, Eq)]
struct BrokerAddress {
    cluster: Arc<str>,
    address: Arc<str>,
}

/// Slaves by the name of their broker, and by number.
type SlaveAddresses = HashMap<Arc<str>, BTreeMap<u32, BrokerAddress>>;

/// A handle to the pool of broker connections. Its connections send requests as the client itself,
/// or on behalf of one user.
pub(crate) struct ConnectionPool {
    shared: Arc<SharedPool>,
    impersonated_user: Option<Arc<ImpersonatedUser>>,
    /// This handle returns the connections of the background thread.
    is_background: bool,
}

/// The client's [own thread](crate::background), and a pool whose connections run there.
#[derive(Clone)]
pub(crate) struct BackgroundContext {
    pub(crate) runtime: Handle,
    pub(crate) pool: Arc<ConnectionPool>,
}

/// Keeps a connection open. It is closed when its last claim is dropped.
pub(crate) struct ConnectionClaim {
    key: ConnectionKey,
    slot: Arc<ConnectionSlot>,
}

impl ConnectionClaim {
    pub(crate) fn key(&self) -> &ConnectionKey {
        &self.key
    }
}

impl Drop for ConnectionClaim {
    fn drop(&mut self) {
        // Locked until the connection is gone, so that a new claim does not find it.
        let mut claims = self.slot.claims.lock().expect("nothing panics with it locked");
        *claims -= 1;
        if *claims == 0 {
            self.slot.close(Error::closed);
        }
    }
}

/// The connections, broker addresses and settings that all handles of a pool share.
pub(crate) struct SharedPool {
    slots: Mutex<HashMap<ConnectionKey, Arc<ConnectionSlot>>>,
    master_addresses: Mutex<HashMap<Arc<str>, BrokerAddress>>,
    /// The slaves of each broker, by their numbers.
    slaves: Mutex<SlaveAddresses>,
    /// Grows when a broker gets another address.
    address_changes: watch::Sender<u64>,
    /// Notified when a broker was not found at its address.
    pub(crate) broker_not_at_address: Notify,
    /// Grows when a connection was opened.
    pub(crate) connections_opened: watch::Sender<u64>,
    /// What this client registers with brokers.
    pub(crate) registrations: Arc<ClientRegistrations>,
    client_name: String,
    cluster: Option<Arc<str>>,
    connect_timeout: Duration,
    ping: PingInterval,
    tls: Option<TlsConnector>,
    credentials: Option<Credentials>,
    /// The background thread, started on first use.
    thread: Mutex<Option<BackgroundThread>>,
    close_reason: OnceLock<ClosedErrorFactory>,
    /// Ends the task of [`ConnectionPool::close_with_runtime`].
    closing: Arc<Notify>,
}

#[derive(Default)]
struct ConnectionSlot {
    current: Mutex<Option<Arc<Connection>>>,
    /// When and how the last attempt to connect failed. Locked during an attempt, so that everyone
    /// who needs the connection waits for the same one.
    last_failure_connect_lock: tokio::sync::Mutex<Option<(Instant, Error)>>,
    claims: Mutex<usize>,
}

impl ConnectionSlot {
    fn close(&self, reason: ClosedErrorFactory) {
        let current = self.current.lock().expect("nothing panics with it locked").take();
        if let Some(connection) = current {
            connection.close(reason("wait for an answer"));
        }
    }

    fn connection_if_open(&self) -> Option<Arc<Connection>> {
        let current = self.current.lock().expect("nothing panics with it locked");
        current.as_ref().filter(|connection| !connection.is_closed()).cloned()
    }
}

impl ConnectionPool {
    pub(crate) fn new(
        client: String,
        cluster: Option<Arc<str>>,
        timeout: Duration,
        ping: PingInterval,
        tls: Option<TlsConnector>,
        credentials: Option<Credentials>,
    ) -> ConnectionPool {
        let shared = SharedPool {
            slots: Mutex::default(),
            master_addresses: Mutex::default(),
            slaves: Mutex::default(),
            address_changes: watch::Sender::new(0),
            broker_not_at_address: Notify::new(),
            connections_opened: watch::Sender::new(0),
            registrations: ClientRegistrations::new(&client),
            client_name: client,
            cluster,
            connect_timeout: timeout,
            ping,
            tls,
            credentials,
            thread: Mutex::default(),
            close_reason: OnceLock::new(),
            closing: Arc::default(),
        };
        ConnectionPool { shared: Arc::new(shared), impersonated_user: None, is_background: false }
    }

    /// Closes the pool when the current runtime ends, because routes are followed there.
    pub(crate) fn close_with_runtime(&self) {
        let closing = Arc::clone(&self.closing);
        let shared = Arc::downgrade(&self.shared);
        spawn_with_shutdown_hook(async move { closing.notified().await }, move || {
            if let Some(shared) = shared.upgrade() {
                shared.close_because(Error::runtime_ended);
            }
        });
    }

    /// Starts the background thread if necessary. Its pool sends requests for the same user.
    pub(crate) fn background_context(&self) -> Result<BackgroundContext> {
        let pool = ConnectionPool {
            shared: Arc::clone(&self.shared),
            impersonated_user: self.impersonated_user.clone(),
            is_background: true,
        };
        Ok(BackgroundContext { runtime: self.background_runtime()?, pool: Arc::new(pool) })
    }

    fn key_for_own_runtime(&self, key: &ConnectionKey) -> ConnectionKey {
        ConnectionKey { is_background: self.is_background, ..key.clone() }
    }

    /// Opens a connection on the runtime that is to read it.
    async fn connect(
        &self,
        attempt: BoxFuture<'static, Result<Arc<Connection>>>,
    ) -> Result<Arc<Connection>> {
        self.check_open("connect")?;
        if !self.is_background {
            return Ok(attempt.await?.on_behalf_of(self.impersonated_user()));
        }
        // Cancels the attempt when it is dropped.
        let mut task = JoinSet::new();
        task.spawn_on(attempt, &self.background_runtime()?);
        match task.join_next().await {
            Some(Ok(opened)) => Ok(opened?.on_behalf_of(self.impersonated_user())),
            _ => self.check_open("connect").and(Err(Error::closed("connect"))),
        }
    }

    /// The same connections, for requests of this user.
    pub(crate) fn acting_for(&self, actor: ImpersonatedUser) -> ConnectionPool {
        ConnectionPool {
            shared: Arc::clone(&self.shared),
            impersonated_user: Some(Arc::new(actor)),
            ..*self
        }
    }

    /// The user on whose behalf requests are sent, if not for the client itself.
    pub(crate) fn impersonated_user(&self) -> Option<&Arc<ImpersonatedUser>> {
        self.impersonated_user.as_ref()
    }

    /// The user whose permissions requests have, if there is one.
    pub(crate) fn user(&self) -> Option<&str> {
        let own = || self.shared.credentials.as_ref().map(Credentials::user);
        self.impersonated_user().map(|actor| &*actor.user).or_else(own)
    }

    /// Returns the connection if it is open.
    pub(crate) fn connected(&self, key: &ConnectionKey) -> Option<Arc<Connection>> {
        Some(
            self.shared
                .connected(&self.key_for_own_runtime(key))?
                .on_behalf_of(self.impersonated_user()),
        )
    }

    /// Returns an open connection to a broker: one for control, if there is any.
    pub(crate) fn any_connected(&self, broker: &str) -> Option<Arc<Connection>> {
        Some(self.shared.any_connected(broker)?.on_behalf_of(self.impersonated_user()))
    }

    /// Returns the connection. Opens it first if necessary.
    pub(crate) async fn get(&self, key: &ConnectionKey) -> Result<Arc<Connection>> {
        if let Some(connection) = self.connected(key) {
            return Ok(connection);
        }
        let shared = Arc::clone(&self.shared);
        let key = self.key_for_own_runtime(key);
        self.connect(Box::pin(async move { shared.get(&key).await })).await
    }

    /// Claims the connection for fetches from a busy shard. [`ConnectionPool::get`] opens it.
    pub(crate) fn claim_busy_fetch_connection(
        &self,
        broker: &Arc<str>,
        shard: u16,
    ) -> ConnectionClaim {
        let key = ConnectionKey::broker(broker, shard, ConnectionPurpose::BusyFetch);
        let key = self.key_for_own_runtime(&key);
        let slot = Arc::clone(self.slots().entry(key.clone()).or_default());
        *slot.claims.lock().expect("nothing panics with it locked") += 1;
        ConnectionClaim { key, slot }
    }

    /// Opens a connection that the pool does not keep.
    pub(crate) async fn open_unpooled(
        &self,
        broker: &Arc<str>,
        shard: u16,
    ) -> Result<Arc<Connection>> {
        let shared = Arc::clone(&self.shared);
        let broker = Arc::clone(broker);
        self.connect(Box::pin(async move { shared.open_unpooled(&broker, shard).await })).await
    }

    /// Settings for a connection to any server.
    pub(crate) fn connect_options(&self, shard: u16) -> ConnectOptions {
        ConnectOptions {
            impersonated_user: self.impersonated_user.clone(),
            ..self.shared.connect_options(shard)
        }
    }

    /// Records the address of a master broker, from a name server. See [`SharedPool::set_master_address`].
    pub(crate) fn set_master_address(&self, broker: &str, cluster: &str, address: &str) {
        self.shared.set_master_address(broker, cluster, address);
    }
}

/// Exposes the operations that do not depend on the requesting user.
impl Deref for ConnectionPool {
    type Target = SharedPool;

    fn deref(&self) -> &SharedPool {
        &self.shared
    }
}

impl SharedPool {
    /// Fails if the client was shut down, or its runtime has ended.
    pub(crate) fn check_open(&self, operation: &'static str) -> Result<()> {
        self.close_reason.get().map_or(Ok(()), |reason| Err(reason(operation)))
    }

    fn background_runtime(&self) -> Result<Handle> {
        let mut thread = self.thread.lock().expect("nothing panics with it locked");
        // Checked with the lock held, so that no thread starts after `close`.
        self.check_open("connect")?;
        match &*thread {
            Some(thread) => Ok(thread.runtime.clone()),
            None => Ok(thread.insert(BackgroundThread::start()?).runtime.clone()),
        }
    }

    fn slots(&self) -> MutexGuard<'_, HashMap<ConnectionKey, Arc<ConnectionSlot>>> {
        self.slots.lock().expect("nothing panics with it locked")
    }

    fn address_of(&self, broker: &str, slave: u32) -> Option<BrokerAddress> {
        match slave {
            0 => self
                .master_addresses
                .lock()
                .expect("nothing panics with it locked")
                .get(broker)
                .cloned(),
            _ => self.known_slaves().get(broker)?.get(&slave).cloned(),
        }
    }

    fn known_slaves(&self) -> MutexGuard<'_, SlaveAddresses> {
        self.slaves.lock().expect("nothing panics with it locked")
    }

    /// Numbers of the slaves that a broker has.
    pub(crate) fn slaves_of(&self, broker: &str) -> Vec<u32> {
        let slaves = self.known_slaves();
        slaves.get(broker).map_or_else(Vec::new, |slaves| slaves.keys().copied().collect())
    }

    /// Records all slaves that name servers know: broker, number, cluster and address of each.
    pub(crate) fn set_slave_addresses(
        &self,
        found: impl Iterator<Item = (Arc<str>, u32, Arc<str>, Arc<str>)>,
    ) {
        let mut all = SlaveAddresses::new();
        for (broker, slave, cluster, address) in found {
            all.entry(broker).or_default().insert(slave, BrokerAddress { cluster, address });
        }
        *self.known_slaves() = all;
    }

    /// Returns the connection if it is open.
    fn connected(&self, key: &ConnectionKey) -> Option<Arc<Connection>> {
        self.slots().get(key).and_then(|slot| slot.connection_if_open())
    }

    /// Returns the brokers to which connections were opened.
    pub(crate) fn connected_brokers(&self) -> HashSet<Arc<str>> {
        self.slots().keys().map(|key| Arc::clone(&key.broker)).collect()
    }

    /// Returns an open connection to a broker: one for control, if there is any.
    fn any_connected(&self, broker: &str) -> Option<Arc<Connection>> {
        let slots = self.slots();
        let of_broker =
            slots.iter().filter(|(key, _)| *key.broker == *broker && key.broker_id == 0);
        let ready = of_broker.filter_map(|(key, slot)| Some((key, slot.connection_if_open()?)));
        let best = ready.min_by_key(|(key, _)| key.purpose != ConnectionPurpose::Control);
        best.map(|(_, connection)| connection)
    }

    /// Returns the connection. Opens it first if necessary.
    async fn get(&self, key: &ConnectionKey) -> Result<Arc<Connection>> {
        let slot = Arc::clone(self.slots().entry(key.clone()).or_default());
        if let Some(connection) = slot.connection_if_open() {
            return Ok(connection);
        }
        let requested_at = Instant::now();
        let mut failed = slot.last_failure_connect_lock.lock().await;
        if let Some(connection) = slot.connection_if_open() {
            return Ok(connection);
        }
        // All requests that waited for this attempt share its failure. Otherwise each of them would
        // wait for an unresponsive server, one after the other.
        if let Some((at, error)) = &*failed
            && *at >= requested_at
        {
            return Err(error.clone());
        }
        match self.open_to_replica(&key.broker, key.broker_id, key.shard).await {
            Ok(connection) => self.install_connection(&slot, connection),
            Err(error) => {
                *failed = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    fn install_connection(
        &self,
        slot: &ConnectionSlot,
        connection: Arc<Connection>,
    ) -> Result<Arc<Connection>> {
        let mut current = slot.current.lock().expect("nothing panics with it locked");
        // Checked with the slot locked: either `close` sees the connection, or this sees that the
        // pool is closed.
        if let Err(error) = self.check_open("connect") {
            connection.close(error.clone());
            return Err(error.on(&*connection.address()));
        }
        let earlier = current.replace(Arc::clone(&connection));
        drop(current);
        self.connections_opened.send_modify(|opened| *opened += 1);
        if let Some(earlier) = earlier {
            let text = format!("the broker has moved to {}", connection.address());
            let error = Error::new(ErrorKind::Unknown, "wait for an answer", text);
            earlier.close(error.on(&*earlier.address()));
        }
        Ok(connection)
    }

    /// Opens a connection that the pool does not keep.
    async fn open_unpooled(&self, broker: &Arc<str>, shard: u16) -> Result<Arc<Connection>> {
        self.open_to_replica(broker, 0, shard).await
    }

    /// Whether a broker accepts these credentials.
    pub(crate) async fn verify_credentials(
        &self,
        broker: &Arc<str>,
        credentials: &Credentials,
    ) -> Result<bool> {
        let anonymous = ConnectOptions { credentials: None, ..self.connect_options(0) };
        let connection = self.open_with(broker, 0, anonymous).await?;
        let checked = connection.verify_credentials(credentials, self.connect_timeout).await;
        connection.close(Error::closed("connect"));
        checked
    }

    async fn open_to_replica(
        &self,
        broker: &Arc<str>,
        slave: u32,
        shard: u16,
    ) -> Result<Arc<Connection>> {
        self.open_with(broker, slave, self.connect_options(shard)).await
    }

    fn open_with<'a>(
        &'a self,
        broker: &'a Arc<str>,
        slave: u32,
        options: ConnectOptions,
    ) -> BoxFuture<'a, Result<Arc<Connection>>> {
        Box::pin(async move {
            loop {
                let Some(BrokerAddress { cluster, address }) = self.address_of(broker, slave)
                else {
                    let text = "the name servers have not named this broker";
                    return Err(Error::new(ErrorKind::Unreachable, "connect", text).on(&**broker));
                };
                let mut options = options.clone();
                options.expected_broker =
                    Some(BrokerIdentity { cluster, broker: Arc::clone(broker), broker_id: slave });
                tokio::select! {
                    opened = Connection::open(Arc::clone(&address), options) => {
                        if opened.is_err() {
                            self.broker_not_at_address.notify_one();
                        }
                        return opened;
                    }
                    () = self.wait_address_change(broker, slave, &address) => {}
                }
            }
        })
    }

    /// Returns when a broker is not at this address any more.
    pub(crate) async fn wait_address_change(&self, broker: &str, slave: u32, address: &str) {
        let mut moves = self.address_changes.subscribe();
        while self.address_of(broker, slave).is_some_and(|now| *now.address == *address) {
            // The sender lives as long as `self`.
            let _ = moves.changed().await;
        }
    }

    /// Whether a connection leads to the known address of its broker.
    pub(crate) fn is_at_current_address(&self, broker: &str, connection: &Connection) -> bool {
        self.address_of(broker, 0).is_none_or(|location| location.address == connection.address())
    }

    /// Whether a name server has reported this broker.
    pub(crate) fn has_address(&self, broker: &str) -> bool {
        self.address_of(broker, 0).is_some()
    }

    /// Records the address of a master broker, from a name server. Connections to its earlier
    /// address are replaced as soon as the broker responds at the new one. Requests that wait on
    /// them fail then, and are retried, because the process there is no longer this broker.
    fn set_master_address(self: &Arc<Self>, broker: &str, cluster: &str, address: &str) {
        {
            let mut brokers = self.master_addresses.lock().expect("nothing panics with it locked");
            let known = brokers.get(broker);
            if known.is_some_and(|known| *known.cluster == *cluster && *known.address == *address) {
                return;
            }
            let location = BrokerAddress { cluster: cluster.into(), address: address.into() };
            brokers.insert(broker.into(), location);
        }
        self.address_changes.send_modify(|moves| *moves += 1);
        let is_stale = |key: &ConnectionKey, slot: &ConnectionSlot| {
            *key.broker == *broker
                && key.broker_id == 0
                && slot
                    .connection_if_open()
                    .is_some_and(|connection| *connection.address() != *address)
        };
        let slots = self.slots();
        for (key, slot) in slots.iter().filter(|(key, slot)| is_stale(key, slot)) {
            let replacing = Arc::clone(self).replace_connection(key.clone(), Arc::clone(slot));
            if !key.is_background {
                tokio::spawn(replacing);
            } else if let Ok(runtime) = self.background_runtime() {
                runtime.spawn(replacing);
            }
        }
    }

    async fn replace_connection(self: Arc<Self>, key: ConnectionKey, slot: Arc<ConnectionSlot>) {
        let broker = &key.broker;
        let _one_at_a_time = slot.last_failure_connect_lock.lock().await;
        if slot
            .connection_if_open()
            .is_none_or(|connection| self.is_at_current_address(broker, &connection))
        {
            return;
        }
        let replaced = self.open_unpooled(&key.broker, key.shard).await;
        if let Err(error) =
            replaced.and_then(|connection| self.install_connection(&slot, connection))
        {
            tracing::debug!(%error, %broker, "the broker is not responding at its new address yet");
        }
    }

    fn connect_options(&self, shard: u16) -> ConnectOptions {
        ConnectOptions {
            shard,
            client_name: self.client_name.clone(),
            client_id: Arc::clone(&self.registrations.id),
            timeout: self.connect_timeout,
            cluster: self.cluster.clone(),
            expected_broker: None,
            pushes: None,
            ping_interval: self.ping,
            #[cfg_attr(not(feature = "tls"), allow(clippy::clone_on_copy))]
            tls: self.tls.clone(),
            tls_name: None,
            credentials: self.credentials.clone(),
            impersonated_user: None,
        }
    }

    /// The cluster key, if the client is a server of the cluster.
    pub(crate) fn cluster_key(&self) -> Option<&str> {
        let server =
            self.credentials.as_ref().filter(|known| known.user() == ringmq_access::SERVER_USER);
        server.map(Credentials::password)
    }

    /// Registers a user's upcoming password, if the client authenticates as that user.
    pub(crate) fn add_upcoming_password(&self, user: &str, password: &str) {
        if let Some(own) = self.credentials.as_ref().filter(|own| own.user() == user) {
            own.add_next_password(password);
        }
    }

    /// Whether connections authenticate with credentials.
    pub(crate) fn has_credentials(&self) -> bool {
        self.credentials.is_some()
    }

    /// Closes every connection, including those that are being opened, and ends the background
    /// thread.
    pub(crate) fn close(&self) {
        self.close_because(Error::closed);
    }

    fn close_because(&self, reason: ClosedErrorFactory) {
        let reason = self.close_reason.get_or_init(|| reason);
        self.closing.notify_one();
        let slots = std::mem::take(&mut *self.slots());
        for slot in slots.into_values() {
            slot.close(*reason);
        }
        self.thread.lock().expect("nothing panics with it locked").take();
    }
}

impl Drop for SharedPool {
    fn drop(&mut self) {
        self.close();
    }
}
