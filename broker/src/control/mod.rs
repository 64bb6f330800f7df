//! The control plane: one ordinary thread beside the executors.
//!
//! It registers at the name servers and receives their routes (`namesrv_link`), compares topics and
//! groups with other brokers (`metadata_sync`), moves queues (`moves`), and serves metrics and
//! health (`http`). Executors and this thread communicate only through [`ControlPlaneState`], which never
//! makes an executor wait: a stalled executor does not block a scrape, and a stuck name server does
//! not block an executor.

mod dial;
mod election_state;
mod elections;
mod http;
mod known_logs;
pub(crate) mod learner;
mod metadata_sync;
mod metrics;
mod missed_users;
mod moves;
mod namesrv_dns;
mod namesrv_endpoint;
mod namesrv_link;
mod ordering_layouts;
mod peer;
mod peer_store;
mod readiness_hold;
pub(crate) mod replica_set;
mod routes;
mod scrape;
mod session;
mod shared;
#[cfg(test)]
mod tests;
mod topics;
mod users;

pub(crate) use election_state::ControllerDirectives;
pub use metrics::{BrokerMetric, METRICS, MetricKind};
pub use readiness_hold::ReadinessHold;
pub(crate) use ringmq_units::wall_ms;
pub(crate) use scrape::MetricsExporter;
pub use shared::{ControlPlaneState, ShardLatencies};

use crate::config::BrokerConfig;
use crate::net::listen::PortReservation;
use anyhow::{Context, anyhow, bail};
use ringmq_addresses::DiscoveryEndpoint;
use ringmq_core::config::ElectedEpoch;
use ringmq_core::election::LocalReplica;
use ringmq_service::MetricsToken;
use ringmq_service::tls::PeerDialer;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::sync::watch;

/// Timeout for stopping. The broker does not unregister from a name server that is unresponsive.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Identity of the broker, and the servers that it talks to.
#[derive(Debug, Clone)]
pub struct ControlPlaneConfig {
    /// Cluster name.
    pub cluster: String,
    /// Broker name, shared by its replica set.
    pub broker: String,
    /// Broker ID in routes; 0 is the master.
    pub broker_id: u32,
    /// This broker's identity for the controller, if the name servers run one.
    pub identity: LocalReplica,
    /// The election result, if the controller elected this broker.
    pub elected: Option<ElectedEpoch>,
    /// How long a master may keep responding without acknowledgements from its slaves.
    pub lease_ms: u64,
    /// host:port that clients use.
    pub advertise: String,
    /// ID of this incarnation, different at every start.
    pub incarnation_id: u64,
    /// Number of shards.
    pub shards: u16,
    /// Identity of the data directory.
    pub data_dir_id: u64,
    /// Name of the executors' I/O runtime.
    pub runtime: &'static str,
    /// Address at which this broker connects to itself. `None`: topics and groups are not compared
    /// with other brokers.
    pub local_address: Option<SocketAddr>,
    /// File that stores the names of the other brokers.
    pub peers_file: Option<PathBuf>,
    /// host:port of each name server. Without any, and without an endpoint, the broker is
    /// standalone.
    pub namesrv: Vec<String>,
    /// HTTP endpoint that lists the name servers, if none are configured.
    pub endpoint: Option<DiscoveryEndpoint>,
    /// Interval for polling `endpoint`.
    pub namesrv_poll: Duration,
    /// Interval between DNS lookups of the name servers.
    pub namesrv_dns_interval: Duration,
    /// Where to serve `/metrics`, `/healthz` and `/readyz`; port 0 picks one.
    pub http_listen: Option<SocketAddr>,
    /// Bearer token that `/metrics` requires.
    pub metrics_token: Option<MetricsToken>,
    /// Connects to other servers. Also holds the certificate of this broker's own ports.
    pub dial: PeerDialer,
    /// The settings of a learner, which only asks its name servers for the master.
    pub learner: Option<Arc<BrokerConfig>>,
}

impl ControlPlaneConfig {
    /// Whether there will never be a name server.
    fn has_no_name_server(&self) -> bool {
        self.namesrv.is_empty() && self.endpoint.is_none()
    }
}

