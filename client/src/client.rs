//! The client. A program needs one for each cluster; producers and consumers are made from it.

use crate::access::{configured, credentials};
use crate::admin::Admin;
use crate::boxed::BoxFuture;
use crate::closing::{self, Closing, Parts};
use crate::connection::{Actor, PingInterval};
use crate::consumer::{
    GroupAccess, PullConsumerBuilder, PushConsumerBuilder, SimpleConsumerBuilder,
};
use crate::deadline;
use crate::error::Result;
use crate::failures::Failures;
use crate::name_servers::{NameServers, Named, first_answer};
use crate::pool::Pool;
use crate::producer::ProducerBuilder;
use crate::registration::keep_registered;
use crate::request::Inboxes;
use crate::route::Routes;
#[cfg(feature = "tls")]
use crate::tls::Tls;
use crate::trace::Trace;
use ringmq_access::exchange::Credentials;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Name and process id of a client, as operators see it.
pub(crate) fn name_in_lists(name: &str) -> String {
    format!("{name}@{}", std::process::id())
}

/// A connection to a cluster. Clones share everything.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<ClientInner>,
}

pub(crate) struct ClientInner {
    settings: ClientBuilder,
    pool: Arc<Pool>,
    routes: Arc<Routes>,
    /// Background tasks. They end when this is dropped.
    tasks: Mutex<JoinSet<()>>,
    parts: Parts,
    pub(crate) failures: Arc<Failures>,
    inboxes: Inboxes,
    /// Held while a topic is created by sending to it.
    pub(crate) creating: tokio::sync::Mutex<()>,
    trace: Option<Arc<Trace>>,
    /// Of a client that acts for a user: the one whose connections it uses.
    owner: Option<Client>,
}

impl ClientInner {
    pub(crate) fn pool(&self) -> Arc<Pool> {
        Arc::clone(&self.pool)
    }

    pub(crate) fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes)
    }

    /// Where replies to requests come.
    pub(crate) fn inboxes(&self) -> &Inboxes {
        &self.inboxes
    }

    /// Where sends and deliveries are reported, if messages are traced.
    pub(crate) fn trace(&self) -> Option<&Arc<Trace>> {
        self.trace.as_ref()
    }

    /// Limit for one request. Sends and long polls have their own limits.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.settings.request_timeout
    }

    /// Name of the program that uses this client.
    pub(crate) fn name(&self) -> &str {
        &self.settings.name
    }

    /// Makes `shutdown` close this, too.
    pub(crate) fn register<C: Closing + 'static>(&self, closing: &Arc<C>) {
        self.parts.add(Arc::<C>::downgrade(closing));
    }
}

/// Clients that act for users close with the one whose connections they use.
impl Closing for ClientInner {
    fn drain(&self, until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(self.parts.drain(until))
    }

    fn flush(&self, until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(self.parts.flush(until))
    }

    fn close_within(self: Arc<Self>, limit: Duration) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let closed = self.parts.close_within(limit).await;
            self.inboxes.close();
            closed.and(self.failures.report("shut down"))
        })
    }
}

/// Settings of a [`Client`].
#[derive(Debug, Clone)]
#[must_use]
pub struct ClientBuilder {
    pub(crate) name_servers: String,
    pub(crate) name: String,
    connect_timeout: Duration,
    request_timeout: Duration,
    ping_interval: Duration,
    name_server_poll: Option<Duration>,
    trace: f64,
    #[cfg(feature = "tls")]
    tls: Option<Tls>,
    credentials: Option<Credentials>,
}

impl Client {
    /// Connects to the cluster of these name servers, given as `host:port;host:port`.
    ///
    /// An HTTP URL that returns such a list works too, as in `http://config.example/namesrv`. The
    /// client asks again every 2 minutes and follows the changes. It does not follow redirects, and
    /// asks without TLS.
    pub async fn connect(name_servers: impl Into<String>) -> Result<Client> {
        Client::builder(name_servers).connect().await
    }

    /// Like [`Client::connect`], with the name servers that this host names: in the environment
    /// variable `NAMESRV_ADDR`, in a file, or by the URL in `RINGMQ_NAMESRV_URL`. See
    /// [`NameServers::configured`]. Connections are encrypted if `RINGMQ_TLS_CA` says so: see
    /// [`Tls::from_env`](crate::Tls::from_env).
    pub async fn from_env() -> Result<Client> {
        let builder = Client::builder(NameServers::required()?.addresses);
        #[cfg(feature = "tls")]
        let builder = builder.tls(Tls::from_env()?);
        builder.connect().await
    }

    /// Returns a builder, to connect with other settings than the default ones.
    pub fn builder(name_servers: impl Into<String>) -> ClientBuilder {
        ClientBuilder {
            name_servers: name_servers.into(),
            name: format!("ringmq/{}", env!("CARGO_PKG_VERSION")),
            connect_timeout: Duration::from_secs(3),
            request_timeout: Duration::from_secs(5),
            ping_interval: PingInterval::DEFAULT,
            name_server_poll: None,
            trace: 0.0,
            #[cfg(feature = "tls")]
            tls: None,
            credentials: None,
        }
    }

