//! The thread of a baseline server: its address, its CPU time and its end.

use crate::rig::bare_client::BareClient;
use crate::rig::process::thread_cpu_seconds;
use anyhow::{Context as _, anyhow};
use glommio::net::{TcpListener, TcpStream};
use rustix::thread::{Pid, gettid};
use std::net::SocketAddr;
use std::sync::mpsc::{self, Sender};
use std::thread::JoinHandle;
use tempfile::TempDir;

/// A running baseline server.
pub struct BaselineServer {
    pub address: SocketAddr,
    thread_id: Pid,
    thread: JoinHandle<anyhow::Result<()>>,
    _dir: Option<TempDir>,
}

impl BaselineServer {
    /// Runs `serve` on a new thread, and waits until it has sent the address on which it listens.
    pub fn spawn(
        name: &str,
        dir: Option<TempDir>,
        serve: impl FnOnce(Sender<SocketAddr>) -> anyhow::Result<()> + Send + 'static,
    ) -> anyhow::Result<BaselineServer> {
        let (listening, address) = mpsc::channel();
        let (started, id) = mpsc::channel();
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            started.send(gettid())?;
            serve(listening)
        })?;
        let address = address.recv().with_context(|| format!("the server {name} did not start"))?;
        Ok(BaselineServer { address, thread_id: id.recv()?, thread, _dir: dir })
    }

    /// A connection of the bare client.
    pub fn connect(&self) -> anyhow::Result<BareClient> {
        BareClient::connect(self.address)
    }

    /// CPU seconds that the server's thread has used.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        thread_cpu_seconds(self.thread_id)
    }

    /// Waits until all its connections are closed.
    pub fn join(self) -> anyhow::Result<()> {
        self.thread.join().ok().context("a baseline server panicked")?
    }
}

/// Serves this many connections on the thread's glommio executor, until all are closed.
pub async fn serve_connections<F: Future<Output = anyhow::Result<()>> + 'static>(
    connections: usize,
    listening: Sender<SocketAddr>,
    serve: impl Fn(TcpStream) -> F,
) -> anyhow::Result<()> {
    let failed = |error| anyhow!("a baseline server: {error}");
    let listener = TcpListener::bind("127.0.0.1:0").map_err(failed)?;
    listening.send(listener.local_addr().map_err(failed)?)?;
    let mut tasks = Vec::new();
    for _ in 0..connections {
        let stream = listener.accept().await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        tasks.push(glommio::spawn_local(serve(stream)));
    }
    for task in tasks {
        task.await?;
    }
    Ok(())
}
