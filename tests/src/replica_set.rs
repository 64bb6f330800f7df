//! Three name servers with the controller, and a `sync_master` replica set of three, whose servers
//! can be killed, paused and started one by one and in any order. [`ReplicaSet::with_gateways`] has a
//! second such set, two gateways and access control.
//!
//! Unlike in [`crate::elections`], no start waits for its server, which may need another that is
//! started later. A server that ends by itself is started again, as a service manager would.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::damage;
use crate::elections::free_address;
use crate::runtime::Runtime;
use crate::server::{BrokerOptions, Process, binary};
use crate::wait::{eventually, eventually_ok};
use ringmq::{BrokerSetStatus, Client, Record};
use std::ffi::OsString;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

/// The name of the replica set.
pub const SET: &str = "broker-a";
/// The name of the second one.
pub const SECOND_SET: &str = "broker-b";
/// With the spare one, of replicas 6 to 8.
pub const SETS: [&str; 3] = [SET, SECOND_SET, "broker-c"];
/// The name servers' `return_wait`.
pub const RETURN_WAIT: Duration = Duration::from_millis(500);
/// The port for gRPC at the address of each gateway.
pub const GRPC_PORT: u16 = 8081;
/// A server that ends this often in a row refuses to start.
const EXITS_MAX: u32 = 3;

/// One of the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    /// A name server, from 0 to 2.
    Names(usize),
    /// A broker, by its `broker_id` from 0 to 2. Those of the second set are 3 to 5.
    Replica(usize),
    /// A gateway, 0 or 1. It has the usual broker ports at an address of its own.
    Gateway(usize),
}

impl Server {
    /// The name servers.
    pub const NAMES: [Server; 3] = [Server::Names(0), Server::Names(1), Server::Names(2)];
    /// Name servers come first: once they are killed, no replica leaves the in-sync replicas.
    pub const ALL: [Server; 6] = [
        Server::Names(0),
        Server::Names(1),
        Server::Names(2),
        Server::Replica(0),
        Server::Replica(1),
        Server::Replica(2),
    ];

    fn index(self) -> usize {
        match self {
            Server::Names(number) => number,
            Server::Replica(spare @ 6..) => 5 + spare,
            Server::Replica(number) => 3 + number,
            Server::Gateway(number) => 9 + number,
        }
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Server::Names(number) => write!(f, "names-{}", number + 1),
            Server::Replica(number) => write!(f, "replica-{number}"),
            Server::Gateway(number) => write!(f, "gateway-{number}"),
        }
    }
}

#[derive(Debug)]
struct Slot {
    address: SocketAddr,
    flags: Vec<String>,
    variables: Vec<(&'static str, OsString)>,
    process: Option<Process>,
    exits: u32,
    is_replaceable: bool,
}

/// See the module.
pub struct ReplicaSet {
    servers: Vec<Server>,
    slots: Vec<Slot>,
    /// With access control.
    cluster_key: Option<String>,
    folder: PathBuf,
    /// What the processes that have ended wrote to standard error.
    logs: Vec<String>,
    client: Option<Client>,
    /// Runs the client.
    pub runtime: Runtime,
}

impl ReplicaSet {
    /// Chooses addresses and directories. Nothing runs before [`ReplicaSet::start_all`].
    pub fn new(folder: &Path) -> ReplicaSet {
        ReplicaSet::of(folder, Server::ALL.to_vec())
    }

    /// The same with a second set, two gateways and access control. The client is a server of the cluster.
    pub fn with_gateways(folder: &Path) -> ReplicaSet {
        ReplicaSet::secured(folder, 0)
    }

    /// The same with a third replica set, which [`ReplicaSet::start_all`] leaves out.
    pub fn with_spare_set(folder: &Path) -> ReplicaSet {
        ReplicaSet::secured(folder, 3)
    }

