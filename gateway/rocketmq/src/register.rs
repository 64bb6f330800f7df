//! Registers the gateway at the name servers: they pass RocketMQ's clients on to it.
//!
//! A gateway with the cluster key does so as a server of the cluster, on the connections of its client.
//! Others, which name servers only take without access control, open a connection for it.
//!
//! The gateway counts as alive while its connection is open. The name server answers the first line
//! with one of its own, and says nothing more. The gateway then sends an empty line as its heartbeat.

use ringmq_gateway_base::Base;
use ringmq_tls::{Connector, Stream};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket, lookup_host};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

/// Pause before a name server is asked again.
const PAUSE: Duration = Duration::from_secs(2);
/// How long connecting and the answer may take.
const LIMIT: Duration = Duration::from_secs(3);
/// The answer of a name server that registered the gateway.
const ANSWER: &[u8] = b"OK\n";

/// Keeps the gateway registered at all name servers, which may change.
pub(crate) async fn keep(base: Arc<Base>, address: SocketAddr) {
    if !base.config.cluster_key_file.is_empty() {
        return keep_as_server(&base, address).await;
    }
    let mut tasks = JoinSet::new();
    let mut kept: HashMap<Arc<str>, AbortHandle> = HashMap::new();
    loop {
        let servers = base.client.name_servers();
        kept.retain(|server, task| {
            let stays = servers.contains(server);
            if !stays {
                task.abort();
            }
            stays
        });
        for server in servers {
            kept.entry(Arc::clone(&server)).or_insert_with(|| {
                let connector = base.connector.clone();
                tasks.spawn(keep_at(server, address, connector))
            });
        }
        while tasks.try_join_next().is_some() {}
        tokio::time::sleep(PAUSE).await;
    }
}

async fn keep_as_server(base: &Base, address: SocketAddr) {
    let mut failed = false;
    loop {
        let registering = async {
            check_source(&base.client.name_servers(), address.ip()).await?;
            base.admin.register_gateway(address.port()).await.map_err(io::Error::other)
        };
        match registering.await {
            Ok(()) => failed = false,
            Err(error) if !failed => {
                tracing::warn!(%error, "a name server does not pass clients on to the gateway");
                failed = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Fails if connections to a name server leave from another IP than the gateway listens on: the name server
/// would pass clients on to that one.
async fn check_source(servers: &[Arc<str>], own: IpAddr) -> io::Result<()> {
    for server in servers.iter().filter(|_| !own.is_unspecified()) {
        let any = if own.is_ipv4() { IpAddr::from([0u8; 4]) } else { IpAddr::from([0u8; 16]) };
        // Connecting only chooses a route: nothing is sent.
        let socket = UdpSocket::bind((any, 0)).await?;
        if socket.connect(&**server).await.is_ok()
            && let source = socket.local_addr()?.ip()
            && source != own
        {
            return Err(io::Error::other(format!(
                "{server} sees the gateway at {source}, but it listens on {own}: set `listen` to \
                 {source} or {any}, or give clients the gateway's address"
            )));
        }
    }
    Ok(())
}

/// Connects from the IP on which the gateway listens, since the name server passes clients on to that one.
async fn connect_from(own: IpAddr, server: &str) -> io::Result<TcpStream> {
    if own.is_unspecified() {
        return TcpStream::connect(server).await;
    }
    let mut connected = Err(io::Error::other(format!("it has no address that {own} can reach")));
    for to in lookup_host(server).await?.filter(|to| to.is_ipv4() == own.is_ipv4()) {
        let socket = if own.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind((own, 0).into())?;
        connected = socket.connect(to).await;
        if connected.is_ok() {
            break;
        }
    }
    connected
}

async fn keep_at(server: Arc<str>, address: SocketAddr, connector: Option<Connector>) {
    let mut told = false;
    loop {
        if let Err(error) = register(&server, address, connector.as_ref()).await
            && !told
        {
            // An older name server does not know gateways.
            tracing::warn!(%error, %server, "the name server does not pass clients on to the gateway");
            told = true;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Registers, and returns when the connection ends.
async fn register(
    server: &str,
    address: SocketAddr,
    connector: Option<&Connector>,
) -> io::Result<()> {
    let connecting = async {
        let socket = connect_from(address.ip(), server).await?;
        match connector {
            Some(connector) => connector.connect(server, socket).await,
            None => Ok(Stream::new(socket, None)),
        }
    };
    let connecting = timeout(LIMIT, connecting).await;
    let mut stream = connecting.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
    stream.write_all(format!("GATEWAY {}\n", address.port()).as_bytes()).await?;
    stream.flush().await?;
    let mut answer = [0; ANSWER.len()];
    timeout(LIMIT, stream.read_exact(&mut answer))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
    if answer != ANSWER {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "it knows no gateways"));
    }
    tracing::info!(server, "the name server passes RocketMQ's clients on to the gateway");
    loop {
        stream.write_all(b"\n").await?;
        stream.flush().await?;
        // It ends when either side does.
        if let Ok(ended) = timeout(PAUSE, stream.read(&mut answer)).await {
            return ended.map(drop);
        }
    }
}
