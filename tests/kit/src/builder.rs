//! Describes a cluster, and starts it.

use crate::certificates::TestCertificates;
use crate::cli::CliCommand;
use crate::cluster::Cluster;
use crate::proxy::TcpProxy;
use crate::runtime::TestRuntime;
use crate::test_server::{SMALL_SEGMENTS, TestServer, unshared_address};
use ringmq::TopicSpec;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The name servers of a cluster with the controller.
const CONTROLLER_MEMBERS: usize = 3;
/// The brokers and gateways for which a cluster's certificate has addresses.
const CERTIFIED_SERVERS_MAX: usize = 12;

/// The servers and topics of a [`Cluster`] that has yet to start. Flags have the form of
/// [`TestServer::set_flags`], and also apply to servers that are added later.
#[derive(Debug, Default)]
#[must_use]
pub struct ClusterBuilder {
    name_servers: Option<usize>,
    pub(crate) has_controller: bool,
    pub(crate) has_proxies: bool,
    has_name_server_proxies: bool,
    has_access_control: bool,
    pub(crate) has_administrator: bool,
    cluster_key: Option<String>,
    has_tls: bool,
    is_on_localhost: bool,
    /// The name of each replica set, and its number of replicas.
    replica_sets: Vec<(String, usize)>,
    gateways: usize,
    directory: Option<PathBuf>,
    pub(crate) release: Option<PathBuf>,
    pub(crate) name_server_flags: Vec<Vec<String>>,
    pub(crate) broker_flags: Vec<Vec<String>>,
    pub(crate) master_flags: Vec<Vec<String>>,
    pub(crate) gateway_flags: Vec<Vec<String>>,
    pub(crate) topics: Vec<TopicSpec>,
}

impl ClusterBuilder {
    /// Runs this many name servers, instead of one, or three with the controller.
    pub fn name_servers(mut self, count: usize) -> ClusterBuilder {
        self.name_servers = Some(count);
        self
    }

    /// The name servers run the controller.
    pub fn controller(mut self) -> ClusterBuilder {
        self.has_controller = true;
        self
    }

    /// Adds a broker without slaves.
    pub fn broker(self, name: &str) -> ClusterBuilder {
        self.replica_set(name, 1)
    }

    /// Adds brokers without slaves.
    pub fn brokers(self, names: &[&str]) -> ClusterBuilder {
        names.iter().fold(self, |builder, name| builder.broker(name))
    }

    /// Adds a replica set. Replica 0 is its first master.
    pub fn replica_set(mut self, name: &str, replicas: usize) -> ClusterBuilder {
        self.replica_sets.push((name.to_owned(), replicas));
        self
    }

    /// Adds a gateway.
    pub fn gateway(mut self) -> ClusterBuilder {
        self.gateways += 1;
        self
    }

    /// Clients and slaves reach each broker through a [proxy](TestServer::proxy) of its own.
    pub fn proxies(mut self) -> ClusterBuilder {
        self.has_proxies = true;
        self
    }

    /// Clients, brokers and the other name servers reach each name server through a
    /// [proxy](TestServer::proxy) of its own.
    pub fn name_server_proxies(mut self) -> ClusterBuilder {
        self.has_name_server_proxies = true;
        self
    }

    /// Turns access control on, without any user. The cluster's own clients use the cluster key.
    pub fn access_control(mut self) -> ClusterBuilder {
        self.has_access_control = true;
        self
    }

    /// Turns access control on, and creates the [administrator](Cluster::create_administrator).
    pub fn administrator(mut self) -> ClusterBuilder {
        self.has_administrator = true;
        self.access_control()
    }

    /// Turns access control on, with this cluster key instead of a new one.
    pub fn cluster_key(mut self, key: &str) -> ClusterBuilder {
        self.cluster_key = Some(key.to_owned());
        self.access_control()
    }

    /// All servers use TLS, with [certificates](Cluster::certificates) that the cluster's own
    /// clients and commands trust.
    pub fn tls(mut self) -> ClusterBuilder {
        self.has_tls = true;
        self
    }

    /// All servers listen at 127.0.0.1, and a broker or gateway takes a new port at each start.
    /// RocketMQ's clients need this if they reach a gateway through a name server: they are told the
    /// name server's IP address with the gateway's ports.
    pub fn localhost(mut self) -> ClusterBuilder {
        self.is_on_localhost = true;
        self.broker_flags(&["--listen=127.0.0.1", "--port=0"])
            .gateway_flags(&["--listen=127.0.0.1:0"])
    }

    /// Keeps all files in this directory, instead of a temporary one.
    pub fn directory(mut self, directory: &Path) -> ClusterBuilder {
        self.directory = Some(directory.to_owned());
        self
    }

