//! One server of a cluster. It keeps its address, flags and directory when it is restarted.

use crate::proxy::TcpProxy;
use crate::server::{ServerProcess, binary, wait_until_unlocked};
use crate::wait::eventually;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A name server, a replica or a gateway of a [`Cluster`](crate::Cluster), whether or not it runs.
#[derive(Debug)]
pub struct ClusterServer {
    program: &'static str,
    /// The directory of another release's programs.
    release: Mutex<Option<PathBuf>>,
    args: Vec<String>,
    address: SocketAddr,
    directory: PathBuf,
    proxy: Option<TcpProxy>,
    process: Mutex<Option<ServerProcess>>,
}

impl ClusterServer {
    pub(crate) fn new(
        program: &'static str,
        args: Vec<String>,
        address: SocketAddr,
        directory: PathBuf,
        proxy: Option<TcpProxy>,
    ) -> ClusterServer {
        let (release, process) = Default::default();
        ClusterServer { program, release, args, address, directory, proxy, process }
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address that the name servers list for it.
    pub fn advertised_address(&self) -> SocketAddr {
        self.proxy.as_ref().map_or(self.address, TcpProxy::address)
    }

    /// Its data directory, which a test may change while the server does not run.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The proxy in front of a broker, in a cluster with [proxies](crate::ClusterBuilder::proxies).
    pub fn proxy(&self) -> &TcpProxy {
        self.proxy.as_ref().expect("the cluster was built with proxies")
    }

    /// From its next start on, it runs the program in this directory. `None`: that of this build.
    pub fn use_release(&self, programs: Option<&Path>) {
        *self.release.lock().unwrap_or_else(PoisonError::into_inner) = programs.map(Path::to_owned);
    }

    /// Starts it, and does not wait: it may need a server that starts later.
    pub fn start(&self) {
        let name = self.directory.file_name().unwrap_or_default().to_string_lossy();
        let release = self.release.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut command =
            Command::new(release.map_or_else(|| binary(self.program), |it| it.join(self.program)));
        command.args(&self.args);
        let mut process = self.lock();
        assert!(process.is_none(), "{name} runs already");
        *process = Some(ServerProcess::spawn(&name, command).expect("the program is there"));
    }

    /// kill -9. Returns when the server can be started again.
    pub fn kill(&self) {
        self.take().kill();
        self.wait_until_released();
    }

    /// SIGTERM. Returns the exit code, when the server can be started again.
    pub fn stop(&self) -> Option<i32> {
        let code = self.take().terminate();
        self.wait_until_released();
        code
    }

    /// Calls `work` with the running process, to freeze it or to read its log, ports or metrics.
    pub fn with_process<T>(&self, work: impl FnOnce(&ServerProcess) -> T) -> T {
        work(self.lock().as_ref().expect("the server runs"))
    }

    pub(crate) fn is_started(&self) -> bool {
        self.lock().is_some()
    }

    fn take(&self) -> ServerProcess {
        self.lock().take().expect("the server runs")
    }

    /// The kernel closes a broker's files and sockets a moment after its process has ended.
    fn wait_until_released(&self) {
        wait_until_unlocked(&self.directory);
        eventually("the port is free", || TcpListener::bind(self.address).is_ok());
    }

    fn lock(&self) -> MutexGuard<'_, Option<ServerProcess>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
