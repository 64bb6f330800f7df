//! Servers as processes: the real binaries, on ports of their own, killed when the test ends.

use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;

pub use crate::programs::{all_binaries, binary, example};
pub use crate::wait::{WAIT_TIMEOUT, eventually};

/// A server process that is killed when it is dropped.
#[derive(Debug)]
pub struct ServerProcess {
    name: String,
    child: Child,
    /// The ready line, or `None` once the process has ended without one.
    ready_line: Arc<OnceLock<Option<String>>>,
    log: Arc<Mutex<String>>,
    logger: Option<JoinHandle<()>>,
}

impl ServerProcess {
    /// Starts a server and waits for its ready line.
    pub fn start(name: &str, binary_name: &str, args: &[String]) -> ServerProcess {
        ServerProcess::try_start(name, binary_name, args)
            .unwrap_or_else(|error| panic!("{name} does not start: {error}"))
    }

    /// Starts a server. If it exits before it is ready, the error has its standard error.
    pub fn try_start(
        name: &str,
        binary_name: &str,
        args: &[String],
    ) -> Result<ServerProcess, String> {
        let mut command = Command::new(binary(binary_name));
        command.args(args);
        ServerProcess::try_run(name, command)
    }

    /// Like `try_start`, with any command that runs a server, such as a wrapper that limits what
    /// the server may do.
    pub fn try_run(name: &str, command: Command) -> Result<ServerProcess, String> {
        let mut process = ServerProcess::spawn(name, command)?;
        if process.ready_line.wait().is_some() {
            return Ok(process);
        }
        let log = process.kill_and_read_log();
        let status = process.child.wait().map_err(|error| error.to_string())?;
        Err(format!("{status}: {log}"))
    }

