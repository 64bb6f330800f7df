//! The processes and directories of one history's cluster.
//!
//! A cluster has a loopback address of its own, so that no server of another history takes the port
//! of a stopped one. A start or a stop ends when the name server lists exactly the running brokers.

use ringmq::{BrokerStatus, Client};
use ringmq_operators::{ClusterSetup, HistoryBroker, SHORT_RETENTION_S};
use ringmq_test_kit::proxy::TcpProxy;
use ringmq_test_kit::runtime::TestRuntime;
use ringmq_test_kit::{is_replicated, last_release_bin_dir};
use ringmq_tests::elections::free_address;
use ringmq_tests::server::{ServerProcess, WAIT_TIMEOUT, binary};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

pub(crate) const CLUSTER_KEY: &str = "a-cluster-key-for-generated-histories-0123456789";

/// Small files and few threads, because many clusters run at once. With a `clock_hold`, nothing would
/// expire during a history.
const BROKER_FLAGS: &str = "--http-listen=off --cores=1 --busy-poll-us=0 --clock-hold=0s \
    --delay-hold=0s --first-segment-bytes=64KiB --segment-bytes=1MiB --unit-bytes=64KiB \
    --snapshot-bytes=1MiB --snapshot-pause=1s --zero-ahead-bytes=0 --ready-memory-bytes=0 \
    --disk-free-bytes=64MiB --scrub-rate=0 --transfer-threads=0";
/// With these, a busy machine causes no failover.
const TUNED_BROKER_FLAGS: &str =
    "--transaction-timeout=1h --replica-silence=5s --replica-lag=10s --replica-timeout=10s";

pub(crate) type DriverResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// A broker's name and `broker_id`.
pub(crate) type ReplicaKey = (HistoryBroker, u32);

pub(crate) struct HistoryServers {
    pub(crate) setup: ClusterSetup,
    pub(crate) namesrv_address: SocketAddr,
    pub(crate) stopped: BTreeSet<HistoryBroker>,
    /// The brokers that last started with the last release.
    brokers_on_last_release: BTreeSet<HistoryBroker>,
    running: BTreeMap<ReplicaKey, ServerProcess>,
    /// Under traffic, each replica of the replica set has a port of its own, behind a proxy.
    proxies: BTreeMap<ReplicaKey, (u16, TcpProxy)>,
    proxy_runtime: Option<TestRuntime>,
    name_server: Option<ServerProcess>,
    root: tempfile::TempDir,
}

pub(crate) fn program_path(name: &str, use_last_release: bool) -> PathBuf {
    if use_last_release {
        last_release_bin_dir().expect("a mixed history").join(name)
    } else {
        binary(name)
    }
}

pub(crate) fn data_dir_name(replica: ReplicaKey) -> String {
    match replica {
        (broker, 0) => broker.to_string(),
        (broker, id) => format!("{broker}{id}"),
    }
}

impl HistoryServers {
    pub(crate) fn new(setup: &ClusterSetup) -> HistoryServers {
        static HOSTS: AtomicU32 = AtomicU32::new(0);
        let mut servers = HistoryServers {
            setup: setup.clone(),
            namesrv_address: free_address((2 + HOSTS.fetch_add(1, Ordering::Relaxed) % 250) as u8),
            stopped: BTreeSet::new(),
            brokers_on_last_release: BTreeSet::new(),
            running: BTreeMap::new(),
            proxies: BTreeMap::new(),
            proxy_runtime: None,
            name_server: None,
            root: tempfile::tempdir().unwrap(),
        };
        servers.write_private_file("key", CLUSTER_KEY.as_bytes());
        servers.start_name_server(setup.controller).unwrap();
        servers
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Writes a file that only its owner can read, as secrets must be.
    pub(crate) fn write_private_file(&self, name: &str, bytes: &[u8]) {
        let file = tempfile::NamedTempFile::new_in(&self.root).unwrap();
        std::fs::write(&file, bytes).unwrap();
        file.persist(self.path(name)).unwrap();
    }

    /// The command of a server that appends its log to a file: the logs of all histories together
    /// would be unreadable.
    fn server_command(&self, name: &str, log: &str, use_last_release: bool) -> Command {
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!("exec \"$0\" \"$@\" 2>>{log}.log"));
        command.arg(program_path(name, use_last_release)).current_dir(&self.root);
        command.env("RINGMQ_LOG", std::env::var_os("TEST_LOG").unwrap_or_else(|| "info".into()));
        if self.setup.access_control {
            command.args(["--access=on", "--cluster-key-file=key"]);
        }
        command
    }

