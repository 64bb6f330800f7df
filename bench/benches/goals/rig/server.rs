//! A server as a process of its own, on free ports. It is killed when it is dropped.

use super::bare_client::BareClient;
use super::process::{ChildGuard, process_cpu_seconds, resident_mib};
use anyhow::{Context as _, bail};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// How a broker is started.
#[derive(Debug, Clone)]
pub struct BrokerLaunchOptions {
    pub data_dir: PathBuf,
    pub namesrv: Option<SocketAddr>,
    /// Whether to run one shard on one core. Otherwise the broker chooses its shards and threads.
    pub has_one_shard: bool,
    /// The directory of another release's programs.
    pub release: Option<PathBuf>,
    pub flags: Vec<String>,
}

impl BrokerLaunchOptions {
    /// One shard on one CPU.
    pub fn new(data_dir: &Path) -> BrokerLaunchOptions {
        BrokerLaunchOptions {
            data_dir: data_dir.to_owned(),
            namesrv: None,
            has_one_shard: true,
            release: None,
            flags: Vec::new(),
        }
    }

    /// Starts the broker and waits for its ready line.
    pub fn start(&self) -> anyhow::Result<ServerProcess> {
        let mut args = vec![
            format!("--data-dir={}", self.data_dir.display()),
            "--port=0".to_owned(),
            "--http-listen=127.0.0.1:0".to_owned(),
        ];
        if self.has_one_shard {
            args.extend(["--shards=1", "--cores=1"].map(str::to_owned));
        }
        args.extend(self.namesrv.map(|address| format!("--namesrv={address}")));
        args.extend(self.flags.iter().cloned());
        match &self.release {
            Some(directory) => {
                ServerProcess::start_program(&directory.join("ringmq-broker"), &args)
            }
            None => ServerProcess::start("ringmq-broker", &args),
        }
    }
}

/// Environment variable that names a directory of prebuilt servers, to compare two versions in
/// interleaved runs.
const SERVERS_ENV: &str = "BENCH_SERVERS";

/// The gateway is built on demand: only some benchmarks need it, and it takes long to build.
const GATEWAY: &str = "ringmq-gateway";
pub const CLI: &str = "ringmq";

/// Path of a server's binary, which is first built with the `dist` profile.
pub fn build_and_locate_binary(name: &str) -> anyhow::Result<PathBuf> {
    if let Some(dir) = std::env::var_os(SERVERS_ENV) {
        return Ok(Path::new(&dir).join(name));
    }
    static BIN_DIR: OnceLock<PathBuf> = OnceLock::new();
    if BIN_DIR.get().is_none() || name == GATEWAY || name == CLI {
        let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().context("target/tmp")?;
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut build = Command::new(cargo);
        build.args(["build", "--quiet", "-p", "ringmq-broker", "-p", "ringmq-namesrv", "--bins"]);
        if name == GATEWAY {
            build.args(["-p", GATEWAY]);
        } else if name == CLI {
            build.args(["-p", "ringmq-cli"]);
        }
        build.args(["--profile", "dist", "--target-dir"]).arg(target);
        build.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
        if !build.status().context("starting cargo")?.success() {
            bail!("the servers do not build");
        }
        let _ = BIN_DIR.set(target.join("dist"));
    }
    Ok(BIN_DIR.get().context("set above")?.join(name))
}

/// Starts a name server with additional flags.
pub fn start_namesrv(flags: &[String]) -> anyhow::Result<ServerProcess> {
    let args = ["--listen=127.0.0.1:0", "--name=bench", "--http-listen=off"];
    let mut args = args.map(str::to_owned).to_vec();
    if !flags.iter().any(|flag| flag.starts_with("--data-dir")) {
        args.push("--data-dir=".to_owned());
    }
    ServerProcess::start("ringmq-namesrv", &[&args[..], flags].concat())
}

