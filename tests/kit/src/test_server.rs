//! A name server, broker or gateway that can be started again. It keeps its address, flags and
//! directory unless the test changes them.
//!
//! Role, flush, attempts and timeouts have the product's defaults unless a test gives flags. Only
//! files and thread counts are smaller.

use crate::process::{ServerProcess, lock};
use crate::programs::binary;
use crate::proxy::TcpProxy;
use crate::wait::eventually;
use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::fs::File;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU8, Ordering};

/// Broker flags with which a few messages fill a segment.
pub const SMALL_SEGMENTS: [&str; 2] = ["--segment-bytes=1 MiB", "--unit-bytes=256 KiB"];

const BROKER_FLAGS: [&str; 6] = [
    "--shards=2",
    "--cores=1",
    "--http-listen=127.0.0.1:0",
    "--segment-bytes=16 MiB",
    "--zero-ahead-bytes=0",
    "--disk-free-bytes=64 MiB",
];
const GATEWAY_FLAGS: [&str; 6] = [
    "--broker-port=0",
    "--grpc-port=any",
    "--mqtt-port=any",
    "--amqp-port=any",
    "--mqtt-tls-port=any",
    "--amqp-tls-port=any",
];

/// A server, whether or not it runs. It dereferences to its process, for logs, ports and signals.
#[derive(Debug)]
pub struct TestServer {
    process: ServerProcess,
    program: &'static str,
    launch: Mutex<LaunchSettings>,
    pub(crate) proxy: Option<TcpProxy>,
    pub(crate) supervision: Mutex<SupervisionState>,
    /// The data directory of a name server that is given no other.
    temporary: Option<tempfile::TempDir>,
}

/// How the server is started next.
#[derive(Debug, Default)]
struct LaunchSettings {
    /// Each is `--name` or `--name=value`.
    flags: Vec<String>,
    env: Vec<(String, OsString)>,
    wrapper: Vec<OsString>,
    /// The directory of another release's programs.
    release: Option<PathBuf>,
}

#[derive(Debug, Default)]
pub(crate) struct SupervisionState {
    pub(crate) consecutive_exits: u32,
    pub(crate) allows_disk_replacement: bool,
}

impl TestServer {
    fn new(name: &str, program: &'static str, flags: &[&str]) -> TestServer {
        let (launch, proxy, supervision, temporary) = Default::default();
        let process = ServerProcess::new(name);
        TestServer { process, program, launch, proxy, supervision, temporary }.with_flags(flags)
    }

    /// A name server that has yet to start.
    pub fn name_server(name: &str) -> TestServer {
        let mut server = TestServer::new(name, "ringmq-namesrv", &["--name", name]);
        let directory = tempfile::tempdir().expect("a temporary directory");
        server.set_flag("--data-dir", directory.path().display());
        server.temporary = Some(directory);
        server.set_address(unshared_address());
        server
    }

    /// A broker with two shards and no name server, which has yet to start.
    pub fn broker(name: &str, directory: &Path) -> TestServer {
        TestServer::replica(name, name, directory)
    }

    pub(crate) fn replica(title: &str, set: &str, directory: &Path) -> TestServer {
        let server = TestServer::new(title, "ringmq-broker", &BROKER_FLAGS);
        server.set_flags(&["--broker", set, "--namesrv="]);
        server.set_flag("--data-dir", directory.display());
        server.set_address(unshared_address());
        server
    }

    /// A gateway that has yet to start. Its listeners other than `listen` take free ports.
    pub fn gateway(namesrv: &str) -> TestServer {
        let server = TestServer::new("gateway", "ringmq-gateway", &GATEWAY_FLAGS);
        server.set_flag("--namesrv", namesrv);
        server.set_address(unshared_address());
        server
    }

    /// [`TestServer::set_flags`], for a chain of calls.
    #[must_use]
    pub fn with_flags(self, flags: &[&str]) -> TestServer {
        self.set_flags(flags);
        self
    }

    /// [`TestServer::start`], for a chain of calls.
    #[must_use]
    pub fn started(self) -> TestServer {
        self.start();
        self
    }

    /// Sets flags for its next starts, each as `--name=value`, or as `--name` and its value. They
    /// replace earlier flags of the same name.
    pub fn set_flags(&self, flags: &[&str]) {
        let mut joined: Vec<String> = Vec::new();
        for flag in flags {
            match joined.last_mut() {
                Some(name) if !flag.starts_with("--") => name.extend(["=", flag]),
                _ => joined.push((*flag).to_owned()),
            }
        }
        joined.iter().for_each(|flag| self.remove_flag(flag_name(flag)));
        lock(&self.launch).flags.extend(joined);
    }

    /// Sets one flag, such as `--advertise`, for its next starts.
    pub fn set_flag(&self, name: &str, value: impl Display) {
        self.set_flags(&[&format!("{name}={value}")]);
    }

    /// Its next starts lack this flag.
    pub fn remove_flag(&self, name: &str) {
        lock(&self.launch).flags.retain(|flag| flag_name(flag) != name);
    }

    /// The value of a flag at its next start.
    pub fn flag(&self, name: &str) -> Option<String> {
        let value = |flag: &String| Some(flag.strip_prefix(name)?.strip_prefix('=')?.to_owned());
        lock(&self.launch).flags.iter().find_map(value)
    }

    /// Sets a variable, such as `RINGMQ_LOG`, for its next starts.
    pub fn set_env(&self, name: &str, value: impl AsRef<OsStr>) {
        lock(&self.launch).env.push((name.to_owned(), value.as_ref().to_owned()));
    }

    /// Its next starts run this command, with the server's own as further arguments.
    pub fn set_wrapper(&self, command: &[&str]) {
        lock(&self.launch).wrapper = command.iter().map(OsString::from).collect();
    }