#[cfg(test)]
impl ControlPlaneConfig {
    /// A test configuration without name servers.
    fn sample() -> ControlPlaneConfig {
        ControlPlaneConfig {
            local_address: None,
            peers_file: None,
            data_dir_id: 1,
            cluster: "c".to_owned(),
            broker: "b".to_owned(),
            broker_id: 0,
            identity: LocalReplica {
                replica_number: 0,
                incarnation: 1,
                is_configured_master: true,
                is_master: true,
                has_had_complete_log: true,
            },
            elected: None,
            lease_ms: 1_000,
            advertise: "127.0.0.1:1".to_owned(),
            incarnation_id: 1,
            shards: 2,
            namesrv: Vec::new(),
            endpoint: None,
            namesrv_poll: Duration::from_secs(120),
            namesrv_dns_interval: Duration::from_secs(5),
            http_listen: None,
            metrics_token: None,
            dial: PeerDialer::default(),
            runtime: "io_uring",
            learner: None,
        }
    }
}

/// The running control plane. Dropping it without [`ControlPlane::stop`] ends its thread too, and
/// reports no error.
#[derive(Debug)]
pub struct ControlPlane {
    pub(crate) http_port: Option<PortReservation>,
    stop: watch::Sender<bool>,
    ended: mpsc::Receiver<()>,
    thread: std::thread::JoinHandle<()>,
}

impl ControlPlane {
    /// Binds the port of metrics and health, then works on its own thread.
    pub fn start(
        config: ControlPlaneConfig,
        shared: Arc<ControlPlaneState>,
    ) -> anyhow::Result<ControlPlane> {
        let awaits_peers = config.local_address.is_some() && !config.has_no_name_server();
        shared.peer_store.open(config.peers_file.clone(), awaits_peers)?;
        shared.known_logs.open(config.peers_file.as_deref());
        let (listener, http_port) = config.http_listen.map(http::bind).transpose()?.unzip();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(4)
            .thread_keep_alive(Duration::from_secs(5))
            .build()
            .context("making the control plane's runtime")?;
        let (stop, stopped) = watch::channel(false);
        let (end, ended) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("ringmq-control".to_owned())
            .spawn(move || {
                runtime.block_on(run(config, shared, listener, stopped));
                // A DNS lookup may hang for longer than this.
                runtime.shutdown_timeout(Duration::from_millis(100));
                // The receiver may be gone.
                let _ = end.send(());
            })
            .context("starting the control plane's thread")?;
        Ok(ControlPlane { http_port, stop, ended, thread })
    }

    /// Returns the address of metrics and health.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_port.as_ref().map(|port| port.address)
    }

    /// Unregisters from the name servers and ends the thread, within 2 s.
    pub fn stop(self) -> anyhow::Result<()> {
        // An error means that the thread has ended.
        let _ = self.stop.send(true);
        match self.ended.recv_timeout(STOP_TIMEOUT) {
            Err(mpsc::RecvTimeoutError::Timeout) => {
                bail!("the control plane did not end within {STOP_TIMEOUT:?}")
            }
            // If there was no message, the thread panicked, which joining reports.
            Ok(()) | Err(mpsc::RecvTimeoutError::Disconnected) => {}
        }
        self.thread.join().map_err(|_| anyhow!("the control plane's thread panicked"))
    }
}

async fn run(
    config: ControlPlaneConfig,
    shared: Arc<ControlPlaneState>,
    listener: Option<std::net::TcpListener>,
    mut stopped: watch::Receiver<bool>,
) {
    let (peers, peer_updates) = watch::channel(None);
    let links = namesrv_dns::run(config.clone(), shared.clone(), peers, stopped.clone());
    let others = async {
        tokio::join!(
            metadata_sync::run(&config, &shared, peer_updates.clone()),
            moves::run(&config, &shared, peer_updates.clone()),
            learner::run(&config, &shared),
            config.dial.watch_tls_files(),
            http::run(listener, &config, &shared),
        )
    };
    // The links end by themselves, because they unregister first.
    let others_until_stopped = async {
        tokio::select! {
            _ = others => {}
            () = until_stopped(&mut stopped) => {}
        }
    };
    tokio::join!(links, others_until_stopped);
}

/// Waits for the signal to stop.
async fn until_stopped(stopped: &mut watch::Receiver<bool>) {
    // An error means that the sender is gone, which also means stop.
    let _ = stopped.wait_for(|stop| *stop).await;
}
