//! Registers the gateway at the name servers: they forward RocketMQ's clients to it.
//!
//! A gateway with the cluster key does so as a server of the cluster, on the connections of its
//! client. Others, which name servers only accept without access control, open a connection for it.
//!
//! The gateway counts as alive while its connection is open. The name server responds to the first
//! line with one of its own, and sends nothing more. The gateway then sends an empty line as its
//! heartbeat.
//!
//! Invariant: a gateway that selects a cluster is not registered at name servers that have another
//! one. RocketMQ's clients do not name their cluster, so it would get those of the other too.

use ringmq::{Admin, Client};
use ringmq_gateway_base::GatewayBase;
use ringmq_tls::{MaybeTlsStream, TlsConnector};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket, lookup_host};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

/// Interval between heartbeats, and between attempts to register.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for connecting, and for the response.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(3);
/// The response of a name server that registered the gateway.
const OK_RESPONSE: &[u8] = b"OK\n";

/// Keeps the gateway registered while every client of the name servers belongs to its cluster.
pub(crate) async fn keep_registered(base: Arc<GatewayBase>, address: SocketAddr) {
    let own = std::env::var("RINGMQ_CLUSTER_NAME").unwrap_or_default();
    let serves_all = own.is_empty() || base.config.register_among_clusters;
    // Without access control, the gateway's own client does not have the cluster key.
    if serves_all && (base.config.access || base.config.cluster_key_file.is_empty()) {
        return keep_registered_through(&base, &base.client, address).await;
    }
    let client = match base.connect_to_all_clusters().await {
        Ok(client) => client,
        Err(error) => return tracing::warn!("the gateway cannot register: {error:#}"),
    };
    if serves_all {
        return keep_registered_through(&base, &client, address).await;
    }
    let (is_alone, mut was_checked) = watch::channel(false);
    let find_other = async {
        loop {
            match other_cluster(&client.admin(), &own).await {
                Ok(Some(other)) => return other,
                Ok(None) => _ = is_alone.send_replace(true),
                Err(error) => tracing::debug!(%error, "the clusters are listed later"),
            }
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    };
    let registered = async {
        // The sender outlives this future.
        let _ = was_checked.changed().await;
        keep_registered_through(&base, &client, address).await;
    };
    // This lasts: name servers that restart do not know an offline cluster.
    tokio::select! {
        other = find_other => tracing::warn!(
            "the name servers also have the cluster {other}, so they pass no RocketMQ clients on to \
             this gateway: give clients its address, or set register_among_clusters in one cluster"
        ),
        () = registered => {}
    }
    // A registration ends with its connection.
    let _ = ringmq::gateway::shutdown(&client, REGISTER_TIMEOUT).await;
}

/// The name of another cluster that has a broker, online or not.
async fn other_cluster(admin: &Admin, own: &str) -> ringmq::Result<Option<String>> {
    let brokers = admin.brokers().await?.into_iter().chain(admin.brokers_away().await?);
    Ok(brokers.map(|broker| broker.cluster).find(|name| !name.is_empty() && name != own))
}

/// Keeps the gateway registered at all name servers, which may change.
async fn keep_registered_through(base: &GatewayBase, client: &Client, address: SocketAddr) {
    if !base.config.cluster_key_file.is_empty() {
        return keep_registered_by_cluster_key(client, address).await;
    }
    let mut tasks = JoinSet::new();
    let mut registrations: HashMap<Arc<str>, AbortHandle> = HashMap::new();
    loop {
        let servers = client.name_servers();
        registrations.retain(|server, task| {
            let stays = servers.contains(server);
            if !stays {
                task.abort();
            }
            stays
        });
        for server in servers {
            registrations.entry(Arc::clone(&server)).or_insert_with(|| {
                let connector = base.cluster_tls_connector.clone();
                tasks.spawn(keep_registered_at(server, address, connector))
            });
        }
        while tasks.try_join_next().is_some() {}
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

async fn keep_registered_by_cluster_key(client: &Client, address: SocketAddr) {
    let mut failed = false;
    loop {
        let registering = async {
            check_source_ip(&client.name_servers(), address.ip()).await?;
            client.admin().register_gateway(address.port()).await.map_err(io::Error::other)
        };
        match registering.await {
            Ok(()) => failed = false,
            Err(error) if !failed => {
                tracing::warn!(%error, "a name server does not pass clients on to the gateway");
                failed = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Fails if connections to a name server leave from another IP than the gateway listens on: the name server
/// would pass clients on to that one.
async fn check_source_ip(servers: &[Arc<str>], own: IpAddr) -> io::Result<()> {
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

async fn keep_registered_at(
    server: Arc<str>,
    address: SocketAddr,
    connector: Option<TlsConnector>,
) {
    let mut has_warned = false;
    loop {
        if let Err(error) = register(&server, address, connector.as_ref()).await
            && !has_warned
        {
            tracing::warn!(%error, %server, "the name server does not pass clients on to the gateway");
            has_warned = true;
        }
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Registers, and returns when the connection ends.
async fn register(
    server: &str,
    address: SocketAddr,
    connector: Option<&TlsConnector>,
) -> io::Result<()> {
    let connecting = async {
        let socket = connect_from(address.ip(), server).await?;
        match connector {
            Some(connector) => connector.connect(server, socket).await,
            None => Ok(MaybeTlsStream::new(socket, None)),
        }
    };
    let connecting = timeout(REGISTER_TIMEOUT, connecting).await;
    let mut stream = connecting.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
    stream.write_all(format!("GATEWAY {}\n", address.port()).as_bytes()).await?;
    stream.flush().await?;
    let mut response = [0; OK_RESPONSE.len()];
    timeout(REGISTER_TIMEOUT, stream.read_exact(&mut response))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
    if response != OK_RESPONSE {
        return Err(io::Error::other("it has refused the registration"));
    }
    tracing::info!(server, "the name server passes RocketMQ's clients on to the gateway");
    loop {
        stream.write_all(b"\n").await?;
        stream.flush().await?;
        // The name server sends nothing more, so a read returns only when the connection ends.
        if let Ok(ended) = timeout(HEARTBEAT_INTERVAL, stream.read(&mut response)).await {
            return ended.map(drop);
        }
    }
}
