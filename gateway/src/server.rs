//! The gateway's listeners and background tasks.
//!
//! Invariant: every task belongs to the running gateway, and ends with it.

use anyhow::Context;
use futures_util::future::BoxFuture;
use ringmq_gateway_amqp::{self as amqp, AmqpState};
use ringmq_gateway_base::{Config, GatewayBase, metrics, readiness, socket};
use ringmq_gateway_http::HttpApi;
use ringmq_gateway_mqtt::{self as mqtt, MqttGateway};
use ringmq_gateway_rocketmq::{self as rocketmq, BrokerListener, RocketMqGateway};
use ringmq_service::settings::ServerSettings as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinSet;

/// How often expired clients and locks are looked for, and transactions without a gateway.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// How long the last messages may take when the gateway stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for completing the JMS transactions of dead gateways. At startup, clients wait for that.
const TRANSACTION_RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long MQTT, AMQP and HTTP clients may take to learn that the gateway stops, and sessions to
/// be handed over.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after a connection could not be accepted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The protocol that a listener serves.
#[derive(Debug, Clone)]
enum ListenerProtocol {
    /// The remoting protocol for this broker, or for name server requests if there is none.
    Remoting(Option<Arc<str>>),
    Grpc,
    HttpApi,
    Mqtt {
        needs_tls: bool,
    },
    Amqp {
        needs_tls: bool,
    },
}

/// The state of each protocol, and what they share.
#[derive(Clone)]
struct ProtocolStates {
    base: Arc<GatewayBase>,
    rocketmq: Arc<RocketMqGateway>,
    mqtt: Arc<MqttGateway>,
    amqp: Arc<AmqpState>,
    http_api: HttpApi,
}

/// A handle to a running gateway, which stops when this is dropped.
pub struct RunningGateway {
    name_server_address: SocketAddr,
    grpc_address: Option<SocketAddr>,
    mqtt_address: Option<SocketAddr>,
    amqp_address: Option<SocketAddr>,
    http_api_address: Option<SocketAddr>,
    mqtt_amqp_tls_addresses: [Option<SocketAddr>; 2],
    metrics_address: Option<SocketAddr>,
    protocols: ProtocolStates,
    tasks: JoinSet<()>,
    needs_restart: Arc<AtomicBool>,
}

impl RunningGateway {
    /// The address for name server requests: RocketMQ's clients can be given it as `namesrvAddr`.
    pub fn address(&self) -> SocketAddr {
        self.name_server_address
    }

    /// The gRPC address; `None` if its port is disabled or already in use.
    pub fn grpc_address(&self) -> Option<SocketAddr> {
        self.grpc_address
    }

    /// The MQTT address; `None` if its port is disabled or already in use.
    pub fn mqtt_address(&self) -> Option<SocketAddr> {
        self.mqtt_address
    }

    /// The AMQP address; `None` if its port is disabled or already in use.
    pub fn amqp_address(&self) -> Option<SocketAddr> {
        self.amqp_address
    }

    /// The TLS-only MQTT address; `None` also without a certificate.
    pub fn mqtt_tls_address(&self) -> Option<SocketAddr> {
        self.mqtt_amqp_tls_addresses[0]
    }

    /// The TLS-only AMQP address; `None` also without a certificate.
    pub fn amqp_tls_address(&self) -> Option<SocketAddr> {
        self.mqtt_amqp_tls_addresses[1]
    }

    /// The address of the HTTP API; `None` if its port is disabled or already in use.
    pub fn http_api_address(&self) -> Option<SocketAddr> {
        self.http_api_address
    }

    /// The address of metrics and health checks; `None` if they are switched off.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.metrics_address
    }

    /// Whether the cluster has turned on access control since the start. It then rejects all
    /// requests, until a new gateway authenticates its clients.
    pub fn needs_restart(&self) -> bool {
        self.needs_restart.load(Ordering::Relaxed)
    }

    /// Closes all connections. Messages that clients sent before are stored.
    pub fn stop(mut self) -> BoxFuture<'static, ringmq::Result<()>> {
        Box::pin(async move {
            let ProtocolStates { base, mqtt, amqp, http_api, .. } = &self.protocols;
            base.stopping.send_replace(true);
            tokio::join!(
                mqtt::close(mqtt, DISCONNECT_TIMEOUT),
                amqp::close(amqp, DISCONNECT_TIMEOUT),
                http_api.close(DISCONNECT_TIMEOUT)
            );
            self.tasks.shutdown().await;
            base.close(CLOSE_TIMEOUT).await
        })
    }
}

/// Runs a gateway until the future is dropped.
pub async fn run(config: Config) -> anyhow::Result<()> {
    let mut running = start(config).await?;
    while running.tasks.join_next().await.is_some() {}
    Ok(())
}

