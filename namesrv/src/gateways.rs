//! Clients of other protocols, which are passed on to a gateway.
//!
//! RocketMQ's clients look for a name server at the port of ours. Their first byte is 0, since they
//! begin with the length of a frame; ours begin with `RMQ1`. A gateway registers with a line of text
//! on a connection, or as a server of the cluster with a request, and counts as alive while the
//! connection is open. One that has stopped its heartbeats gets no clients while another one sends them.
//!
//! Invariant: a connection is only passed on to the machine from which a gateway registered, so
//! nobody can make this server connect elsewhere.

use ringmq_tls::Stream;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Begins the line of a gateway. The port follows at which it takes RocketMQ's clients.
const GATEWAY: &[u8] = b"GATEWAY ";
/// Longest such line.
const LINE_BYTES_MAX: usize = 32;
/// The answer to it.
const ANSWER: &[u8] = b"OK\n";
/// How long a gateway may take to accept a connection.
const CONNECT_LIMIT: Duration = Duration::from_secs(3);
/// How often a silent connection is tried, so that one whose peer vanished ends.
const KEEP_ALIVE: Duration = Duration::from_secs(60);

/// A gateway that has missed three heartbeats is frozen, or cut off.
const SILENCE: Duration = Duration::from_secs(7);

/// One registration.
#[derive(Debug)]
struct Gateway {
    address: SocketAddr,
    /// Its last heartbeat. Gateways of 0.2.0 without a cluster key send none.
    heard: Mutex<Option<Instant>>,
}

impl Gateway {
    fn heard(&self) -> MutexGuard<'_, Option<Instant>> {
        self.heard.lock().expect("nothing panics with it locked")
    }

    fn is_silent(&self) -> bool {
        self.heard().is_some_and(|heard| heard.elapsed() > SILENCE)
    }
}

/// The gateways that are registered.
#[derive(Debug, Default)]
pub(crate) struct Gateways {
    live: Mutex<Vec<Arc<Gateway>>>,
    /// Takes turns among them.
    turn: AtomicUsize,
    missed: AtomicBool,
}

/// What the first bytes of a connection say.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum First {
    /// A client or broker of ours, or nobody that is known.
    Ours,
    /// A client of RocketMQ.
    RocketMq,
    /// A gateway, with its port.
    Gateway(u16),
    /// More bytes are needed.
    Unknown,
}

impl First {
    pub(crate) fn of(input: &[u8]) -> First {
        if input.first() == Some(&0) {
            return First::RocketMq;
        }
        let begun = input.len().min(GATEWAY.len());
        if input[..begun] != GATEWAY[..begun] {
            return First::Ours;
        }
        let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
            return if input.len() < LINE_BYTES_MAX { First::Unknown } else { First::Ours };
        };
        let port =
            std::str::from_utf8(&input[GATEWAY.len()..end]).ok().and_then(|p| p.parse().ok());
        port.map_or(First::Ours, First::Gateway)
    }
}

