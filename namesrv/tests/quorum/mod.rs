//! Name server processes with a controller, and brokers that speak its protocol and store nothing.
#![allow(dead_code)] // Not every test uses everything.

pub mod broker;
pub mod client;

use broker::{FakeBrokerState, register_and_wait};
use client::{ControllerTestClient, DecodedSetEntry};
use ringmq_access::handshake::Credentials;
use ringmq_schema::controller::{
    FailOver, FailOverArgs, QueryController, QueryControllerAnswer, QueryControllerArgs,
};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_test_kit::TestRuntime;
use ringmq_test_kit::proxy::TcpProxy;
use ringmq_tls::TlsConnector;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub use ringmq_test_kit::WAIT_TIMEOUT;

/// Polls until `poll` returns `Some`, and panics on timeout.
#[track_caller]
pub fn wait_until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "this did not happen within {WAIT_TIMEOUT:?}: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A name server's decoded response to `QueryController`.
#[derive(Debug, Clone)]
pub struct QuorumStatus {
    pub leader: u64,
    pub voters: Vec<u64>,
    pub replica_sets: BTreeMap<String, DecodedSetEntry>,
    pub fault: Option<String>,
    pub warning: Option<String>,
}

pub struct TestQuorum {
    dir: TempDir,
    pub addresses: BTreeMap<u64, String>,
    /// `None`: the default. Other tests use the disk and the CPUs too, so it is longer.
    election_timeout: Option<&'static str>,
    /// Proxy addresses through which the name servers reach each other, by node id.
    proxies: BTreeMap<u64, String>,
    proxy_runtime: Option<TestRuntime>,
    flags: Vec<String>,
    client_auth: Option<(TlsConnector, Credentials)>,
    running: BTreeMap<u64, Child>,
}

impl TestQuorum {
    /// Starts three name servers, and waits for a leader.
    pub fn start() -> TestQuorum {
        let mut servers = TestQuorum::prepare();
        servers.start_all();
        servers
    }

    /// Starts all name servers, and waits for a leader.
    pub fn start_all(&mut self) {
        self.addresses.clone().into_keys().for_each(|number| self.start_node(number));
        self.wait_for_leader();
    }

    pub fn prepare() -> TestQuorum {
        TestQuorum {
            dir: tempfile::tempdir().unwrap(),
            addresses: TestQuorum::choose_addresses(1),
            election_timeout: Some("2s"),
            proxies: BTreeMap::new(),
            proxy_runtime: None,
            flags: Vec::new(),
            client_auth: None,
            running: BTreeMap::new(),
        }
    }

    /// Like [`TestQuorum::prepare`], with the election timeout of the product.
    pub fn with_default_timeout() -> TestQuorum {
        let mut servers = TestQuorum::prepare();
        servers.election_timeout = None;
        servers
    }

    /// Chooses three addresses. The ports have to stay the same over restarts, so they are on
    /// loopback addresses that no outgoing connection uses.
    pub fn choose_addresses(first_host: u64) -> BTreeMap<u64, String> {
        let [high, low] = (std::process::id() as u16).to_be_bytes();
        let address = |number: u64| {
            let listener =
                TcpListener::bind((format!("127.{}.{low}.{number}", high | 1), 0)).unwrap();
            listener.local_addr().unwrap().to_string()
        };
        (1..=3).zip(first_host..).map(|(number, host)| (number, address(host))).collect()
    }

    /// Routes traffic between the name servers through proxies that add this round-trip time.
    pub fn add_latency(&mut self, round_trip: Duration) -> Vec<TcpProxy> {
        let runtime = self.proxy_runtime.get_or_insert_default();
        let start = |(number, address): (&u64, &String)| {
            let proxy = TcpProxy::start(runtime, address.parse().unwrap());
            proxy.delay(round_trip);
            proxy.link().delay_handshakes();
            self.proxies.insert(*number, proxy.address().to_string());
            proxy
        };
        self.addresses.iter().map(start).collect()
    }

    /// Makes the name servers require TLS and a password.
    pub fn require_tls_and_auth(&mut self) {
        let all = self.addresses.values().chain(self.proxies.values());
        let hosts: Vec<_> = all.map(|address| ringmq_tls::host_of(address).to_owned()).collect();
        let certified = rcgen::generate_simple_self_signed(hosts).unwrap();
        let path = |name: &str| self.dir.path().join(name);
        let key = "k".repeat(32);
        std::fs::write(path("tls-cert"), certified.cert.pem()).unwrap();
        std::fs::write(path("tls-key"), certified.signing_key.serialize_pem()).unwrap();
        ringmq_service::cluster_key::write(&path("cluster-key-file"), &key).unwrap();
        let flag = |name| format!("--{name}={}", path(name).display());
        self.flags = ["tls-cert", "tls-key", "cluster-key-file"].map(flag).into();
        self.flags.push("--access=on".to_owned());
        let trusted = ringmq_tls::files::read_trusted_cas(&path("tls-cert")).unwrap();
        self.client_auth =
            Some((TlsConnector::new(trusted, None).unwrap(), Credentials::for_server(&key)));
    }

