//! Connections to brokers: one for each broker, shard and purpose.
//!
//! Sends, fetches and other requests have separate connections, so that a long transfer never
//! delays an acknowledgement.
//!
//! Requests name their broker, and only the pool knows addresses. If a broker starts at another
//! address, the pool finds it there for everyone.
//!
//! A broker is the master of its set. Readers may connect to its slaves too, whose logs are the same.
//!
//! Invariants:
//! - a connection is handed out only after the server has confirmed that it is this broker;
//! - a working connection is replaced by one to another address only after the broker has answered
//!   there;
//! - connections of the background thread are opened and read there, whoever asks for them.

use crate::background::{BackgroundThread, spawn_guarded};
use crate::boxed::BoxFuture;
use crate::connection::{Actor, Connection, Connector, Identity, Opening, PingInterval};
use crate::error::{CloseReason, Error, ErrorKind, Result};
use crate::registration::Registrations;
use ringmq_access::exchange::Credentials;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    Produce,
    Control,
    Fetch,
}

/// Names a connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    /// Name of the master broker, whatever its address is.
    pub(crate) broker: Arc<str>,
    pub(crate) shard: u16,
    pub(crate) purpose: Purpose,
    /// 0: the master. Otherwise this slave of its set, as name servers number it.
    slave: u32,
    /// It belongs to the background thread. The pool sets this.
    is_background: bool,
}

impl Key {
    pub(crate) fn broker(broker: &Arc<str>, shard: u16, purpose: Purpose) -> Key {
        Key { broker: Arc::clone(broker), shard, purpose, slave: 0, is_background: false }
    }

    /// For fetches from a slave.
    pub(crate) fn slave(broker: &Arc<str>, slave: u32, shard: u16) -> Key {
        Key { slave, ..Key::broker(broker, shard, Purpose::Fetch) }
    }
}

/// Where a broker is, as the name servers last said.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Located {
    cluster: Arc<str>,
    address: Arc<str>,
}

/// Slaves by the name of their broker, and by number.
type Slaves = HashMap<Arc<str>, BTreeMap<u32, Located>>;

/// The pool as its users see it: connections send requests for the client itself, or for one user.
pub(crate) struct Pool {
    shared: Arc<Shared>,
    acts_for: Option<Arc<Actor>>,
    /// It hands out the connections of the background thread.
    is_background: bool,
}

/// The client's [own thread](crate::background), and a pool whose connections run there.
#[derive(Clone)]
pub(crate) struct Background {
    pub(crate) runtime: Handle,
    pub(crate) pool: Arc<Pool>,
}

/// See the module.
pub(crate) struct Shared {
    slots: Mutex<HashMap<Key, Arc<Slot>>>,
    brokers: Mutex<HashMap<Arc<str>, Located>>,
    /// The slaves of each broker, by their numbers.
    slaves: Mutex<Slaves>,
    /// Grows when a broker gets another address.
    moves: watch::Sender<u64>,
    /// Notified when a broker was not found at its address.
    pub(crate) not_found: Notify,
    /// Grows when a connection was opened.
    pub(crate) opened: watch::Sender<u64>,
    /// What brokers are told of this client.
    pub(crate) registrations: Arc<Registrations>,
    client: String,
    cluster: Option<Arc<str>>,
    limit: Duration,
    ping: PingInterval,
    tls: Option<Connector>,
    credentials: Option<Credentials>,
    /// Started by its first use.
    thread: Mutex<Option<BackgroundThread>>,
    closed: OnceLock<CloseReason>,
    /// Ends the task of [`Pool::close_with_runtime`].
    closing: Arc<Notify>,
}

#[derive(Default)]
struct Slot {
    current: Mutex<Option<Arc<Connection>>>,
    /// When and how the last attempt to connect failed. Locked during an attempt, so that everyone
    /// who needs the connection waits for the same one.
    connecting: tokio::sync::Mutex<Option<(Instant, Error)>>,
}

impl Slot {
    fn ready(&self) -> Option<Arc<Connection>> {
        let current = self.current.lock().expect("nothing panics with it locked");
        current.as_ref().filter(|connection| !connection.is_closed()).cloned()
    }
}

impl Pool {
    pub(crate) fn new(
        client: String,
        cluster: Option<Arc<str>>,
        limit: Duration,
        ping: PingInterval,
        (tls, credentials): (Option<Connector>, Option<Credentials>),
    ) -> Pool {
        let shared = Shared {
            slots: Mutex::default(),
            brokers: Mutex::default(),
            slaves: Mutex::default(),
            moves: watch::Sender::new(0),
            not_found: Notify::new(),
            opened: watch::Sender::new(0),
            registrations: Registrations::new(&client),
            client,
            cluster,
            limit,
            ping,
            tls,
            credentials,
            thread: Mutex::default(),
            closed: OnceLock::new(),
            closing: Arc::default(),
        };
        Pool { shared: Arc::new(shared), acts_for: None, is_background: false }
    }