/// Starts a gateway with additional flags.
pub fn start_gateway(namesrv: SocketAddr, flags: &[String]) -> anyhow::Result<ServerProcess> {
    let ports = ["--listen=127.0.0.1:0", "--broker-port=0", "--grpc-port=any", "--mqtt-port=any"];
    let mut args = ports.map(str::to_owned).to_vec();
    args.extend(["--amqp-port=any".to_owned(), format!("--namesrv={namesrv}")]);
    args.extend_from_slice(flags);
    ServerProcess::start(GATEWAY, &args)
}

/// A running server.
#[derive(Debug)]
pub struct ServerProcess {
    child: ChildGuard,
    ready_line: String,
    pub time_to_ready: Duration,
}

impl ServerProcess {
    fn start(name: &str, args: &[String]) -> anyhow::Result<ServerProcess> {
        ServerProcess::start_program(&build_and_locate_binary(name)?, args)
    }

    fn start_program(program: &Path, args: &[String]) -> anyhow::Result<ServerProcess> {
        let name = program.display();
        let mut command = Command::new(program);
        for (key, _) in std::env::vars().filter(|(key, _)| key.starts_with("RINGMQ_")) {
            if key != "RINGMQ_LOG" && key != "RINGMQ_RUNTIME" {
                command.env_remove(key);
            }
        }
        if std::env::var_os("RINGMQ_LOG").is_none() {
            command.env("RINGMQ_LOG", "warn");
        }
        let begun = Instant::now();
        let mut child = command
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("starting {name}"))?;
        let mut lines = BufReader::new(child.stdout.take().context("piped")?);
        let mut ready = String::new();
        while !ready.starts_with("ready") {
            ready.clear();
            if lines.read_line(&mut ready)? == 0 {
                bail!("{name} ended before it was ready: {}", child.wait()?);
            }
        }
        Ok(ServerProcess {
            child: ChildGuard(child),
            ready_line: ready,
            time_to_ready: begun.elapsed(),
        })
    }

    /// The value of `key=value` in the ready line.
    pub fn address(&self, key: &str) -> anyhow::Result<SocketAddr> {
        let prefix = format!("{key}=");
        let found = self.ready_line.split_whitespace().find_map(|word| word.strip_prefix(&prefix));
        found
            .with_context(|| format!("no {key} in {}", self.ready_line))?
            .parse()
            .context("an address")
    }

    /// A connection of the bare client.
    pub fn connect(&self) -> anyhow::Result<BareClient> {
        BareClient::connect(self.address("listen")?)
    }

    /// The sum of a metric over its labels.
    pub fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let mut stream = TcpStream::connect(self.address("http")?)?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let values = text.lines().filter_map(|line| {
            let (left, value) = line.rsplit_once(' ')?;
            let is_match = left == name || left.strip_prefix(name)?.starts_with('{');
            is_match.then(|| value.parse::<f64>().ok())?
        });
        Ok(values.sum())
    }

    /// Reads a metric after the broker has published its metrics again, which it does each second.
    pub fn metric_after_refresh(&self, name: &str) -> anyhow::Result<f64> {
        std::thread::sleep(Duration::from_millis(1500));
        self.metric(name)
    }

    /// CPU seconds that the server has used, all threads.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        process_cpu_seconds(self.child.0.id())
    }

    /// The server's resident set size, in MiB.
    pub fn resident_mib(&self) -> anyhow::Result<f64> {
        resident_mib(self.child.0.id())
    }

    /// `kill -9`.
    pub fn kill(mut self) -> anyhow::Result<()> {
        self.child.0.kill()?;
        self.child.0.wait()?;
        Ok(())
    }

    /// Sends SIGTERM, and returns how long the server took to exit.
    pub fn stop(mut self) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        let pid = rustix::process::Pid::from_child(&self.child.0);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        let status = self.child.0.wait()?;
        if !status.success() {
            bail!("the server ended with {status}");
        }
        Ok(begun.elapsed())
    }
}
