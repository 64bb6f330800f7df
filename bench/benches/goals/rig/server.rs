//! A server as a process of its own, on free ports. It is killed when it is dropped.

use super::process::{cpu_of_process, resident_mib};
use anyhow::{Context as _, bail};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// How a broker is started.
#[derive(Debug, Clone)]
pub struct Options {
    pub data_dir: PathBuf,
    pub namesrv: Option<SocketAddr>,
    /// Otherwise the broker chooses its shards and threads.
    pub has_one_shard: bool,
    pub flags: Vec<String>,
}

impl Options {
    /// One shard on one CPU.
    pub fn new(data_dir: &Path) -> Options {
        Options {
            data_dir: data_dir.to_owned(),
            namesrv: None,
            has_one_shard: true,
            flags: Vec::new(),
        }
    }

    /// Starts the broker and waits for its ready line.
    pub fn start(&self) -> anyhow::Result<Server> {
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
        Server::start("ringmq-broker", &args)
    }
}

/// Names a folder with servers to measure instead of building them: to compare two versions in
/// turns.
const SERVERS: &str = "BENCH_SERVERS";

/// Only some subjects need it, and it takes long to build.
const GATEWAY: &str = "ringmq-gateway";
pub const CLI: &str = "ringmq";

/// Path of a server. It is built first, with the profile for hosts.
pub fn binary(name: &str) -> anyhow::Result<PathBuf> {
    if let Some(folder) = std::env::var_os(SERVERS) {
        return Ok(Path::new(&folder).join(name));
    }
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    if FOLDER.get().is_none() || name == GATEWAY || name == CLI {
        let bench = std::env::current_exe()?;
        let target = bench.ancestors().nth(3).context("target/PROFILE/deps/bench")?;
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
        let _ = FOLDER.set(target.join("dist"));
    }
    Ok(FOLDER.get().context("set above")?.join(name))
}

/// Starts a name server.
pub fn namesrv() -> anyhow::Result<Server> {
    namesrv_with(&[])
}

/// The same with more flags.
pub fn namesrv_with(flags: &[String]) -> anyhow::Result<Server> {
    let args = ["--listen=127.0.0.1:0", "--name=bench", "--http-listen=off"].map(str::to_owned);
    Server::start("ringmq-namesrv", &[&args, flags].concat())
}

/// Starts a gateway.
pub fn gateway(namesrv: SocketAddr) -> anyhow::Result<Server> {
    gateway_with(namesrv, &[])
}

/// The same with more flags.
pub fn gateway_with(namesrv: SocketAddr, flags: &[String]) -> anyhow::Result<Server> {
    let ports = ["--listen=127.0.0.1:0", "--broker-port=0", "--grpc-port=any", "--mqtt-port=any"];
    let mut args = ports.map(str::to_owned).to_vec();
    args.extend(["--amqp-port=any".to_owned(), format!("--namesrv={namesrv}")]);
    args.extend_from_slice(flags);
    Server::start(GATEWAY, &args)
}

/// A running server.
#[derive(Debug)]
pub struct Server {
    child: Child,
    ready: String,
    pub started_in: Duration,
}

impl Server {
    fn start(name: &str, args: &[String]) -> anyhow::Result<Server> {
        let mut command = Command::new(binary(name)?);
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
        let started_in = begun.elapsed();
        Ok(Server { child, ready, started_in })
    }

    /// The value of `key=value` in the ready line.
    pub fn address(&self, key: &str) -> anyhow::Result<SocketAddr> {
        let prefix = format!("{key}=");
        let found = self.ready.split_whitespace().find_map(|word| word.strip_prefix(&prefix));
        found.with_context(|| format!("no {key} in {}", self.ready))?.parse().context("an address")
    }

    /// The sum of a metric over its labels.
    pub fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let mut stream = TcpStream::connect(self.address("http")?)?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let values = text.lines().filter_map(|line| {
            let (left, value) = line.rsplit_once(' ')?;
            let is_it = left == name || left.strip_prefix(name)?.starts_with('{');
            is_it.then(|| value.parse::<f64>().ok())?
        });
        Ok(values.sum())
    }

    /// The same after the broker has published its metrics again, which it does each second.
    pub fn settled_metric(&self, name: &str) -> anyhow::Result<f64> {
        std::thread::sleep(Duration::from_millis(1500));
        self.metric(name)
    }

    /// CPU seconds that it has used, all threads.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        cpu_of_process(self.child.id())
    }

    /// MiB that it has in memory.
    pub fn resident_mib(&self) -> anyhow::Result<f64> {
        resident_mib(self.child.id())
    }

    /// `kill -9`.
    pub fn kill(mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// SIGTERM. Returns how long it took to end.
    pub fn stop(mut self) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        let status = self.child.wait()?;
        if !status.success() {
            bail!("the server ended with {status}");
        }
        Ok(begun.elapsed())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
