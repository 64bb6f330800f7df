//! A name server and a broker in this process, and the program that uses them.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use ringmq::Client;
use ringmq_broker::{Broker, BrokerConfig, BrokerHandle};
use ringmq_namesrv::{NameServer, NameServerHandle, NamesrvConfig};
use tempfile::TempDir;

/// A broker registers far sooner.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct BenchCluster {
    broker: Option<BrokerHandle>,
    pub(crate) namesrv: NameServerHandle,
    pub(crate) directory: TempDir,
}

impl BenchCluster {
    pub(crate) fn start() -> BenchCluster {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("on a disk");
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let namesrv = NameServer::start(NamesrvConfig { listen, ..NamesrvConfig::default() })
            .expect("the name server starts");
        let mut cluster = BenchCluster { broker: None, namesrv, directory };
        cluster.broker = Some(cluster.add_broker("broker-a"));
        cluster
    }

    /// Starts the first broker, or a second one.
    pub(crate) fn add_broker(&self, name: &str) -> BrokerHandle {
        let broker = Broker::start(BrokerConfig {
            broker: name.to_owned(),
            port: 0,
            http_listen: None,
            namesrv: vec![self.namesrv.address().to_string()],
            data_dir: self.path(name),
            shards: Some(2),
            ..BrokerConfig::default()
        });
        let broker = broker.expect("the broker starts");
        self.wait_for_brokers(1 + usize::from(self.broker.is_some()));
        broker
    }

    pub(crate) fn wait_for_brokers(&self, count: usize) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let client = Client::connect(self.namesrv.address().to_string()).await.expect("up");
            let started = Instant::now();
            while client.admin().brokers().await.expect("an answer").len() != count {
                assert!(started.elapsed() < REGISTRATION_TIMEOUT, "the broker does not register");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs the binary in the cluster's directory.
    pub(crate) fn run_bench(&self, arguments: &[&str]) -> Output {
        Command::new(env!("CARGO_BIN_EXE_ringmq-bench"))
            .args(arguments)
            .env("NAMESRV_ADDR", self.namesrv.address().to_string())
            // Without the limits that this host has measured earlier.
            .env("XDG_CACHE_HOME", self.directory.path())
            .current_dir(self.directory.path())
            .output()
            .expect("the binary runs")
    }
}

impl Drop for BenchCluster {
    fn drop(&mut self) {
        if let Some(broker) = self.broker.take() {
            broker.stop().expect("a clean stop");
        }
    }
}

/// The stdout and stderr of a process, concatenated.
pub(crate) fn output_text(output: &Output) -> String {
    let decode = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    decode(&output.stdout) + &decode(&output.stderr)
}
