//! Reading and writing on connections of clients that are idle most of the time.

use super::tls::AlpnProtocols;
use super::{GatewayBase, proxies};
use crate::config::Config;
use bytes::BytesMut;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

/// Maximum read size: bytes that are read before they are parsed.
pub const READ_BYTES_MAX: usize = 64 << 10;
/// Size of the read buffer of an idle client.
pub const READ_BYTES_MIN: usize = 512;
/// The kernel probes an idle client after this time. Clients may have turned off their protocol's
/// heartbeats.
const TCP_KEEP_ALIVE: Duration = Duration::from_secs(60);
/// Connections that wait to be accepted: a fleet reconnects at once. The kernel caps it at `somaxconn`.
const BACKLOG: u32 = 4_096;

/// A connection with or without TLS. With one type for both, each protocol is compiled once, and a plain
/// connection has no space for TLS.
pub type ClientStream = Box<dyn DuplexIo>;

pub trait DuplexIo: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> DuplexIo for T {}

/// What is known about a client before it sends credentials.
#[derive(Debug, Clone)]
pub struct PeerIdentity {
    pub address: IpAddr,
    /// The user that the client's TLS certificate identifies.
    pub certificate_user: Option<Box<str>>,
}

impl PeerIdentity {
    /// The client's user if it sends no credentials.
    pub fn implicit_user<'a>(&'a self, config: &'a Config) -> Option<&'a str> {
        self.certificate_user
            .as_deref()
            .or(Some(&*config.anonymous_user))
            .filter(|user| !user.is_empty())
    }
}

/// Listens for clients.
pub fn listen(at: SocketAddr) -> io::Result<TcpListener> {
    let socket = if at.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(cfg!(unix))?;
    socket.bind(at)?;
    socket.listen(BACKLOG)
}

/// Awaits client I/O, and fails with [`idle_error`] after `max_wait`.
pub async fn with_timeout<T>(
    max_wait: Duration,
    operation: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(max_wait, operation).await.unwrap_or_else(|_| Err(idle_error()))
}

/// The error that closes the connection of a silent client.
pub fn idle_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the client exceeded the idle timeout")
}

/// Waits for the first byte of a client, after the PROXY header of a trusted proxy, and does the TLS
/// handshake if that begins one. `needs_tls`: the port accepts only TLS. `None`: the client has left.
pub async fn accept_plain_or_tls(
    base: &GatewayBase,
    protocols: AlpnProtocols,
    mut stream: TcpStream,
    needs_tls: bool,
    max_wait: Duration,
) -> io::Result<Option<(ClientStream, PeerIdentity)>> {
    let mut address = stream.peer_addr()?.ip();
    stream.set_nodelay(true)?;
    let keep_alive = TcpKeepalive::new().with_time(TCP_KEEP_ALIVE);
    SockRef::from(&stream).set_tcp_keepalive(&keep_alive)?;
    let mut input = BytesMut::new();
    if base.config.trusted_proxies.contains(address) {
        let header = Box::pin(proxies::read_header(&mut stream, &mut input, max_wait)).await?;
        address = header.map_or(address, |(client, _)| client.ip());
    }
    let mut first = [input.first().copied().unwrap_or(0)];
    let stream: ClientStream = if !input.is_empty() {
        let (reader, writer) = stream.into_split();
        Box::new(tokio::io::join(io::Cursor::new(input).chain(reader), writer))
    } else if with_timeout(max_wait, stream.peek(&mut first)).await? == 0 {
        return Ok(None);
    } else {
        Box::new(stream)
    };
    if !base.tls.is_encrypted(first[0], needs_tls)? {
        return Ok(Some((stream, PeerIdentity { address, certificate_user: None })));
    }
    // Boxed, so that the handshake takes no space in the futures of open connections.
    let (stream, certified) =
        with_timeout(max_wait, Box::pin(base.tls.accept(stream, protocols))).await?;
    Ok(Some((Box::new(stream), PeerIdentity { address, certificate_user: certified })))
}

/// Reads some bytes. A buffer that became large does not stay so: most clients are idle most of the
/// time.
pub async fn read(
    reader: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
    read_bytes: usize,
) -> io::Result<usize> {
    if input.is_empty() && input.capacity() > read_bytes {
        *input = BytesMut::new();
    }
    input.reserve(read_bytes);
    reader.read_buf(input).await
}

/// Writes, or flushes if there is nothing to write. Returns whether it flushed.
pub async fn write_or_flush(
    writer: &mut (impl AsyncWrite + Unpin),
    output: &mut BytesMut,
) -> io::Result<bool> {
    if output.is_empty() {
        // The TLS layer may still buffer bytes.
        *output = BytesMut::new();
        return writer.flush().await.map(|()| true);
    }
    match writer.write_buf(output).await? {
        0 => Err(io::ErrorKind::WriteZero.into()),
        _ => Ok(false),
    }
}

/// The next read size, after a read of size `previous_size` returned `bytes_read`.
pub fn next_read_size(bytes_read: usize, previous_size: usize) -> usize {
    match bytes_read {
        all if all >= previous_size => (4 * previous_size).min(READ_BYTES_MAX),
        few if few < previous_size / 8 => (previous_size / 2).max(READ_BYTES_MIN),
        _ => previous_size,
    }
}
