//! Name server processes with a controller, and brokers that speak its protocol and store nothing.

#![allow(clippy::unwrap_used, dead_code, unreachable_pub)] // Tests panic; not every test uses everything.

pub mod broker;
pub mod client;
pub mod proxy;

use client::{Client, Entry};
use proxy::Proxy;
use ringmq_access::exchange::Credentials;
use ringmq_schema::controller::{
    FailOver, FailOverArgs, QueryController, QueryControllerAnswer, QueryControllerArgs,
};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_tls::Connector;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub const PATIENCE: Duration = Duration::from_secs(60);

/// Waits until `look` returns something.
#[track_caller]
pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "this did not happen within {PATIENCE:?}: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// What a name server says about the controller.
#[derive(Debug, Clone)]
pub struct Status {
    pub leader: u64,
    pub voters: Vec<u64>,
    pub sets: BTreeMap<String, Entry>,
    pub fault: Option<String>,
}

pub struct Servers {
    folder: TempDir,
    pub addresses: BTreeMap<u64, String>,
    /// `None`: the default. Other tests use the disk and the CPUs too, so it is longer.
    pub election_timeout: Option<&'static str>,
    /// Where the others reach one, if not at its address.
    proxies: BTreeMap<u64, String>,
    flags: Vec<String>,
    guard: Option<(Connector, Credentials)>,
    running: BTreeMap<u64, Child>,
}

impl Servers {
    /// Starts three.
    pub fn start() -> Servers {
        let mut servers = Servers::prepare();
        servers.run_all();
        servers
    }

    /// Starts all, and waits for a leader.
    pub fn run_all(&mut self) {
        self.addresses.clone().into_keys().for_each(|number| self.run(number));
        self.elected();
    }

    pub fn prepare() -> Servers {
        Servers {
            folder: tempfile::tempdir().unwrap(),
            addresses: Servers::addresses(1),
            election_timeout: Some("2s"),
            proxies: BTreeMap::new(),
            flags: Vec::new(),
            guard: None,
            running: BTreeMap::new(),
        }
    }

    /// Chooses three addresses. The ports have to stay the same over restarts, so they are on
    /// loopback addresses that no outgoing connection uses.
    pub fn addresses(first_host: u64) -> BTreeMap<u64, String> {
        let [high, low] = (std::process::id() as u16).to_be_bytes();
        let address = |number: u64| {
            let listener =
                TcpListener::bind((format!("127.{}.{low}.{number}", high | 1), 0)).unwrap();
            listener.local_addr().unwrap().to_string()
        };
        (1..=3).zip(first_host..).map(|(number, host)| (number, address(host))).collect()
    }

    /// Has them reach each other through proxies.
    pub fn delay(&mut self, round_trip: Duration) -> Vec<Proxy> {
        let start = |(number, address): (&u64, &String)| {
            let proxy = Proxy::start(address, round_trip);
            self.proxies.insert(*number, proxy.address.clone());
            proxy
        };
        self.addresses.iter().map(start).collect()
    }

    /// Has them demand TLS and a password.
    pub fn secure(&mut self) {
        let all = self.addresses.values().chain(self.proxies.values());
        let hosts: Vec<_> = all.map(|address| ringmq_tls::host_of(address).to_owned()).collect();
        let made = rcgen::generate_simple_self_signed(hosts).unwrap();
        let path = |name: &str| self.folder.path().join(name);
        let key = "k".repeat(32);
        std::fs::write(path("tls-cert"), made.cert.pem()).unwrap();
        std::fs::write(path("tls-key"), made.signing_key.serialize_pem()).unwrap();
        ringmq_service::cluster_key::write(&path("cluster-key-file"), &key).unwrap();
        let flag = |name| format!("--{name}={}", path(name).display());
        self.flags = ["tls-cert", "tls-key", "cluster-key-file"].map(flag).into();
        self.flags.push("--access=on".to_owned());
        let trusted = ringmq_tls::files::authorities(&path("tls-cert")).unwrap();
        self.guard = Some((Connector::new(trusted, None).unwrap(), Credentials::of_server(&key)));
    }

    pub fn client(&self, number: u64) -> std::io::Result<Client> {
        match &self.guard {
            Some(guard) => Client::secure(&self.addresses[&number], guard),
            None => Client::connect(&self.addresses[&number]),
        }
    }

    pub fn running(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    pub fn data(&self, number: u64) -> PathBuf {
        self.folder.path().join(number.to_string())
    }

    /// Starts one, and waits until it listens.
    pub fn run(&mut self, number: u64) {
        let peer = |(n, address)| format!("{n}={}", self.proxies.get(n).unwrap_or(address));
        let peers: Vec<_> = self.addresses.iter().map(peer).collect();
        let log = self.folder.path().join(format!("{number}.txt"));
        let log = File::options().create(true).append(true).open(log).unwrap();
        let mut child = Command::new(env!("CARGO_BIN_EXE_ringmq-namesrv"))
            .args(["--listen", &self.addresses[&number], "--controller", &number.to_string()])
            .args(["--peers", &peers.join(",")])
            .args(self.election_timeout.map(|time| format!("--election-timeout={time}")))
            .args(&self.flags)
            .arg("--data-dir")
            .arg(self.data(number))
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.starts_with("ready namesrv"), "{line:?}");
        self.running.insert(number, child);
    }

    /// Ends one as a power failure would.
    pub fn kill(&mut self, number: u64) {
        let mut child = self.running.remove(&number).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub fn status(&self, number: u64) -> Option<Status> {
        let mut client = self.client(number).ok()?;
        let (_, table) = client.call(Opcode::QueryController, |fbb| {
            QueryController::create(fbb, &QueryControllerArgs {})
        });
        let answer = frame::read_large_table::<QueryControllerAnswer<'_>>(&table).unwrap();
        Some(Status {
            leader: answer.leader(),
            voters: answer.voters().unwrap().iter().map(|voter| voter.node()).collect(),
            sets: answer
                .sets()
                .unwrap()
                .iter()
                .map(|s| (s.set().to_owned(), Entry::new(&s)))
                .collect(),
            fault: answer.fault().map(str::to_owned),
        })
    }

    /// Waits until the servers that run agree on a leader, and returns it.
    pub fn elected(&self) -> u64 {
        until("the name servers have a leader", || {
            let leaders = self.running.keys().map(|n| self.status(*n).map_or(0, |s| s.leader));
            let leaders: Vec<u64> = leaders.collect();
            let first = leaders[0];
            let all = leaders.iter().all(|leader| *leader == first);
            (all && self.running.contains_key(&first)).then_some(first)
        })
    }

    /// Returns the entry of the set `s`, as one server has it.
    pub fn entry(&self, number: u64) -> Option<Entry> {
        self.status(number)?.sets.remove("s")
    }

    pub fn fail_over(&self, number: u64, to: i64, accept_loss: bool) -> Result<Entry, String> {
        let mut client = Client::connect(&self.addresses[&number]).unwrap();
        client.entry(Opcode::FailOver, |fbb| {
            let set = Some(fbb.create_string("s"));
            FailOver::create(fbb, &FailOverArgs { set, to, accept_loss })
        })
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            // It may have ended.
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for number in self.addresses.keys() {
                let text =
                    std::fs::read_to_string(self.folder.path().join(format!("{number}.txt")));
                eprintln!("--- name server {number}\n{}", text.unwrap_or_default());
            }
        }
    }
}