    /// The servers begin with another release's programs, which are in this directory.
    pub fn release(mut self, programs: &Path) -> ClusterBuilder {
        self.release = Some(programs.to_owned());
        self
    }

    /// Gives every name server more flags.
    pub fn name_server_flags(mut self, flags: &[&str]) -> ClusterBuilder {
        self.name_server_flags.push(owned(flags));
        self
    }

    /// Gives every broker more flags.
    pub fn broker_flags(mut self, flags: &[&str]) -> ClusterBuilder {
        self.broker_flags.push(owned(flags));
        self
    }

    /// A few messages fill a segment of each broker.
    pub fn small_segments(self) -> ClusterBuilder {
        self.broker_flags(&SMALL_SEGMENTS)
    }

    /// Gives the first master of each replica set more flags, such as its role.
    pub fn master_flags(mut self, flags: &[&str]) -> ClusterBuilder {
        self.master_flags.push(owned(flags));
        self
    }

    /// Gives every gateway more flags.
    pub fn gateway_flags(mut self, flags: &[&str]) -> ClusterBuilder {
        self.gateway_flags.push(owned(flags));
        self
    }

    /// Adds a topic with this number of queues on each broker.
    pub fn topic(self, name: &str, queues: u32) -> ClusterBuilder {
        self.topic_with(TopicSpec::new(name).queues(queues))
    }

    /// Adds a topic with any settings.
    pub fn topic_with(mut self, spec: TopicSpec) -> ClusterBuilder {
        self.topics.push(spec);
        self
    }

    /// [`ClusterBuilder::build`] and [`Cluster::start_all`].
    pub fn start(self) -> Cluster {
        let cluster = self.build();
        cluster.start_all();
        cluster
    }

    /// Chooses addresses and directories, and starts nothing. The test can then change the flags
    /// of single servers, and start them in any order.
    pub fn build(mut self) -> Cluster {
        let temporary =
            self.directory.is_none().then(|| tempfile::tempdir().expect("there is space"));
        let directory = temporary.as_ref().map(|it| it.path().to_owned()).or(self.directory.take());
        let directory = directory.expect("it is given, or temporary");
        let count =
            self.name_servers.unwrap_or(if self.has_controller { CONTROLLER_MEMBERS } else { 1 });
        let mut name_servers =
            Vec::from_iter((1..=count).map(|it| TestServer::name_server(&format!("names-{it}"))));
        for server in name_servers.iter().filter(|_| self.is_on_localhost) {
            let free = TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr());
            server.set_address(free.expect("loopback has free ports"));
        }
        let runtime = OnceLock::new();
        for server in name_servers.iter_mut().filter(|_| self.has_name_server_proxies) {
            let runtime = runtime.get_or_init(TestRuntime::new);
            server.proxy = Some(TcpProxy::start(runtime, server.address()));
        }
        let addresses = Vec::from_iter(name_servers.iter().map(TestServer::advertised_address));
        let spare = if self.has_tls { CERTIFIED_SERVERS_MAX } else { 0 };
        let certified_addresses: Vec<SocketAddr> = (0..spare).map(|_| unshared_address()).collect();
        let certificates = self.has_tls.then(|| {
            let hosts = [&addresses[..], &certified_addresses].concat();
            TestCertificates::new(&directory.join("certificates"), &hosts)
        });
        let cluster_key = self.has_access_control.then(|| self.write_cluster_key(&directory));
        let (replica_sets, gateways) = (std::mem::take(&mut self.replica_sets), self.gateways);
        let mut cluster = Cluster {
            client: OnceLock::new(),
            gateways: Vec::new(),
            replica_sets: Vec::new(),
            name_servers,
            namesrv: Vec::from_iter(addresses.iter().map(ToString::to_string)).join(";"),
            settings: self,
            cluster_key,
            has_administrator: false.into(),
            certificates,
            certified_addresses,
            next_number: 0.into(),
            runtime,
            directory,
            _temporary: temporary,
        };
        cluster.configure_name_servers();
        for (name, replicas) in replica_sets {
            for _ in 0..replicas {
                cluster.define_replica(&name, &[]);
            }
        }
        for _ in 0..gateways {
            cluster.define_gateway(&[]);
        }
        cluster
    }

    fn write_cluster_key(&self, directory: &Path) -> String {
        let file = directory.join("key");
        // This also makes the file private, as a secret must be.
        CliCommand::new("generate cluster-key").arg(&file).succeeds();
        if let Some(key) = &self.cluster_key {
            std::fs::write(&file, key).expect("there is space");
        }
        std::fs::read_to_string(&file).expect("it was written").trim().to_owned()
    }
}

fn owned(flags: &[&str]) -> Vec<String> {
    flags.iter().map(|flag| (*flag).to_owned()).collect()
}
