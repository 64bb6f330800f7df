//! Connects to name servers and other brokers.

use anyhow::Context;
use ringmq_service::tls::PeerDialer;
use ringmq_tls::MaybeTlsStream;
use std::time::Duration;
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A server that acknowledges nothing for this long is considered dead.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to a server, or fails after [`CONNECT_TIMEOUT`]. With TLS, its certificate must be for the host
/// of `server_name`, which is host:port.
pub(super) async fn connect(
    dial: &PeerDialer,
    address: impl ToSocketAddrs,
    server_name: &str,
) -> anyhow::Result<MaybeTlsStream> {
    let connected = async {
        let socket = TcpStream::connect(address).await.context("connecting")?;
        let options = socket2::SockRef::from(&socket);
        options.set_tcp_nodelay(true).context("setting TCP_NODELAY")?;
        options.set_tcp_user_timeout(Some(SILENCE_TIMEOUT)).context("setting TCP_USER_TIMEOUT")?;
        dial.tls_handshake_if_enabled(server_name, socket).await.context("connecting with TLS")
    };
    timeout(CONNECT_TIMEOUT, connected)
        .await
        .with_context(|| format!("connecting took longer than {CONNECT_TIMEOUT:?}"))?
}