    pub fn client(&self, node_id: u64) -> std::io::Result<ControllerTestClient> {
        match &self.client_auth {
            Some((tls, user)) => {
                ControllerTestClient::connect_secure(&self.addresses[&node_id], tls, user)
            }
            None => ControllerTestClient::connect(&self.addresses[&node_id]),
        }
    }

    pub fn running_node_ids(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    pub fn data_dir(&self, node_id: u64) -> PathBuf {
        self.dir.path().join(node_id.to_string())
    }

    /// Starts one name server, and waits until it listens.
    pub fn start_node(&mut self, number: u64) {
        let peer = |(n, address)| format!("{n}={}", self.proxies.get(n).unwrap_or(address));
        let peers: Vec<_> = self.addresses.iter().map(peer).collect();
        let log = self.dir.path().join(format!("{number}.txt"));
        let log = File::options().create(true).append(true).open(log).unwrap();
        let mut child = Command::new(env!("CARGO_BIN_EXE_ringmq-namesrv"))
            .args(["--listen", &self.addresses[&number], "--controller", &number.to_string()])
            .args(["--peers", &peers.join(",")])
            .args(self.election_timeout.map(|time| format!("--election-timeout={time}")))
            .args(&self.flags)
            .arg("--data-dir")
            .arg(self.data_dir(number))
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.starts_with("ready namesrv"), "{line:?}");
        self.running.insert(number, child);
    }

    /// Kills one name server without a clean shutdown.
    pub fn kill(&mut self, node_id: u64) {
        let mut child = self.running.remove(&node_id).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Registers a broker at this name server, until the command is committed.
    #[track_caller]
    pub fn wait_until_registered(&self, node_id: u64, state: &FakeBrokerState) {
        wait_until("a command is committed", || {
            register_and_wait(&mut self.client(node_id).ok()?, state).ok()
        });
    }

    pub fn status(&self, node_id: u64) -> Option<QuorumStatus> {
        let mut client = self.client(node_id).ok()?;
        let (_, table) = client.call(Opcode::QueryController, |fbb| {
            QueryController::create(fbb, &QueryControllerArgs {})
        });
        let response = frame::read_large_table::<QueryControllerAnswer<'_>>(&table).unwrap();
        Some(QuorumStatus {
            leader: response.leader(),
            voters: response.voters().unwrap().iter().map(|voter| voter.node()).collect(),
            replica_sets: response
                .sets()
                .unwrap()
                .iter()
                .map(|s| (s.set().to_owned(), DecodedSetEntry::new(&s)))
                .collect(),
            fault: response.fault().map(str::to_owned),
            warning: response.warning().map(str::to_owned),
        })
    }

    /// Waits until the servers that run agree on a leader, and returns it.
    pub fn wait_for_leader(&self) -> u64 {
        wait_until("the name servers have a leader", || {
            let leaders = self.running.keys().map(|n| self.status(*n).map_or(0, |s| s.leader));
            let leaders: Vec<u64> = leaders.collect();
            let first = leaders[0];
            let all = leaders.iter().all(|leader| *leader == first);
            (all && self.running.contains_key(&first)).then_some(first)
        })
    }

    /// Returns the entry of the replica set `s`, as one server has it.
    pub fn replica_set_entry(&self, node_id: u64) -> Option<DecodedSetEntry> {
        self.status(node_id)?.replica_sets.remove("s")
    }

    pub fn fail_over(
        &self,
        node_id: u64,
        to_replica: i64,
        accept_loss: bool,
    ) -> Result<DecodedSetEntry, String> {
        let mut client = ControllerTestClient::connect(&self.addresses[&node_id]).unwrap();
        client.call_for_entry(Opcode::FailOver, |fbb| {
            let set = Some(fbb.create_string("s"));
            FailOver::create(fbb, &FailOverArgs { set, to: to_replica, accept_loss, epoch: 0 })
        })
    }
}

impl Drop for TestQuorum {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for number in self.addresses.keys() {
                let text = std::fs::read_to_string(self.dir.path().join(format!("{number}.txt")));
                eprintln!("--- name server {number}\n{}", text.unwrap_or_default());
            }
        }
    }
}
