//! Three name servers with the controller, and a `sync_master` replica set of three, whose servers
//! can be killed, paused and started one by one and in any order. [`SupervisedCluster::with_gateways`] has a
//! second such set, two gateways and access control.
//!
//! Unlike in [`crate::elections`], no start waits for its server, which may need another that is
//! started later. A server that exits by itself is restarted, as a service manager would.
#![allow(clippy::missing_panics_doc)] // Test support reports failures by panicking.

use crate::corruption;
use crate::runtime::TestRuntime;
use crate::server::{BrokerOptions, ServerProcess, binary, unshared_address};
use crate::wait::{eventually, eventually_ok};
use ringmq::{BrokerSetStatus, Client, Record};
use std::ffi::OsString;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The name of the replica set.
pub const FIRST_SET: &str = "broker-a";
/// The name of the second replica set.
pub const SECOND_SET: &str = "broker-b";
/// The names of all replica sets. The last is the spare one, of replicas 6 to 8.
pub const REPLICA_SETS: [&str; 3] = [FIRST_SET, SECOND_SET, "broker-c"];
/// The name servers' `return_wait`.
pub const RETURN_WAIT: Duration = Duration::from_millis(500);
/// The port for gRPC at the address of each gateway.
pub const GRPC_PORT: u16 = 8081;
/// A server that exits this often in a row counts as unable to start.
const MAX_CONSECUTIVE_EXITS: u32 = 3;

/// Identifies a server of a [`SupervisedCluster`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerId {
    /// A name server, from 0 to 2.
    NameServer(usize),
    /// A broker, by its `broker_id` from 0 to 2. Those of the second replica set are 3 to 5.
    Replica(usize),
    /// A gateway, 0 or 1. It has the usual broker ports at an address of its own.
    Gateway(usize),
}

impl ServerId {
    /// The name servers.
    pub const NAME_SERVERS: [ServerId; 3] =
        [ServerId::NameServer(0), ServerId::NameServer(1), ServerId::NameServer(2)];
    /// The name servers and the first replica set. Name servers come first: once they are killed,
    /// no replica leaves the in-sync replicas.
    pub const ALL: [ServerId; 6] = [
        ServerId::NameServer(0),
        ServerId::NameServer(1),
        ServerId::NameServer(2),
        ServerId::Replica(0),
        ServerId::Replica(1),
        ServerId::Replica(2),
    ];

    fn index(self) -> usize {
        match self {
            ServerId::NameServer(number) => number,
            ServerId::Replica(spare @ 6..) => 5 + spare,
            ServerId::Replica(number) => 3 + number,
            ServerId::Gateway(number) => 9 + number,
        }
    }
}

impl fmt::Display for ServerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServerId::NameServer(number) => write!(f, "names-{}", number + 1),
            ServerId::Replica(number) => write!(f, "replica-{number}"),
            ServerId::Gateway(number) => write!(f, "gateway-{number}"),
        }
    }
}

#[derive(Debug)]
struct SupervisedServer {
    address: SocketAddr,
    flags: Vec<String>,
    env: Vec<(&'static str, OsString)>,
    process: Option<ServerProcess>,
    consecutive_exits: u32,
    allows_disk_replacement: bool,
}

/// Name servers with the controller, replica sets and optional gateways, as processes that are
/// restarted when they exit by themselves.
pub struct SupervisedCluster {
    servers: Vec<ServerId>,
    slots: Vec<SupervisedServer>,
    /// The cluster key, if access control is on.
    cluster_key: Option<String>,
    root: PathBuf,
    /// What the processes that have ended wrote to standard error.
    exited_process_logs: Vec<String>,
    client: Option<Client>,
    /// Runs the client.
    pub runtime: TestRuntime,
}

impl SupervisedCluster {
    /// Chooses addresses and directories. Nothing runs before [`SupervisedCluster::start_all`].
    pub fn new(root: &Path) -> SupervisedCluster {
        SupervisedCluster::with_servers(root, ServerId::ALL.to_vec())
    }

    /// Like `new`, with a second replica set, two gateways and access control. The client
    /// authenticates as a server of the cluster.
    pub fn with_gateways(root: &Path) -> SupervisedCluster {
        SupervisedCluster::with_access_control(root, 0)
    }

