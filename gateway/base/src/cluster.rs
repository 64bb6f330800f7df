//! What all protocols share: the client of the cluster, and the signal to stop.

use super::accounts::Accounts;
use super::listing::Listing;
use super::metrics::Figures;
use super::passwords::Passwords;
use super::receivers::Receivers;
use super::tls::Acceptor;
use super::users::{Agent, Agents};
use crate::config::Config;
use anyhow::Context;
use ringmq::{Admin, Client, GroupAccess, NameServers, Result, Tls};
use ringmq_service::MetricsToken;
use ringmq_tls::Connector;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Pause before name servers are tried again.
const CONNECT_PAUSE: Duration = Duration::from_millis(500);
/// The user as which servers of a cluster connect, with the cluster key.
const SERVER: &str = "$server";
/// Name under which the gateway produces.
pub const NAME: &str = "ringmq-gateway";

/// What the files in the settings contain.
pub struct Secrets {
    tls: Acceptor,
    cluster_tls: Option<Tls>,
    connector: Option<Connector>,
    key: Option<String>,
    metrics_token: Option<MetricsToken>,
}

impl Secrets {
    pub fn read(config: &Config) -> anyhow::Result<Secrets> {
        let (tls, cluster_tls) = (Acceptor::new(config)?, config.cluster_tls()?);
        let connector = cluster_tls.as_ref().map(Tls::connector).transpose()?;
        let metrics_token = MetricsToken::read(config.metrics_token_file.as_deref())?;
        Ok(Secrets { tls, cluster_tls, connector, key: config.cluster_key()?, metrics_token })
    }
}

/// The state that belongs to no protocol.
pub struct Base {
    pub config: Config,
    pub client: Client,
    pub admin: Admin,
    /// For what the gateway itself does, and for all clients without access control.
    pub own: Arc<Agent>,
    pub agents: Agents,
    pub receivers: Receivers,
    pub passwords: Passwords,
    pub accounts: Accounts,
    pub tls: Acceptor,
    pub listing: Listing,
    pub figures: Arc<Figures>,
    /// The gateway takes no new clients.
    pub stopping: watch::Sender<bool>,
    /// If connections to the cluster are encrypted.
    pub connector: Option<Connector>,
    pub(crate) metrics_token: Option<MetricsToken>,
}

impl Base {
    /// Connects to the cluster.
    pub async fn connect(config: Config) -> anyhow::Result<Arc<Base>> {
        let Secrets { tls, cluster_tls, connector, key, metrics_token } = Secrets::read(&config)?;
        let client = connect(&config.namesrv, cluster_tls, key.as_deref());
        let client = client.await.context("connecting to the cluster")?;
        let own = Agent::new("", client.clone(), &config).await.context("making the producer")?;
        Ok(Arc::new(Base {
            admin: client.admin(),
            own,
            agents: Agents::default(),
            receivers: Receivers::default(),
            passwords: Passwords::new()?,
            accounts: Accounts::new(key.as_deref()),
            tls,
            listing: Listing::new(client.clone(), config.listed_max),
            figures: Arc::default(),
            stopping: watch::Sender::new(false),
            connector,
            metrics_token,
            config,
            client,
        }))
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

    /// Reads and commits for a group, with the rights of this agent.
    pub fn group(&self, agent: &Agent, name: &str) -> GroupAccess {
        agent.group(name, self.config.groups_max)
    }

    /// Whether the gateway takes no new clients.
    pub fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Waits until the gateway takes no new clients.
    pub async fn stops(&self) {
        // The sender is here.
        let _ = self.stopping.subscribe().wait_for(|stops| *stops).await;
    }

    /// Finishes what clients sent.
    pub async fn close(&self, limit: Duration) -> Result<()> {
        ringmq::gateway::shutdown(&self.client, limit).await
    }
}

/// Connects to the name servers, or to those that this host names for all clients. Waits for them:
/// they may start at the same time.
async fn connect(namesrv: &str, tls: Option<Tls>, key: Option<&str>) -> Result<Client> {
    let namesrv = match namesrv {
        "" => NameServers::configured()?.map(|found| found.addresses),
        given => Some(given.to_owned()),
    };
    // Without any, the error says where they can be named.
    let Some(namesrv) = namesrv else { return Client::from_env().await };
    loop {
        let mut client = Client::builder(&namesrv).name(NAME).tls(tls.clone());
        if let Some(key) = key {
            client = client.credentials(SERVER, key);
        }
        match client.connect().await {
            Err(error) if error.is_retryable() => {
                tracing::warn!(%error, "waiting for the name servers");
                tokio::time::sleep(CONNECT_PAUSE).await;
            }
            connected => return connected,
        }
    }
}
