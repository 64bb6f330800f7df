//! The name server's thread: sockets around [`NamesrvService`].
//!
//! Invariants:
//! - each connection has one task. It reads only after it has written its responses, so a peer that
//!   does not read them is not read either, and is closed after a while;
//! - the memory of a connection is bounded: one frame in, and out as much as one batch of requests
//!   or pushes produces;
//! - `run` owns every task, and ends them all before the thread ends.

use crate::cluster_file::ClusterFile;
use crate::config::NamesrvConfig;
use crate::connection::{NamesrvConnection, reject_connection};
use crate::controller::{node, store};
use crate::gateways::GatewayRegistry;
use crate::http::NamesrvMetrics;
use crate::service::{ClockReading, NamesrvService, SessionWakers};
use crate::shared::{NamesrvContext, NamesrvState};
use anyhow::{Context, anyhow};
use ringmq_access::authenticator::Authenticator;
use ringmq_access::handshake::Credentials;
use ringmq_service::settings::ServerSettings as _;
use ringmq_service::tls::{PeerDialer, ServerTls, TlsFiles};
use ringmq_service::{MetricsToken, http};
use ringmq_tls::MaybeTlsStream;
use ringmq_units::wall_ms;
use socket2::{Domain, Socket, Type};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

/// Maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 1024;
/// Maximum number of connections above the limit that are sent an error at the same time. Others
/// are only closed.
const CONCURRENT_REJECTIONS_MAX: usize = 64;

/// A failed write of the cluster's file is repeated after this time.
const STORE_BACKOFF: Duration = Duration::from_secs(1);

/// A name server in this process.
#[derive(Debug)]
pub struct NameServer;

/// A running name server. Dropping it stops it.
#[derive(Debug)]
pub struct NameServerHandle {
    address: SocketAddr,
    http_address: Option<SocketAddr>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

/// Checks the settings and reads the certificates, the cluster key and the metrics token.
fn load_security_files(
    config: &NamesrvConfig,
) -> anyhow::Result<(PeerDialer, Option<MetricsToken>)> {
    config.check()?;
    let tls = ServerTls::load(TlsFiles {
        cert: config.tls_cert.clone(),
        key: config.tls_key.clone(),
        client_ca: config.tls_client_ca.clone(),
        client_optional: config.tls_client_optional,
        ca: config.tls_ca.clone(),
    })?;
    let metrics_token = MetricsToken::read(config.metrics_token_file.as_deref())?;
    Ok((PeerDialer::new(tls).with_credentials(config.credentials()?), metrics_token))
}

impl NameServer {
    /// Checks whether a name server could start with these settings and files.
    pub fn check(config: &NamesrvConfig) -> anyhow::Result<()> {
        load_security_files(config).map(drop)
    }

    /// Binds its ports, then serves on its own thread.
    pub fn start(config: NamesrvConfig) -> anyhow::Result<NameServerHandle> {
        let (dial, metrics_token) = load_security_files(&config)?;
        let listener = bind(config.listen)?;
        let http_listener = config.http_listen.map(bind).transpose()?;
        let address = listener.local_addr().context("reading the address listened on")?;
        let http_address = http_listener
            .as_ref()
            .map(std::net::TcpListener::local_addr)
            .transpose()
            .context("reading the address listened on")?;
        let controller = match config.controller {
            0 => None,
            _ => Some(
                node::start(&config, &address.to_string(), dial.clone())
                    .context("starting the controller")?,
            ),
        };
        let (service, file) = restore_service(&config, &dial, controller.as_ref())?;
        let (stop, stopped) = oneshot::channel();
        let (started, start) = mpsc::channel();
        // The runtime is made and dropped on that thread, because the caller may be inside another
        // one.
        let thread = std::thread::Builder::new()
            .name("ringmq-namesrv".to_owned())
            .spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                // The receiver waits for exactly one message.
                let _ = match runtime {
                    Err(error) => started.send(Err(error)),
                    Ok(runtime) => {
                        let listeners =
                            NamesrvListeners { protocol: listener, http: http_listener };
                        let served = run(
                            RestoredService { config, service, file, controller },
                            dial,
                            metrics_token,
                            listeners,
                            stopped,
                            &started,
                        );
                        runtime.block_on(served).or_else(|error| started.send(Err(error)))
                    }
                };
            })
            .context("starting the name server's thread")?;
        start
            .recv()
            .context("the name server's thread ended at once")?
            .context("preparing the name server's runtime")?;
        Ok(NameServerHandle { address, http_address, stop: Some(stop), thread: Some(thread) })
    }
}

impl NameServerHandle {
    /// Returns the address at which the name server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address of the metrics and health endpoints.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_address
    }

    /// Whether the server's thread is running. Only [`NameServerHandle::stop`] or a bug ends it.
    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Closes all connections and ends the thread.
    pub fn stop(mut self) -> anyhow::Result<()> {
        self.stop_and_join()
    }

    fn stop_and_join(&mut self) -> anyhow::Result<()> {
        // An error means that the thread has already ended, and joining tells why.
        let _ = self.stop.take().map(|stop| stop.send(()));
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().map_err(|_| anyhow!("the name server's thread panicked"))
    }
}

