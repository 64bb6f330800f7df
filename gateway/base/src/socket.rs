//! Reading and writing on connections of clients that are silent most of the time.

use super::tls::{Acceptor, Protocols};
use crate::config::Config;
use bytes::BytesMut;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

/// Bytes that are read before what is in them is looked at.
pub const INPUT_BYTES: usize = 64 << 10;
/// Bytes for which there is room while a client is silent.
pub const SMALL_BYTES: usize = 512;
/// The system asks a silent client after this time whether it is there. Clients may want no other way.
const TCP_KEEP_ALIVE: Duration = Duration::from_secs(60);
/// Connections that wait to be accepted: a fleet reconnects at once. The kernel caps it at `somaxconn`.
const BACKLOG: u32 = 4_096;

/// A connection with or without TLS. With one type for both, each protocol is compiled once, and a plain
/// connection has no space for TLS.
pub type Stream = Box<dyn Duplex>;

pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// What is known of a client before it says anything.
#[derive(Debug, Clone)]
pub struct Visitor {
    pub address: IpAddr,
    /// The user for whom its certificate stands.
    pub certified: Option<Box<str>>,
}

impl Visitor {
    /// Its user if it sends no credentials.
    pub fn user<'a>(&'a self, config: &'a Config) -> Option<&'a str> {
        self.certified.as_deref().or(Some(&*config.anonymous_user)).filter(|user| !user.is_empty())
    }
}

/// Listens for clients.
pub fn listen(at: SocketAddr) -> io::Result<TcpListener> {
    let socket = if at.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(cfg!(unix))?;
    socket.bind(at)?;
    socket.listen(BACKLOG)
}

/// What a client does, which must not take longer than this.
pub async fn within<T>(
    limit: Duration,
    done: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, done).await.unwrap_or_else(|_| Err(idle_error()))
}

/// The error that closes the connection of a silent client.
pub fn idle_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the client exceeded the idle timeout")
}

/// Waits for the first byte of a client, and does the TLS handshake if that begins one. `needs_tls`: the
/// port takes nothing else. `None`: the client has left.
pub async fn open(
    (acceptor, protocols): (&Acceptor, Protocols),
    (stream, needs_tls): (TcpStream, bool),
    limit: Duration,
) -> io::Result<Option<(Stream, Visitor)>> {
    let address = stream.peer_addr()?.ip();
    stream.set_nodelay(true)?;
    let keep_alive = TcpKeepalive::new().with_time(TCP_KEEP_ALIVE);
    SockRef::from(&stream).set_tcp_keepalive(&keep_alive)?;
    let mut first = [0];
    if within(limit, stream.peek(&mut first)).await? == 0 {
        return Ok(None);
    }
    if !acceptor.is_encrypted(first[0], needs_tls)? {
        return Ok(Some((Box::new(stream), Visitor { address, certified: None })));
    }
    // Boxed, so that open connections have no room for it.
    let (stream, certified) = within(limit, Box::pin(acceptor.accept(stream, protocols))).await?;
    Ok(Some((Box::new(stream), Visitor { address, certified })))
}

/// Reads some bytes. A buffer that became large does not stay so: most clients are silent most of the time.
pub async fn read(
    reader: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
    room: usize,
) -> io::Result<usize> {
    if input.is_empty() && input.capacity() > room {
        *input = BytesMut::new();
    }
    input.reserve(room);
    reader.read_buf(input).await
}

/// Writes, or flushes if there is nothing to write. Returns whether it flushed.
pub async fn write(
    writer: &mut (impl AsyncWrite + Unpin),
    output: &mut BytesMut,
) -> io::Result<bool> {
    if output.is_empty() {
        // Encrypted bytes may wait for others.
        *output = BytesMut::new();
        return writer.flush().await.map(|()| true);
    }
    match writer.write_buf(output).await? {
        0 => Err(io::ErrorKind::WriteZero.into()),
        _ => Ok(false),
    }
}

/// Room for the next bytes, after this many came.
pub fn room(bytes: usize, before: usize) -> usize {
    match bytes {
        all if all >= before => (4 * before).min(INPUT_BYTES),
        few if few < before / 8 => (before / 2).max(SMALL_BYTES),
        _ => before,
    }
}
