//! The servers and directories of one history's cluster.
//!
//! Each server has a loopback address of its own, so that no server of another history takes the
//! port of a stopped one. A start or a stop ends when the name server lists exactly the running
//! brokers.

use ringmq::{BrokerStatus, Client};
use ringmq_operators::{ClusterSetup, HistoryBroker, MAX_BROKERS, SHORT_RETENTION_S};
use ringmq_test_kit::proxy::TcpProxy;
use ringmq_test_kit::{
    Cluster, TestServer, WAIT_TIMEOUT, binary, is_replicated, kill_together, last_release_bin_dir,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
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
    pub(crate) stopped: BTreeSet<HistoryBroker>,
    pub(crate) learners: BTreeMap<HistoryBroker, TestServer>,
    /// Under traffic, each replica of the replica set keeps its port, behind a proxy.
    proxies: BTreeMap<ReplicaKey, TcpProxy>,
    /// It has every broker that a history can start.
    cluster: Cluster,
}

fn release_dir(use_last_release: bool) -> Option<PathBuf> {
    use_last_release.then(|| last_release_bin_dir().expect("a mixed history"))
}

pub(crate) fn program_path(name: &str, use_last_release: bool) -> PathBuf {
    release_dir(use_last_release).map_or_else(|| binary(name), |dir| dir.join(name))
}

pub(crate) fn data_dir_name(replica: ReplicaKey) -> String {
    match replica {
        (broker, 0) => broker.to_string(),
        (broker, id) => format!("{broker}{id}"),
    }
}

impl HistoryServers {
    pub(crate) fn new(setup: &ClusterSetup) -> HistoryServers {
        let mut builder = Cluster::builder();
        if setup.access_control {
            builder = builder.cluster_key(CLUSTER_KEY);
        }
        let mut servers = HistoryServers {
            setup: setup.clone(),
            stopped: BTreeSet::new(),
            learners: BTreeMap::new(),
            proxies: BTreeMap::new(),
            cluster: builder.build(),
        };
        if setup.has_short_default_retention {
            // A flag would outrank `config set`.
            let settings = format!("retention = \"{SHORT_RETENTION_S}s\"");
            servers.write_private_file("broker.toml", settings.as_bytes());
        }
        for replica in all_brokers().flat_map(|broker| replica_keys(setup, broker)) {
            servers.define_replica(replica);
        }
        for broker in all_brokers().filter(|_| setup.has_learners) {
            let learner =
                servers.cluster.learner(&broker.to_string(), &format!("{broker}-learner"));
            servers.configure(&learner, broker);
            servers.learners.insert(broker, learner);
        }
        for server in servers.all() {
            // The logs of all histories together would be unreadable.
            server.set_quiet();
            server.set_env("RINGMQ_LOG", std::env::var_os("TEST_LOG").unwrap_or("info".into()));
        }
        servers.start_name_server(setup.controller).unwrap();
        servers
    }

    fn define_replica(&mut self, replica: ReplicaKey) {
        let (broker, id) = replica;
        self.cluster.define_replica(&broker.to_string(), &[]);
        let server = self.replica(replica);
        server.set_flag("--data-dir", self.path(&data_dir_name(replica)).display());
        self.configure(server, broker);
        let is_replicated = self.setup.replica_set == Some(broker);
        if !self.setup.settings.is_default() && is_replicated && id == 0 {
            let role = if self.setup.has_async_master { "async_master" } else { "sync_master" };
            server.set_flag("--role", role);
        }
        if is_replicated && self.setup.has_traffic {
            let proxy = TcpProxy::start(self.cluster.runtime(), server.address());
            server.set_flag("--advertise", proxy.address());
            self.proxies.insert(replica, proxy);
        } else {
            server.set_flag("--port", 0);
        }
    }

