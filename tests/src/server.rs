//! Servers as processes: the real binaries, on ports of their own, gone when the test is.

use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;

pub use crate::programs::{all_binaries, binary, example};
pub use crate::wait::{PATIENCE, eventually};

/// A process that is killed when it is dropped.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    /// The ready line, or `None` once the process has ended without one.
    ready: Arc<OnceLock<Option<String>>>,
    log: Arc<Mutex<String>>,
    logger: Option<JoinHandle<()>>,
}

impl Process {
    /// Starts a server and waits for its ready line.
    pub fn start(name: &str, binary_name: &str, args: &[String]) -> Process {
        Process::try_start(name, binary_name, args)
            .unwrap_or_else(|error| panic!("{name} does not start: {error}"))
    }

    /// Starts a server; what it says on standard error when it ends before it is ready is the
    /// error.
    pub fn try_start(name: &str, binary_name: &str, args: &[String]) -> Result<Process, String> {
        let mut command = Command::new(binary(binary_name));
        command.args(args);
        Process::try_run(name, command)
    }

    /// The same with a command that ends as a server, such as one that limits what the server may
    /// do.
    pub fn try_run(name: &str, command: Command) -> Result<Process, String> {
        let mut process = Process::spawn(name, command)?;
        if process.ready.wait().is_some() {
            return Ok(process);
        }
        let log = process.end();
        let status = process.child.wait().map_err(|error| error.to_string())?;
        Err(format!("{status}: {log}"))
    }

    /// Starts a server, and does not wait for its ready line: a slave with an empty directory
    /// prints it only once there is a master.
    pub fn spawn(name: &str, mut command: Command) -> Result<Process, String> {
        let own = command.get_envs().find(|(key, _)| *key == "RINGMQ_LOG");
        let own = own.and_then(|(_, level)| Some(level?.to_owned()));
        let level = own.or_else(|| std::env::var_os("TEST_LOG")).unwrap_or_else(|| "warn".into());
        // RINGMQ_* are a server's settings, and our own switches are none of them. All tests can
        // run on either runtime.
        let ours = |key: &str| key.starts_with("RINGMQ_") && key != "RINGMQ_RUNTIME";
        for (key, _) in std::env::vars_os().filter(|(key, _)| key.to_str().is_some_and(ours)) {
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
        let into = Arc::clone(&log);
        let logger = Some(std::thread::spawn(move || {
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                eprintln!("[{title}] {line}");
                into.lock().expect("not poisoned").extend([line.as_str(), "\n"]);
            }
        }));
        let ready: Arc<OnceLock<Option<String>>> = Arc::default();
        let into = Arc::clone(&ready);
        std::thread::spawn(move || {
            let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
            into.get_or_init(|| lines.find(|line| line.starts_with("ready")));
            lines.for_each(drop);
        });
        Ok(Process { name: name.to_owned(), child, ready, log, logger })
    }

    /// What it has written to standard error so far.
    pub fn log(&self) -> String {
        self.log.lock().expect("not poisoned").clone()
    }

    /// kill -9, unless it has ended. Returns all that it wrote to standard error.
    pub fn end(&mut self) -> String {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(logger) = self.logger.take() {
            let _ = logger.join();
        }
        self.log()
    }

    /// The value of `key=value` in the ready line.
    pub fn value(&self, key: &str) -> &str {
        let prefix = format!("{key}=");
        let ready = self.ready.wait().as_deref().unwrap_or_default();
        let found = ready.split_whitespace().find_map(|word| word.strip_prefix(&prefix));
        found.unwrap_or_else(|| panic!("{} says no {key}: {ready}", self.name))
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.value("listen").parse().expect("an address")
    }

    /// What its HTTP side answers: status and body.
    pub fn http(&self, path: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.value("http")).expect("it serves HTTP");
        let request = format!("GET {path} HTTP/1.1\r\nHost: tests\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("it reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("it answers in text");
        let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        (status.expect("a status"), body.to_owned())
    }

    /// The sum of a metric over its labels.
    pub fn metric(&self, name: &str) -> f64 {
        let (_, text) = self.http("/metrics");
        let mine = text.lines().filter(|line| {
            line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']))
        });
        mine.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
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

    /// SIGTERM.
    pub fn ask_to_stop(&self) {
        self.signal(Signal::TERM);
    }

    /// SIGSTOP: it still takes connections, and answers nothing.
    pub fn freeze(&self) {
        crate::wait::freeze(&self.child);
    }

    /// SIGCONT.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("it runs");
    }

    /// Whether it has ended, but for threads that the kernel keeps until a disk answers.
    pub fn has_left(&mut self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/stat", self.pid()));
        let state = status.ok().and_then(|text| text.rsplit(") ").next()?.chars().next());
        state.is_none_or(|state| state == 'Z') || !matches!(self.child.try_wait(), Ok(None))
    }

    /// SIGTERM; the exit code.
    pub fn terminate(mut self) -> Option<i32> {
        self.ask_to_stop();
        let mut status = None;
        eventually(&format!("{} ends", self.name), || {
            status = self.child.try_wait().expect("it was ours");
            status.is_some()
        });
        status?.code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A name server on a port of its own.
pub fn namesrv(name: &str) -> Process {
    namesrv_at(name, (Ipv4Addr::LOCALHOST, 0).into())
}

/// A name server where one was before.
pub fn namesrv_at(name: &str, address: SocketAddr) -> Process {
    let listen = address.to_string();
    let args = ["--listen", &listen, "--name", name, "--http-listen", "off"];
    Process::start(name, "ringmq-namesrv", &args.map(str::to_owned))
}

/// How a broker is started.
#[derive(Debug, Clone)]
pub struct BrokerOptions {
    /// Its name.
    pub name: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// 0 picks one.
    pub port: u16,
    /// Shards, when the directory is new.
    pub shards: u16,
    /// Executors.
    pub cores: u16,
    /// Addresses of name servers.
    pub namesrv: Vec<SocketAddr>,
    /// More flags.
    pub more: Vec<String>,
}

impl BrokerOptions {
    /// A broker with small files, that leaves the disk's last bytes to others.
    pub fn new(name: &str, data_dir: &Path) -> BrokerOptions {
        BrokerOptions {
            name: name.to_owned(),
            data_dir: data_dir.to_owned(),
            port: 0,
            shards: 2,
            cores: 1,
            namesrv: Vec::new(),
            more: Vec::new(),
        }
    }

    /// The same on the usual runtime and on the portable one, for starts in turns: both have the
    /// same files.
    pub fn on_each_runtime(self) -> [BrokerOptions; 2] {
        [self.clone().with("--runtime", "auto"), self.with("--runtime", "portable")]
    }

    /// With one more flag.
    pub fn with(mut self, flag: &str, value: &str) -> BrokerOptions {
        self.more.extend([flag.to_owned(), value.to_owned()]);
        self
    }

    /// Its command line.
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
        // What a test asks for stands in the place of what is usual.
        let key = |arg: &str| arg.split('=').next().unwrap_or_default().to_owned();
        args.retain(|arg| !self.more.iter().any(|more| key(more) == key(arg)));
        args.extend(self.more.iter().cloned());
        args
    }

    /// Starts it.
    pub fn start(&self) -> Process {
        Process::start(&self.name, "ringmq-broker", &self.args())
    }
}