    /// Returns the id of this client, as in [`ConnectedClient::id`](crate::ConnectedClient::id).
    pub fn id(&self) -> &str {
        &self.inner.pool.registrations.id
    }

    /// Returns the name of the user whose rights this client has, if it names one.
    pub fn user(&self) -> Option<&str> {
        self.inner.pool.user()
    }

    /// Returns the addresses of the name servers that this client asks at the moment.
    pub fn name_servers(&self) -> Vec<Arc<str>> {
        self.inner.routes.addresses()
    }

    /// Returns the builder of a producer. The name appears in logs and errors. For transactions, it
    /// is also the name of the producer group.
    pub fn producer(&self, name: impl Into<String>) -> ProducerBuilder {
        ProducerBuilder::new(self.clone(), name.into())
    }

    /// Returns the builder of a consumer that calls a listener for each message, as a member of
    /// this group.
    pub fn push_consumer(&self, group: impl Into<String>) -> PushConsumerBuilder {
        PushConsumerBuilder::new(self.clone(), group.into())
    }

    /// Returns the builder of a consumer that you ask for messages. It commits its position for
    /// this group. With an empty name it reads without a group: you assign topics or queues, it
    /// commits nothing, and it leaves nothing behind on the brokers.
    pub fn pull_consumer(&self, group: impl Into<String>) -> PullConsumerBuilder {
        PullConsumerBuilder::new(self.clone(), group.into())
    }

    /// Returns the builder of a consumer that receives messages one by one, each with its own
    /// acknowledgement, as a member of this group.
    pub fn simple_consumer(&self, group: impl Into<String>) -> SimpleConsumerBuilder {
        SimpleConsumerBuilder::new(self.clone(), group.into())
    }

    /// Returns a handle that reads and commits for a group without being its member. Gateways need
    /// this, whose own clients share the queues of a group among themselves.
    pub fn group_access(&self, group: impl Into<Arc<str>>) -> GroupAccess {
        GroupAccess::new(self.clone(), group.into())
    }

    /// Returns a handle for administration: topics, groups, offsets, messages and brokers.
    pub fn admin(&self) -> Admin {
        Admin::new(self.clone())
    }

    /// Returns a client that sends its requests for this user, as if they came from the user's own
    /// client at `address`. It has the user's rights, and uses the connections of this client.
    ///
    /// For servers with clients of their own, such as gateways. They connect as user `$server`, with
    /// the cluster key as password; brokers refuse such requests of everybody else.
    pub fn acting_for(&self, user: impl Into<Arc<str>>, address: IpAddr) -> Client {
        self.acting(Actor { user: user.into(), address: address.to_canonical(), is_mqtt: false })
    }

    pub(crate) fn acting(&self, actor: Actor) -> Client {
        let owner = self.inner.owner.as_ref().unwrap_or(self);
        let pool = Arc::new(owner.inner.pool.acting_for(actor));
        let (routes, settings) = (owner.inner.routes(), owner.inner.settings.clone());
        let limit = settings.request_timeout;
        let inner = Arc::new(ClientInner {
            inboxes: Inboxes::new(Arc::clone(&pool), Arc::clone(&routes), limit),
            settings,
            pool,
            routes,
            tasks: Mutex::default(),
            parts: Parts::default(),
            creating: Default::default(),
            trace: owner.inner.trace.clone(),
            failures: owner.inner.failures.child(),
            owner: Some(owner.clone()),
        });
        owner.inner.register(&inner);
        Client { inner }
    }

    /// Closes every consumer and producer of this client, then its connections. Consumers finish
    /// the messages that they are processing, producers are flushed, offsets are committed, and
    /// groups are left, in this order. Anything still open after `limit` is closed by force.
    ///
    /// Returns the first failure. That includes failed messages as for
    /// [`Producer::close`](crate::Producer::close), also those of producers that were dropped.
    pub async fn shutdown(&self, limit: Duration) -> Result<()> {
        let begun = Instant::now();
        // A part that the application drops meanwhile must still report its result.
        let parts = self.inner.parts.open();
        let closed = closing::close(Arc::<ClientInner>::clone(&self.inner), limit).await;
        drop(parts);
        if self.inner.owner.is_some() {
            return closed;
        }
        // After the last reports of producers and consumers.
        if let Some(trace) = &self.inner.trace {
            trace.close(limit.saturating_sub(begun.elapsed())).await;
        }
        let mut tasks = {
            let mut tasks = self.inner.tasks.lock().expect("nothing panics with it locked");
            std::mem::take(&mut *tasks)
        };
        tasks.shutdown().await;
        self.inner.pool.close();
        closed
    }
}

impl ClientBuilder {
    /// Name of the application. Brokers show it where they list the members of a group.
    pub fn name(mut self, name: impl Into<String>) -> ClientBuilder {
        self.name = name.into();
        self
    }