    /// Sets the flags that a broker's replicas and its learner share.
    fn configure(&self, server: &TestServer, broker: HistoryBroker) {
        server.set_flags(&Vec::from_iter(BROKER_FLAGS.split_whitespace()));
        server.set_flag("--shards", self.setup.shards[usize::from(broker.0)]);
        if self.setup.has_short_default_retention {
            server.set_flag("--config", self.path("broker.toml").display());
        }
        if !self.setup.settings.is_default() {
            server.set_flags(&Vec::from_iter(TUNED_BROKER_FLAGS.split_whitespace()));
        }
    }

    /// The servers of both sites.
    fn all(&self) -> impl Iterator<Item = &TestServer> {
        self.cluster.servers().chain(self.learners.values())
    }

    fn replica(&self, (broker, id): ReplicaKey) -> &TestServer {
        &self.cluster.replicas(&broker.to_string())[id as usize]
    }

    pub(crate) fn namesrv_address(&self) -> SocketAddr {
        self.cluster.name_servers()[0].address()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(name)
    }

    /// Writes a file that only its owner can read, as secrets must be.
    pub(crate) fn write_private_file(&self, name: &str, bytes: &[u8]) {
        let file = tempfile::NamedTempFile::new_in(self.cluster.directory()).unwrap();
        std::fs::write(&file, bytes).unwrap();
        file.persist(self.path(name)).unwrap();
    }

    /// Starts or restarts the name server, with or without the controller.
    pub(crate) fn start_name_server(&mut self, has_controller: bool) -> DriverResult {
        kill_together(self.cluster.name_servers());
        if has_controller {
            self.cluster.enable_controller();
        }
        let server = &self.cluster.name_servers()[0];
        if !has_controller {
            for flag in ["--controller", "--peers", "--replica-silence"] {
                server.remove_flag(flag);
            }
        } else if !self.setup.settings.is_default() {
            server.set_flag("--replica-silence", "5s");
        }
        server.use_release(release_dir(self.setup.released_name_server).as_deref());
        Ok(server.try_start()?)
    }

    pub(crate) fn start(&mut self, broker: HistoryBroker, use_last_release: bool) -> DriverResult {
        self.stopped.remove(&broker);
        for replica in self.cluster.replicas(&broker.to_string()) {
            replica.use_release(release_dir(use_last_release).as_deref());
            replica.spawn();
        }
        self.await_registrations()
    }

    /// Starts a broker whose directory is missing, and waits until the cluster has taken or refused it.
    pub(crate) fn start_on_empty_directory(&self, broker: HistoryBroker) -> DriverResult {
        let server = self.replica((broker, 0));
        server.use_release(None);
        server.try_start()?;
        let name = broker.to_string();
        self.poll("the empty broker is neither registered nor refused", async |client| {
            let is_refused = server.log().contains("by a different data directory");
            let is_listed = client.admin().brokers().await?.iter().any(|it| it.broker == name);
            Ok((is_refused || is_listed).then_some(()))
        })
    }

    /// Starts a replica again, with the release that it last had.
    pub(crate) fn start_replica(&self, replica: ReplicaKey) {
        self.replica(replica).spawn();
    }

    /// Starts a broker's learner, if it has one that does not run.
    pub(crate) fn start_learner(&self, broker: HistoryBroker) -> DriverResult {
        let learner = self.learners.get(&broker).filter(|it| !it.is_started());
        Ok(learner.map_or(Ok(()), TestServer::try_start)?)
    }

    /// Kills all servers but the learners, and removes their directories.
    pub(crate) fn destroy_first_site(&self) -> DriverResult {
        kill_together(self.cluster.servers());
        let directories = self.cluster.servers().filter_map(|it| it.flag("--data-dir"));
        let mut existing = directories.map(PathBuf::from).filter(|it| it.exists());
        Ok(existing.try_for_each(std::fs::remove_dir_all)?)
    }

    pub(crate) fn proxy(&self, replica: ReplicaKey) -> &TcpProxy {
        &self.proxies[&replica]
    }

    pub(crate) fn heal_proxies(&self) {
        self.proxies.values().for_each(TcpProxy::heal);
    }