impl Drop for NameServerHandle {
    fn drop(&mut self) {
        if let Err(error) = self.stop_and_join() {
            tracing::error!("{error:#}");
        }
    }
}

fn bind(address: SocketAddr) -> anyhow::Result<std::net::TcpListener> {
    let listen = || {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        std::io::Result::Ok(socket.into())
    };
    listen().with_context(|| {
        format!("cannot listen on {address} (is another server running there? port 0 picks one)")
    })
}

/// Returns a different number at every start.
fn new_instance_id() -> u64 {
    let nanos = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos());
    ringmq_schema::placement::mix_bits(nanos as u64 ^ (u64::from(std::process::id()) << 40))
}

async fn accept(
    listener: &TcpListener,
    dial: &PeerDialer,
) -> std::io::Result<(MaybeTlsStream, SocketAddr)> {
    let (socket, from) = listener.accept().await?;
    Ok((MaybeTlsStream::accept(socket, dial.tls().map(|tls| tls.server_config()))?, from))
}

/// The sockets of a name server, bound before its runtime starts.
struct NamesrvListeners {
    protocol: std::net::TcpListener,
    http: Option<std::net::TcpListener>,
}

/// A name server that has read its data directory.
struct RestoredService {
    config: NamesrvConfig,
    service: NamesrvService,
    file: Option<LockedClusterFile>,
    controller: Option<node::ControllerHandle>,
}

struct LockedClusterFile {
    file: ClusterFile,
    /// The controller has its own lock on the directory.
    _lock: Option<std::fs::File>,
}

fn restore_service(
    config: &NamesrvConfig,
    dial: &PeerDialer,
    controller: Option<&node::ControllerHandle>,
) -> anyhow::Result<(NamesrvService, Option<LockedClusterFile>)> {
    let now = ClockReading { mono_ms: 0, wall_ms: wall_ms() };
    let mut service = NamesrvService::new(config.clone(), new_instance_id(), now);
    service.set_authenticator(Authenticator::new(dial.credentials().map(Credentials::password)));
    if let Some(running) = controller {
        service.set_controller(running.controller().clone());
    }
    let Some(directory) = &config.data_dir else { return Ok((service, None)) };
    let mut open = || {
        let lock = controller.is_none().then(|| store::lock(directory)).transpose()?;
        let (file, stored) = ClusterFile::open(directory)?;
        service.restore(stored).context("reading the stored users")?;
        anyhow::Ok(LockedClusterFile { file, _lock: lock })
    };
    let file =
        open().context("each name server needs a `data_dir` of its own that it can write")?;
    Ok((service, Some(file)))
}

/// Writes the cluster's file after each change, and a last time when `stopped` ends.
async fn store_changes(
    locked: LockedClusterFile,
    shared: Arc<NamesrvContext>,
    mut stopped: oneshot::Receiver<()>,
) {
    let changed = Arc::clone(&shared.lock().cluster_changed);
    let mut unwritten = None;
    let mut is_last = false;
    while !is_last {
        let has_failed = unwritten.is_some();
        tokio::select! {
            _ = &mut stopped => is_last = true,
            () = changed.notified(), if !has_failed => {}
            () = tokio::time::sleep(STORE_BACKOFF), if has_failed => {}
        }
        let newest = shared.lock().service.take_cluster_to_store().or(unwritten.take());
        let Some(cluster) = newest else { continue };
        let (file, content) = (locked.file.clone(), cluster.clone());
        let written = tokio::task::spawn_blocking(move || file.write(&content)).await;
        if let Err(error) = written.map_err(anyhow::Error::from).flatten() {
            if !has_failed {
                tracing::error!("the list of brokers and users is not stored: {error:#}");
            }
            unwritten = Some(cluster);
        }
    }
}

