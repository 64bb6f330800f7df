//! A server that sends back what it gets: one glommio executor on the broker's CPU.

use super::thread::{BaselineServer, serve_connections};
use crate::rig::cpus::{BUSY_POLL, executor_on_broker_cpu};
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _};
use glommio::net::TcpStream;

/// Maximum size of one read, as in the broker.
const BUFFER_BYTES: usize = 256 << 10;

/// Starts the server, which accepts this many connections.
pub fn start_echo_server(connections: usize) -> anyhow::Result<BaselineServer> {
    BaselineServer::spawn("echo", None, move |listening| {
        executor_on_broker_cpu(BUSY_POLL)?.run(serve_connections(connections, listening, echo))
    })
}

async fn echo(mut stream: TcpStream) -> anyhow::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match stream.read(&mut buffer).await? {
            0 => return Ok(()),
            bytes => stream.write_all(&buffer[..bytes]).await?,
        }
    }
}