    /// Starts or restarts the name server, with or without the controller.
    pub(crate) fn start_name_server(&mut self, has_controller: bool) -> DriverResult {
        self.name_server = None;
        let use_last_release = self.setup.released_name_server;
        let mut command = self.server_command("ringmq-namesrv", "names", use_last_release);
        command.arg(format!("--listen={}", self.namesrv_address));
        if has_controller {
            command.arg(format!("--peers=1={}", self.namesrv_address));
            command.args(["--controller=1", "--data-dir=names"]);
            command.args((!self.setup.settings.is_default()).then_some("--replica-silence=5s"));
        }
        self.name_server = Some(ServerProcess::try_run("names", command)?);
        Ok(())
    }

    fn replicas(&self, broker: HistoryBroker) -> Vec<ReplicaKey> {
        let count = if self.setup.replica_set == Some(broker) { 2 } else { 1 };
        (0..count).map(|id| (broker, id)).collect()
    }

    pub(crate) fn start(&mut self, broker: HistoryBroker, use_last_release: bool) -> DriverResult {
        self.stopped.remove(&broker);
        self.brokers_on_last_release.remove(&broker);
        self.brokers_on_last_release.extend(use_last_release.then_some(broker));
        for replica in self.replicas(broker) {
            self.start_replica(replica)?;
        }
        self.await_registrations()
    }

    pub(crate) fn start_replica(&mut self, replica: ReplicaKey) -> DriverResult {
        let (broker, id) = replica;
        let name = data_dir_name(replica);
        let mut command = self.server_command(
            "ringmq-broker",
            &name,
            self.brokers_on_last_release.contains(&broker),
        );
        command.args(BROKER_FLAGS.split_whitespace()).args([
            format!("--broker={broker}"),
            format!("--broker-id={id}"),
            format!("--data-dir={name}"),
            format!("--shards={}", self.setup.shards[usize::from(broker.0)]),
            format!("--listen={}", self.namesrv_address.ip()),
            format!("--namesrv={}", self.namesrv_address),
        ]);
        if self.setup.has_traffic && self.setup.replica_set == Some(broker) {
            let (port, proxy) = self.proxy(replica);
            command.args([format!("--port={port}"), format!("--advertise={}", proxy.address())]);
        } else {
            command.arg("--port=0");
        }
        if self.setup.has_short_default_retention {
            // A flag would outrank `config set`.
            self.write_private_file(
                "broker.toml",
                format!("retention = \"{SHORT_RETENTION_S}s\"").as_bytes(),
            );
            command.arg("--config=broker.toml");
        }
        let is_tuned = !self.setup.settings.is_default();
        if is_tuned {
            command.args(TUNED_BROKER_FLAGS.split_whitespace());
        }
        if id > 0 {
            command.arg("--role=slave");
        } else if is_tuned && self.setup.replica_set == Some(broker) {
            command.arg("--role=sync_master");
        }
        self.running.insert(replica, ServerProcess::spawn(&name, command)?);
        Ok(())
    }

    /// The port of a replica, and the proxy in front of it.
    pub(crate) fn proxy(&mut self, replica: ReplicaKey) -> &(u16, TcpProxy) {
        let runtime = self.proxy_runtime.get_or_insert_default();
        self.proxies.entry(replica).or_insert_with(|| {
            // No other cluster has this host, and no port that is in use here is chosen again soon.
            let free =
                TcpListener::bind((self.namesrv_address.ip(), 0)).unwrap().local_addr().unwrap();
            (free.port(), TcpProxy::start(runtime, free))
        })
    }

    pub(crate) fn heal_proxies(&self) {
        self.proxies.values().for_each(|(_, proxy)| proxy.heal());
    }

    pub(crate) fn stop(&mut self, broker: HistoryBroker, kill: bool) -> DriverResult {
        self.stopped.insert(broker);
        for replica in self.replicas(broker).into_iter().rev() {
            self.stop_replica(replica, kill)?;
        }
        self.await_registrations()
    }

    pub(crate) fn stop_replica(&mut self, replica: ReplicaKey, kill: bool) -> DriverResult {
        let process = self.running.remove(&replica).expect("it runs");
        if kill {
            process.kill();
        } else if let code @ (None | Some(1..)) = process.terminate() {
            return Err(format!("{} stops with {code:?}", data_dir_name(replica)).into());
        }
        Ok(())
    }

    pub(crate) fn restore(&self, broker: HistoryBroker) -> DriverResult {
        let directory = self.path(&broker.to_string());
        std::fs::remove_dir_all(&directory)?;
        Ok(std::fs::rename(self.path(&format!("{broker}-backup")), directory)?)
    }

    pub(crate) fn online(&self) -> BTreeSet<HistoryBroker> {
        self.running.keys().map(|(broker, _)| *broker).collect()
    }