    /// Like `with_gateways`, with a third replica set, which [`SupervisedCluster::start_all`] leaves out.
    pub fn with_spare_set(root: &Path) -> SupervisedCluster {
        SupervisedCluster::with_access_control(root, 3)
    }

    /// Makes each replica set a single broker with the default role.
    #[must_use]
    pub fn without_slaves(mut self) -> SupervisedCluster {
        self.servers.retain(|it| !matches!(it, ServerId::Replica(number) if number % 3 > 0));
        for master in self.servers().into_iter().filter(|it| matches!(it, ServerId::Replica(_))) {
            self.add_flags(master, &["--role=async_master"]);
        }
        self
    }

    fn with_access_control(root: &Path, spares: usize) -> SupervisedCluster {
        let more = (3..6).map(ServerId::Replica).chain([0, 1].map(ServerId::Gateway));
        let more = more.chain((6..6 + spares).map(ServerId::Replica));
        let mut cluster =
            SupervisedCluster::with_servers(root, ServerId::ALL.into_iter().chain(more).collect());
        let key = root.join("key");
        let generated =
            Command::new(binary("ringmq")).args(["generate", "cluster-key"]).arg(&key).output();
        assert!(generated.expect("the program is there").status.success());
        cluster.cluster_key =
            Some(std::fs::read_to_string(&key).expect("it was made").trim().to_owned());
        for server in cluster.servers.clone() {
            cluster.add_flags(
                server,
                &["--access=on", &format!("--cluster-key-file={}", key.display())],
            );
        }
        cluster
    }

    fn with_servers(root: &Path, servers: Vec<ServerId>) -> SupervisedCluster {
        let slots = servers.iter().map(|_| SupervisedServer {
            address: unshared_address(),
            flags: Vec::new(),
            env: Vec::new(),
            process: None,
            consecutive_exits: 0,
            allows_disk_replacement: false,
        });
        let root = root.to_owned();
        let runtime = TestRuntime::new();
        let slots = slots.collect();
        SupervisedCluster {
            servers,
            slots,
            cluster_key: None,
            root,
            exited_process_logs: Vec::new(),
            client: None,
            runtime,
        }
    }

    /// All servers.
    pub fn servers(&self) -> Vec<ServerId> {
        self.servers.clone()
    }

    /// Gives a server more flags, each as `--name=value`, from its next start on.
    pub fn add_flags(&mut self, server: ServerId, flags: &[&str]) {
        self.slots[server.index()].flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    }

    /// Loads a shared library into a server from its next start on.
    pub fn set_ld_preload(&mut self, server: ServerId, library: &Path) {
        self.slots[server.index()].env.push(("LD_PRELOAD", library.into()));
    }

    /// Makes a server log at the level `info` from its next start on.
    pub fn enable_info_log(&mut self, server: ServerId) {
        self.slots[server.index()].env.push(("RINGMQ_LOG", "info".into()));
    }

    /// If this server refuses to start before the replica set has recovered, it gets an empty
    /// directory, as from an operator who replaces its disk.
    pub fn allow_disk_replacement(&mut self, server: ServerId) {
        self.slots[server.index()].allows_disk_replacement = true;
    }

    /// Where a server listens.
    pub fn address(&self, server: ServerId) -> SocketAddr {
        self.slots[server.index()].address
    }

    /// The data directory of a server.
    pub fn directory(&self, server: ServerId) -> PathBuf {
        self.root.join(server.to_string())
    }

    /// The name servers' addresses, in the form that clients take.
    pub fn namesrv(&self) -> String {
        ServerId::NAME_SERVERS.map(|server| self.address(server).to_string()).join(";")
    }

    /// The process of a server that runs.
    pub fn process(&self, server: ServerId) -> &ServerProcess {
        self.slots[server.index()].process.as_ref().expect("the server runs")
    }

    /// A client that outlives all servers.
    pub fn client(&self) -> &Client {
        self.client.as_ref().expect("the servers were started")
    }