    /// Its next starts run the program in this directory. `None`: that of this build.
    pub fn use_release(&self, programs: Option<&Path>) {
        lock(&self.launch).release = programs.map(Path::to_owned);
    }

    /// Its next starts listen here. With port 0, each start takes a free port.
    pub fn set_address(&self, address: SocketAddr) {
        if self.program == "ringmq-broker" {
            self.set_flag("--listen", address.ip());
            self.set_flag("--port", address.port());
        } else {
            self.set_flag("--listen", address);
        }
    }

    fn fixed_address(&self) -> Option<SocketAddr> {
        let listen = self.flag("--listen")?;
        let address: SocketAddr = match self.flag("--port") {
            Some(port) => (listen.parse::<IpAddr>().ok()?, port.parse().ok()?).into(),
            None => listen.parse().ok()?,
        };
        Some(address).filter(|it| it.port() != 0)
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.fixed_address().unwrap_or_else(|| self.process.address())
    }

    /// The address at which others reach it.
    pub fn advertised_address(&self) -> SocketAddr {
        self.proxy.as_ref().map_or_else(|| self.address(), TcpProxy::address)
    }

    /// Its data directory, which a test may change while the server does not run.
    pub fn directory(&self) -> PathBuf {
        self.flag("--data-dir").expect("the server has a data directory").into()
    }

    /// The proxy in front of a server, in a cluster with [proxies](crate::ClusterBuilder::proxies), or
    /// that between a [learner](crate::Cluster::learner_behind_proxy) and its master.
    pub fn proxy(&self) -> &TcpProxy {
        self.proxy.as_ref().expect("the cluster was built with proxies")
    }

    /// The command of its next start.
    pub fn command(&self) -> Command {
        let launch = lock(&self.launch);
        let release = launch.release.as_ref();
        let program = release.map_or_else(|| binary(self.program), |it| it.join(self.program));
        let mut words = launch.wrapper.iter().cloned().chain([program.into()]);
        let mut command = Command::new(words.next().expect("the program is among them"));
        command.args(words).args(&launch.flags).envs(launch.env.clone());
        command
    }

    /// Starts it, and does not wait: it may need a server that starts later.
    pub fn spawn(&self) {
        self.spawn_command(self.command());
    }

    /// [`TestServer::spawn`] with a [command](TestServer::command) that the test has changed.
    pub fn spawn_command(&self, command: Command) {
        self.process.launch(command).expect("the program is there");
    }

    /// Starts it, and waits until it is ready.
    pub fn start(&self) {
        self.try_start().unwrap_or_else(|error| panic!("{} does not start: {error}", self.name()));
    }

    /// Starts it. If it exits before it is ready, the error has its status and standard error.
    pub fn try_start(&self) -> Result<(), String> {
        self.spawn();
        self.wait_until_ready()
    }

    /// kill -9. Returns when the server can be started again.
    pub fn kill(&self) {
        self.process.kill();
        self.wait_until_released();
    }

    /// SIGTERM. Returns the exit code, when the server can be started again.
    pub fn terminate(&self) -> Option<i32> {
        self.send_sigterm();
        self.wait_for_exit()
    }

    /// Returns its exit code, when it has ended and can be started again.
    pub fn wait_for_exit(&self) -> Option<i32> {
        let code = self.process.wait_for_exit();
        self.wait_until_released();
        code
    }

    /// SIGTERM, after which it must exit with 0, or with 3 as a master that finds no successor.
    pub fn stop(&self) {
        let code = self.terminate();
        assert!(matches!(code, Some(0 | 3)), "{} stops with {code:?}", self.name());
    }

    /// [`TestServer::kill`] and [`TestServer::start`].
    pub fn kill_and_restart(&self) {
        self.kill();
        self.start();
    }

    /// [`TestServer::stop`] and [`TestServer::start`].
    pub fn stop_and_restart(&self) {
        self.stop();
        self.start();
    }

    /// The kernel closes a broker's files and sockets a moment after its process has ended.
    fn wait_until_released(&self) {
        self.flag("--data-dir").inspect(|directory| wait_until_unlocked(directory.as_ref()));
        if let Some(address) = self.fixed_address().filter(|it| it.ip().is_loopback()) {
            eventually("the port is free", || TcpListener::bind(address).is_ok());
        }
    }
}

impl Deref for TestServer {
    type Target = ServerProcess;

    fn deref(&self) -> &ServerProcess {
        &self.process
    }
}

fn flag_name(flag: &str) -> &str {
    flag.split_once('=').map_or(flag, |(name, _)| name)
}

/// A free port at a loopback address that no recent caller has got. No outgoing connection and no
/// other test takes the port while its server is down.
pub fn unshared_address() -> SocketAddr {
    static HOSTS: AtomicU8 = AtomicU8::new(0);
    let [high, low] = (std::process::id() as u16).to_be_bytes();
    let number = 10 + HOSTS.fetch_add(1, Ordering::Relaxed) % 240;
    let listener = TcpListener::bind((format!("127.{}.{low}.{number}", high | 1), 0));
    let listener = listener.expect("loopback has free ports");
    let address = listener.local_addr().expect("it is bound");
    // A process that another thread is starting has a copy of the socket until its `exec`, so closing
    // the socket would not free the port.
    rustix::net::shutdown(&listener, rustix::net::Shutdown::Both).expect("it listens");
    address
}

/// Waits until a killed broker has released its directory: the kernel completes its writes for some
/// milliseconds more, and holds the lock until then.
pub fn wait_until_unlocked(directory: &Path) {
    if let Ok(lock) = File::open(directory.join("lock")) {
        eventually("the data directory is free", || lock.try_lock().is_ok());
    }
}