    /// Closes the pool when the current runtime ends, because routes are followed there.
    pub(crate) fn close_with_runtime(&self) {
        let closing = Arc::clone(&self.closing);
        let shared = Arc::downgrade(&self.shared);
        spawn_guarded(async move { closing.notified().await }, move || {
            if let Some(shared) = shared.upgrade() {
                shared.close_because(Error::runtime_ended);
            }
        });
    }

    /// Starts the background thread if necessary. Its pool sends requests for the same user.
    pub(crate) fn background(&self) -> Result<Background> {
        let shared = Arc::clone(&self.shared);
        let pool = Pool { shared, acts_for: self.acts_for.clone(), is_background: true };
        Ok(Background { runtime: self.background_runtime()?, pool: Arc::new(pool) })
    }

    fn own_key(&self, key: &Key) -> Key {
        Key { is_background: self.is_background, ..key.clone() }
    }

    /// Opens a connection on the runtime that is to read it.
    async fn connect(
        &self,
        opening: BoxFuture<'static, Result<Arc<Connection>>>,
    ) -> Result<Arc<Connection>> {
        self.check_open("connect")?;
        if !self.is_background {
            return Ok(opening.await?.acting(self.acts_for()));
        }
        // Cancels the attempt when it is dropped.
        let mut task = JoinSet::new();
        task.spawn_on(opening, &self.background_runtime()?);
        match task.join_next().await {
            Some(Ok(opened)) => Ok(opened?.acting(self.acts_for())),
            _ => self.check_open("connect").and(Err(Error::closed("connect"))),
        }
    }

    /// The same connections, for requests of this user.
    pub(crate) fn acting_for(&self, actor: Actor) -> Pool {
        Pool { shared: Arc::clone(&self.shared), acts_for: Some(Arc::new(actor)), ..*self }
    }

    /// For whom requests are sent, if not for the client itself.
    pub(crate) fn acts_for(&self) -> Option<&Arc<Actor>> {
        self.acts_for.as_ref()
    }

    /// The user whose rights requests have, if there is one.
    pub(crate) fn user(&self) -> Option<&str> {
        let own = || self.shared.credentials.as_ref().map(Credentials::user);
        self.acts_for().map(|actor| &*actor.user).or_else(own)
    }

    /// Returns the connection if it is open.
    pub(crate) fn ready(&self, key: &Key) -> Option<Arc<Connection>> {
        Some(self.shared.ready(&self.own_key(key))?.acting(self.acts_for()))
    }

    /// Returns an open connection to a broker: one for control, if there is any.
    pub(crate) fn any_ready(&self, broker: &str) -> Option<Arc<Connection>> {
        Some(self.shared.any_ready(broker)?.acting(self.acts_for()))
    }

    /// Returns the connection. Opens it first if necessary.
    pub(crate) async fn get(&self, key: &Key) -> Result<Arc<Connection>> {
        if let Some(connection) = self.ready(key) {
            return Ok(connection);
        }
        let shared = Arc::clone(&self.shared);
        let key = self.own_key(key);
        self.connect(Box::pin(async move { shared.get(&key).await })).await
    }

    /// Opens a connection that the pool does not keep.
    pub(crate) async fn open(&self, broker: &Arc<str>, shard: u16) -> Result<Arc<Connection>> {
        let shared = Arc::clone(&self.shared);
        let broker = Arc::clone(broker);
        self.connect(Box::pin(async move { shared.open(&broker, shard).await })).await
    }

    /// Settings for a connection to any server.
    pub(crate) fn opening(&self, shard: u16) -> Opening {
        Opening { acts_for: self.acts_for.clone(), ..self.shared.opening(shard) }
    }

    /// Notes the address of a master broker, from a name server. See [`Shared::locate`].
    pub(crate) fn locate(&self, broker: &str, cluster: &str, address: &str) {
        self.shared.locate(broker, cluster, address);
    }
}

/// Everything that has nothing to do with the sender of requests.
impl Deref for Pool {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Shared {
    /// Fails if the client was shut down, or its runtime has ended.
    pub(crate) fn check_open(&self, operation: &'static str) -> Result<()> {
        self.closed.get().map_or(Ok(()), |reason| Err(reason(operation)))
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

    fn slots(&self) -> MutexGuard<'_, HashMap<Key, Arc<Slot>>> {
        self.slots.lock().expect("nothing panics with it locked")
    }

    fn located(&self, broker: &str, slave: u32) -> Option<Located> {
        match slave {
            0 => self.brokers.lock().expect("nothing panics with it locked").get(broker).cloned(),
            _ => self.known_slaves().get(broker)?.get(&slave).cloned(),
        }
    }