    fn secured(folder: &Path, spares: usize) -> ReplicaSet {
        let more = (3..6).map(Server::Replica).chain([0, 1].map(Server::Gateway));
        let more = more.chain((6..6 + spares).map(Server::Replica));
        let mut set = ReplicaSet::of(folder, Server::ALL.into_iter().chain(more).collect());
        let key = folder.join("key");
        let made =
            Command::new(binary("ringmq")).args(["generate", "cluster-key"]).arg(&key).output();
        assert!(made.expect("the program is there").status.success());
        set.cluster_key =
            Some(std::fs::read_to_string(&key).expect("it was made").trim().to_owned());
        for server in set.servers.clone() {
            set.add_flags(
                server,
                &["--access=on", &format!("--cluster-key-file={}", key.display())],
            );
        }
        set
    }

    fn of(folder: &Path, servers: Vec<Server>) -> ReplicaSet {
        // A loopback address for each server, so that no other test takes the port of a killed one.
        static HOSTS: AtomicU8 = AtomicU8::new(0);
        let slots = servers.iter().map(|_| Slot {
            address: free_address(10 + HOSTS.fetch_add(1, Ordering::Relaxed) % 240),
            flags: Vec::new(),
            variables: Vec::new(),
            process: None,
            exits: 0,
            is_replaceable: false,
        });
        let (folder, runtime) = (folder.to_owned(), Runtime::new());
        let slots = slots.collect();
        ReplicaSet {
            servers,
            slots,
            cluster_key: None,
            folder,
            logs: Vec::new(),
            client: None,
            runtime,
        }
    }

    /// All servers.
    pub fn servers(&self) -> Vec<Server> {
        self.servers.clone()
    }

    /// Gives a server more flags, each as `--name=value`, from its next start on.
    pub fn add_flags(&mut self, server: Server, flags: &[&str]) {
        self.slots[server.index()].flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    }

    /// Loads a shared library into a server from its next start on.
    pub fn preload(&mut self, server: Server, library: &Path) {
        self.slots[server.index()].variables.push(("LD_PRELOAD", library.into()));
    }

    /// Makes a server log at the level `info` from its next start on.
    pub fn log_more(&mut self, server: Server) {
        self.slots[server.index()].variables.push(("RINGMQ_LOG", "info".into()));
    }

    /// If this server refuses to start before the set has healed, it gets an empty directory, as
    /// from an operator who replaces its disk.
    pub fn allow_replacing(&mut self, server: Server) {
        self.slots[server.index()].is_replaceable = true;
    }

    /// Where a server listens.
    pub fn address(&self, server: Server) -> SocketAddr {
        self.slots[server.index()].address
    }

    /// The data directory of a server.
    pub fn directory(&self, server: Server) -> PathBuf {
        self.folder.join(server.to_string())
    }

    /// Where the name servers are, as clients are told.
    pub fn namesrv(&self) -> String {
        Server::NAMES.map(|server| self.address(server).to_string()).join(";")
    }

    /// The process of a server that runs.
    pub fn process(&self, server: Server) -> &Process {
        self.slots[server.index()].process.as_ref().expect("the server runs")
    }

    /// A client that outlives all servers.
    pub fn client(&self) -> &Client {
        self.client.as_ref().expect("the servers were started")
    }

    /// Starts all servers for the first time, and waits until the replicas are in sync.
    pub fn start_all(&mut self) {
        let used = self.servers().into_iter().filter(|it| !matches!(it, Server::Replica(6..)));
        used.for_each(|server| self.start(server));
        self.wait("a name server responds", |set| {
            let mut client = Client::builder(set.namesrv());
            if let Some(key) = &set.cluster_key {
                // A login derives a key, which takes seconds in a debug build on a busy machine.
                client = client.connect_timeout(Duration::from_secs(20));
                client = client.credentials(ringmq_access::SERVER, &**key);
            }
            let connected = set.runtime.block_on(client.connect());
            set.client = Some(connected.map_err(|error| error.to_string())?);
            Ok(())
        });
        self.wait_until_healed();
    }

