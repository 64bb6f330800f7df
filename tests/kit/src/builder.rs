//! Describes a cluster, and starts it.
//!
//! Role, flush, attempts and timeouts have the product's defaults unless a test gives flags. Only
//! files and thread counts are smaller.

use crate::cluster::Cluster;
use crate::cluster_server::ClusterServer;
use crate::proxy::TcpProxy;
use crate::runtime::TestRuntime;
use crate::server::{BrokerOptions, gateway_arguments, unshared_address};
use crate::wait::until_ok;
use ringmq::{Client, TopicSpec};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The name servers of a cluster with the controller.
const CONTROLLER_MEMBERS: usize = 3;

/// The servers and topics of a [`Cluster`] that has yet to start.
#[derive(Debug, Default)]
#[must_use]
pub struct ClusterBuilder {
    has_controller: bool,
    has_proxies: bool,
    /// The name of each replica set, and its number of replicas.
    replica_sets: Vec<(String, usize)>,
    gateways: usize,
    release: Option<PathBuf>,
    name_server_flags: Vec<String>,
    broker_flags: Vec<String>,
    master_flags: Vec<String>,
    gateway_flags: Vec<String>,
    topics: Vec<TopicSpec>,
}

impl ClusterBuilder {
    /// Runs three name servers with the controller, instead of one without.
    pub fn controller(mut self) -> ClusterBuilder {
        self.has_controller = true;
        self
    }

    /// Adds a broker without slaves.
    pub fn broker(self, name: &str) -> ClusterBuilder {
        self.replica_set(name, 1)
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

    /// Clients and slaves reach each broker through a [proxy](ClusterServer::proxy) of its own.
    pub fn proxies(mut self) -> ClusterBuilder {
        self.has_proxies = true;
        self
    }

    /// The servers begin with another release's programs, which are in this directory.
    pub fn release(mut self, programs: &Path) -> ClusterBuilder {
        self.release = Some(programs.to_owned());
        self
    }

    /// Gives every name server more flags, each as `--name=value`.
    pub fn name_server_flags(mut self, flags: &[&str]) -> ClusterBuilder {
        self.name_server_flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self
    }

    /// Gives every broker more flags, each as `--name=value`.
    pub fn broker_flags(mut self, flags: &[&str]) -> ClusterBuilder {
        self.broker_flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self
    }

    /// Gives the first master of each replica set more flags, such as its role.
    pub fn master_flags(mut self, flags: &[&str]) -> ClusterBuilder {
        self.master_flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self
    }

    /// Gives every gateway more flags.
    pub fn gateway_flags(mut self, flags: &[&str]) -> ClusterBuilder {
        self.gateway_flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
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

    /// Starts the servers, waits until all replicas are in sync, and creates the topics.
    pub fn start(self) -> Cluster {
        let root = tempfile::tempdir().expect("there is space");
        let runtime = TestRuntime::new();
        let count = if self.has_controller { CONTROLLER_MEMBERS } else { 1 };
        let addresses: Vec<SocketAddr> = (0..count).map(|_| unshared_address()).collect();
        let name_servers: Vec<_> =
            (0..count).map(|number| self.name_server(root.path(), &addresses, number)).collect();
        let start = |server: &ClusterServer| {
            server.use_release(self.release.as_deref());
            server.start();
        };
        name_servers.iter().for_each(start);
        let replica_set = |(name, replicas): &(String, usize)| {
            let replica = |number| self.replica(root.path(), &runtime, &addresses, name, number);
            (name.clone(), (0..*replicas).map(replica).collect::<Vec<_>>())
        };
        let replica_sets: Vec<_> = self.replica_sets.iter().map(replica_set).collect();
        replica_sets.iter().flat_map(|(_, replicas)| replicas).for_each(start);
        let namesrv = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(";");
        let connect = until_ok("a name server responds", async || Client::connect(&namesrv).await);
        let cluster = Cluster {
            client: runtime.block_on(connect),
            gateways: (0..self.gateways)
                .map(|it| self.gateway_server(root.path(), &namesrv, it))
                .collect(),
            namesrv,
            name_servers,
            replica_sets: replica_sets.into_iter().collect(),
            next_number: Default::default(),
            runtime,
            root,
        };
        self.replica_sets.iter().for_each(|(name, _)| cluster.wait_until_in_sync(name));
        cluster.gateways.iter().for_each(start);
        self.topics.into_iter().for_each(|spec| cluster.create_topic(spec));
        cluster
    }

    fn name_server(&self, root: &Path, addresses: &[SocketAddr], number: usize) -> ClusterServer {
        let directory = root.join(format!("names-{}", number + 1));
        let mut args = vec![format!("--listen={}", addresses[number])];
        if self.has_controller {
            let peers: Vec<_> = (1..).zip(addresses).map(|(id, at)| format!("{id}={at}")).collect();
            args.extend([
                format!("--controller={}", number + 1),
                format!("--peers={}", peers.join(",")),
                format!("--data-dir={}", directory.display()),
            ]);
        }
        args.extend_from_slice(&self.name_server_flags);
        ClusterServer::new("ringmq-namesrv", args, addresses[number], directory, None)
    }

    fn replica(
        &self,
        root: &Path,
        runtime: &TestRuntime,
        name_servers: &[SocketAddr],
        name: &str,
        number: usize,
    ) -> ClusterServer {
        let address = unshared_address();
        let proxy = self.has_proxies.then(|| TcpProxy::start(runtime, address));
        let mut options = BrokerOptions::new(name, &root.join(format!("{name}-{number}")));
        options.port = address.port();
        options.namesrv = name_servers.to_vec();
        options.flags = vec![format!("--listen={}", address.ip()), format!("--broker-id={number}")];
        options.flags.extend(proxy.iter().map(|it| format!("--advertise={}", it.address())));
        options.flags.extend_from_slice(&self.broker_flags);
        if number == 0 {
            options.flags.extend_from_slice(&self.master_flags);
        } else {
            options.flags.push("--role=slave".to_owned());
        }
        ClusterServer::new("ringmq-broker", options.args(), address, options.data_dir, proxy)
    }

    fn gateway_server(&self, root: &Path, namesrv: &str, number: usize) -> ClusterServer {
        let address = unshared_address();
        let listen = format!("--listen={address}");
        let flags: Vec<&str> =
            [&listen].into_iter().chain(&self.gateway_flags).map(String::as_str).collect();
        let directory = root.join(format!("gateway-{number}"));
        ClusterServer::new(
            "ringmq-gateway",
            gateway_arguments(namesrv, &flags),
            address,
            directory,
            None,
        )
    }
}
