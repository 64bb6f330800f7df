//! The broker's port, and the options of its connections.
//!
//! Invariants:
//! - a port that is in use is an error. It is never shared;
//! - a broker that changes its role keeps its ports reserved while it does not listen.

use anyhow::{Context, bail};
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

/// Length of the accept queue.
const BACKLOG: i32 = 4096;
/// `TCP_USER_TIMEOUT` is `send_timeout` plus this. The kernel also applies it to a peer that
/// acknowledges but does not read, which `send_timeout` should catch first.
const USER_TIMEOUT_EXTRA: Duration = Duration::from_secs(10);
/// The kernel accepts at most `i32::MAX` ms.
const USER_TIMEOUT_MAX: Duration = Duration::from_millis(i32::MAX as u64);
/// A silent peer is probed after this time.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Keeps the kernel from giving a port to an outgoing connection, or to a server that asks for any. Without a
/// listener, connections to the port are refused.
#[derive(Debug, Clone)]
pub(crate) struct PortReservation {
    pub(crate) address: SocketAddr,
    _socket: Option<Arc<Socket>>,
}

/// Listens at an address.
pub(crate) fn open(address: SocketAddr) -> std::io::Result<(Socket, PortReservation)> {
    let bound = |address: SocketAddr| -> std::io::Result<Socket> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        // This allows a port with old connections of a broker that just ended. Two listeners still
        // exclude each other.
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        Ok(socket)
    };
    let socket = bound(address)?;
    let address = socket.local_addr()?.as_socket().ok_or(ErrorKind::AddrNotAvailable)?;
    // Linux allows a second socket only until one listens. Where it is refused, the broker still serves.
    let reservation = PortReservation { address, _socket: bound(address).ok().map(Arc::new) };
    socket.listen(BACKLOG)?;
    // A connection may be closed before it is accepted.
    socket.set_nonblocking(true)?;
    Ok((socket, reservation))
}

/// Binds the broker's port.
pub(crate) fn bind(address: SocketAddr) -> anyhow::Result<(Socket, PortReservation)> {
    match open(address) {
        Ok(bound) => Ok(bound),
        Err(error) if error.kind() == ErrorKind::AddrInUse => bail!(
            "{address} is in use by another process: choose another port with --port (0 picks one), or \
             stop that process (`ss -ltnp` shows it)"
        ),
        Err(error) => Err(error).with_context(|| format!("cannot listen at {address}")),
    }
}

/// Sets socket options. If one cannot be set, the connection is served anyway.
pub(crate) fn set_socket_options(stream: BorrowedFd<'_>, send_timeout: Duration) {
    let socket = SockRef::from(&stream);
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 3);
    let user_timeout = send_timeout.saturating_add(USER_TIMEOUT_EXTRA).min(USER_TIMEOUT_MAX);
    let set = socket
        .set_tcp_nodelay(true)
        .and_then(|()| socket.set_tcp_user_timeout(Some(user_timeout)))
        .and_then(|()| socket.set_tcp_keepalive(&keepalive));
    if let Err(error) = set {
        tracing::debug!("cannot set the options of a connection: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn a_taken_port_is_refused_with_the_remedy() {
        let (_first, PortReservation { address, .. }) =
            bind("127.0.0.1:0".parse().unwrap()).unwrap();
        assert_ne!(address.port(), 0);
        let error = bind(address).unwrap_err().to_string();
        assert!(error.contains("in use") && error.contains("--port"), "{error}");
    }

    #[test]
    fn only_send_timeout_limits_a_client_that_reads_slowly() {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP)).unwrap();
        for send_timeout in [Duration::from_secs(30), Duration::from_secs(300), Duration::MAX] {
            set_socket_options(socket.as_fd(), send_timeout);
            let set = socket.tcp_user_timeout().unwrap().unwrap();
            assert!(set > send_timeout || set == USER_TIMEOUT_MAX, "{set:?}");
        }
    }
}
