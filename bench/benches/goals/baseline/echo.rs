//! A server that sends back what it gets: one glommio executor on the broker's CPU.

use crate::rig::cpus::{BUSY_POLL, executor_on_broker_cpu};
use anyhow::{Context as _, anyhow};
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _};
use glommio::net::TcpListener;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread::JoinHandle;

/// Maximum size of one read, as in the broker.
const BUFFER_BYTES: usize = 256 << 10;

/// A running TCP echo server.
pub struct EchoServer {
    pub address: SocketAddr,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl EchoServer {
    /// Starts the server, which accepts this many connections.
    pub fn start(connections: usize) -> anyhow::Result<EchoServer> {
        let (listening, address) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("echo".to_owned())
            .spawn(move || executor_on_broker_cpu(BUSY_POLL)?.run(serve(connections, listening)))?;
        Ok(EchoServer { address: address.recv().context("the echo did not start")?, thread })
    }

    /// Waits until all its connections are closed.
    pub fn join(self) -> anyhow::Result<()> {
        self.thread.join().ok().context("the echo panicked")?
    }
}

async fn serve(connections: usize, listening: mpsc::Sender<SocketAddr>) -> anyhow::Result<()> {
    let failed = |error| anyhow!("the echo: {error}");
    let listener = TcpListener::bind("127.0.0.1:0").map_err(failed)?;
    listening.send(listener.local_addr().map_err(failed)?)?;
    let mut tasks = Vec::new();
    for _ in 0..connections {
        let mut stream = listener.accept().await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        tasks.push(glommio::spawn_local(async move {
            let mut buffer = vec![0; BUFFER_BYTES];
            loop {
                match stream.read(&mut buffer).await? {
                    0 => return std::io::Result::Ok(()),
                    bytes => stream.write_all(&buffer[..bytes]).await?,
                }
            }
        }));
    }
    for task in tasks {
        task.await?;
    }
    Ok(())
}