/// Connects to the cluster, listens, and serves clients in the background.
///
/// The future is boxed, so that the server is compiled in this crate and not in each caller.
pub fn start(config: Config) -> BoxFuture<'static, anyhow::Result<RunningGateway>> {
    Box::pin(async move {
        let listen = config.listen;
        config.check()?;
        let listener = socket::listen(listen).with_context(|| {
            format!("cannot listen on {listen}: choose another port, or 0 for any")
        })?;
        let address = listener.local_addr()?;
        let http = match config.http_listen {
            Some(at) => Some(listen_on(at).with_context(|| {
                format!("cannot listen on {at}: choose another http_listen, or off")
            })?),
            None => None,
        };
        let base = GatewayBase::connect(config).await?;
        let (listener_sender, broker_listeners) = mpsc::unbounded_channel();
        let protocols = ProtocolStates {
            mqtt: Arc::new(MqttGateway::new(Arc::clone(&base))?),
            amqp: Arc::new(AmqpState::new(Arc::clone(&base))),
            http_api: HttpApi::new(Arc::clone(&base)),
            rocketmq: rocketmq::open(Arc::clone(&base), listener_sender).await?,
            base: Arc::clone(&base),
        };
        let mut listeners = vec![(listener, ListenerProtocol::Remoting(None))];
        let Config { grpc_port, mqtt_port, amqp_port, mqtt_tls_port, amqp_tls_port, .. } =
            base.config;
        if amqp_port.is_some() {
            // This comes first, so that clients see no partly applied transaction.
            resolve_orphaned_transactions(&protocols.amqp).await;
        }
        let has_certificate = !base.config.tls_certificate.is_empty();
        let with_tls = |plain: Option<u16>, port| plain.filter(|_| has_certificate).and(port);
        let mut addresses = [None; 6];
        let ports = [
            ("grpc_port", grpc_port, ListenerProtocol::Grpc),
            ("mqtt_port", mqtt_port, ListenerProtocol::Mqtt { needs_tls: false }),
            ("amqp_port", amqp_port, ListenerProtocol::Amqp { needs_tls: false }),
            ("http_api_port", base.config.http_api_port, ListenerProtocol::HttpApi),
            (
                "mqtt_tls_port",
                with_tls(mqtt_port, mqtt_tls_port),
                ListenerProtocol::Mqtt { needs_tls: true },
            ),
            (
                "amqp_tls_port",
                with_tls(amqp_port, amqp_tls_port),
                ListenerProtocol::Amqp { needs_tls: true },
            ),
        ];
        for (found, (setting, number, port)) in addresses.iter_mut().zip(ports) {
            let Some(number) = number else { continue };
            let at = SocketAddr::new(listen.ip(), number);
            match listen_on(at) {
                Ok((listener, address)) => {
                    *found = Some(address);
                    listeners.push((listener, port));
                }
                // The other protocols work without this port.
                Err(error) => {
                    tracing::warn!(%error, %at, "clients cannot connect: choose another {setting}")
                }
            }
        }
        let [grpc_address, mqtt_address, amqp_address, http_api_address, tls_addresses @ ..] =
            addresses;
        let mut tasks = JoinSet::new();
        tasks.spawn(accept_all(protocols.clone(), listeners, broker_listeners));
        tasks.spawn(run_maintenance(protocols.clone()));
        protocols.rocketmq.spawn_background_tasks(&mut tasks);
        amqp::spawn_quota_ledger_task(&protocols.amqp, &mut tasks);
        if mqtt_port.is_some() {
            mqtt::spawn_background_tasks(&protocols.mqtt, &mut tasks);
        }
        if base.config.access || mqtt_port.is_some() {
            let base = Arc::clone(&base);
            tasks.spawn(async move { base.accounts.keep_synced(&base.admin).await });
        }
        let needs_restart = Arc::new(AtomicBool::new(false));
        if !base.config.access && !base.config.cluster_key_file.is_empty() {
            let (base, needs_restart) = (Arc::clone(&base), Arc::clone(&needs_restart));
            tasks.spawn(async move {
                base.wait_for_cluster_access_control().await;
                needs_restart.store(true, Ordering::Relaxed);
            });
        }
        if let Some(tls) = base.tls.configured_certificate().cloned() {
            tasks.spawn(async move { tls.watch_files().await });
        }
        // Name servers forward what clients send to them, which is plain text.
        if base.config.register && !base.config.tls_required {
            let base = Arc::clone(&base);
            tasks.spawn(async move {
                tokio::select! {
                    () = rocketmq::keep_registered(Arc::clone(&base), address) => {}
                    () = base.wait_for_shutdown() => {}
                }
            });
        }
        let http_address = http.as_ref().map(|(_, address)| *address);
        if let Some((listener, _)) = http {
            let (checked, is_ready) = watch::channel(readiness::not_ready_without_master());
            tasks.spawn(readiness::monitor(base.admin.clone(), checked));
            tasks.spawn(metrics::serve(listener, Arc::clone(&base), is_ready));
        }
        Ok(RunningGateway {
            name_server_address: address,
            grpc_address,
            mqtt_address,
            amqp_address,
            http_api_address,
            mqtt_amqp_tls_addresses: tls_addresses,
            metrics_address: http_address,
            protocols,
            tasks,
            needs_restart,
        })
    })
}