    /// Starts all servers for the first time, and waits until the replicas are in sync.
    pub fn start_all(&mut self) {
        let used = self.servers().into_iter().filter(|it| !matches!(it, ServerId::Replica(6..)));
        used.for_each(|server| self.start_or_resume(server));
        self.wait_until("a name server responds", |cluster| {
            let mut client = Client::builder(cluster.namesrv());
            if let Some(key) = &cluster.cluster_key {
                // A login derives a key, which takes seconds in a debug build on a busy machine.
                client = client.connect_timeout(Duration::from_secs(20));
                client = client.credentials(ringmq_access::SERVER_USER, &**key);
            }
            let connected = cluster.runtime.block_on(client.connect());
            cluster.client = Some(connected.map_err(|error| error.to_string())?);
            Ok(())
        });
        self.wait_until_in_sync();
    }

    /// Starts a server, or lets it continue if it is paused.
    pub fn start_or_resume(&mut self, server: ServerId) {
        if let Some(process) = &self.slots[server.index()].process {
            return process.thaw();
        }
        let process = ServerProcess::spawn(&server.to_string(), self.command(server));
        self.slots[server.index()].process = Some(process.expect("the program is there"));
    }

    fn command(&self, server: ServerId) -> Command {
        let slot = &self.slots[server.index()];
        let directory = self.directory(server);
        let (program, args) = match server {
            ServerId::NameServer(number) => {
                let peers = ServerId::NAME_SERVERS
                    .map(|it| format!("{}={}", it.index() + 1, self.address(it)));
                let args = vec![
                    format!("--listen={}", slot.address),
                    format!("--controller={}", number + 1),
                    format!("--peers={}", peers.join(",")),
                    format!("--data-dir={}", directory.display()),
                    format!("--return-wait={}ms", RETURN_WAIT.as_millis()),
                ];
                ("ringmq-namesrv", [args, slot.flags.clone()].concat())
            }
            ServerId::Replica(number) => {
                let set = REPLICA_SETS[number / 3];
                let number = number % 3;
                let mut options = BrokerOptions::new(set, &directory);
                options.namesrv = ServerId::NAME_SERVERS.map(|it| self.address(it)).to_vec();
                options.port = slot.address.port();
                options.flags = vec![
                    format!("--listen={}", slot.address.ip()),
                    format!("--broker-id={number}"),
                    format!("--role={}", if number == 0 { "sync_master" } else { "slave" }),
                    "--segment-bytes=1 MiB".to_owned(),
                    "--unit-bytes=256 KiB".to_owned(),
                    "--busy-poll-us=0".to_owned(),
                    "--ready-memory-bytes=0".to_owned(),
                ];
                let is_role = |flag: &String| flag.starts_with("--role=");
                options.flags.retain(|flag| !is_role(flag) || !slot.flags.iter().any(is_role));
                options.flags.extend_from_slice(&slot.flags);
                ("ringmq-broker", options.args())
            }
            ServerId::Gateway(_) => {
                let own = [
                    format!("--listen={}", slot.address),
                    format!("--namesrv={}", self.namesrv()),
                    format!("--grpc-port={GRPC_PORT}"),
                ];
                ("ringmq-gateway", [&own[..], &slot.flags].concat())
            }
        };
        let mut command = Command::new(binary(program));
        command.args(args).envs(slot.env.clone());
        command
    }

    /// kill -9 of those servers that run. Their directories may be changed afterwards.
    pub fn kill(&mut self, servers: &[ServerId]) {
        // All at once: a process can take long enough to end for the next one to be elected alone.
        for server in servers {
            self.slots[server.index()].process.iter().for_each(ServerProcess::send_kill);
        }
        for server in servers {
            let process = self.slots[server.index()].process.take();
            self.exited_process_logs.extend(process.map(|process| process.kill_and_read_log()));
        }
        servers.iter().for_each(|server| corruption::wait_until_unlocked(&self.directory(*server)));
    }

    /// SIGTERM to a server that runs. It is killed if it has not ended within `grace`, as by a
    /// service manager.
    pub fn stop(&mut self, server: ServerId, grace: Duration) {
        let started = std::time::Instant::now();
        let slot = &mut self.slots[server.index()];
        if let Some(process) = &mut slot.process {
            if !process.has_exited() {
                process.send_sigterm();
            }
            eventually("it ends", || process.has_exited() || started.elapsed() > grace);
        }
        self.kill(&[server]);
    }

