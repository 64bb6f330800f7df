//! What all protocols share: the client of the cluster, and the signal to stop.
//!
//! Invariant: a gateway that does not authenticate its clients has no user itself, so it has no
//! permissions to lend them.

use super::accounts::AccountCache;
use super::budget::MemoryBudget;
use super::consumer_shares::ConsumerShares;
use super::listing::ClientListing;
use super::metrics::GatewayMetrics;
use super::passwords::PasswordVerifier;
use super::receivers::ConsumerPool;
use super::tls::GatewayTlsAcceptor;
use super::users::{UserClient, UserClientPool};
use crate::config::Config;
use anyhow::Context;
use ringmq::{Admin, Client, ClientBuilder, ErrorKind, GroupAccess, NameServers, Result, Tls};
use ringmq_service::MetricsToken;
use ringmq_tls::TlsConnector;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Backoff before name servers are tried again.
const CONNECT_BACKOFF: Duration = Duration::from_millis(500);
/// Interval at which a gateway without access control asks whether the cluster has turned it on.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The user as which servers of a cluster connect, with the cluster key.
const SERVER_USER: &str = "$server";
/// Name under which the gateway produces.
pub const GATEWAY_NAME: &str = "ringmq-gateway";

/// The name of the gateway's client, as in `ringmq-gateway+anonymous_user`. Only through it does the
/// cluster learn of the gateway's unsafe settings.
fn client_name(config: &Config) -> String {
    let settings = [
        ("+anonymous_user", config.access && !config.anonymous_user.is_empty()),
        ("+mqtt_drop_rejected", config.mqtt_drop_rejected),
    ];
    settings.iter().filter(|it| it.1).fold(GATEWAY_NAME.to_owned(), |name, it| name + it.0)
}

/// The unsafe settings that are in force, if this is the name of a gateway's client.
pub fn unsafe_gateway_settings(client_name: &str) -> impl Iterator<Item = &str> {
    client_name.strip_prefix(GATEWAY_NAME).unwrap_or_default().split('+').skip(1)
}

/// The certificates, keys and tokens from the files that the settings name.
pub struct GatewaySecrets {
    tls: GatewayTlsAcceptor,
    cluster_tls: Option<Tls>,
    cluster_tls_connector: Option<TlsConnector>,
    cluster_key: Option<String>,
    metrics_token: Option<MetricsToken>,
}

impl GatewaySecrets {
    pub fn read(config: &Config) -> anyhow::Result<GatewaySecrets> {
        let tls = GatewayTlsAcceptor::new(config)?;
        let cluster_tls = config.cluster_tls()?;
        let connector = cluster_tls.as_ref().map(Tls::connector).transpose()?;
        let metrics_token = MetricsToken::read(config.metrics_token_file.as_deref())?;
        Ok(GatewaySecrets {
            tls,
            cluster_tls,
            cluster_tls_connector: connector,
            cluster_key: config.cluster_key()?,
            metrics_token,
        })
    }
}

/// The gateway state that all protocols share.
pub struct GatewayBase {
    pub config: Config,
    pub client: Client,
    pub admin: Admin,
    /// Used for the gateway's own requests, and for all clients if access control is off.
    pub own_client: Arc<UserClient>,
    pub user_clients: UserClientPool,
    pub consumer_pool: ConsumerPool,
    pub consumer_shares: ConsumerShares,
    pub budget: MemoryBudget,
    pub passwords: PasswordVerifier,
    pub accounts: AccountCache,
    pub tls: GatewayTlsAcceptor,
    pub client_listing: ClientListing,
    pub metrics: Arc<GatewayMetrics>,
    /// Set at shutdown: the gateway accepts no new clients.
    pub stopping: watch::Sender<bool>,
    /// Set if connections to the cluster are encrypted.
    pub cluster_tls_connector: Option<TlsConnector>,
    pub(crate) metrics_token: Option<MetricsToken>,
}

