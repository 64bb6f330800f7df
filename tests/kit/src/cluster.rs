//! A cluster's servers. Its clients are in `clients`, its users in `users`, and the state of its
//! replica sets in `replica_sets`.
//!
//! Dropping it kills the servers and removes their directories. No server restarts by itself.

use crate::builder::ClusterBuilder;
use crate::certificates::TestCertificates;
use crate::proxy::TcpProxy;
use crate::runtime::TestRuntime;
use crate::test_server::TestServer;
use ringmq::Client;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Name servers, replica sets and gateways, as processes.
pub struct Cluster {
    // Fields are dropped in this order: the client before its runtime, servers before their files.
    pub(crate) client: OnceLock<Client>,
    pub(crate) gateways: Vec<TestServer>,
    pub(crate) replica_sets: Vec<(String, Vec<TestServer>)>,
    pub(crate) name_servers: Vec<TestServer>,
    pub(crate) namesrv: String,
    pub(crate) settings: ClusterBuilder,
    pub(crate) cluster_key: Option<String>,
    pub(crate) has_administrator: AtomicBool,
    pub(crate) certificates: Option<TestCertificates>,
    /// Addresses in the certificate that no server has yet.
    pub(crate) certified_addresses: Vec<SocketAddr>,
    pub(crate) next_number: AtomicU64,
    pub(crate) runtime: OnceLock<TestRuntime>,
    pub(crate) directory: PathBuf,
    pub(crate) _temporary: Option<tempfile::TempDir>,
}

impl Cluster {
    /// A cluster with one name server, and nothing else yet.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    /// A cluster with one name server and `broker-a`, which has small segments.
    pub fn single() -> ClusterBuilder {
        Cluster::builder().broker("broker-a").small_segments()
    }

    /// The name servers' addresses, in the form that clients take.
    pub fn namesrv(&self) -> &str {
        &self.namesrv
    }

    /// The parent of the data directories, and a place for the test's own files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The certificates of a cluster with [TLS](ClusterBuilder::tls).
    pub fn certificates(&self) -> &TestCertificates {
        self.certificates.as_ref().expect("the cluster was built with TLS")
    }

    /// The name servers.
    pub fn name_servers(&self) -> &[TestServer] {
        &self.name_servers
    }

    /// The replicas of a replica set, by their `broker_id`.
    pub fn replicas(&self, set: &str) -> &[TestServer] {
        let found = self.replica_sets.iter().find(|(name, _)| name == set);
        &found.unwrap_or_else(|| panic!("the cluster has no broker {set}")).1
    }

    /// A broker without slaves, or replica 0 of a replica set.
    pub fn broker(&self, name: &str) -> &TestServer {
        &self.replicas(name)[0]
    }

    /// The broker that was added first.
    pub fn first_broker(&self) -> &TestServer {
        &self.replica_sets[0].1[0]
    }

    /// The replicas of all replica sets.
    pub fn brokers(&self) -> impl Iterator<Item = &TestServer> {
        self.replica_sets.iter().flat_map(|(_, replicas)| replicas)
    }

    /// The gateways.
    pub fn gateways(&self) -> &[TestServer] {
        &self.gateways
    }

    /// The first gateway.
    pub fn gateway(&self) -> &TestServer {
        &self.gateways[0]
    }

    /// The name servers, then the brokers, then the gateways.
    pub fn servers(&self) -> impl Iterator<Item = &TestServer> {
        self.name_servers.iter().chain(self.brokers()).chain(&self.gateways)
    }

    /// All that the servers have ever logged.
    pub fn logs(&self) -> String {
        self.servers().map(|server| server.logs_of_all_runs()).collect()
    }

    /// Starts the name servers and brokers, and waits until these are registered and in sync. Then
    /// it creates the administrator and the topics, and starts the gateways.
    pub fn start_all(&self) {
        start_together(self.name_servers.iter());
        start_together(self.brokers());
        if !self.name_servers.is_empty() && !self.replica_sets.is_empty() {
            self.wait_for_registrations();
        }
        let replicated = self.replica_sets.iter().filter(|(_, replicas)| replicas.len() > 1);
        replicated.for_each(|(name, _)| self.wait_until_in_sync(name));
        if self.settings.has_administrator {
            self.create_administrator();
        }
        self.settings.topics.iter().for_each(|spec| self.create_topic(spec.clone()));
        start_together(self.gateways.iter());
    }

    /// kill -9 of all name servers, and starts them again.
    pub fn restart_name_servers(&self) {
        self.name_servers.iter().for_each(TestServer::kill);
        start_together(self.name_servers.iter());
    }