    /// Starts a server, or lets it continue if it is paused.
    pub fn start(&mut self, server: Server) {
        if let Some(process) = &self.slots[server.index()].process {
            return process.thaw();
        }
        let process = Process::spawn(&server.to_string(), self.command(server));
        self.slots[server.index()].process = Some(process.expect("the program is there"));
    }

    fn command(&self, server: Server) -> Command {
        let (slot, directory) = (&self.slots[server.index()], self.directory(server));
        let (program, args) = match server {
            Server::Names(number) => {
                let peers =
                    Server::NAMES.map(|it| format!("{}={}", it.index() + 1, self.address(it)));
                let args = vec![
                    format!("--listen={}", slot.address),
                    format!("--controller={}", number + 1),
                    format!("--peers={}", peers.join(",")),
                    format!("--data-dir={}", directory.display()),
                    format!("--return-wait={}ms", RETURN_WAIT.as_millis()),
                ];
                ("ringmq-namesrv", [args, slot.flags.clone()].concat())
            }
            Server::Replica(number) => {
                let (set, number) = (SETS[number / 3], number % 3);
                let mut options = BrokerOptions::new(set, &directory);
                options.namesrv = Server::NAMES.map(|it| self.address(it)).to_vec();
                options.port = slot.address.port();
                options.more = vec![
                    format!("--listen={}", slot.address.ip()),
                    format!("--broker-id={number}"),
                    format!("--role={}", if number == 0 { "sync_master" } else { "slave" }),
                    "--segment-bytes=1 MiB".to_owned(),
                    "--unit-bytes=256 KiB".to_owned(),
                    "--busy-poll-us=0".to_owned(),
                    "--ready-memory-bytes=0".to_owned(),
                ];
                let is_role = |flag: &String| flag.starts_with("--role=");
                options.more.retain(|flag| !is_role(flag) || !slot.flags.iter().any(is_role));
                options.more.extend_from_slice(&slot.flags);
                ("ringmq-broker", options.args())
            }
            Server::Gateway(_) => {
                let own = [
                    format!("--listen={}", slot.address),
                    format!("--namesrv={}", self.namesrv()),
                    format!("--grpc-port={GRPC_PORT}"),
                ];
                ("ringmq-gateway", [&own[..], &slot.flags].concat())
            }
        };
        let mut command = Command::new(binary(program));
        command.args(args).envs(slot.variables.clone());
        command
    }

    /// kill -9 of those servers that run. Their directories may be changed afterwards.
    pub fn kill(&mut self, servers: &[Server]) {
        // All at once: a process can take long enough to end for the next one to be elected alone.
        for server in servers {
            self.slots[server.index()].process.iter_mut().for_each(Process::send_kill);
        }
        for server in servers {
            let process = self.slots[server.index()].process.take();
            self.logs.extend(process.map(|mut process| process.end()));
        }
        servers.iter().for_each(|server| damage::wait_until_unlocked(&self.directory(*server)));
    }

    /// SIGTERM to a server that runs. It is killed if it has not ended within `limit`, as by a service
    /// manager.
    pub fn stop(&mut self, server: Server, limit: Duration) {
        let (begun, slot) = (std::time::Instant::now(), &mut self.slots[server.index()]);
        if let Some(process) = &mut slot.process {
            if !process.has_left() {
                process.ask_to_stop();
            }
            eventually("it ends", || process.has_left() || begun.elapsed() > limit);
        }
        self.kill(&[server]);
    }

    /// Copies the directory of a running server, like a snapshot of its disk.
    pub fn back_up(&self, server: Server, to: &Path) {
        self.process(server).freeze();
        damage::copy(&self.directory(server), to);
        self.process(server).thaw();
    }

    /// All lines that servers have logged.
    pub fn log(&self) -> String {
        let running = self.slots.iter().filter_map(|slot| Some(slot.process.as_ref()?.log()));
        self.logs.iter().cloned().chain(running).collect()
    }