    fn known_slaves(&self) -> MutexGuard<'_, Slaves> {
        self.slaves.lock().expect("nothing panics with it locked")
    }

    /// Numbers of the slaves that a broker has.
    pub(crate) fn slaves_of(&self, broker: &str) -> Vec<u32> {
        let slaves = self.known_slaves();
        slaves.get(broker).map_or_else(Vec::new, |slaves| slaves.keys().copied().collect())
    }

    /// Notes all slaves that name servers know: broker, number, cluster and address of each.
    pub(crate) fn locate_slaves(
        &self,
        found: impl Iterator<Item = (Arc<str>, u32, Arc<str>, Arc<str>)>,
    ) {
        let mut all = Slaves::new();
        for (broker, slave, cluster, address) in found {
            all.entry(broker).or_default().insert(slave, Located { cluster, address });
        }
        *self.known_slaves() = all;
    }

    /// Returns the connection if it is open.
    fn ready(&self, key: &Key) -> Option<Arc<Connection>> {
        self.slots().get(key).and_then(|slot| slot.ready())
    }

    /// Returns the brokers to which connections were opened.
    pub(crate) fn connected_brokers(&self) -> HashSet<Arc<str>> {
        self.slots().keys().map(|key| Arc::clone(&key.broker)).collect()
    }

    /// Returns an open connection to a broker: one for control, if there is any.
    fn any_ready(&self, broker: &str) -> Option<Arc<Connection>> {
        let slots = self.slots();
        let of_broker = slots.iter().filter(|(key, _)| *key.broker == *broker && key.slave == 0);
        let ready = of_broker.filter_map(|(key, slot)| Some((key, slot.ready()?)));
        let best = ready.min_by_key(|(key, _)| key.purpose != Purpose::Control);
        best.map(|(_, connection)| connection)
    }