impl GatewayBase {
    /// Connects to the cluster.
    pub async fn connect(mut config: Config) -> anyhow::Result<Arc<GatewayBase>> {
        let GatewaySecrets {
            tls,
            cluster_tls,
            cluster_tls_connector: connector,
            cluster_key: key,
            metrics_token,
        } = GatewaySecrets::read(&config)?;
        let client = connect_with_cluster_access(&mut config, cluster_tls, key.as_deref()).await?;
        let own_client =
            UserClient::new(None, client.clone(), &config).await.context("making the producer")?;
        Ok(Arc::new(GatewayBase {
            admin: client.admin(),
            own_client,
            user_clients: UserClientPool::default(),
            consumer_pool: ConsumerPool::default(),
            consumer_shares: ConsumerShares::default(),
            budget: MemoryBudget::new(&config),
            passwords: PasswordVerifier::new()?,
            accounts: AccountCache::new(key.as_deref()),
            tls,
            client_listing: ClientListing::new(client.clone(), config.listed_max),
            metrics: Arc::default(),
            stopping: watch::Sender::new(false),
            cluster_tls_connector: connector,
            metrics_token,
            config,
            client,
        }))
    }

    /// Connects another client, which sees the brokers of every cluster.
    pub async fn connect_to_all_clusters(&self) -> anyhow::Result<Client> {
        let config = &self.config;
        let (tls, key) = (config.cluster_tls()?, config.cluster_key()?);
        Ok(connect(config, tls, key.as_deref(), |client| client.cluster_name("")).await?)
    }

    /// Waits until the cluster is found to have access control.
    pub async fn wait_for_cluster_access_control(&self) {
        while !self.admin.has_access_control().await.unwrap_or(false) {
            tokio::time::sleep(ACCESS_CHECK_INTERVAL).await;
        }
    }

    /// Whether a name server may have this address.
    pub async fn is_name_server(&self, ip: IpAddr) -> bool {
        if ip.to_canonical().is_loopback() {
            return true;
        }
        for server in self.client.name_servers() {
            let found = tokio::net::lookup_host(&*server).await;
            if found.is_ok_and(|mut found| found.any(|at| at.ip() == ip.to_canonical())) {
                return true;
            }
        }
        false
    }

    /// A handle to read and commit for a group, with the permissions of this client's user.
    pub fn group_access(&self, user_client: &UserClient, name: &str) -> GroupAccess {
        user_client.group_access(name, self.config.groups_max)
    }

    /// Whether the gateway is shutting down, and accepts no new clients.
    pub fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Waits until the gateway begins to shut down.
    pub async fn wait_for_shutdown(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.stopping.subscribe().wait_for(|stops| *stops).await;
    }

    /// Completes pending sends, and closes the cluster client.
    pub async fn close(&self, timeout: Duration) -> Result<()> {
        ringmq::gateway::shutdown(&self.client, timeout).await
    }
}

/// Connects the gateway's own client, and turns `access` on if the cluster has access control.
async fn connect_with_cluster_access(
    config: &mut Config,
    tls: Option<Tls>,
    key: Option<&str>,
) -> anyhow::Result<Client> {
    const CONNECTING: &str = "connecting to the cluster";
    if !config.access {
        match connect(config, tls.clone(), None, |client| client).await {
            // If the cluster has it after all, it rejects this client.
            Ok(client) if !client.admin().has_access_control().await.unwrap_or(false) => {
                return Ok(client);
            }
            Err(error) if error.kind() != ErrorKind::Denied => {
                return Err(error).context(CONNECTING);
            }
            _ => config.access = true,
        }
        anyhow::ensure!(
            key.is_some(),
            "the cluster has access control, so the gateway needs the cluster key to act on behalf \
             of users: set cluster_key_file, and anonymous_user to admit clients without credentials"
        );
        tracing::info!("the cluster has access control, so clients must authenticate");
    }
    connect(config, tls, key, |client| client).await.context(CONNECTING)
}

/// Connects to the name servers, or to those in this host's client configuration. Waits for them:
/// they may start at the same time.
async fn connect(
    config: &Config,
    tls: Option<Tls>,
    key: Option<&str>,
    configure: fn(ClientBuilder) -> ClientBuilder,
) -> Result<Client> {
    let namesrv = match config.namesrv.as_str() {
        "" => NameServers::configured()?.map(|found| found.addresses),
        given => Some(given.to_owned()),
    };
    // With no name servers configured, this returns the error that explains how to set them.
    let Some(namesrv) = namesrv else { return Client::from_env().await };
    loop {
        let client = Client::builder(&namesrv).name(client_name(config)).tls(tls.clone());
        let mut client = ringmq::gateway::without_env_user(client);
        if let Some(key) = key {
            client = client.credentials(SERVER_USER, key);
        }
        match configure(client).connect().await {
            Err(error) if error.is_retryable() => {
                tracing::warn!(%error, "waiting for the name servers");
                tokio::time::sleep(CONNECT_BACKOFF).await;
            }
            connected => return connected,
        }
    }
}
