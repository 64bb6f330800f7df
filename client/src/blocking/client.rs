//! The blocking client and its settings.

use super::macros::{settings, waiting};
use super::runtime::BlockingRuntime;
use super::{
    Admin, GroupAccess, ProducerBuilder, PullConsumerBuilder, PushConsumerBuilder,
    SimpleConsumerBuilder,
};
use crate::error::Result;
use crate::{ClientInfo, Message, Record, RegisteredClient};
use bytes::Bytes;
use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// See [`ClientBuilder::drop_timeout`].
const DROP_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to a cluster, with a thread of its own. Clones share everything.
///
/// When the last clone and everything made from it is dropped, messages in flight are still sent,
/// and the thread ends within [`ClientBuilder::drop_timeout`]. [`Client::shutdown`] does the same
/// and returns errors.
#[derive(Clone)]
pub struct Client {
    inner: crate::Client,
    runtime: Arc<BlockingRuntime>,
}

/// Settings of a [`Client`].
#[derive(Debug, Clone)]
#[must_use]
pub struct ClientBuilder {
    inner: crate::ClientBuilder,
    drop_timeout: Duration,
}

impl Client {
    /// See [`ringmq::Client::connect`](crate::Client::connect).
    pub fn connect(name_servers: impl Into<String>) -> Result<Client> {
        Client::builder(name_servers).connect()
    }

    /// See [`ringmq::Client::from_env`](crate::Client::from_env).
    pub fn from_env() -> Result<Client> {
        Client::open(crate::Client::from_env(), DROP_TIMEOUT)
    }

    /// See [`ringmq::Client::builder`](crate::Client::builder).
    pub fn builder(name_servers: impl Into<String>) -> ClientBuilder {
        let inner = crate::Client::builder(name_servers);
        ClientBuilder { inner, drop_timeout: DROP_TIMEOUT }
    }

    fn open(
        connecting: impl Future<Output = Result<crate::Client>> + Send + 'static,
        drop_timeout: Duration,
    ) -> Result<Client> {
        let (inner, runtime) = BlockingRuntime::connect(connecting, drop_timeout)?;
        Ok(Client { inner, runtime })
    }

    /// See [`ringmq::Client::acting_for`](crate::Client::acting_for).
    pub fn acting_for(&self, user: impl Into<Arc<str>>, address: IpAddr) -> Client {
        let inner = self.inner.acting_for(user, address);
        Client { inner, runtime: Arc::clone(&self.runtime) }
    }

    /// See [`ringmq::Client::producer`](crate::Client::producer).
    pub fn producer(&self, name: impl Into<String>) -> ProducerBuilder {
        let inner = self.inner.producer(name);
        ProducerBuilder { inner, check_back_handler: None, runtime: Arc::clone(&self.runtime) }
    }

    /// See [`ringmq::Client::push_consumer`](crate::Client::push_consumer).
    pub fn push_consumer(&self, group: impl Into<String>) -> PushConsumerBuilder {
        let inner = self.inner.push_consumer(group);
        PushConsumerBuilder { inner, runtime: Arc::clone(&self.runtime) }
    }

    /// See [`ringmq::Client::pull_consumer`](crate::Client::pull_consumer).
    pub fn pull_consumer(&self, group: impl Into<String>) -> PullConsumerBuilder {
        let inner = self.inner.pull_consumer(group);
        PullConsumerBuilder { inner, runtime: Arc::clone(&self.runtime) }
    }

    /// See [`ringmq::Client::simple_consumer`](crate::Client::simple_consumer).
    pub fn simple_consumer(&self, group: impl Into<String>) -> SimpleConsumerBuilder {
        let inner = self.inner.simple_consumer(group);
        SimpleConsumerBuilder { inner, runtime: Arc::clone(&self.runtime) }
    }

    /// See [`ringmq::Client::admin`](crate::Client::admin).
    pub fn admin(&self) -> Admin {
        Admin { inner: self.inner.admin(), runtime: Arc::clone(&self.runtime) }
    }

    /// See [`ringmq::Client::group_access`](crate::Client::group_access).
    pub fn group_access(&self, group: impl Into<Arc<str>>) -> GroupAccess {
        let inner = self.inner.group_access(group);
        GroupAccess { inner, runtime: Arc::clone(&self.runtime) }
    }

    /// See [`ringmq::Client::register`](crate::Client::register).
    pub fn register(&self, client: ClientInfo) -> Result<RegisteredClient> {
        self.inner.register(client)
    }

    /// Replies to a request that one of this client's consumers received. See
    /// [`ringmq::Record::reply`](crate::Record::reply).
    pub fn reply(&self, request: &Record, body: impl Into<Bytes>) -> Result<()> {
        self.runtime.wait(request.reply(body))
    }

    /// Like [`Client::reply`], with a message. See
    /// [`ringmq::Record::reply_with`](crate::Record::reply_with).
    pub fn reply_with(&self, request: &Record, message: Message) -> Result<()> {
        self.runtime.wait(request.reply_with(message))
    }

    /// See [`ringmq::Client::dropped_replies`](crate::Client::dropped_replies).
    pub fn dropped_replies(&self) -> u64 {
        self.inner.dropped_replies()
    }

    /// See [`ringmq::Client::dropped_trace_reports`](crate::Client::dropped_trace_reports).
    pub fn dropped_trace_reports(&self) -> u64 {
        self.inner.dropped_trace_reports()
    }
}

waiting! { Client {
    fn shutdown(self: &Self, timeout: Duration) -> Result<()>;
} }

settings! { ClientBuilder {
    fn name(name: impl Into<String>);
    fn cluster_name(name: impl Into<String>);
    fn credentials(user: impl Into<Arc<str>>, password: impl Into<Arc<str>>);
    fn connect_timeout(timeout: Duration);
    fn request_timeout(timeout: Duration);
    fn ping_interval(interval: Duration);
    fn name_server_poll(every: Duration);
    fn trace(share: f64);
} }

#[cfg(feature = "tls")]
settings! { ClientBuilder {
    fn tls(tls: impl Into<Option<crate::Tls>>);
} }

impl ClientBuilder {
    /// Timeout for sending the remaining messages when the client is dropped. Default: 5 s.
    pub fn drop_timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.drop_timeout = timeout;
        self
    }

    /// See [`ringmq::ClientBuilder::connect`](crate::ClientBuilder::connect).
    pub fn connect(self) -> Result<Client> {
        Client::open(self.inner.connect(), self.drop_timeout)
    }
}
