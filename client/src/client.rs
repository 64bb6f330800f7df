//! The state that the producers and consumers of a client share. They import this module, and each
//! adds the method of [`Client`] that builds it.

use crate::boxed::BoxFuture;
use crate::closing::{self, CloseMode, Closeable, OpenComponents};
use crate::connection::ImpersonatedUser;
use crate::error::Result;
use crate::failures::SendFailures;
use crate::pool::ConnectionPool;
use crate::registration::{ClientInfo, RegisteredClient};
use crate::replies::ReplyInboxes;
use crate::route::RouteCache;
use crate::trace::MessageTracer;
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
    pool: Arc<ConnectionPool>,
    routes: Arc<RouteCache>,
    /// Background tasks. They end when this is dropped.
    tasks: Mutex<JoinSet<()>>,
    components: OpenComponents,
    pub(crate) send_failures: Arc<SendFailures>,
    reply_inboxes: ReplyInboxes,
    /// Held while a topic is created automatically by a send.
    pub(crate) auto_create_lock: tokio::sync::Mutex<()>,
    trace: Option<Arc<MessageTracer>>,
    /// For a client that acts for a user: the client whose connections it uses.
    parent_client: Option<Client>,
}

impl ClientInner {
    pub(crate) fn new(
        name: String,
        request_timeout: Duration,
        pool: Arc<ConnectionPool>,
        routes: Arc<RouteCache>,
        trace: Option<Arc<MessageTracer>>,
        tasks: JoinSet<()>,
    ) -> ClientInner {
        ClientInner {
            reply_inboxes: ReplyInboxes::new(
                Arc::clone(&pool),
                Arc::clone(&routes),
                request_timeout,
            ),
            name,
            request_timeout,
            pool,
            routes,
            tasks: Mutex::new(tasks),
            components: OpenComponents::default(),
            send_failures: Arc::default(),
            auto_create_lock: Default::default(),
            trace,
            parent_client: None,
        }
    }

    pub(crate) fn pool(&self) -> Arc<ConnectionPool> {
        Arc::clone(&self.pool)
    }

    pub(crate) fn routes(&self) -> Arc<RouteCache> {
        Arc::clone(&self.routes)
    }

    /// The inboxes that receive the replies of request-reply.
    pub(crate) fn inboxes(&self) -> &ReplyInboxes {
        &self.reply_inboxes
    }

    /// Where sends and deliveries are reported, if messages are traced.
    pub(crate) fn trace(&self) -> Option<&Arc<MessageTracer>> {
        self.trace.as_ref()
    }

    /// Timeout for one request. Sends and long polls have their own timeouts.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    /// Name of the application that uses this client.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Registers a component for `shutdown` to close.
    pub(crate) fn close_on_shutdown<C: Closeable + 'static>(&self, component: &Arc<C>) {
        self.components.add(Arc::<C>::downgrade(component));
    }
}

/// Clients that act for users close with the one whose connections they use.
impl Closeable for ClientInner {
    fn drain(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(self.components.drain(deadline))
    }

    fn flush(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(self.components.flush(deadline))
    }

    fn close_within(self: Arc<Self>, timeout: Duration) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let closed = self.components.close_within(timeout).await;
            self.reply_inboxes.close();
            closed
        })
    }

    fn report_failures(&self) -> Result<()> {
        self.components
            .report_failures()
            .and(self.send_failures.take_unreported_as_error("shut down"))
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

    /// Returns the addresses of the name servers that this client currently uses.
    pub fn name_servers(&self) -> Vec<Arc<str>> {
        self.inner.routes.addresses()
    }

    /// Registers another client that this one represents, as a gateway does for its devices.
    /// Operators see that client with `ringmq cluster clients` until the returned value is dropped.
    /// To change what they see, register the same id again.
    ///
    /// Brokers are notified soon after, while they have connections of this client.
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

    /// How many reports of the [message trace](crate::ClientBuilder::trace) were dropped: they were
    /// produced faster than the brokers accepted them, or the brokers rejected them.
    pub fn dropped_trace_reports(&self) -> u64 {
        self.inner.trace().map_or(0, |trace| trace.dropped())
    }

    /// Returns a client that sends its requests for this user, as if they came from the user's own
    /// client at `address`. It has the user's rights, and uses the connections of this client.
    ///
    /// For servers with clients of their own, such as gateways. They connect as user `$server`,
    /// with the cluster key as password; brokers reject such requests from everybody else.
    pub fn acting_for(&self, user: impl Into<Arc<str>>, address: IpAddr) -> Client {
        self.with_impersonated_user(ImpersonatedUser {
            user: user.into(),
            address: address.to_canonical(),
            is_mqtt: false,
        })
    }

    pub(crate) fn with_impersonated_user(&self, actor: ImpersonatedUser) -> Client {
        let owner = self.inner.parent_client.as_ref().unwrap_or(self);
        let pool = Arc::new(owner.inner.pool.acting_for(actor));
        let ClientInner { name, request_timeout, routes, trace, send_failures: failures, .. } =
            &*owner.inner;
        let inner = Arc::new(ClientInner {
            send_failures: failures.child(),
            parent_client: Some(owner.clone()),
            ..ClientInner::new(
                name.clone(),
                *request_timeout,
                pool,
                Arc::clone(routes),
                trace.clone(),
                JoinSet::new(),
            )
        });
        owner.inner.close_on_shutdown(&inner);
        Client { inner }
    }

    /// Closes every consumer and producer of this client, then its connections. Consumers finish
    /// the messages that they are processing, producers are flushed, offsets are committed, and
    /// groups are left, in this order. Anything still open after `timeout` is closed by force.
    ///
    /// Returns the first failure. That includes failed messages as for
    /// [`Producer::close`](crate::Producer::close), also those of producers that were dropped.
    ///
    /// If a listener calls this, it fails: that listener's message is not committed, and is delivered again.
    pub async fn shutdown(&self, timeout: Duration) -> Result<()> {
        self.close(timeout, CloseMode::Graceful).await
    }

    pub(crate) async fn close(&self, timeout: Duration, mode: CloseMode) -> Result<()> {
        let started = Instant::now();
        // A component that the application drops meanwhile must still report its result.
        let components = self.inner.components.live_components();
        let closed = closing::close(Arc::<ClientInner>::clone(&self.inner), timeout, mode).await;
        drop(components);
        if self.inner.parent_client.is_some() {
            return closed;
        }
        // Close the trace last, so that it sends the final reports of producers and consumers.
        if let Some(trace) = &self.inner.trace {
            trace.close(timeout.saturating_sub(started.elapsed())).await;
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
