//! Settings and limits of a name server.

use anyhow::{anyhow, ensure};
use ringmq_access::Certificates;
use ringmq_access::exchange::Credentials;
use ringmq_schema::limits;
use ringmq_service::cluster_key;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// Port of name servers (RocketMQ's).
pub const PORT_DEFAULT: u16 = 9876;

/// The name servers of a controller: number and host:port of each.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peers(pub BTreeMap<u64, String>);

/// Settings of a name server; [`NamesrvConfig::default`] has the defaults.
#[derive(Debug, Clone, PartialEq)]
pub struct NamesrvConfig {
    /// Name shown to clients.
    pub name: String,
    /// Address to listen on; port 0 picks one.
    pub listen: SocketAddr,
    /// Address of `/metrics`, `/healthz` and `/readyz`.
    pub http_listen: Option<SocketAddr>,
    /// Whether it may listen on other addresses than loopback, without TLS or access
    /// control.
    pub insecure: bool,
    /// File with the certificate of this name server, then those that vouch for it. With it, all ports
    /// speak only TLS, and so do connections to other name servers.
    pub tls_cert: Option<PathBuf>,
    /// File with the private key of the certificate.
    pub tls_key: Option<PathBuf>,
    /// File with authorities: clients and brokers must show a certificate of one of them.
    pub tls_client_ca: Option<PathBuf>,
    /// Clients may also connect without a certificate.
    pub tls_client_optional: bool,
    /// File with the authorities of other name servers. `None`: the last certificate in `tls_cert`.
    pub tls_ca: Option<PathBuf>,
    /// Only known users are served, and each may do what its rules allow. Brokers have the same
    /// setting.
    pub access: bool,
    /// File with the secret by which the servers of a cluster know each other.
    pub cluster_key_file: Option<PathBuf>,
    /// The name in a client's certificate is its user, who needs no password.
    pub certificate_users: bool,
    /// Names in the certificates of the cluster's servers, which are known without the cluster key.
    pub certificate_servers: Vec<String>,
    /// Most connections.
    pub connections_max: usize,
    /// Longest frame that is accepted. Requests have no records, so their table must fit. A
    /// broker's table of 100 000 topics comes in several frames.
    pub frame_bytes_max: u32,
    /// Most topics that one connection subscribes to.
    pub subscriptions_max: usize,
    /// Most topics in one route query.
    pub topics_per_query_max: usize,
    /// Most brokers, including slaves.
    pub brokers_max: usize,
    /// Most topics of one broker.
    pub topics_per_broker_max: usize,
    /// A broker that is silent for this long is dropped.
    pub expiry: Duration,
    /// Clients are told for this long that a broker which is not connected has its topics, because
    /// it may return.
    pub remember_brokers: Duration,
    /// Longest time until `Hello` arrives.
    pub handshake_timeout: Duration,
    /// Longest time for the rest of a frame to arrive.
    pub frame_timeout: Duration,
    /// A connection that is silent for this long is closed.
    pub idle_timeout: Duration,
    /// A peer that takes nothing of what is sent for this long is closed.
    pub write_timeout: Duration,
    /// Number of this name server in the controller; 0: it takes no part, and writes nothing to
    /// disk.
    pub controller: u64,
    /// All name servers of the controller, including this one. Empty: it is alone.
    pub peers: Peers,
    /// Where the controller keeps its log.
    pub data_dir: PathBuf,
    /// The name server that leads the controller is replaced when it was silent for this long. A
    /// disk has to take a write in half of it.
    pub election_timeout: Duration,
    /// A master that a majority has not heard of for this long is replaced.
    pub replica_silence: Duration,
    /// How long an election waits for offline replicas, where it may go on without them.
    pub return_wait: Duration,
    /// After all in-sync replicas restarted, a majority of them is enough for an election.
    pub elect_by_majority: bool,
    /// A replica whose clock is further ahead is not elected while another one is in sync.
    pub max_clock_skew: Duration,
}

impl NamesrvConfig {
    /// Returns the name and password of servers, if there is a cluster key.
    pub(crate) fn credentials(&self) -> anyhow::Result<Option<Credentials>> {
        let key = self.cluster_key_file.as_ref().map(|path| cluster_key::read(path)).transpose();
        let key = key.map_err(|why| anyhow!("cluster_key_file: {why}"))?;
        ensure!(
            !self.certificates().count() || self.tls_client_ca.is_some(),
            "tls_client_ca: required to request client certificates when certificate_users or \
             certificate_servers is set"
        );
        ensure!(
            key.is_some() || !self.certificate_servers.is_empty() || !self.access,
            "the servers of a cluster with access control need a shared secret: create it with \
             `ringmq generate cluster-key FILE`, and set cluster_key_file. With TLS, \
             certificate_servers can be used instead"
        );
        Ok(key.as_deref().map(Credentials::of_server))
    }

    /// Returns whom certificates of clients stand for.
    pub(crate) fn certificates(&self) -> Certificates {
        let servers = self.certificate_servers.clone();
        Certificates { are_users: self.certificate_users, servers }
    }
}

impl Default for NamesrvConfig {
    fn default() -> NamesrvConfig {
        NamesrvConfig {
            name: "namesrv".to_owned(),
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, PORT_DEFAULT)),
            http_listen: None,
            insecure: false,
            tls_cert: None,
            tls_key: None,
            tls_client_ca: None,
            tls_client_optional: false,
            tls_ca: None,
            access: false,
            cluster_key_file: None,
            certificate_users: false,
            certificate_servers: Vec::new(),
            connections_max: 10_000,
            frame_bytes_max: (limits::TABLE_BYTES_MAX + (64 << 10)) as u32,
            subscriptions_max: 100_000,
            topics_per_query_max: limits::QUEUES_PER_REQUEST_MAX,
            brokers_max: 1_024,
            topics_per_broker_max: 200_000,
            expiry: Duration::from_secs(10),
            remember_brokers: Duration::from_secs(24 * 3_600),
            handshake_timeout: Duration::from_secs(5),
            frame_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(120),
            write_timeout: Duration::from_secs(10),
            controller: 0,
            peers: Peers::default(),
            data_dir: PathBuf::from("ringmq-namesrv-data"),
            election_timeout: Duration::from_millis(600),
            replica_silence: Duration::from_millis(600),
            return_wait: Duration::from_secs(10),
            elect_by_majority: false,
            max_clock_skew: Duration::from_secs(60),
        }
    }
}
