//! The cluster of a test: its servers as processes, and clients. Most guarantees of
//! `docs/internals/guarantees.md` are tested on [`TestCluster::new`].
#![allow(clippy::missing_panics_doc)] // Test support reports failures by panicking.

use crate::durability::restart_broker_when_unlocked;
use crate::remoting::start_gateway;
use crate::runtime::{BoxedFuture, TestRuntime};
use crate::server::{BrokerOptions, ServerProcess, start_namesrv, start_namesrv_at};
use ringmq::Client;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::OnceLock;
use std::time::Duration;

/// How long a client may take to shut down.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

type ClientTask<'a> = Box<dyn FnOnce(Client) -> Pin<Box<dyn Future<Output = ()> + 'a>> + 'a>;

/// Name servers, brokers and gateways on this host.
///
/// Brokers are numbered in the order in which they were added. The servers end before a directory
/// that the cluster owns is deleted.
#[derive(Debug)]
pub struct TestCluster {
    /// The gateways that run.
    pub gateways: Vec<ServerProcess>,
    /// The name servers that run.
    pub name_servers: Vec<ServerProcess>,
    /// Each broker, while it runs.
    pub brokers: Vec<Option<ServerProcess>>,
    /// How each broker is started.
    pub options: Vec<BrokerOptions>,
    /// Where the name servers listen, also those that were killed.
    pub namesrv_addresses: Vec<SocketAddr>,
    /// Created on first use, so that an async test can drop a cluster.
    runtime: OnceLock<TestRuntime>,
    directory: PathBuf,
    _temp_dir: Option<Box<dyn Debug + Send + Sync>>,
}

impl TestCluster {
    /// Starts a name server and `broker-a`, with small segments and these flags beside the usual
    /// ones.
    pub fn new(directory: &Path, flags: &[&str]) -> TestCluster {
        let mut cluster = TestCluster::without_brokers(directory, &["names"]);
        let small = ["--segment-bytes=1 MiB", "--unit-bytes=256 KiB"];
        let options = cluster.broker_options("broker-a", &[&small, flags].concat());
        cluster.add_broker(BrokerOptions { data_dir: directory.join("data"), ..options });
        cluster
    }

    /// Starts a name server and these brokers, with these flags beside the usual ones.
    pub fn from_brokers(directory: &Path, brokers: &[&str], flags: &[&str]) -> TestCluster {
        TestCluster::without_brokers(directory, &["names"]).with_brokers(brokers, flags)
    }

    /// Starts these name servers, and no broker yet.
    pub fn without_brokers(directory: &Path, name_servers: &[&str]) -> TestCluster {
        TestCluster::from_name_servers(
            directory,
            name_servers.iter().map(|name| start_namesrv(name)).collect(),
        )
    }

    /// A cluster without brokers, around name servers that the test has started with its own flags.
    pub fn from_name_servers(directory: &Path, name_servers: Vec<ServerProcess>) -> TestCluster {
        TestCluster {
            namesrv_addresses: name_servers.iter().map(ServerProcess::address).collect(),
            name_servers,
            gateways: Vec::new(),
            brokers: Vec::new(),
            options: Vec::new(),
            runtime: OnceLock::new(),
            directory: directory.to_owned(),
            _temp_dir: None,
        }
    }

    /// Starts these brokers too.
    pub fn with_brokers(mut self, names: &[&str], flags: &[&str]) -> TestCluster {
        for name in names {
            self.add_broker(self.broker_options(name, flags));
        }
        self
    }

    /// Starts a gateway too.
    pub fn with_gateway(mut self, flags: &[&str]) -> TestCluster {
        self.gateways.push(start_gateway(&self.namesrv(), flags));
        self
    }

    /// Makes the running brokers keep their ports across restarts, so that clients find them again.
    pub fn with_fixed_ports(mut self) -> TestCluster {
        for (options, broker) in self.options.iter_mut().zip(&self.brokers) {
            options.port = broker.as_ref().map_or(options.port, |it| it.address().port());
        }
        self
    }

    /// Keeps a temporary directory until the servers have ended.
    pub fn with_temp_dir(mut self, directory: impl Debug + Send + Sync + 'static) -> TestCluster {
        self._temp_dir = Some(Box::new(directory));
        self
    }

    /// Options for a broker of this cluster. Its data directory is named after it.
    pub fn broker_options(&self, name: &str, flags: &[&str]) -> BrokerOptions {
        let mut options = BrokerOptions::new(name, &self.directory.join(name));
        options.namesrv.clone_from(&self.namesrv_addresses);
        options.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        options
    }

