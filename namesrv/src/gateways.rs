//! Proxies clients of other protocols to a gateway.
//!
//! RocketMQ's clients connect to our name server's port. Their first byte is 0, since they begin
//! with the length of a frame; ours begin with `RMQ1`. A gateway registers with a line of text on a
//! connection, or as a server of the cluster with a request, and counts as alive while the
//! connection is open. One that has stopped its heartbeats gets no clients while another one sends
//! them.
//!
//! Invariant: a connection is only proxied to the machine from which a gateway registered, so
//! nobody can make this server connect elsewhere.

use ringmq_tls::MaybeTlsStream;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Prefix of a gateway's registration line. The port at which it accepts RocketMQ's clients
/// follows.
const REGISTRATION_PREFIX: &[u8] = b"GATEWAY ";
/// Maximum length of a registration line.
const LINE_BYTES_MAX: usize = 32;
/// The response to a registration line.
const OK_RESPONSE: &[u8] = b"OK\n";
/// How long a gateway may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Idle time before TCP keepalive probes, which close a connection whose peer vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(60);

/// A gateway that has missed three heartbeats is frozen, or cut off.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(7);

/// Address and liveness of one registered gateway.
#[derive(Debug)]
struct RegisteredGateway {
    address: SocketAddr,
    last_heartbeat: Mutex<Instant>,
}

impl RegisteredGateway {
    fn last_heartbeat(&self) -> MutexGuard<'_, Instant> {
        self.last_heartbeat.lock().expect("nothing panics with it locked")
    }

    fn is_silent(&self) -> bool {
        self.last_heartbeat().elapsed() > HEARTBEAT_TIMEOUT
    }
}

/// The gateways that are registered.
#[derive(Debug, Default)]
pub(crate) struct GatewayRegistry {
    live: Mutex<Vec<Arc<RegisteredGateway>>>,
    /// Round-robin counter.
    round_robin: AtomicUsize,
    has_warned: AtomicBool,
}

/// The protocol of a connection, detected from its first bytes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DetectedProtocol {
    /// RingMQ's protocol, or anything unrecognized.
    Native,
    /// A client of RocketMQ.
    RocketMq,
    /// A gateway, with its port.
    GatewayWithPort(u16),
    /// More bytes are needed.
    Incomplete,
}

impl DetectedProtocol {
    pub(crate) fn detect(input: &[u8]) -> DetectedProtocol {
        if input.first() == Some(&0) {
            return DetectedProtocol::RocketMq;
        }
        let prefix_len = input.len().min(REGISTRATION_PREFIX.len());
        if input[..prefix_len] != REGISTRATION_PREFIX[..prefix_len] {
            return DetectedProtocol::Native;
        }
        let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
            return if input.len() < LINE_BYTES_MAX {
                DetectedProtocol::Incomplete
            } else {
                DetectedProtocol::Native
            };
        };
        let port = std::str::from_utf8(&input[REGISTRATION_PREFIX.len()..end])
            .ok()
            .and_then(|p| p.parse().ok());
        port.map_or(DetectedProtocol::Native, DetectedProtocol::GatewayWithPort)
    }
}

