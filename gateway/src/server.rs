//! Listeners, and what runs beside the connections.
//!
//! Invariant: every task belongs to the running gateway, and ends with it.

use anyhow::Context;
use futures_util::future::BoxFuture;
use ringmq_gateway_amqp::{self as amqp, Amqp};
use ringmq_gateway_base::{Base, Config, metrics, readiness, socket};
use ringmq_gateway_http::HttpApi;
use ringmq_gateway_mqtt::{self as mqtt, Mqtt};
use ringmq_gateway_rocketmq::{self as rocketmq, Listening, RocketMq};
use ringmq_service::settings::Config as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinSet;

/// How often expired clients and locks are looked for, and transactions without a gateway.
const LOOK: Duration = Duration::from_secs(5);
/// How long the last messages may take when the gateway stops.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);
/// How long clients wait for transactions of gateways that died.
const FINISH_LIMIT: Duration = Duration::from_secs(5);
/// How long MQTT, AMQP and HTTP clients may take to hear that the gateway stops, and sessions to be handed over.
const FAREWELL_LIMIT: Duration = Duration::from_secs(5);
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Who connects to a port.
#[derive(Debug, Clone)]
enum Port {
    /// Remoting clients that ask this broker, or what name servers know.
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
struct Protocols {
    base: Arc<Base>,
    rocketmq: Arc<RocketMq>,
    mqtt: Arc<Mqtt>,
    amqp: Arc<Amqp>,
    http_api: HttpApi,
}

/// A gateway that runs. It stops when this is dropped.
pub struct Running {
    address: SocketAddr,
    grpc_address: Option<SocketAddr>,
    mqtt_address: Option<SocketAddr>,
    amqp_address: Option<SocketAddr>,
    http_api_address: Option<SocketAddr>,
    tls_addresses: [Option<SocketAddr>; 2],
    http_address: Option<SocketAddr>,
    protocols: Protocols,
    tasks: JoinSet<()>,
}

impl Running {
    /// The address for what clients ask name servers: RocketMQ's clients can be given it as
    /// `namesrvAddr`.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address for clients with gRPC; `None` if their port is switched off, or taken.
    pub fn grpc_address(&self) -> Option<SocketAddr> {
        self.grpc_address
    }

    /// The address for clients with MQTT; `None` if their port is switched off, or taken.
    pub fn mqtt_address(&self) -> Option<SocketAddr> {
        self.mqtt_address
    }

    /// The address for clients with AMQP; `None` if their port is switched off, or taken.
    pub fn amqp_address(&self) -> Option<SocketAddr> {
        self.amqp_address
    }

    /// The address for clients with MQTT that takes only TLS; `None` also without a certificate.
    pub fn mqtt_tls_address(&self) -> Option<SocketAddr> {
        self.tls_addresses[0]
    }

    /// The same for AMQP.
    pub fn amqp_tls_address(&self) -> Option<SocketAddr> {
        self.tls_addresses[1]
    }

    /// The address of the HTTP API; `None` if its port is switched off, or taken.
    pub fn http_api_address(&self) -> Option<SocketAddr> {
        self.http_api_address
    }

    /// The address of metrics and health checks; `None` if they are switched off.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_address
    }

    /// Closes all connections. Messages that clients sent before are stored.
    pub fn stop(mut self) -> BoxFuture<'static, ringmq::Result<()>> {
        Box::pin(async move {
            let Protocols { base, mqtt, amqp, http_api, .. } = &self.protocols;
            base.stopping.send_replace(true);
            tokio::join!(
                mqtt::close(mqtt, FAREWELL_LIMIT),
                amqp::close(amqp, FAREWELL_LIMIT),
                http_api.close(FAREWELL_LIMIT)
            );
            self.tasks.shutdown().await;
            base.close(CLOSE_LIMIT).await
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
pub fn start(config: Config) -> BoxFuture<'static, anyhow::Result<Running>> {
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
        let base = Base::connect(config).await?;
        let (open, of_brokers) = mpsc::unbounded_channel();
        let protocols = Protocols {
            mqtt: Arc::new(Mqtt::new(Arc::clone(&base))?),
            amqp: Arc::new(Amqp::new(Arc::clone(&base))),
            http_api: HttpApi::new(Arc::clone(&base)),
            rocketmq: rocketmq::open(Arc::clone(&base), open).await?,
            base: Arc::clone(&base),
        };
        let mut listeners = vec![(listener, Port::Remoting(None))];
        let Config { grpc_port, mqtt_port, amqp_port, mqtt_tls_port, amqp_tls_port, .. } =
            base.config;
        if amqp_port.is_some() {
            // Before clients see a part of what was decided.
            finish_transactions(&protocols.amqp).await;
        }
        let has_certificate = !base.config.tls_certificate.is_empty();
        let with_tls = |plain: Option<u16>, port| plain.filter(|_| has_certificate).and(port);
        let mut addresses = [None; 6];
        let ports = [
            ("grpc_port", grpc_port, Port::Grpc),
            ("mqtt_port", mqtt_port, Port::Mqtt { needs_tls: false }),
            ("amqp_port", amqp_port, Port::Amqp { needs_tls: false }),
            ("http_api_port", base.config.http_api_port, Port::HttpApi),
            ("mqtt_tls_port", with_tls(mqtt_port, mqtt_tls_port), Port::Mqtt { needs_tls: true }),
            ("amqp_tls_port", with_tls(amqp_port, amqp_tls_port), Port::Amqp { needs_tls: true }),
        ];
        for (found, (setting, number, port)) in addresses.iter_mut().zip(ports) {
            let Some(number) = number else { continue };
            let at = SocketAddr::new(listen.ip(), number);
            match listen_on(at) {
                Ok((listener, address)) => {
                    *found = Some(address);
                    listeners.push((listener, port));
                }
                // The others do not need it.
                Err(error) => {
                    tracing::warn!(%error, %at, "clients cannot connect: choose another {setting}")
                }
            }
        }
        let [grpc_address, mqtt_address, amqp_address, http_api_address, tls_addresses @ ..] =
            addresses;
        let mut tasks = JoinSet::new();
        tasks.spawn(accept_all(protocols.clone(), listeners, of_brokers));
        tasks.spawn(look_after(protocols.clone()));
        protocols.rocketmq.spawn(&mut tasks);
        amqp::spawn(&protocols.amqp, &mut tasks);
        if mqtt_port.is_some() {
            mqtt::spawn(&protocols.mqtt, &mut tasks);
        }
        if base.config.access || mqtt_port.is_some() {
            let base = Arc::clone(&base);
            tasks.spawn(async move { base.accounts.follow(&base.admin).await });
        }
        if let Some(tls) = base.tls.given().cloned() {
            tasks.spawn(async move { tls.follow().await });
        }
        // Name servers pass on what clients send to them, which is plain text.
        if base.config.register && !base.config.tls_required {
            let base = Arc::clone(&base);
            tasks.spawn(async move {
                tokio::select! {
                    () = rocketmq::keep_registered(Arc::clone(&base), address) => {}
                    () = base.stops() => {}
                }
            });
        }
        let http_address = http.as_ref().map(|(_, address)| *address);
        if let Some((listener, _)) = http {
            let (checked, is_ready) = watch::channel(readiness::without_master());
            tasks.spawn(readiness::keep(base.admin.clone(), checked));
            tasks.spawn(metrics::serve(listener, Arc::clone(&base), is_ready));
        }
        Ok(Running {
            address,
            grpc_address,
            mqtt_address,
            amqp_address,
            http_api_address,
            tls_addresses,
            http_address,
            protocols,
            tasks,
        })
    })
}

