//! LEGACY
pub use crate::{
    ServerProcess, WAIT_TIMEOUT, all_binaries, binary, eventually, example, unshared_address,
    wait_until_unlocked,
};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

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
