//! The settings of a client, and connecting: assembles its components and starts their tasks.

mod registering;
mod trace_reporter;

use crate::access::{credentials_from_env, login_credentials};
use crate::boxed::BoxFuture;
use crate::client::{Client, ClientInner};
use crate::connection::PingInterval;
use crate::deadline;
use crate::error::Result;
use crate::name_servers::{NameServerSource, NameServers, first_addresses};
use crate::pool::ConnectionPool;
use crate::route::RouteCache;
#[cfg(feature = "tls")]
use crate::tls::Tls;
use crate::trace::MessageTracer;
use registering::keep_registered;
use ringmq_access::handshake::Credentials;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Settings of a [`Client`].
#[derive(Debug, Clone)]
#[must_use]
pub struct ClientBuilder {
    name_servers: String,
    application_name: String,
    cluster_name: String,
    connect_timeout: Duration,
    request_timeout: Duration,
    ping_interval: Duration,
    name_server_poll: Option<Duration>,
    trace_sample_rate: f64,
    #[cfg(feature = "tls")]
    tls: Option<Tls>,
    credentials: Option<Credentials>,
    pub(crate) ignores_env_user: bool,
}

impl Client {
    /// Connects to the cluster of these name servers, given as `host:port;host:port`.
    ///
    /// An HTTP URL that returns such a list works too, as in `http://config.example/namesrv`. The
    /// client polls it every 2 minutes and follows the changes. It does not follow redirects, and
    /// does not use TLS.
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
            application_name: format!("ringmq/{}", env!("CARGO_PKG_VERSION")),
            cluster_name: std::env::var("RINGMQ_CLUSTER_NAME").unwrap_or_default(),
            connect_timeout: Duration::from_secs(3),
            request_timeout: Duration::from_secs(5),
            ping_interval: PingInterval::DEFAULT,
            name_server_poll: None,
            trace_sample_rate: 0.0,
            #[cfg(feature = "tls")]
            tls: None,
            credentials: None,
            ignores_env_user: false,
        }
    }
}

impl ClientBuilder {
    /// Name of the application. Brokers show it where they list the members of a group.
    pub fn name(mut self, name: impl Into<String>) -> ClientBuilder {
        self.application_name = name.into();
        self
    }

    /// Uses only the brokers with this `cluster` setting. If several clusters share the name servers,
    /// [administration](crate::Admin::check_one_cluster) needs it.
    ///
    /// Default: `RINGMQ_CLUSTER_NAME` in the environment, or all brokers.
    pub fn cluster_name(mut self, name: impl Into<String>) -> ClientBuilder {
        self.cluster_name = name.into();
        self
    }

    /// Name and password of the user as which this client connects. Servers get no password: each
    /// side proves to the other that it knows the user. A byte order mark at the beginning of
    /// the password, as a file may have, is ignored.
    ///
    /// Default: `RINGMQ_USER` in the environment, with the password in the file `RINGMQ_PASSWORD_FILE`
    /// or in `RINGMQ_PASSWORD`.
    pub fn credentials(
        mut self,
        user: impl Into<Arc<str>>,
        password: impl Into<Arc<str>>,
    ) -> ClientBuilder {
        self.credentials = Some(login_credentials(user.into(), &password.into()));
        self
    }

    /// Timeout for opening a connection, and for [`ClientBuilder::connect`]. Default: 3 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.connect_timeout = deadline::capped(timeout);
        self
    }

    /// Timeout for one request. Sends and long polls have their own timeouts. Default: 5 s.
    pub fn request_timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.request_timeout = deadline::capped(timeout);
        self
    }

    /// How often a connection is pinged while no response is due on it. If a firewall has dropped
    /// the connection, a new one is open after this time and 1.5 s, also if nothing was sent
    /// meanwhile. Default: 3 s. From 100 ms to 20 s.
    ///
    /// A connection without any request for 5 minutes is pinged every 20 s.
    pub fn ping_interval(mut self, interval: Duration) -> ClientBuilder {
        self.ping_interval = interval;
        self
    }

    /// How often a web server is polled for the name servers, if their URL was given. Brokers need
    /// about the same interval (`namesrv_poll`). Default: `RINGMQ_NAMESRV_POLL` in the environment,
    /// or 2 minutes.
    pub fn name_server_poll(mut self, every: Duration) -> ClientBuilder {
        self.name_server_poll = Some(every);
        self
    }

    /// Traces this share of all messages, from 0 to 1: the client reports when it sent each of them,
    /// to whom it was delivered, with which result, and how long that took. `ringmq message trace`
    /// and [`Admin::message_trace`](crate::Admin::message_trace) show the reports. Clients with the same share report the same
    /// messages. Default: 0, no trace.
    ///
    /// Reports are sent in the background, to the topic `RMQ_SYS_TRACE_TOPIC`, which the first one
    /// creates. Reports that the brokers do not accept are dropped
    /// ([`Client::dropped_trace_reports`]).
    pub fn trace(mut self, sample_rate: f64) -> ClientBuilder {
        self.trace_sample_rate = sample_rate;
        self
    }

    /// Encrypts all connections. All servers of the cluster need a certificate then. Default: no TLS.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: impl Into<Option<Tls>>) -> ClientBuilder {
        self.tls = tls.into();
        self
    }

    /// Connects to the name servers. Retries until one of them responds, or the connect timeout
    /// expires.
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
            let mut timeout = self.connect_timeout;
            let named = NameServerSource::parse(
                &self.name_servers,
                self.connect_timeout,
                self.name_server_poll,
            )?;
            let (servers, endpoint) = match named {
                NameServerSource::Addresses(servers) => (servers, None),
                NameServerSource::Endpoint(mut endpoint) => {
                    let started = Instant::now();
                    let servers = first_addresses(&mut endpoint, timeout).await?;
                    timeout = timeout.saturating_sub(started.elapsed());
                    (servers, Some(endpoint))
                }
            };
            let trace = MessageTracer::start(
                self.trace_sample_rate,
                &self.application_name,
                |waiting, counts| trace_reporter::run(self.clone().trace(0.0), waiting, counts),
            )?;
            let credentials = match &self.credentials {
                Some(credentials) => Some(credentials.clone()),
                None if self.ignores_env_user => None,
                None => credentials_from_env()?,
            };
            let cluster = (!self.cluster_name.is_empty()).then(|| Arc::from(&*self.cluster_name));
            let pool = Arc::new(ConnectionPool::new(
                self.application_name.clone(),
                cluster,
                self.connect_timeout,
                ping,
                tls,
                credentials,
            ));
            pool.close_with_runtime();
            let routes =
                Arc::new(RouteCache::new(servers, Arc::clone(&pool), self.request_timeout));
            let mut tasks = JoinSet::new();
            tasks.spawn(Arc::clone(&routes).follow_all(endpoint));
            tasks.spawn(Arc::clone(&routes).run_address_refresh());
            tasks.spawn(keep_registered(Arc::clone(&pool), self.request_timeout));
            routes.wait_connected(timeout).await?;
            let inner = ClientInner::new(
                self.application_name,
                self.request_timeout,
                pool,
                routes,
                trace,
                tasks,
            );
            Ok(Client { inner: Arc::new(inner) })
        })
    }
}