    /// Copies the directory of a running server, like a snapshot of its disk.
    pub fn back_up(&self, server: ServerId, to: &Path) {
        self.process(server).freeze();
        corruption::copy_directory(&self.directory(server), to);
        self.process(server).thaw();
    }

    /// All lines that servers have logged.
    pub fn log(&self) -> String {
        let running = self.slots.iter().filter_map(|slot| Some(slot.process.as_ref()?.log()));
        self.exited_process_logs.iter().cloned().chain(running).collect()
    }

    /// Restarts the servers that have exited by themselves.
    pub fn restart_exited_servers(&mut self) {
        for server in self.servers() {
            let slot = &mut self.slots[server.index()];
            if !slot.process.as_ref().is_some_and(ServerProcess::has_exited) {
                continue;
            }
            self.kill(&[server]);
            let slot = &mut self.slots[server.index()];
            let log = &self.exited_process_logs[self.exited_process_logs.len() - 1];
            let last = log.lines().last().unwrap_or_default();
            // The kernel closes the socket of a killed broker a moment after its process.
            slot.consecutive_exits += u32::from(!last.contains("in use"));
            if slot.consecutive_exits >= MAX_CONSECUTIVE_EXITS {
                assert!(slot.allows_disk_replacement, "{server} refuses to start: {last}");
                eprintln!("[test] {server} refuses to start, and gets an empty directory");
                (slot.consecutive_exits, slot.allows_disk_replacement) = (0, false);
                corruption::wipe(&self.directory(server));
            }
            self.start_or_resume(server);
        }
    }

    /// [`eventually_ok`], while the servers are supervised. Returns the first `Ok`.
    pub fn wait_until<T>(
        &mut self,
        what: &str,
        mut attempt: impl FnMut(&mut SupervisedCluster) -> Result<T, String>,
    ) -> T {
        let mut done = None;
        eventually_ok(what, || {
            self.restart_exited_servers();
            attempt(self).map(|value| done = Some(value))
        });
        done.expect("the wait has ended")
    }

    /// The controller's status of the first replica set. Fails if the controller has no leader.
    pub fn first_set_status(&self) -> Result<BrokerSetStatus, String> {
        let status = self.runtime.block_on(self.client().admin().controller());
        let status = status.map_err(|error| error.to_string())?;
        status.leader.ok_or("the controller has no leader")?;
        let set = status.sets.into_iter().find(|set| set.name == FIRST_SET);
        set.ok_or_else(|| "the controller does not know the set".to_owned())
    }

    /// The master, unless an election is in progress.
    pub fn master(&self) -> Result<usize, String> {
        let set = self.first_set_status()?;
        let master = set.master.filter(|_| set.electing.is_none());
        master.map(|master| master as usize).ok_or_else(|| format!("{set:?}"))
    }

    /// Waits until the controller and the master both count all replicas as in sync. Returns the
    /// master.
    pub fn wait_until_in_sync(&mut self) -> usize {
        let replicas =
            self.servers.iter().filter(|it| matches!(it, ServerId::Replica(..3))).count();
        let master = self.wait_until("all replicas are in sync", |cluster| {
            let status = cluster.first_set_status()?;
            let in_sync = status.replicas.iter().filter(|replica| replica.in_sync).count();
            let master = status.master.filter(|_| in_sync == replicas && status.electing.is_none());
            let master = master.ok_or_else(|| format!("{status:?}"))?;
            // After a crash of all servers, the controller still reports the state from before the
            // crash.
            let shards = cluster.runtime.block_on(cluster.client().admin().shards(FIRST_SET));
            for shard in shards.map_err(|error| format!("{error}; {status:?}"))? {
                if shard.slaves.iter().filter(|slave| slave.is_in_sync).count() + 1 < replicas {
                    return Err(format!("shard {}: {:?}; {status:?}", shard.shard, shard.slaves));
                }
            }
            Ok(master as usize)
        });
        self.slots
            .iter_mut()
            .for_each(|slot| (slot.consecutive_exits, slot.allows_disk_replacement) = (0, false));
        master
    }

    /// All messages of a topic, queue by queue.
    pub fn read_topic(&self, topic: &str) -> Result<Vec<Record>, String> {
        let read =
            self.runtime.block_on(ringmq_test_kit::messages::pull_topic(self.client(), topic));
        read.map_err(|error| error.to_string())
    }
}