    /// Starts one more broker.
    pub fn add_broker(&mut self, options: BrokerOptions) {
        self.brokers.push(Some(options.start()));
        self.options.push(options);
    }

    /// The parent of the data directories.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The first broker.
    pub fn broker(&self) -> &ServerProcess {
        self.broker_at(0)
    }

    /// The running broker with this number.
    pub fn broker_at(&self, number: usize) -> &ServerProcess {
        self.brokers[number].as_ref().expect("the broker runs")
    }

    /// The first gateway.
    pub fn gateway(&self) -> &ServerProcess {
        &self.gateways[0]
    }

    /// The name servers' addresses, in the form that clients take.
    pub fn namesrv(&self) -> String {
        self.namesrv_addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(";")
    }

    /// The runtime of [`TestCluster::run`].
    pub fn runtime(&self) -> &TestRuntime {
        self.runtime.get_or_init(TestRuntime::new)
    }

    /// Connects a client, whether brokers are registered or not.
    pub fn connect(&self) -> BoxedFuture<Client> {
        let namesrv = self.namesrv();
        Box::pin(async move { Client::connect(namesrv).await.expect("a name server is there") })
    }

    /// Connects a client, and waits until the running brokers are registered.
    pub fn client(&self) -> BoxedFuture<Client> {
        let connecting = self.connect();
        let count = self.brokers.iter().flatten().count();
        Box::pin(async move {
            let client = connecting.await;
            wait_for_brokers(&client, count).await;
            client
        })
    }

    /// Runs `work` with a new client once the running brokers are registered, then shuts the client
    /// down.
    pub fn run<T>(&self, work: impl AsyncFnOnce(Client) -> T) -> T {
        let mut done = None;
        let slot = &mut done;
        self.run_boxed(Box::new(move |client| {
            Box::pin(async move { *slot = Some(work(client).await) })
        }));
        done.expect("the work has ended")
    }

    /// The part of [`TestCluster::run`] that is compiled once, and not for each test.
    fn run_boxed(&self, work: ClientTask<'_>) {
        self.runtime().block_on(async {
            let client = self.client().await;
            work(client.clone()).await;
            client.shutdown(CLOSE_TIMEOUT).await.expect("everything is closed");
        });
    }

    /// Hands the process of a running broker over to the caller.
    pub fn take_broker(&mut self, number: usize) -> ServerProcess {
        self.brokers[number].take().expect("the broker runs")
    }

    /// kill -9 of a broker.
    pub fn kill_broker(&mut self, number: usize) {
        self.take_broker(number).kill();
    }

    /// SIGTERM to a broker, which must exit with code 0.
    pub fn stop_broker(&mut self, number: usize) {
        assert_eq!(self.take_broker(number).terminate(), Some(0));
    }

    /// Starts a broker that has ended; the first attempt must succeed.
    pub fn start(&mut self, number: usize) {
        self.brokers[number] = Some(self.options[number].start());
    }

    /// Starts a broker that has ended, as soon as its data directory is no longer locked.
    pub fn restart(&mut self, number: usize) {
        self.brokers[number] = Some(restart_broker_when_unlocked(&self.options[number]));
    }

    /// kill -9 of all name servers, and starts them again. They no longer know offline brokers.
    pub fn restart_name_servers(&mut self) {
        self.name_servers.drain(..).for_each(|it| it.kill());
        self.name_servers
            .extend(self.namesrv_addresses.iter().map(|at| start_namesrv_at("names", *at)));
    }

    /// kill -9 of the first broker, and starts it again.
    pub fn kill_and_restart(self) -> TestCluster {
        self.kill_corrupt_and_restart(|| {})
    }

    /// kill -9 of the first broker, then `corrupt` changes its files, and it is restarted.
    pub fn kill_corrupt_and_restart(mut self, corrupt: impl FnOnce()) -> TestCluster {
        self.kill_broker(0);
        corrupt();
        self.restart(0);
        self
    }

    /// Stops the first broker gracefully, and starts it again.
    pub fn stop_and_restart(mut self) -> TestCluster {
        self.stop_broker(0);
        self.restart(0);
        self
    }

    /// Stops the gateways, then the running brokers; each must exit with code 0.
    pub fn shut_down(mut self) {
        for server in self.gateways.drain(..).chain(self.brokers.drain(..).flatten()) {
            assert_eq!(server.terminate(), Some(0));
        }
    }
}

pub use ringmq_test_kit::messages::{
    queue_bounds, read_queues, read_topic, send_all, wait_for_brokers, wait_for_topic,
};