    /// Starts the servers again that have ended by themselves.
    pub fn supervise(&mut self) {
        for server in self.servers() {
            let slot = &mut self.slots[server.index()];
            if !slot.process.as_mut().is_some_and(Process::has_left) {
                continue;
            }
            self.kill(&[server]);
            let (slot, log) = (&mut self.slots[server.index()], &self.logs[self.logs.len() - 1]);
            let last = log.lines().last().unwrap_or_default();
            // The kernel closes the socket of a killed broker a moment after its process.
            slot.exits += u32::from(!last.contains("in use"));
            if slot.exits >= EXITS_MAX {
                assert!(slot.is_replaceable, "{server} refuses to start: {last}");
                eprintln!("[test] {server} refuses to start, and gets an empty directory");
                (slot.exits, slot.is_replaceable) = (0, false);
                damage::wipe(&self.directory(server));
            }
            self.start(server);
        }
    }

    /// [`eventually_ok`], while the servers are supervised. Returns the first `Ok`.
    pub fn wait<T>(
        &mut self,
        what: &str,
        mut attempt: impl FnMut(&mut ReplicaSet) -> Result<T, String>,
    ) -> T {
        let mut done = None;
        eventually_ok(what, || {
            self.supervise();
            attempt(self).map(|value| done = Some(value))
        });
        done.expect("the wait has ended")
    }

    /// What the controller says of the set, if it has a leader.
    pub fn status(&self) -> Result<BrokerSetStatus, String> {
        let status = self.runtime.block_on(self.client().admin().controller());
        let status = status.map_err(|error| error.to_string())?;
        status.leader.ok_or("the controller has no leader")?;
        let set = status.sets.into_iter().find(|set| set.name == SET);
        set.ok_or_else(|| "the controller does not know the set".to_owned())
    }

    /// The master, unless an election is in progress.
    pub fn master(&self) -> Result<usize, String> {
        let set = self.status()?;
        let master = set.master.filter(|_| set.electing.is_none());
        master.map(|master| master as usize).ok_or_else(|| format!("{set:?}"))
    }

    /// Waits until the controller and the master both count all replicas as in sync. Returns the
    /// master.
    pub fn wait_until_healed(&mut self) -> usize {
        let master = self.wait("all replicas are in sync", |set| {
            let status = set.status()?;
            let in_sync = status.replicas.iter().filter(|replica| replica.in_sync).count();
            let master = status.master.filter(|_| in_sync == 3 && status.electing.is_none());
            let master = master.ok_or_else(|| format!("{status:?}"))?;
            // After a crash of all servers, the controller still says what held before it.
            let shards = set.runtime.block_on(set.client().admin().shards(SET));
            for shard in shards.map_err(|error| format!("{error}; {status:?}"))? {
                if shard.slaves.iter().filter(|slave| slave.is_in_sync).count() < 2 {
                    return Err(format!("shard {}: {:?}; {status:?}", shard.shard, shard.slaves));
                }
            }
            Ok(master as usize)
        });
        self.slots.iter_mut().for_each(|slot| (slot.exits, slot.is_replaceable) = (0, false));
        master
    }

    /// All messages of a topic, queue by queue.
    pub fn read(&self, topic: &str) -> Result<Vec<Record>, String> {
        let admin = self.client().admin();
        let read: ringmq::Result<Vec<Record>> = self.runtime.block_on(async {
            let mut records = Vec::new();
            for stats in admin.topic_stats(topic).await? {
                let mut offset = stats.min_offset;
                while offset < stats.max_offset {
                    let pulled = admin.pull(&stats.queue, offset, 1000).await?;
                    records.extend(pulled.records);
                    if pulled.next_offset <= offset {
                        break;
                    }
                    offset = pulled.next_offset;
                }
            }
            Ok(records)
        });
        read.map_err(|error| error.to_string())
    }
}