    /// The same, but they have lost their lists of brokers and users. The controller keeps its log.
    pub fn restart_name_servers_without_memory(&self) {
        for server in &self.name_servers {
            server.kill();
            // A release that has no such file remembers nothing anyway.
            let _ = std::fs::remove_file(server.directory().join("cluster"));
        }
        start_together(self.name_servers.iter());
    }

    /// Stops the gateways and then the brokers that run. Each must exit with 0.
    pub fn shut_down(self) {
        let servers = self.gateways.iter().chain(self.brokers());
        servers.filter(|it| it.is_started()).for_each(TestServer::stop);
    }

    /// Starts a new broker, or the next slave of an existing one.
    pub fn add_broker(&mut self, name: &str, flags: &[&str]) -> &TestServer {
        let broker = self.define_replica(name, flags);
        broker.start();
        broker
    }

    /// Starts one more gateway.
    pub fn add_gateway(&mut self, flags: &[&str]) -> &TestServer {
        let gateway = self.define_gateway(flags);
        gateway.start();
        gateway
    }

    /// Like [`Cluster::add_broker`], without the start.
    pub fn define_replica(&mut self, set: &str, flags: &[&str]) -> &TestServer {
        let at = self.replica_sets.iter().position(|(name, _)| name == set).unwrap_or_else(|| {
            self.replica_sets.push((set.to_owned(), Vec::new()));
            self.replica_sets.len() - 1
        });
        let number = self.replica_sets[at].1.len();
        let title = format!("{set}-{number}");
        let mut replica = TestServer::replica(&title, set, &self.directory.join(&title));
        self.certified_addresses.pop().inspect(|address| replica.set_address(*address));
        replica.set_flag("--namesrv", &self.namesrv);
        replica.set_flag("--broker-id", number);
        if self.settings.has_proxies {
            replica.proxy = Some(TcpProxy::start(self.runtime(), replica.address()));
            replica.set_flag("--advertise", replica.advertised_address());
        }
        self.configure(&replica, &self.settings.broker_flags);
        match number {
            0 => self.configure(&replica, &self.settings.master_flags),
            _ if replica.flag("--role").is_some() => {}
            _ => replica.set_flag("--role", "slave"),
        }
        self.replica_sets[at].1.push(replica.with_flags(flags));
        &self.replica_sets[at].1[number]
    }

    /// Like [`Cluster::add_gateway`], without the start.
    pub fn define_gateway(&mut self, flags: &[&str]) -> &TestServer {
        let gateway = TestServer::gateway(&self.namesrv);
        self.certified_addresses.pop().inspect(|address| gateway.set_address(*address));
        self.configure(&gateway, &self.settings.gateway_flags);
        self.gateways.push(gateway.with_flags(flags));
        &self.gateways[self.gateways.len() - 1]
    }

    /// From their next starts on, the name servers run the controller.
    pub fn enable_controller(&mut self) {
        self.settings.has_controller = true;
        self.configure_name_servers();
    }

    pub(crate) fn configure_name_servers(&self) {
        let numbered = || (1..).zip(&self.name_servers);
        let peers =
            Vec::from_iter(numbered().map(|(id, it)| format!("{id}={}", it.advertised_address())));
        for (id, server) in numbered() {
            if self.settings.has_controller {
                server.set_flag("--controller", id);
                server.set_flag("--peers", peers.join(","));
            }
            server.set_flag("--data-dir", self.directory.join(server.name()).display());
            self.configure(server, &self.settings.name_server_flags);
        }
    }

    pub(crate) fn configure(&self, server: &TestServer, flags: &[Vec<String>]) {
        server.use_release(self.settings.release.as_deref());
        if self.cluster_key.is_some() {
            server.set_flag("--access", "on");
            server.set_flag("--cluster-key-file", self.directory.join("key").display());
        }
        let tls = self.certificates.as_ref().map(|it| it.server_flags(false));
        for flags in tls.iter().chain(flags) {
            server.set_flags(&Vec::from_iter(flags.iter().map(String::as_str)));
        }
    }
}

/// Starts those that do not run. A slave with an empty directory is ready only once it has a master.
fn start_together<'a>(servers: impl Iterator<Item = &'a TestServer>) {
    let stopped = Vec::from_iter(servers.filter(|it| !it.is_started()));
    stopped.iter().for_each(|server| server.spawn());
    for server in stopped {
        let ready = server.wait_until_ready();
        ready.unwrap_or_else(|error| panic!("{} does not start: {error}", server.name()));
    }
}
