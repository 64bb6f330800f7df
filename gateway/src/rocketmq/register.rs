//! Registers the gateway at the name servers: they pass RocketMQ's clients on to it.
//!
//! A gateway with the cluster key does so as a server of the cluster, on the connections of its client.
//! Others, which name servers only take without access control, open a connection for it.
//!
//! The gateway counts as alive while its connection is open. The name server answers the first line
//! with one of its own, and says nothing more.

use crate::base::Base;
use ringmq_tls::{Connector, Stream};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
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
        return keep_as_server(&base, address.port()).await;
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

async fn keep_as_server(base: &Base, port: u16) {
    let mut failed = false;
    loop {
        match base.admin.register_gateway(port).await {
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
        let socket = TcpStream::connect(server).await?;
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
    // It ends when either side does.
    stream.read(&mut answer).await.map(drop)
}