fn listen_on(at: SocketAddr) -> std::io::Result<(TcpListener, SocketAddr)> {
    let listener = socket::listen(at)?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

async fn accept_all(
    protocols: ProtocolStates,
    fixed: Vec<(TcpListener, ListenerProtocol)>,
    mut broker_listeners: mpsc::UnboundedReceiver<BrokerListener>,
) {
    let permits = Arc::new(Semaphore::new(protocols.base.config.connections_max));
    let mut listeners = JoinSet::new();
    let mut listen = |listener, port| {
        listeners.spawn(accept_loop(protocols.clone(), listener, port, Arc::clone(&permits)));
    };
    fixed.into_iter().for_each(|(listener, port)| listen(listener, port));
    while let Some((listener, broker)) = broker_listeners.recv().await {
        listen(listener, ListenerProtocol::Remoting(Some(broker)));
    }
}

async fn accept_loop(
    protocols: ProtocolStates,
    listener: TcpListener,
    port: ListenerProtocol,
    permits: Arc<Semaphore>,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            () = protocols.base.wait_for_shutdown() => break,
        };
        match (accepted, Arc::clone(&permits).try_acquire_owned()) {
            (Ok((stream, _)), Ok(permit)) => {
                connections.spawn(serve_connection(
                    protocols.clone(),
                    stream,
                    port.clone(),
                    permit,
                ));
            }
            (Ok((_, peer)), Err(_)) => {
                let max = protocols.base.config.connections_max;
                tracing::warn!(%peer, max, "a connection is refused: connections_max is reached");
            }
            (Err(error), _) => {
                // Most likely there are no descriptors left, and others must close first.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    // Clients that connect again must reach another gateway.
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(
    protocols: ProtocolStates,
    stream: TcpStream,
    port: ListenerProtocol,
    _permit: OwnedSemaphorePermit,
) {
    let peer = stream.peer_addr().ok().map(tracing::field::display);
    let ProtocolStates { base, rocketmq, mqtt, amqp, http_api } = protocols;
    let _counted = base.metrics.count_connection(match port {
        ListenerProtocol::Remoting(_) => |metrics| &metrics.remoting_connections,
        ListenerProtocol::Grpc => |metrics| &metrics.grpc_connections,
        ListenerProtocol::HttpApi => |metrics| &metrics.http_connections,
        ListenerProtocol::Mqtt { .. } => |metrics| &metrics.mqtt_connections,
        ListenerProtocol::Amqp { .. } => |metrics| &metrics.amqp_connections,
    });
    let served = match port {
        ListenerProtocol::Remoting(broker) => rocketmq::serve_remoting(rocketmq, stream, broker),
        ListenerProtocol::Grpc => rocketmq::serve_grpc(rocketmq, stream),
        ListenerProtocol::HttpApi => http_api.serve(stream),
        ListenerProtocol::Mqtt { needs_tls } => mqtt::serve(mqtt, stream, needs_tls),
        ListenerProtocol::Amqp { needs_tls } => amqp::serve(amqp, stream, needs_tls),
    };
    match base.metrics.stalls.run_measuring_polls(served).await {
        Ok(()) => tracing::debug!(peer, "connection closed"),
        Err(error) => tracing::info!(peer, %error, "connection closed"),
    }
}

/// Finishes transactions of JMS clients whose gateway died.
async fn resolve_orphaned_transactions(amqp: &Arc<AmqpState>) {
    match tokio::time::timeout(TRANSACTION_RECOVERY_TIMEOUT, amqp::take_over_transactions(amqp))
        .await
    {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "transactions are finished later"),
        Err(_) => {
            tracing::warn!("a server is not responding: JMS transactions will be completed later")
        }
    }
}

async fn run_maintenance(ProtocolStates { base, rocketmq, amqp, .. }: ProtocolStates) {
    loop {
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        base.user_clients.evict_idle(base.config.client_expiry).await;
        base.consumer_pool.close_idle(base.config.client_expiry);
        base.consumer_shares.evict_idle();
        base.budget.evict_idle();
        rocketmq::expire(&rocketmq).await;
        if base.config.amqp_port.is_some() {
            resolve_orphaned_transactions(&amqp).await;
        }
    }
}