impl Gateways {
    fn live(&self) -> MutexGuard<'_, Vec<Arc<Gateway>>> {
        self.live.lock().expect("nothing panics with it locked")
    }

    /// Whether a client of RocketMQ can be passed on.
    pub(crate) fn is_any(&self) -> bool {
        let is_any = !self.live().is_empty();
        if !is_any && !self.missed.swap(true, Relaxed) {
            tracing::warn!(
                "a RocketMQ client is refused: start ringmq-gateway to serve them, or give them \
                 the address of a gateway that has tls_required"
            );
        }
        is_any
    }

    /// Keeps a gateway registered until its connection ends.
    pub(crate) async fn register(
        self: &Arc<Self>,
        stream: &mut Stream,
        ip: IpAddr,
        port: u16,
    ) -> io::Result<()> {
        let address = SocketAddr::new(ip, port);
        keep_alive(stream.socket());
        stream.write_all(ANSWER).await?;
        stream.flush().await?;
        let registered = Registered::new(self, address);
        let mut heartbeats = [0; 64];
        while stream.read(&mut heartbeats).await? > 0 {
            registered.hear();
        }
        Ok(())
    }

    /// Passes a connection on, with the bytes that came so far, until it ends.
    pub(crate) async fn pass_on(&self, stream: &mut Stream, first: &[u8]) -> io::Result<()> {
        let (mut gateway, address) = self.connect().await?;
        for stream in [stream.socket(), &gateway] {
            stream.set_nodelay(true)?;
            keep_alive(stream);
        }
        let (from, to) = (stream.socket().peer_addr()?, stream.socket().local_addr()?);
        gateway.write_all(proxy_line(from, to).as_bytes()).await?;
        gateway.write_all(first).await?;
        let replaced = async {
            while self.choices().contains(&address) || !self.is_registered(address) {
                sleep(SILENCE / 4).await;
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
    fn choices(&self) -> Vec<SocketAddr> {
        let live = self.live();
        let are_all_silent = live.iter().all(|gateway| gateway.is_silent());
        let chosen = live.iter().filter(|gateway| are_all_silent || !gateway.is_silent());
        chosen.map(|gateway| gateway.address).collect()
    }

    async fn connect(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let mut live = self.choices();
        if !live.is_empty() {
            let turn = self.turn.fetch_add(1, Relaxed) % live.len();
            live.rotate_left(turn);
        }
        let mut failed = ErrorKind::NotConnected.into();
        for address in live {
            match timeout(CONNECT_LIMIT, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok((stream, address)),
                Ok(Err(error)) => failed = error,
                Err(_) => failed = ErrorKind::TimedOut.into(),
            }
        }
        Err(failed)
    }
}

/// A gateway on the list, for as long as this lives.
pub(crate) struct Registered(Arc<Gateways>, Arc<Gateway>);

impl Registered {
    pub(crate) fn new(gateways: &Arc<Gateways>, address: SocketAddr) -> Registered {
        let gateway = Arc::new(Gateway { address, heard: Mutex::default() });
        gateways.live().push(Arc::clone(&gateway));
        tracing::info!(%address, "RocketMQ's clients are passed on to a gateway");
        Registered(Arc::clone(gateways), gateway)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.1.address
    }

    /// A heartbeat came.
    pub(crate) fn hear(&self) {
        *self.1.heard() = Some(Instant::now());
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        // Another connection may have registered the same address.
        self.0.live().retain(|gateway| !Arc::ptr_eq(gateway, &self.1));
    }
}

/// Says who connected, and to which address (PROXY protocol, version 1).
fn proxy_line(from: SocketAddr, to: SocketAddr) -> String {
    let kind = if from.is_ipv4() { "TCP4" } else { "TCP6" };
    format!("PROXY {kind} {} {} {} {}\r\n", from.ip(), to.ip(), from.port(), to.port())
}

fn keep_alive(stream: &TcpStream) {
    let often = socket2::TcpKeepalive::new().with_time(KEEP_ALIVE).with_interval(KEEP_ALIVE / 6);
    if let Err(error) = socket2::SockRef::from(stream).set_tcp_keepalive(&often) {
        tracing::debug!(%error, "cannot set the options of a connection");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_bytes_say_who_it_is() {
        for (input, first) in [
            (&b""[..], First::Unknown),
            (b"RMQ1", First::Ours),
            (b"\0", First::RocketMq),
            (b"GATE", First::Unknown),
            (b"GATEWAY 10920\n", First::Gateway(10920)),
            (b"GATEWAY 10920", First::Unknown),
            (b"GATEWAY 70000\n", First::Ours),
            (b"GATEWAY \xff\n", First::Ours),
            (b"GATEWAY 1000000000000000000000000000000", First::Ours),
            (b"GET / HTTP/1.1\r\n", First::Ours),
        ] {
            assert_eq!(First::of(input), first, "{:?}", String::from_utf8_lossy(input));
        }
    }
}