    /// Fails if a server has exited by itself.
    pub(crate) fn check_running(&mut self) -> DriverResult {
        let brokers = self.running.iter_mut().map(|(replica, it)| (data_dir_name(*replica), it));
        for (name, process) in
            brokers.chain(self.name_server.iter_mut().map(|it| ("names".into(), it)))
        {
            if process.has_exited() {
                let log = std::fs::read_to_string(self.root.path().join(format!("{name}.log")))?;
                let lines: Vec<&str> = log.lines().collect();
                let last = lines[lines.len().saturating_sub(4)..].join(" ");
                return Err(format!("{name} has ended: {last}").into());
            }
        }
        Ok(())
    }

    /// The replica set whose `async_master` the controller can replace at any time.
    pub(crate) fn elected_async_set(&self) -> Option<HistoryBroker> {
        let can_lose = self.setup.controller && self.setup.settings.is_default();
        self.setup.replica_set.filter(|_| can_lose)
    }

    /// Waits until the replica set's slave has everything. Returns the master's epoch.
    pub(crate) fn await_replication(&mut self, broker: HistoryBroker) -> DriverResult<u32> {
        let name = broker.to_string();
        self.poll("the slave does not catch up", async |client| {
            let shards = client.admin().shards(&name).await?;
            Ok(is_replicated(&shards, 1).then_some(shards[0].epoch))
        })
    }

    /// Waits until exactly the running brokers are registered, and a slave is in sync.
    pub(crate) fn await_registrations(&mut self) -> DriverResult {
        let online = self.online();
        let replica_set = self.setup.replica_set.filter(|it| online.contains(it));
        self.poll("the brokers do not register", async |client| {
            let names = list_masters(client).await?.into_iter().map(|master| master.broker);
            let mut is_ready = names.eq(online.iter().map(HistoryBroker::to_string));
            if let Some(broker) = replica_set.filter(|_| is_ready) {
                let shards = client.admin().shards(&broker.to_string()).await?;
                is_ready = shards.iter().all(|it| it.slaves.iter().any(|slave| slave.is_in_sync));
            }
            Ok(is_ready.then_some(()))
        })
    }

    /// Repeats `attempt` until it has a result, or a server has exited.
    pub(crate) fn poll<T: std::fmt::Debug>(
        &mut self,
        failure: &str,
        attempt: impl AsyncFn(&Client) -> DriverResult<Option<T>>,
    ) -> DriverResult<T> {
        let started = Instant::now();
        with_client(self.namesrv_address, self.setup.access_control, async |client| {
            loop {
                match attempt(client).await {
                    Ok(Some(result)) => return Ok(result),
                    last if started.elapsed() > WAIT_TIMEOUT => {
                        return Err(format!("{failure}: {last:?}").into());
                    }
                    _ => self.check_running()?,
                }
                tokio::time::sleep(poll_interval(started)).await;
            }
        })
    }

    /// Runs `work` with a new client, whose routes are therefore current.
    pub(crate) fn with_client<T>(
        &self,
        work: impl AsyncFnOnce(&Client) -> DriverResult<T>,
    ) -> DriverResult<T> {
        with_client(self.namesrv_address, self.setup.access_control, work)
    }

    /// Kills the servers, and returns their logs.
    pub(crate) fn into_logs(mut self) -> String {
        self.running.clear();
        self.name_server = None;
        let paths = std::fs::read_dir(&self.root).unwrap().map(|entry| entry.unwrap().path());
        let logs: BTreeSet<PathBuf> =
            paths.filter(|it| it.extension() == Some("log".as_ref())).collect();
        let read = |path: &PathBuf| {
            format!("\n== {}\n{}", path.display(), std::fs::read_to_string(path).unwrap())
        };
        logs.iter().map(read).collect()
    }
}

/// The time until the next check, which grows with the time already waited.
pub(crate) fn poll_interval(started: Instant) -> Duration {
    (started.elapsed() / 4).clamp(Duration::from_millis(25), Duration::from_millis(500))
}

pub(crate) async fn list_masters(client: &Client) -> DriverResult<Vec<BrokerStatus>> {
    let mut brokers = client.admin().brokers().await?;
    brokers.retain(|broker| broker.broker_id == 0 && broker.shards > 0);
    Ok(brokers)
}

fn with_client<T>(
    address: SocketAddr,
    authenticates: bool,
    work: impl AsyncFnOnce(&Client) -> DriverResult<T>,
) -> DriverResult<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut builder = Client::builder(address.to_string()).connect_timeout(WAIT_TIMEOUT / 4);
        if authenticates {
            builder = builder.credentials(ringmq_access::SERVER_USER, CLUSTER_KEY);
        }
        let client = builder.connect().await?;
        let result = Box::pin(work(&client)).await;
        // Work that succeeded has closed what it used.
        let _ = client.shutdown(Duration::from_secs(2)).await;
        result
    })
}