fn listen_on(at: SocketAddr) -> std::io::Result<(TcpListener, SocketAddr)> {
    let listener = socket::listen(at)?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

async fn accept_all(
    protocols: Protocols,
    fixed: Vec<(TcpListener, Port)>,
    mut of_brokers: mpsc::UnboundedReceiver<Listening>,
) {
    let room = Arc::new(Semaphore::new(protocols.base.config.connections_max));
    let mut listeners = JoinSet::new();
    let mut listen = |listener, port| {
        listeners.spawn(accept(protocols.clone(), listener, port, Arc::clone(&room)));
    };
    fixed.into_iter().for_each(|(listener, port)| listen(listener, port));
    while let Some((listener, broker)) = of_brokers.recv().await {
        listen(listener, Port::Remoting(Some(broker)));
    }
}

async fn accept(protocols: Protocols, listener: TcpListener, port: Port, room: Arc<Semaphore>) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            () = protocols.base.stops() => break,
        };
        match (accepted, Arc::clone(&room).try_acquire_owned()) {
            (Ok((stream, _)), Ok(place)) => {
                connections.spawn(serve(protocols.clone(), stream, port.clone(), place));
            }
            (Ok((_, peer)), Err(_)) => {
                let max = protocols.base.config.connections_max;
                tracing::warn!(%peer, max, "a connection is refused: connections_max is reached");
            }
            (Err(error), _) => {
                // Most likely there are no descriptors left, and others must close first.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    // Clients that connect again must reach another gateway.
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve(protocols: Protocols, stream: TcpStream, port: Port, _place: OwnedSemaphorePermit) {
    let peer = stream.peer_addr().ok().map(tracing::field::display);
    let Protocols { base, rocketmq, mqtt, amqp, http_api } = protocols;
    let _counted = base.figures.count(match port {
        Port::Remoting(_) => |figures| &figures.remoting,
        Port::Grpc => |figures| &figures.grpc,
        Port::HttpApi => |figures| &figures.http,
        Port::Mqtt { .. } => |figures| &figures.mqtt,
        Port::Amqp { .. } => |figures| &figures.amqp,
    });
    let served = match port {
        Port::Remoting(broker) => rocketmq::serve_remoting(rocketmq, stream, broker),
        Port::Grpc => rocketmq::serve_grpc(rocketmq, stream),
        Port::HttpApi => http_api.serve(stream),
        Port::Mqtt { needs_tls } => mqtt::serve(mqtt, stream, needs_tls),
        Port::Amqp { needs_tls } => amqp::serve(amqp, stream, needs_tls),
    };
    match base.figures.stalls.watch(served).await {
        Ok(()) => tracing::debug!(peer, "connection closed"),
        Err(error) => tracing::info!(peer, %error, "connection closed"),
    }
}

/// Finishes transactions of JMS clients whose gateway died.
async fn finish_transactions(amqp: &Arc<Amqp>) {
    match tokio::time::timeout(FINISH_LIMIT, amqp::take_over(amqp)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "transactions are finished later"),
        Err(_) => {
            tracing::warn!("a server is not responding: JMS transactions will be completed later")
        }
    }
}

async fn look_after(Protocols { base, rocketmq, amqp, .. }: Protocols) {
    loop {
        tokio::time::sleep(LOOK).await;
        base.agents.expire(base.config.client_expiry).await;
        base.receivers.expire(base.config.client_expiry);
        rocketmq::expire(&rocketmq).await;
        if base.config.amqp_port.is_some() {
            finish_transactions(&amqp).await;
        }
    }
}