async fn run(
    RestoredService { config, service, file, controller }: RestoredService,
    dial: PeerDialer,
    metrics_token: Option<MetricsToken>,
    listeners: NamesrvListeners,
    mut stopped: oneshot::Receiver<()>,
    ready: &mpsc::Sender<std::io::Result<()>>,
) -> std::io::Result<()> {
    let listener = TcpListener::from_std(listeners.protocol)?;
    let http_listener = listeners.http.map(TcpListener::from_std).transpose()?;
    // The receiver waits for exactly this message.
    let _ = ready.send(Ok(()));
    let started = Instant::now();
    let (wakers, cluster_changed) = (SessionWakers::new(), Arc::default());
    let state = Mutex::new(NamesrvState { service, wakers, cluster_changed });
    let check_every = (config.expiry / 10).clamp(Duration::from_millis(5), Duration::from_secs(1));
    let controller = controller.as_ref().map(|running| running.controller().clone());
    let gateways = Arc::new(GatewayRegistry::default());
    let shared = Arc::new(NamesrvContext {
        config,
        state,
        started,
        gateways,
        peer_dialer: dial,
        controller,
    });
    let (stop_storing, storing_stopped) = oneshot::channel();
    let storing = file.map(|it| tokio::spawn(store_changes(it, shared.clone(), storing_stopped)));
    let mut background = JoinSet::new();
    background.spawn({
        let dial = shared.peer_dialer.clone();
        async move { dial.watch_tls_files().await }
    });
    if let Some(listener) = http_listener {
        let tls = shared.peer_dialer.tls().cloned();
        let report = Arc::new(NamesrvMetrics(shared.clone()));
        background.spawn(http::serve(listener, tls, metrics_token, report));
    }
    let mut connections = JoinSet::new();
    let mut rejections = JoinSet::new();
    let mut next_session = 1;
    let mut check = tokio::time::interval(check_every);
    check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            _ = &mut stopped => break,
            Some(_) = connections.join_next() => {}
            Some(_) = rejections.join_next() => {}
            _ = check.tick() => {
                let mut state = shared.lock();
                state.service.expire_brokers(shared.now());
                state.wake_subscribers();
            }
            accepted = accept(&listener, &shared.peer_dialer) => match accepted {
                Ok((stream, _)) if connections.len() >= shared.config.connections_max => {
                    if rejections.len() < CONCURRENT_REJECTIONS_MAX {
                        rejections.spawn(reject_connection(stream, shared.config.connections_max));
                    }
                }
                Ok((stream, from)) => {
                    let waker = Arc::new(Notify::new());
                    let mut state = shared.lock();
                    state.wakers.insert(next_session, waker.clone());
                    state.service.counters.connections += 1;
                    drop(state);
                    let session = next_session;
                    next_session += 1;
                    let connection = NamesrvConnection::new(stream, from, session, waker, shared.clone());
                    connections.spawn(connection.run());
                }
                Err(error) => {
                    // Most likely there are no descriptors left, and others must close first.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
        }
    }
    drop(listener);
    connections.shutdown().await;
    rejections.shutdown().await;
    background.shutdown().await;
    drop(stop_storing);
    if let Some(storing) = storing {
        storing.await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::PeerSession;
    use crate::users::PeerIdentity;
    use ringmq_schema::build::FrameBuilder;
    use ringmq_schema::frame::{self, ANY_SHARD};
    use ringmq_schema::opcode::Opcode;
    use ringmq_schema::route::{RegisterBroker, RegisterBrokerArgs};

    fn register(service: &mut NamesrvService) {
        let mut request = Vec::new();
        FrameBuilder::new().request(
            &mut request,
            Opcode::RegisterBroker,
            ANY_SHARD,
            1,
            &[],
            |fbb| {
                let args = RegisterBrokerArgs {
                    cluster: Some(fbb.create_string("c")),
                    broker: Some(fbb.create_string("a")),
                    address: Some(fbb.create_string("127.0.0.1:1")),
                    shards: 1,
                    data: 7,
                    ..RegisterBrokerArgs::default()
                };
                RegisterBroker::create(fbb, &args)
            },
        );
        let mut peer = PeerSession {
            session: 1,
            hello_done: true,
            may_register: true,
            cluster_filter: None,
            identity: PeerIdentity::default(),
        };
        let frame = frame::parse(&request, u32::MAX).unwrap().unwrap();
        service.handle(&mut peer, frame, ClockReading::default(), &mut Vec::new());
    }

    #[test]
    fn a_failed_write_is_repeated_and_an_unchanged_registration_is_not_written() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.max_blocking_threads(1).enable_all().build().unwrap();
        runtime.block_on(store_after_a_failed_write());
    }

    async fn store_after_a_failed_write() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = Some(directory.path().to_owned());
        let config = NamesrvConfig { data_dir, ..NamesrvConfig::default() };
        let peer_dialer = load_security_files(&config).unwrap().0;
        let (service, file) = restore_service(&config, &peer_dialer, None).unwrap();
        let state =
            NamesrvState { service, wakers: SessionWakers::new(), cluster_changed: Arc::default() };
        let shared = Arc::new(NamesrvContext {
            config,
            state: Mutex::new(state),
            started: Instant::now(),
            gateways: Arc::default(),
            peer_dialer,
            controller: None,
        });
        // A directory in place of the temporary file fails each write.
        let obstacle = directory.path().join("cluster.new");
        std::fs::create_dir(&obstacle).unwrap();
        register(&mut shared.lock().service);
        shared.lock().wake_subscribers();
        let (_stop, stopped) = oneshot::channel();
        let storing = tokio::spawn(store_changes(file.unwrap(), Arc::clone(&shared), stopped));
        while shared.lock().service.has_unstored_changes() {
            tokio::task::yield_now().await;
        }
        // The runtime has one thread for blocking calls, so this one follows the failed write.
        tokio::task::spawn_blocking(move || std::fs::remove_dir(obstacle)).await.unwrap().unwrap();
        let stored = async {
            while !ClusterFile::open(directory.path()).unwrap().1.masters.contains_key("a") {
                tokio::time::sleep(STORE_BACKOFF / 10).await;
            }
        };
        tokio::time::timeout(STORE_BACKOFF * 60, stored).await.unwrap();
        storing.abort();

        register(&mut shared.lock().service);
        assert!(!shared.lock().service.has_unstored_changes());
    }
}