    /// Name and password of the user as which this client connects. Servers get no password: each
    /// side proves to the other that it knows the user. A password that begins with a byte order
    /// mark, as a file may, is tried with and without it.
    ///
    /// Default: `RINGMQ_USER` in the environment, with the password in the file `RINGMQ_PASSWORD_FILE`
    /// or in `RINGMQ_PASSWORD`.
    pub fn credentials(
        mut self,
        user: impl Into<Arc<str>>,
        password: impl Into<Arc<str>>,
    ) -> ClientBuilder {
        self.credentials = Some(credentials(user.into(), &password.into()));
        self
    }

    /// Limit for opening a connection, and for [`ClientBuilder::connect`]. Default: 3 s.
    pub fn connect_timeout(mut self, limit: Duration) -> ClientBuilder {
        self.connect_timeout = deadline::capped(limit);
        self
    }

    /// Limit for one request. Sends and long polls have their own limits. Default: 5 s.
    pub fn request_timeout(mut self, limit: Duration) -> ClientBuilder {
        self.request_timeout = deadline::capped(limit);
        self
    }

    /// How often a connection is pinged while no response is due on it. If a firewall has forgotten
    /// the connection, a new one is there after this time and 1.5 s, also if nothing was sent
    /// meanwhile. Default: 3 s. From 100 ms to 20 s.
    ///
    /// A connection without any request for 5 minutes is pinged every 20 s.
    pub fn ping_interval(mut self, interval: Duration) -> ClientBuilder {
        self.ping_interval = interval;
        self
    }

    /// How often a web server is asked for the name servers, if their URL was given. Brokers need
    /// about the same interval (`namesrv_poll`). Default: `RINGMQ_NAMESRV_POLL` in the environment,
    /// or 2 minutes.
    pub fn name_server_poll(mut self, every: Duration) -> ClientBuilder {
        self.name_server_poll = Some(every);
        self
    }

    /// Traces this share of all messages, from 0 to 1: the client reports when it sent each of them,
    /// to whom it was delivered, with which result, and how long that took. `ringmq message trace`
    /// and [`Admin::message_trace`] show the reports. Clients with the same share report the same
    /// messages. Default: 0, no trace.
    ///
    /// Reports are sent in the background, to the topic `RMQ_SYS_TRACE_TOPIC`, which the first one
    /// creates. Reports that the brokers do not take are dropped
    /// ([`Client::dropped_trace_reports`]).
    pub fn trace(mut self, share: f64) -> ClientBuilder {
        self.trace = share;
        self
    }

    /// Encrypts all connections. All servers of the cluster need a certificate then. Default: no TLS.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: impl Into<Option<Tls>>) -> ClientBuilder {
        self.tls = tls.into();
        self
    }

    /// Connects to the name servers. Retries until one of them responds, or the limit is over.
    pub async fn connect(self) -> Result<Client> {
        self.open().await
    }

    fn open(self) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            let ping = PingInterval::new(self.ping_interval)?;
            #[cfg(feature = "tls")]
            let tls = self.tls.as_ref().map(Tls::connector).transpose()?;
            #[cfg(not(feature = "tls"))]
            let tls = None;
            let mut limit = self.connect_timeout;
            let named =
                Named::read(&self.name_servers, self.connect_timeout, self.name_server_poll)?;
            let (servers, endpoint) = match named {
                Named::Addresses(servers) => (servers, None),
                Named::Endpoint(mut endpoint) => {
                    let begun = Instant::now();
                    let servers = first_answer(&mut endpoint, limit).await?;
                    limit = limit.saturating_sub(begun.elapsed());
                    (servers, Some(endpoint))
                }
            };
            let trace = Trace::start(self.trace, &self)?;
            let credentials = match &self.credentials {
                Some(credentials) => Some(credentials.clone()),
                None => configured()?,
            };
            let secured = (tls, credentials);
            let pool = Arc::new(Pool::new(self.name.clone(), self.connect_timeout, ping, secured));
            pool.close_with_runtime();
            let routes = Arc::new(Routes::new(servers, Arc::clone(&pool), self.request_timeout));
            let mut tasks = JoinSet::new();
            tasks.spawn(Arc::clone(&routes).follow_all(endpoint));
            tasks.spawn(Arc::clone(&routes).find_lost_brokers());
            tasks.spawn(keep_registered(Arc::clone(&pool), self.request_timeout));
            routes.connected(limit).await?;
            let inboxes =
                Inboxes::new(Arc::clone(&pool), Arc::clone(&routes), self.request_timeout);
            let inner = ClientInner {
                settings: self,
                pool,
                routes,
                tasks: Mutex::new(tasks),
                parts: Parts::default(),
                inboxes,
                creating: Default::default(),
                trace,
                failures: Arc::default(),
                owner: None,
            };
            Ok(Client { inner: Arc::new(inner) })
        })
    }
}
