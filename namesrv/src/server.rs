//! The name server's thread: sockets around [`Service`].
//!
//! Invariants:
//! - each connection has one task. It reads only after it has written its answers, so a peer that
//!   does not take them is not read either, and is closed after a while;
//! - the memory of a connection is bounded: one frame in, and out as much as one turn of requests
//!   or pushes makes;
//! - `run` owns every task, and ends them all before the thread ends.

use crate::clock::wall_ms;
use crate::config::NamesrvConfig;
use crate::connection::{Connection, refuse_connection};
use crate::controller::node;
use crate::gateways::Gateways;
use crate::http::Figures;
use crate::service::{Now, Service, Wakers};
use crate::shared::{Shared, State};
use anyhow::{Context, anyhow};
use ringmq_access::exchange::Credentials;
use ringmq_access::guard::Guard;
use ringmq_service::settings::Config as _;
use ringmq_service::tls::{Dial, Tls, TlsFiles};
use ringmq_service::{MetricsToken, http};
use ringmq_tls::Stream;
use socket2::{Domain, Socket, Type};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

/// Most connections that wait to be accepted.
const BACKLOG: i32 = 1024;
/// Most connections above the limit that are told why at the same time. Others are only closed.
const REFUSALS_MAX: usize = 64;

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
fn prepare(config: &NamesrvConfig) -> anyhow::Result<(Dial, Option<MetricsToken>)> {
    config.check()?;
    let tls = Tls::load(TlsFiles {
        cert: config.tls_cert.clone(),
        key: config.tls_key.clone(),
        client_ca: config.tls_client_ca.clone(),
        client_optional: config.tls_client_optional,
        ca: config.tls_ca.clone(),
    })?;
    let metrics_token = MetricsToken::read(config.metrics_token_file.as_deref())?;
    Ok((Dial::new(tls).with(config.credentials()?), metrics_token))
}

impl NameServer {
    /// Checks whether a name server could start with these settings and files.
    pub fn check(config: &NamesrvConfig) -> anyhow::Result<()> {
        prepare(config).map(drop)
    }

    /// Binds its ports, then serves on its own thread.
    pub fn start(config: NamesrvConfig) -> anyhow::Result<NameServerHandle> {
        let (dial, metrics_token) = prepare(&config)?;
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
                        let listeners = (listener, http_listener);
                        let served = run(
                            (config, dial, metrics_token),
                            listeners,
                            controller,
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
    /// Returns the address at which it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address of metrics and health.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_address
    }

    /// Whether its thread runs. It ends by [`NameServerHandle::stop`], or by a fault of ours.
    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Closes all connections and ends the thread.
    pub fn stop(mut self) -> anyhow::Result<()> {
        self.end()
    }

    fn end(&mut self) -> anyhow::Result<()> {
        // An error means that the thread has already ended, and joining tells why.
        let _ = self.stop.take().map(|stop| stop.send(()));
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().map_err(|_| anyhow!("the name server's thread panicked"))
    }
}

impl Drop for NameServerHandle {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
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
fn instance() -> u64 {
    let nanos = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos());
    ringmq_schema::placement::mix(nanos as u64 ^ (u64::from(std::process::id()) << 40))
}

async fn accept(listener: &TcpListener, dial: &Dial) -> std::io::Result<(Stream, SocketAddr)> {
    let (socket, from) = listener.accept().await?;
    Ok((Stream::accept(socket, dial.tls().map(|tls| tls.server()))?, from))
}

async fn run(
    (config, dial, metrics_token): (NamesrvConfig, Dial, Option<MetricsToken>),
    (listener, http_listener): (std::net::TcpListener, Option<std::net::TcpListener>),
    controller: Option<node::Running>,
    mut stopped: oneshot::Receiver<()>,
    ready: &mpsc::Sender<std::io::Result<()>>,
) -> std::io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let http_listener = http_listener.map(TcpListener::from_std).transpose()?;
    // The receiver waits for exactly this message.
    let _ = ready.send(Ok(()));
    let started = Instant::now();
    let now = Now { mono_ms: 0, wall_ms: wall_ms() };
    let mut service = Service::new(config.clone(), instance(), now);
    service.guard(Guard::new(dial.credentials().map(Credentials::password)));
    if let Some(running) = &controller {
        service.follow(running.controller().clone());
    }
    let state = Mutex::new(State { service, wakers: Wakers::new() });
    let check_every = (config.expiry / 10).clamp(Duration::from_millis(5), Duration::from_secs(1));
    let controller = controller.as_ref().map(|running| running.controller().clone());
    let gateways = Arc::new(Gateways::default());
    let shared = Arc::new(Shared { config, state, started, gateways, dial, controller });
    let mut others = JoinSet::new();
    others.spawn({
        let dial = shared.dial.clone();
        async move { dial.follow().await }
    });
    if let Some(listener) = http_listener {
        let (tls, report) = (shared.dial.tls().cloned(), Arc::new(Figures(shared.clone())));
        others.spawn(http::serve(listener, tls, metrics_token, report));
    }
    let (mut connections, mut refusals) = (JoinSet::new(), JoinSet::new());
    let mut next_session = 1;
    let mut check = tokio::time::interval(check_every);
    check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            _ = &mut stopped => break,
            Some(_) = connections.join_next() => {}
            Some(_) = refusals.join_next() => {}
            _ = check.tick() => {
                let mut state = shared.lock();
                state.service.expire(shared.now());
                state.wake();
            }
            accepted = accept(&listener, &shared.dial) => match accepted {
                Ok((stream, _)) if connections.len() >= shared.config.connections_max => {
                    if refusals.len() < REFUSALS_MAX {
                        refusals.spawn(refuse_connection(stream, shared.config.connections_max));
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
                    let connection = Connection::new(stream, from, session, waker, shared.clone());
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
    refusals.shutdown().await;
    others.shutdown().await;
    Ok(())
}