    /// Returns the connection. Opens it first if necessary.
    async fn get(&self, key: &Key) -> Result<Arc<Connection>> {
        let slot = Arc::clone(self.slots().entry(key.clone()).or_default());
        if let Some(connection) = slot.ready() {
            return Ok(connection);
        }
        let asked = Instant::now();
        let mut failed = slot.connecting.lock().await;
        if let Some(connection) = slot.ready() {
            return Ok(connection);
        }
        // All requests that waited for this attempt share its failure. Otherwise each of them would
        // wait for a silent server, one after the other.
        if let Some((at, error)) = &*failed
            && *at >= asked
        {
            return Err(error.clone());
        }
        match self.open_at(&key.broker, key.slave, key.shard).await {
            Ok(connection) => self.put(&slot, connection),
            Err(error) => {
                *failed = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    fn put(&self, slot: &Slot, connection: Arc<Connection>) -> Result<Arc<Connection>> {
        let mut current = slot.current.lock().expect("nothing panics with it locked");
        // Checked with the slot locked: either `close` sees the connection, or this sees that the
        // pool is closed.
        if let Err(error) = self.check_open("connect") {
            connection.close(error.clone());
            return Err(error.on(&*connection.address()));
        }
        let earlier = current.replace(Arc::clone(&connection));
        drop(current);
        self.opened.send_modify(|opened| *opened += 1);
        if let Some(earlier) = earlier {
            let text = format!("the broker has moved to {}", connection.address());
            let error = Error::new(ErrorKind::Unknown, "wait for an answer", text);
            earlier.close(error.on(&*earlier.address()));
        }
        Ok(connection)
    }

    /// Opens a connection that the pool does not keep.
    async fn open(&self, broker: &Arc<str>, shard: u16) -> Result<Arc<Connection>> {
        self.open_at(broker, 0, shard).await
    }

    /// Whether a broker knows a user with this password.
    pub(crate) async fn has_password(
        &self,
        broker: &Arc<str>,
        credentials: &Credentials,
    ) -> Result<bool> {
        let nobody = Opening { credentials: None, ..self.opening(0) };
        let connection = self.open_with(broker, 0, nobody).await?;
        let checked = connection.knows(credentials, self.limit).await;
        connection.close(Error::closed("connect"));
        checked
    }

    async fn open_at(&self, broker: &Arc<str>, slave: u32, shard: u16) -> Result<Arc<Connection>> {
        self.open_with(broker, slave, self.opening(shard)).await
    }

    fn open_with<'a>(
        &'a self,
        broker: &'a Arc<str>,
        slave: u32,
        opening: Opening,
    ) -> BoxFuture<'a, Result<Arc<Connection>>> {
        Box::pin(async move {
            loop {
                let Some(Located { cluster, address }) = self.located(broker, slave) else {
                    let text = "the name servers have not named this broker";
                    return Err(Error::new(ErrorKind::Unreachable, "connect", text).on(&**broker));
                };
                let mut opening = opening.clone();
                opening.expected =
                    Some(Identity { cluster, broker: Arc::clone(broker), broker_id: slave });
                tokio::select! {
                    opened = Connection::open(Arc::clone(&address), opening) => {
                        if opened.is_err() {
                            self.not_found.notify_one();
                        }
                        return opened;
                    }
                    () = self.leaves(broker, slave, &address) => {}
                }
            }
        })
    }

    /// Returns when a broker is not at this address any more.
    pub(crate) async fn leaves(&self, broker: &str, slave: u32, address: &str) {
        let mut moves = self.moves.subscribe();
        while self.located(broker, slave).is_some_and(|now| *now.address == *address) {
            // The sender lives as long as `self`.
            let _ = moves.changed().await;
        }
    }

    /// Whether a connection leads to the known address of its broker.
    pub(crate) fn is_current(&self, broker: &str, connection: &Connection) -> bool {
        self.located(broker, 0).is_none_or(|located| located.address == connection.address())
    }

    /// Whether a name server has named this broker.
    pub(crate) fn knows(&self, broker: &str) -> bool {
        self.located(broker, 0).is_some()
    }

    /// Notes the address of a master broker, from a name server. Connections to its earlier address
    /// are replaced as soon as the broker answers at the new one. Requests that wait on them fail
    /// then, and are repeated, because the process there is no longer this broker.
    fn locate(self: &Arc<Self>, broker: &str, cluster: &str, address: &str) {
        {
            let mut brokers = self.brokers.lock().expect("nothing panics with it locked");
            let known = brokers.get(broker);
            if known.is_some_and(|known| *known.cluster == *cluster && *known.address == *address) {
                return;
            }
            let located = Located { cluster: cluster.into(), address: address.into() };
            brokers.insert(broker.into(), located);
        }
        self.moves.send_modify(|moves| *moves += 1);
        let is_left = |key: &Key, slot: &Slot| {
            *key.broker == *broker
                && key.slave == 0
                && slot.ready().is_some_and(|connection| *connection.address() != *address)
        };
        let slots = self.slots();
        for (key, slot) in slots.iter().filter(|(key, slot)| is_left(key, slot)) {
            let replacing = Arc::clone(self).replace(key.clone(), Arc::clone(slot));
            if !key.is_background {
                tokio::spawn(replacing);
            } else if let Ok(runtime) = self.background_runtime() {
                runtime.spawn(replacing);
            }
        }
    }

    async fn replace(self: Arc<Self>, key: Key, slot: Arc<Slot>) {
        let broker = &key.broker;
        let _one_at_a_time = slot.connecting.lock().await;
        if slot.ready().is_none_or(|connection| self.is_current(broker, &connection)) {
            return;
        }
        let replaced = self.open(&key.broker, key.shard).await;
        if let Err(error) = replaced.and_then(|connection| self.put(&slot, connection)) {
            tracing::debug!(%error, %broker, "the broker is not responding at its new address yet");
        }
    }

    fn opening(&self, shard: u16) -> Opening {
        Opening {
            shard,
            client: self.client.clone(),
            client_id: Arc::clone(&self.registrations.id),
            limit: self.limit,
            cluster: self.cluster.clone(),
            expected: None,
            pushes: None,
            ping: self.ping,
            #[cfg_attr(not(feature = "tls"), allow(clippy::clone_on_copy))]
            tls: self.tls.clone(),
            known_as: None,
            credentials: self.credentials.clone(),
            acts_for: None,
        }
    }

    /// The cluster key, if the client is a server of the cluster.
    pub(crate) fn cluster_key(&self) -> Option<&str> {
        let server =
            self.credentials.as_ref().filter(|known| known.user() == ringmq_access::SERVER);
        server.map(Credentials::password)
    }

    /// This user is getting another password.
    pub(crate) fn expect_password(&self, user: &str, password: &str) {
        if let Some(own) = self.credentials.as_ref().filter(|own| own.user() == user) {
            own.expect(password);
        }
    }

    /// Whether connections are those of a user.
    pub(crate) fn has_user(&self) -> bool {
        self.credentials.is_some()
    }

    /// Closes every connection, including those that are being opened, and ends the background
    /// thread.
    pub(crate) fn close(&self) {
        self.close_because(Error::closed);
    }

    fn close_because(&self, reason: CloseReason) {
        let reason = self.closed.get_or_init(|| reason);
        self.closing.notify_one();
        let slots = std::mem::take(&mut *self.slots());
        for slot in slots.into_values() {
            let current = slot.current.lock().expect("nothing panics with it locked").take();
            if let Some(connection) = current {
                connection.close(reason("wait for an answer"));
            }
        }
        self.thread.lock().expect("nothing panics with it locked").take();
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.close();
    }
}
