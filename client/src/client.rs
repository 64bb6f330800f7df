//! What the producers and consumers of a client share. They import this module, and each adds the
//! method of [`Client`] that builds it.

use crate::boxed::BoxFuture;
use crate::closing::{self, Closing, Mode, Parts};
use crate::connection::Actor;
use crate::error::Result;
use crate::failures::Failures;
use crate::pool::Pool;
use crate::registration::{ClientInfo, RegisteredClient};
use crate::replies::Inboxes;
use crate::route::Routes;
use crate::trace::Trace;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// A connection to a cluster. Clones share everything. [`Client::connect`] makes one.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<ClientInner>,
}

pub(crate) struct ClientInner {
    name: String,
    request_timeout: Duration,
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
    pub(crate) fn new(
        name: String,
        request_timeout: Duration,
        pool: Arc<Pool>,
        routes: Arc<Routes>,
        trace: Option<Arc<Trace>>,
        tasks: JoinSet<()>,
    ) -> ClientInner {
        ClientInner {
            inboxes: Inboxes::new(Arc::clone(&pool), Arc::clone(&routes), request_timeout),
            name,
            request_timeout,
            pool,
            routes,
            tasks: Mutex::new(tasks),
            parts: Parts::default(),
            failures: Arc::default(),
            creating: Default::default(),
            trace,
            owner: None,
        }
    }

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
        self.request_timeout
    }

    /// Name of the program that uses this client.
    pub(crate) fn name(&self) -> &str {
        &self.name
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
            closed
        })
    }

    fn report(&self) -> Result<()> {
        self.parts.report().and(self.failures.report("shut down"))
    }
}

impl Client {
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

    /// Says that this client stands for another one, as a gateway does for its devices. Operators
    /// see that client with `ringmq cluster clients` until the returned value is dropped. To change
    /// what they see, register the same id again.
    ///
    /// Brokers are told soon after, while they have connections of this client.
    ///
    /// ```no_run
    /// # use ringmq::{Client, ClientInfo, Filter};
    /// # fn example(gateway: &Client) -> ringmq::Result<()> {
    /// let info = ClientInfo::new("meter-17").language("mqtt").version("5");
    /// let meter = gateway.register(info.subscribe("", "prices", &Filter::all()))?;
    /// # drop(meter);
    /// # Ok(()) }
    /// ```
    pub fn register(&self, client: ClientInfo) -> Result<RegisteredClient> {
        self.inner.pool.registrations.register(client)
    }

    /// How many reports of the [message trace](crate::ClientBuilder::trace) were dropped: more came than
    /// the brokers took, or the brokers refused them.
    pub fn dropped_trace_reports(&self) -> u64 {
        self.inner.trace().map_or(0, |trace| trace.dropped())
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
        let ClientInner { name, request_timeout, routes, trace, failures, .. } = &*owner.inner;
        let inner = Arc::new(ClientInner {
            failures: failures.child(),
            owner: Some(owner.clone()),
            ..ClientInner::new(
                name.clone(),
                *request_timeout,
                pool,
                Arc::clone(routes),
                trace.clone(),
                JoinSet::new(),
            )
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
    ///
    /// If a listener calls this, its own message is not committed, and is delivered again.
    pub async fn shutdown(&self, limit: Duration) -> Result<()> {
        self.close(limit, Mode::Graceful).await
    }

    pub(crate) async fn close(&self, limit: Duration, mode: Mode) -> Result<()> {
        let begun = Instant::now();
        // A part that the application drops meanwhile must still report its result.
        let parts = self.inner.parts.open();
        let closed = closing::close(Arc::<ClientInner>::clone(&self.inner), limit, mode).await;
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