    /// Starts a server, and does not wait for its ready line: a slave with an empty directory
    /// prints it only once there is a master.
    pub fn spawn(name: &str, mut command: Command) -> Result<ServerProcess, String> {
        let explicit_level = command.get_envs().find(|(key, _)| *key == "RINGMQ_LOG");
        let explicit_level = explicit_level.and_then(|(_, level)| Some(level?.to_owned()));
        let level = explicit_level
            .or_else(|| std::env::var_os("TEST_LOG"))
            .unwrap_or_else(|| "warn".into());
        // A server reads RINGMQ_* as settings, which the tests' own variables are not.
        // RINGMQ_RUNTIME stays, so that all tests can run on either runtime.
        let is_test_variable = |key: &str| key.starts_with("RINGMQ_") && key != "RINGMQ_RUNTIME";
        for (key, _) in
            std::env::vars_os().filter(|(key, _)| key.to_str().is_some_and(is_test_variable))
        {
            command.env_remove(key);
        }
        let mut child = command
            .env("RINGMQ_LOG", level)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| error.to_string())?;
        let stdout = child.stdout.take().expect("piped");
        let stderr = child.stderr.take().expect("piped");
        let title = name.to_owned();
        // Standard error is read all the time: a full pipe would stop the server.
        let log: Arc<Mutex<String>> = Arc::default();
        let sink = Arc::clone(&log);
        let logger = Some(std::thread::spawn(move || {
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                eprintln!("[{title}] {line}");
                sink.lock().expect("not poisoned").extend([line.as_str(), "\n"]);
            }
        }));
        let ready: Arc<OnceLock<Option<String>>> = Arc::default();
        let sink = Arc::clone(&ready);
        std::thread::spawn(move || {
            let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
            sink.get_or_init(|| lines.find(|line| line.starts_with("ready")));
            lines.for_each(drop);
        });
        Ok(ServerProcess { name: name.to_owned(), child, ready_line: ready, log, logger })
    }

    /// What the server has written to standard error so far.
    pub fn log(&self) -> String {
        self.log.lock().expect("not poisoned").clone()
    }

    /// kill -9, unless it has ended. Returns all that it wrote to standard error.
    pub fn kill_and_read_log(&mut self) -> String {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(logger) = self.logger.take() {
            let _ = logger.join();
        }
        self.log()
    }

    /// The value of `key=value` in the ready line.
    pub fn ready_line_value(&self, key: &str) -> &str {
        let prefix = format!("{key}=");
        let ready = self.ready_line.wait().as_deref().unwrap_or_default();
        let found = ready.split_whitespace().find_map(|word| word.strip_prefix(&prefix));
        found.unwrap_or_else(|| panic!("{} says no {key}: {ready}", self.name))
    }

    /// The address at which the server listens.
    pub fn address(&self) -> SocketAddr {
        self.ready_line_value("listen").parse().expect("an address")
    }

    /// Sends a GET to the server's HTTP port. Returns the status and the body.
    pub fn http_get(&self, path: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.ready_line_value("http")).expect("it serves HTTP");
        let request = format!("GET {path} HTTP/1.1\r\nHost: tests\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("it reads");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("it answers in text");
        let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        (status.expect("a status"), body.to_owned())
    }

    /// The sum of a metric over its labels.
    pub fn metric(&self, name: &str) -> f64 {
        let (_, text) = self.http_get("/metrics");
        let samples = text.lines().filter(|line| {
            line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']))
        });
        samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// kill -9, and waits until it is gone.
    pub fn kill(mut self) {
        self.send_kill();
        self.child.wait().expect("it was ours");
    }

    /// SIGKILL, without waiting for the end.
    pub fn send_kill(&mut self) {
        // It may have ended by itself.
        let _ = self.child.kill();
    }

    /// Sends SIGTERM, without waiting for the exit.
    pub fn send_sigterm(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGSTOP: connections are still accepted, but get no response.
    pub fn freeze(&self) {
        crate::wait::freeze(&self.child);
    }

    /// Resumes a frozen server with SIGCONT.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("it runs");
    }

    /// Whether the process has exited, except for threads that are blocked on a disk in the kernel.
    pub fn has_exited(&mut self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/stat", self.pid()));
        let state = status.ok().and_then(|text| text.rsplit(") ").next()?.chars().next());
        state.is_none_or(|state| state == 'Z') || !matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends SIGTERM, waits for the exit, and returns the exit code.
    pub fn terminate(mut self) -> Option<i32> {
        self.send_sigterm();
        let mut status = None;
        eventually(&format!("{} ends", self.name), || {
            status = self.child.try_wait().expect("it was ours");
            status.is_some()
        });
        status?.code()
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a name server on a free port.
pub fn start_namesrv(name: &str) -> ServerProcess {
    start_namesrv_at(name, (Ipv4Addr::LOCALHOST, 0).into())
}

/// Starts a name server at this address, such as that of a killed one.
pub fn start_namesrv_at(name: &str, address: SocketAddr) -> ServerProcess {
    let listen = address.to_string();
    let args = ["--listen", &listen, "--name", name, "--http-listen", "off"];
    ServerProcess::start(name, "ringmq-namesrv", &args.map(str::to_owned))
}

/// An address that stays free: no outgoing connection uses it.
pub fn free_address(number: u8) -> SocketAddr {
    let [high, low] = (std::process::id() as u16).to_be_bytes();
    let listener = TcpListener::bind((format!("127.{}.{low}.{number}", high | 1), 0));
    listener.and_then(|listener| listener.local_addr()).expect("loopback has free ports")
}

/// A free port at a loopback address that no recent caller has got, so that no other test takes the
/// port while its server is down.
pub fn unshared_address() -> SocketAddr {
    static HOSTS: AtomicU8 = AtomicU8::new(0);
    free_address(10 + HOSTS.fetch_add(1, Ordering::Relaxed) % 240)
}

/// Waits until a killed broker has released its directory: the kernel completes its writes for some
/// milliseconds more, and holds the lock until then.
pub fn wait_until_unlocked(directory: &Path) {
    if let Ok(lock) = File::open(directory.join("lock")) {
        lock.lock().expect("the file can be locked");
    }
}

/// The command line of a gateway on free ports.
pub fn gateway_arguments(namesrv: &str, flags: &[&str]) -> Vec<String> {
    let ports = ["--broker-port=0", "--grpc-port=any", "--mqtt-port=any", "--amqp-port=any"];
    let tls_ports = ["--mqtt-tls-port=any", "--amqp-tls-port=any"];
    let mut defaults = [&ports[..], &tls_ports, &["--namesrv", namesrv]].concat();
    if !flags.iter().any(|flag| flag.starts_with("--listen")) {
        defaults.push("--listen=127.0.0.1:0");
    }
    if flags.iter().any(|flag| flag.starts_with("--grpc-port")) {
        defaults.retain(|flag| !flag.starts_with("--grpc-port"));
    }
    defaults.iter().chain(flags).map(|arg| (*arg).to_owned()).collect()
}

/// How a broker is started.
#[derive(Debug, Clone)]
pub struct BrokerOptions {
    /// Its name.
    pub name: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Its port; 0 picks a free one.
    pub port: u16,
    /// Number of shards, when the directory is new.
    pub shards: u16,
    /// Number of executors.
    pub cores: u16,
    /// Addresses of name servers.
    pub namesrv: Vec<SocketAddr>,
    /// Additional flags, which override the defaults.
    pub flags: Vec<String>,
}

impl BrokerOptions {
    /// Options with small segments and a low minimum of free disk space.
    pub fn new(name: &str, data_dir: &Path) -> BrokerOptions {
        BrokerOptions {
            name: name.to_owned(),
            data_dir: data_dir.to_owned(),
            port: 0,
            shards: 2,
            cores: 1,
            namesrv: Vec::new(),
            flags: Vec::new(),
        }
    }

    /// These options for the default runtime and for the portable one, for alternating starts on
    /// the same files.
    pub fn on_each_runtime(self) -> [BrokerOptions; 2] {
        [self.clone().with_flag("--runtime", "auto"), self.with_flag("--runtime", "portable")]
    }

    /// Adds a flag.
    pub fn with_flag(mut self, flag: &str, value: &str) -> BrokerOptions {
        self.flags.extend([flag.to_owned(), value.to_owned()]);
        self
    }

    /// The broker's command line.
    pub fn args(&self) -> Vec<String> {
        let namesrv: Vec<String> = self.namesrv.iter().map(ToString::to_string).collect();
        let mut args = vec![
            format!("--broker={}", self.name),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--port={}", self.port),
            format!("--shards={}", self.shards),
            format!("--cores={}", self.cores),
            format!("--namesrv={}", namesrv.join(";")),
            "--http-listen=127.0.0.1:0".to_owned(),
            "--segment-bytes=16 MiB".to_owned(),
            "--zero-ahead-bytes=0".to_owned(),
            "--disk-free-bytes=64 MiB".to_owned(),
        ];
        // A test's flags override the defaults.
        let key = |arg: &str| arg.split('=').next().unwrap_or_default().to_owned();
        args.retain(|arg| !self.flags.iter().any(|flag| key(flag) == key(arg)));
        args.extend(self.flags.iter().cloned());
        args
    }

    /// Starts the broker, and waits until it is ready.
    pub fn start(&self) -> ServerProcess {
        ServerProcess::start(&self.name, "ringmq-broker", &self.args())
    }
}
