//! The control plane: one ordinary thread beside the executors.
//!
//! It registers at the name servers and takes their routes (`link`), compares topics and groups
//! with other brokers (`exchange`), moves queues (`moves`), and serves metrics and health (`http`). Executors and this
//! thread meet only in [`Shared`], which never makes an executor wait: a stalled executor does not
//! block a scrape, and a stuck name server does not block an executor.

mod dial;
mod elected;
mod elections;
mod exchange;
mod http;
mod link;
mod lookup;
mod members;
mod metrics;
mod missed_users;
mod moves;
mod peer;
mod roster;
mod routes;
mod scrape;
mod session;
pub(crate) mod set;
mod shared;
mod topics;
mod users;

pub(crate) use elected::Orders;
pub use metrics::{Kind, METRICS, Metric};
pub(crate) use scrape::Scraper;
pub use shared::{Latency, Shared};

use crate::net::listen::Reservation;
use anyhow::{Context, anyhow, bail};
use ringmq_addresses::Endpoint;
use ringmq_core::config::Elected;
use ringmq_core::elect::Me;
use ringmq_service::MetricsToken;
use ringmq_service::tls::Dial;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::sync::watch;

/// Longest time for stopping. A name server that does not answer is left without a word.
const STOP_WITHIN: Duration = Duration::from_secs(2);

/// Identity of the broker, and the servers that it talks to.
#[derive(Debug, Clone)]
pub struct ControlConfig {
    /// Its cluster.
    pub cluster: String,
    /// Its name.
    pub broker: String,
    /// 0: master.
    pub broker_id: u32,
    /// This broker towards a controller, if the name servers have one.
    pub me: Me,
    /// What the controller decided, if it elected this broker.
    pub elected: Option<Elected>,
    /// For how long a master may answer without its slaves.
    pub lease_ms: u64,
    /// host:port that clients use.
    pub advertise: String,
    /// A different number at every start.
    pub instance: u64,
    /// Its number of shards.
    pub shards: u16,
    /// Identity of the data directory.
    pub data: u64,
    /// What its executors run on.
    pub runtime: &'static str,
    /// Where this broker reaches itself. `None`: topics and groups are not compared with other
    /// brokers.
    pub own: Option<SocketAddr>,
    /// Where the broker keeps the names of the others.
    pub peers_file: Option<PathBuf>,
    /// host:port of each name server. Without any, and without an endpoint, the broker is alone.
    pub namesrv: Vec<String>,
    /// A web server that answers with the name servers, if none are set.
    pub endpoint: Option<Endpoint>,
    /// It is asked again after this time.
    pub namesrv_poll: Duration,
    /// The names are looked up again after this time.
    pub namesrv_lookup: Duration,
    /// Where to serve `/metrics`, `/healthz` and `/readyz`; port 0 picks one.
    pub http_listen: Option<SocketAddr>,
    /// What `/metrics` asks for.
    pub metrics_token: Option<MetricsToken>,
    /// How it connects to other servers, with the certificate of its own ports.
    pub dial: Dial,
}

impl ControlConfig {
    /// Whether there will never be a name server.
    fn is_alone(&self) -> bool {
        self.namesrv.is_empty() && self.endpoint.is_none()
    }
}

#[cfg(test)]
impl ControlConfig {
    /// Of a broker without name servers.
    fn sample() -> ControlConfig {
        ControlConfig {
            own: None,
            peers_file: None,
            data: 1,
            cluster: "c".to_owned(),
            broker: "b".to_owned(),
            broker_id: 0,
            me: Me { replica: 0, run: 1, claims: true, leads: true, is_confirmed: true },
            elected: None,
            lease_ms: 1_000,
            advertise: "127.0.0.1:1".to_owned(),
            instance: 1,
            shards: 2,
            namesrv: Vec::new(),
            endpoint: None,
            namesrv_poll: Duration::from_secs(120),
            namesrv_lookup: Duration::from_secs(5),
            http_listen: None,
            metrics_token: None,
            dial: Dial::default(),
            runtime: "io_uring",
        }
    }
}

/// The running control plane. Dropping it without [`Control::stop`] ends its thread too, and
/// reports no error.
#[derive(Debug)]
pub struct Control {
    pub(crate) http_port: Option<Reservation>,
    stop: watch::Sender<bool>,
    ended: mpsc::Receiver<()>,
    thread: std::thread::JoinHandle<()>,
}

impl Control {
    /// Binds the port of metrics and health, then works on its own thread.
    pub fn start(config: ControlConfig, shared: Arc<Shared>) -> anyhow::Result<Control> {
        let waits = config.own.is_some() && !config.is_alone();
        shared.roster.open(config.peers_file.clone(), waits)?;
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
                // A name look-up may hang for longer than this.
                runtime.shutdown_timeout(Duration::from_millis(100));
                // Nothing may be waiting any more.
                let _ = end.send(());
            })
            .context("starting the control plane's thread")?;
        Ok(Control { http_port, stop, ended, thread })
    }

    /// Returns the address of metrics and health.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_port.as_ref().map(|port| port.address)
    }

    /// Leaves the name servers and ends the thread, within 2 s.
    pub fn stop(self) -> anyhow::Result<()> {
        // An error means that the thread has ended.
        let _ = self.stop.send(true);
        match self.ended.recv_timeout(STOP_WITHIN) {
            Err(mpsc::RecvTimeoutError::Timeout) => {
                bail!("the control plane did not end within {STOP_WITHIN:?}")
            }
            // If there was no message, the thread panicked, which joining reports.
            Ok(()) | Err(mpsc::RecvTimeoutError::Disconnected) => {}
        }
        self.thread.join().map_err(|_| anyhow!("the control plane's thread panicked"))
    }
}

async fn run(
    config: ControlConfig,
    shared: Arc<Shared>,
    listener: Option<std::net::TcpListener>,
    stopped: watch::Receiver<bool>,
) {
    let (peers, news) = watch::channel(None);
    let links = lookup::run(config.clone(), shared.clone(), peers, stopped.clone());
    let moves = moves::run(config.clone(), shared.clone(), news.clone(), stopped.clone());
    let exchange = exchange::run(config.clone(), shared.clone(), news, stopped.clone());
    let (dial, mut ends) = (config.dial.clone(), stopped.clone());
    let certificates = async move {
        tokio::select! {
            () = dial.follow() => {}
            () = until_stopped(&mut ends) => {}
        }
    };
    tokio::join!(
        links,
        exchange,
        moves,
        certificates,
        http::run(listener, config, shared, stopped)
    );
}

/// Returns when the control plane is to end.
async fn until_stopped(stopped: &mut watch::Receiver<bool>) {
    // An error means that the sender is gone, and then the control plane is to end too.
    let _ = stopped.wait_for(|stop| *stop).await;
}

/// Returns the time of day, in milliseconds since 1970.
pub(crate) fn wall_ms() -> i64 {
    let since =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