    pub(crate) fn stop(&mut self, broker: HistoryBroker, kill: bool) -> DriverResult {
        self.stopped.insert(broker);
        for replica in replica_keys(&self.setup, broker).into_iter().rev() {
            self.stop_replica(replica, kill)?;
        }
        self.await_registrations()
    }

    pub(crate) fn stop_replica(&self, replica: ReplicaKey, kill: bool) -> DriverResult {
        let server = self.replica(replica);
        if kill {
            server.kill();
        } else if let code @ (None | Some(1 | 2 | 4..)) = server.terminate() {
            // 3 is the code of a master that stops after its slaves.
            return Err(format!("{} stops with {code:?}", server.name()).into());
        }
        Ok(())
    }

    pub(crate) fn restore(&self, broker: HistoryBroker) -> DriverResult {
        let directory = self.path(&broker.to_string());
        std::fs::remove_dir_all(&directory)?;
        Ok(std::fs::rename(self.path(&format!("{broker}-backup")), directory)?)
    }

    pub(crate) fn online(&self) -> BTreeSet<HistoryBroker> {
        let replicas = |broker: &HistoryBroker| self.cluster.replicas(&broker.to_string());
        all_brokers().filter(|broker| replicas(broker).iter().any(|it| it.is_started())).collect()
    }

    /// Fails if a server has exited by itself.
    pub(crate) fn check_running(&self) -> DriverResult {
        let Some(server) = self.all().find(|it| it.is_started() && it.has_exited()) else {
            return Ok(());
        };
        let log = server.read_log_to_end();
        let lines: Vec<&str> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(4)..].join(" ");
        Err(format!("{} has ended: {last}", server.name()).into())
    }

    /// The replica set whose `async_master` the controller can replace at any time.
    pub(crate) fn elected_async_set(&self) -> Option<HistoryBroker> {
        let can_lose = self.setup.controller && self.setup.has_async_master;
        self.setup.replica_set.filter(|_| can_lose)
    }

    /// Waits until the replica set's slave has everything. Returns the master's epoch.
    pub(crate) fn await_replication(&self, broker: HistoryBroker) -> DriverResult<u32> {
        let name = broker.to_string();
        self.poll("the slave does not catch up", async |client| {
            let shards = client.admin().shards(&name).await?;
            Ok(is_replicated(&shards, 1).then_some(shards[0].epoch))
        })
    }

    /// Waits until exactly the running brokers are registered, and a slave is in sync.
    pub(crate) fn await_registrations(&self) -> DriverResult {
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
        &self,
        failure: &str,
        attempt: impl AsyncFn(&Client) -> DriverResult<Option<T>>,
    ) -> DriverResult<T> {
        let started = Instant::now();
        self.with_client(async |client| {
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
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let builder = self.cluster.client_builder().connect_timeout(WAIT_TIMEOUT / 4);
            let client = builder.connect().await?;
            let result = Box::pin(work(&client)).await;
            // Work that succeeded has closed what it used.
            let _ = client.shutdown(Duration::from_secs(2)).await;
            result
        })
    }

    /// Kills the servers, and returns their logs and the last report of `doctor`.
    pub(crate) fn into_logs(self) -> String {
        for server in self.all().filter(|it| it.is_started()) {
            server.kill_and_read_log();
        }
        let servers = self.all().map(|it| (it.name(), it.logs_of_all_runs()));
        let doctor = std::fs::read_to_string(self.path("doctor.log")).unwrap_or_default();
        let logs = servers.chain([("doctor", doctor)]).filter(|(_, log)| !log.is_empty());
        logs.map(|(name, log)| format!("\n== {name}\n{log}")).collect()
    }
}

fn all_brokers() -> impl Iterator<Item = HistoryBroker> {
    (0..MAX_BROKERS as u8).map(HistoryBroker)
}

fn replica_keys(setup: &ClusterSetup, broker: HistoryBroker) -> Vec<ReplicaKey> {
    let count = if setup.replica_set == Some(broker) { 2 } else { 1 };
    (0..count).map(|id| (broker, id)).collect()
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
