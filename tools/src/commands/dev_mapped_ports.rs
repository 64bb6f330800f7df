//! `dev --advertise-file`: for a container whose ports are published under numbers that are known only
//! after its start.
//!
//! Invariant: clients inside the container, such as the gateway, reach the broker at the loopback
//! address that it advertises, although that port is published only outside.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::age;
use serde::Deserialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

/// How long the file may take to appear with both addresses.
const FILE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Where clients outside the container reach the servers.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MappedAddresses {
    /// For native clients.
    pub(super) broker: SocketAddr,
    /// For RocketMQ's remoting clients: the gateway's port for the broker.
    pub(super) gateway: SocketAddr,
}

impl MappedAddresses {
    /// Waits until the file has both addresses. An error in it may mean that it is half written.
    pub(super) async fn wait_for(
        file: &Path,
        quiet: bool,
    ) -> Result<MappedAddresses, CommandError> {
        let deadline = Instant::now() + FILE_TIMEOUT;
        let mut last_reason = String::new();
        loop {
            let reason = match MappedAddresses::read(file) {
                Ok(addresses) => return Ok(addresses),
                Err(reason) => reason,
            };
            if Instant::now() >= deadline {
                let (file, timeout) = (file.display(), age(FILE_TIMEOUT));
                return Err(CommandError::unreachable(
                    format!("{file} did not get both addresses within {timeout}: {reason}"),
                    "write the lines broker = \"IP:PORT\" and gateway = \"IP:PORT\"",
                ));
            }
            if reason != last_reason && !quiet {
                eprintln!("waiting for the addresses in {}: {reason}", file.display());
            }
            last_reason = reason;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn read(file: &Path) -> Result<MappedAddresses, String> {
        let text = ringmq_text::read(file).map_err(|error| error.to_string())?;
        let read: MappedAddresses = toml::from_str(&text).map_err(|it| it.message().to_owned())?;
        let is_wildcard = |it: &SocketAddr| it.port() == 0 || it.ip().is_unspecified();
        match [read.broker, read.gateway].into_iter().find(is_wildcard) {
            Some(address) => Err(format!("clients cannot connect to {address}")),
            None => Ok(read),
        }
    }

    /// Listens at the broker's advertised address, if that is on loopback and nothing else does. Call
    /// this before a connection can take the port: published ports are in the range of those.
    pub(super) async fn listen_inside(
        &self,
        broker_port: u16,
    ) -> Result<Option<TcpListener>, CommandError> {
        if !self.broker.ip().is_loopback() || self.broker.port() == broker_port {
            return Ok(None);
        }
        match TcpListener::bind(self.broker).await {
            Ok(listener) => Ok(Some(listener)),
            // The port is mapped on this very network.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
            Err(error) => Err(CommandError::new(
                format!(
                    "cannot listen on {}, the broker's advertised address: {error}",
                    self.broker
                ),
                "advertise an address that is reachable from inside the container too",
            )),
        }
    }
}

/// Forwards connections to the broker, until the runtime ends.
pub(super) async fn forward(listener: TcpListener, broker: SocketAddr) {
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            // Too many files are open, or the client has gone.
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        // The client sees a failure as a closed connection, and reconnects.
        tokio::spawn(async move {
            let mut server = TcpStream::connect(broker).await?;
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
    }
}