impl GatewayRegistry {
    fn live(&self) -> MutexGuard<'_, Vec<Arc<RegisteredGateway>>> {
        self.live.lock().expect("nothing panics with it locked")
    }

    /// Whether any gateway is registered. Logs a warning the first time that there is none.
    pub(crate) fn has_gateway(&self) -> bool {
        let is_any = !self.live().is_empty();
        if !is_any && !self.has_warned.swap(true, Relaxed) {
            tracing::warn!(
                "a RocketMQ client is refused: start ringmq-gateway to serve them, or give them \
                 the address of a gateway that has tls_required"
            );
        }
        is_any
    }

    /// Keeps a gateway registered until its connection ends.
    pub(crate) async fn register_until_closed(
        self: &Arc<Self>,
        stream: &mut MaybeTlsStream,
        ip: IpAddr,
        port: u16,
    ) -> io::Result<()> {
        let address = SocketAddr::new(ip, port);
        enable_keepalive(stream.socket());
        stream.write_all(OK_RESPONSE).await?;
        stream.flush().await?;
        let registered = GatewayRegistration::new(self, address);
        let mut heartbeats = [0; 64];
        while stream.read(&mut heartbeats).await? > 0 {
            registered.record_heartbeat();
        }
        Ok(())
    }

    /// Proxies a connection to a gateway until it closes, starting with the bytes already received.
    pub(crate) async fn proxy(
        &self,
        stream: &mut MaybeTlsStream,
        received: &[u8],
    ) -> io::Result<()> {
        let (mut gateway, address) = self.connect().await?;
        for stream in [stream.socket(), &gateway] {
            stream.set_nodelay(true)?;
            enable_keepalive(stream);
        }
        let from = stream.socket().peer_addr()?;
        let to = stream.socket().local_addr()?;
        gateway.write_all(proxy_header(from, to).as_bytes()).await?;
        gateway.write_all(received).await?;
        let replaced = async {
            while self.eligible_addresses().contains(&address) || !self.is_registered(address) {
                sleep(HEARTBEAT_TIMEOUT / 4).await;
            }
        };
        tokio::select! {
            copied = copy_bidirectional(stream, &mut gateway) => copied.map(drop),
            // The client connects again.
            () = replaced => Ok(()),
        }
    }

    fn is_registered(&self, address: SocketAddr) -> bool {
        self.live().iter().any(|gateway| gateway.address == address)
    }

    /// The gateways that may get clients: the silent ones only if all are.
    fn eligible_addresses(&self) -> Vec<SocketAddr> {
        let live = self.live();
        let are_all_silent = live.iter().all(|gateway| gateway.is_silent());
        let chosen = live.iter().filter(|gateway| are_all_silent || !gateway.is_silent());
        chosen.map(|gateway| gateway.address).collect()
    }

    async fn connect(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let mut live = self.eligible_addresses();
        if !live.is_empty() {
            let start = self.round_robin.fetch_add(1, Relaxed) % live.len();
            live.rotate_left(start);
        }
        let mut last_error = ErrorKind::NotConnected.into();
        for address in live {
            match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok((stream, address)),
                Ok(Err(error)) => last_error = error,
                Err(_) => last_error = ErrorKind::TimedOut.into(),
            }
        }
        Err(last_error)
    }
}

/// Keeps a gateway registered until it is dropped.
pub(crate) struct GatewayRegistration(Arc<GatewayRegistry>, Arc<RegisteredGateway>);

impl GatewayRegistration {
    pub(crate) fn new(gateways: &Arc<GatewayRegistry>, address: SocketAddr) -> GatewayRegistration {
        let gateway =
            Arc::new(RegisteredGateway { address, last_heartbeat: Mutex::new(Instant::now()) });
        gateways.live().push(Arc::clone(&gateway));
        tracing::info!(%address, "RocketMQ's clients are passed on to a gateway");
        GatewayRegistration(Arc::clone(gateways), gateway)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.1.address
    }

    pub(crate) fn record_heartbeat(&self) {
        *self.1.last_heartbeat() = Instant::now();
    }
}

impl Drop for GatewayRegistration {
    fn drop(&mut self) {
        // Another connection may have registered the same address.
        self.0.live().retain(|gateway| !Arc::ptr_eq(gateway, &self.1));
    }
}

/// The PROXY protocol v1 header, with the client's source and destination address.
fn proxy_header(from: SocketAddr, to: SocketAddr) -> String {
    let kind = if from.is_ipv4() { "TCP4" } else { "TCP6" };
    format!("PROXY {kind} {} {} {} {}\r\n", from.ip(), to.ip(), from.port(), to.port())
}

fn enable_keepalive(stream: &TcpStream) {
    let keepalive =
        socket2::TcpKeepalive::new().with_time(KEEP_ALIVE).with_interval(KEEP_ALIVE / 6);
    if let Err(error) = socket2::SockRef::from(stream).set_tcp_keepalive(&keepalive) {
        tracing::debug!(%error, "cannot set the options of a connection");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_bytes_identify_the_protocol() {
        for (input, first) in [
            (&b""[..], DetectedProtocol::Incomplete),
            (b"RMQ1", DetectedProtocol::Native),
            (b"\0", DetectedProtocol::RocketMq),
            (b"GATE", DetectedProtocol::Incomplete),
            (b"GATEWAY 10920\n", DetectedProtocol::GatewayWithPort(10920)),
            (b"GATEWAY 10920", DetectedProtocol::Incomplete),
            (b"GATEWAY 70000\n", DetectedProtocol::Native),
            (b"GATEWAY \xff\n", DetectedProtocol::Native),
            (b"GATEWAY 1000000000000000000000000000000", DetectedProtocol::Native),
            (b"GET / HTTP/1.1\r\n", DetectedProtocol::Native),
        ] {
            assert_eq!(
                DetectedProtocol::detect(input),
                first,
                "{:?}",
                String::from_utf8_lossy(input)
            );
        }
    }
}
