//! Settings and limits of a name server.

mod value;

pub use value::QuorumPeers;

use anyhow::{anyhow, ensure};
use ringmq_access::CertificateMapping;
use ringmq_access::handshake::Credentials;
use ringmq_schema::limits;
use ringmq_service::cluster_key;
use ringmq_service::exposure::{self, PortProtection};
use ringmq_service::settings::{ConfigError, OnOffFormat, RackFormat, ServerSettings, SettingKey};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use value::{
    ForeverSettingFormat, FrameSizeSettingFormat, NameSettingFormat, TimeoutSettingFormat,
};

/// Port of name servers (RocketMQ's).
pub const PORT_DEFAULT: u16 = 9876;

/// Twice the interval at which the protocol has replicas send heartbeats to the controller.
const REPLICA_SILENCE_MIN: Duration = Duration::from_millis(400);

ringmq_service::settings! {
    /// Settings of a name server. Each field is a key of the file, `RINGMQ_NAMESRV_NAME` in the
    /// environment, and `--name` as a flag.
    #[derive(Debug, Clone, PartialEq)]
    pub struct NamesrvConfig;

    /// Name of this name server, as shown to clients
    name: String as NameSettingFormat = "namesrv".to_owned();
    /// Rack or availability zone of this name server. `ringmq doctor` warns if the loss of one rack
    /// would stop the controller
    rack: String as RackFormat = String::new();
    /// Address to listen on; port 0 picks a free port
    listen: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, PORT_DEFAULT));
    /// Listen address for /metrics, /healthz and /readyz; "off" disables the endpoints
    http_listen: Option<SocketAddr> = None;
    /// File with a token that requests for /metrics must send as `Authorization: Bearer TOKEN`. If
    /// not set, /metrics needs no authentication
    metrics_token_file: Option<PathBuf> = None;
    /// Allow listening on a non-loopback address without TLS or access control
    insecure: bool = false;
    /// PEM file with the server certificate, followed by its CA chain. Enables TLS on all ports
    tls_cert: Option<PathBuf> = None;
    /// PEM file with the private key for the server certificate
    tls_key: Option<PathBuf> = None;
    /// PEM file with the CA certificates for mutual TLS. Clients and brokers must present a
    /// certificate signed by one of these CAs
    tls_client_ca: Option<PathBuf> = None;
    /// Also accept clients without a certificate
    tls_client_optional: bool = false;
    /// PEM file with the CA certificates used to verify other name servers, or "system"; if not
    /// set, the last certificate in tls_cert
    tls_ca: Option<PathBuf> = None;
    /// Access control. "on": clients must authenticate, and requests are authorized by ACLs
    access: bool as OnOffFormat = false;
    /// File with the shared secret that the cluster's servers use to authenticate each other
    cluster_key_file: Option<PathBuf> = None;
    /// "on": with access control, authenticate a client as the user named in its certificate,
    /// without a password
    certificate_users: bool as OnOffFormat = false;
    /// Certificate names of the cluster's servers, separated by ";". A server that presents one of
    /// them is authenticated without the cluster key
    certificate_servers: Vec<String> = Vec::new();
    /// Maximum number of connections
    connections_max: usize = 10_000;
    /// Maximum size of a request frame
    frame_bytes_max: u32 as FrameSizeSettingFormat = (limits::TABLE_BYTES_MAX + (64 << 10)) as u32;
    /// Maximum number of topics whose routes one connection may subscribe to
    subscriptions_max: usize = 100_000;
    /// Maximum number of topics per route query
    topics_per_query_max: usize = limits::QUEUES_PER_REQUEST_MAX;
    /// Maximum number of brokers, including slaves
    brokers_max: usize = 1_024;
    /// Maximum number of topics per broker
    topics_per_broker_max: usize = 200_000;
    /// Time without a heartbeat after which a broker is considered offline
    expiry: Duration as TimeoutSettingFormat = Duration::from_secs(10);
    /// How long an offline broker is remembered; "forever": until it is forgotten or retired. Other
    /// brokers do not wait for the settings of a broker that is no longer remembered
    remember_brokers: Option<Duration> as ForeverSettingFormat = None;
    /// Time within which a new connection must send its Hello request
    handshake_timeout: Duration as TimeoutSettingFormat = Duration::from_secs(5);
    /// Timeout for receiving the rest of a partially received frame
    frame_timeout: Duration as TimeoutSettingFormat = Duration::from_secs(5);
    /// Time after which an idle connection is closed
    idle_timeout: Duration as TimeoutSettingFormat = Duration::from_secs(120);
    /// Time after which a connection is closed if the peer does not read any of the data sent to it
    write_timeout: Duration as TimeoutSettingFormat = Duration::from_secs(10);
    /// Node ID of this name server in the controller quorum, which elects masters; 0 disables the
    /// controller
    controller: u64 = 0;
    /// All name servers in the controller quorum, such as 1=a:9876,2=b:9876,3=c:9876
    peers: QuorumPeers = QuorumPeers::default();
    /// Directory for the list of brokers and users, and for the controller's Raft log. With ""
    /// nothing is stored, and a restarted name server cannot tell that a broker has started without its disk
    data_dir: Option<PathBuf> = Some(PathBuf::from("ringmq-namesrv-data"));
    /// A new controller leader is elected after 1.5 to 2 times this long without a heartbeat from
    /// the present one; increase it for slow networks
    election_timeout: Duration as TimeoutSettingFormat = Duration::from_millis(600);
    /// Time without a heartbeat from a master after which the controller starts a failover
    replica_silence: Duration as TimeoutSettingFormat = Duration::from_millis(600);
    /// Time that an election waits for offline replicas before a master that stepped down
    /// continues, or before elect_by_majority applies
    return_wait: Duration as TimeoutSettingFormat = Duration::from_secs(10);
    /// After all in-sync replicas restarted, elect a master when a majority of them is back instead
    /// of all; messages can be lost if two of them run on restored disks
    elect_by_majority: bool as OnOffFormat = false;
    /// A replica whose clock is further ahead of the others is not elected while another replica is
    /// in sync
    max_clock_skew: Duration as TimeoutSettingFormat = Duration::from_secs(60);
}

impl ServerSettings for NamesrvConfig {
    const KEYS: &'static [SettingKey<NamesrvConfig>] = KEYS;
    const ENV_PREFIX: &'static str = "RINGMQ_NAMESRV_";
    /// Variables that brokers and clients read to locate name servers.
    const ENV_RESERVED: &'static [&'static str] = &[
        "RINGMQ_NAMESRV_URL",
        "RINGMQ_NAMESRV_POLL",
        "RINGMQ_NAMESRV_URL_TIMEOUT",
        "RINGMQ_NAMESRV_LOOKUP",
    ];
    const SYNONYMS: &'static [(&'static str, &'static str)] =
        &[("max_connections", "connections_max")];

    fn check(&self) -> Result<(), ConfigError> {
        let guards = PortProtection { tls: self.tls_cert.is_some(), access_control: self.access };
        exposure::check_listen_address(self.listen.ip(), self.insecure, guards)
            .map_err(|reason| ConfigError::Rejected { key: "listen", reason })?;
        if self.controller != 0 && self.data_dir.is_none() {
            let reason = "the controller needs a directory for its Raft log".to_owned();
            return Err(ConfigError::Rejected { key: "data_dir", reason });
        }
        if self.controller != 0 && self.replica_silence < REPLICA_SILENCE_MIN {
            let reason = format!(
                "at least {} ms, which is twice the interval between a replica's heartbeats",
                REPLICA_SILENCE_MIN.as_millis()
            );
            return Err(ConfigError::Rejected { key: "replica_silence", reason });
        }
        // With TLS and access control, metrics without a token are only worth the warning.
        match self.warning().filter(|_| !(guards.tls && guards.access_control)) {
            Some(reason) => Err(ConfigError::Rejected { key: "http_listen", reason }),
            None => Ok(()),
        }
    }

    fn warning(&self) -> Option<String> {
        let tls = self.tls_cert.is_some();
        let access_control = self.metrics_token_file.is_some();
        exposure::metrics_warning(
            self.http_listen,
            self.insecure,
            PortProtection { tls, access_control },
        )
    }
}

impl NamesrvConfig {
    /// The settings with whose values this name server can forget a broker that nobody has given up.
    pub(crate) fn unsafe_keys(&self) -> impl Iterator<Item = &'static str> {
        let data_dir = self.data_dir.is_none().then_some("data_dir");
        data_dir.into_iter().chain(self.remember_brokers.map(|_| "remember_brokers"))
    }

    /// Returns the credentials with which servers authenticate, if there is a cluster key.
    pub(crate) fn credentials(&self) -> anyhow::Result<Option<Credentials>> {
        let key = self.cluster_key_file.as_ref().map(|path| cluster_key::read(path)).transpose();
        let key = key.map_err(|reason| anyhow!("cluster_key_file: {reason}"))?;
        ensure!(
            !self.certificates().is_enabled() || self.tls_client_ca.is_some(),
            "tls_client_ca: required to request client certificates when certificate_users or \
             certificate_servers is set"
        );
        ensure!(
            key.is_some() || !self.certificate_servers.is_empty() || !self.access,
            "the servers of a cluster with access control need a shared secret: create it with \
             `ringmq generate cluster-key FILE`, and set cluster_key_file. With TLS, \
             certificate_servers can be used instead"
        );
        Ok(key.as_deref().map(Credentials::for_server))
    }

    /// Returns how client certificates map to users and servers.
    pub(crate) fn certificates(&self) -> CertificateMapping {
        let servers = self.certificate_servers.clone();
        CertificateMapping { authenticates_users: self.certificate_users, server_names: servers }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_service::settings::{SettingLayers, SettingSource};

    fn load_toml(text: &str) -> Result<SettingLayers<NamesrvConfig>, ConfigError> {
        let mut layers = SettingLayers::default();
        layers.load_toml("a.toml".as_ref(), text).map(|()| layers)
    }

    #[test]
    fn flags_override_the_environment_and_the_file() {
        let text = "listen = \"127.0.0.1:1\"\nexpiry = \"2 s\"\nbrokers_max = 5\ninsecure = true";
        let mut layers = load_toml(text).unwrap();
        let variables = [
            ("RINGMQ_NAMESRV_LISTEN", "127.0.0.1:2"),
            ("RINGMQ_NAMESRV", "x:1"),
            ("RINGMQ_NAMESRV_SERVICE_HOST", "10.0.0.7"),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        layers.load_environment(variables.into_iter()).unwrap();
        assert_eq!(layers.unknown_variables(), ["RINGMQ_NAMESRV_SERVICE_HOST"]);
        layers.put("listen", "127.0.0.1:3".into(), SettingSource::Flag("--listen".into())).unwrap();
        let config = layers.resolve().unwrap();
        assert_eq!(config.listen.port(), 3);
        assert_eq!(config.expiry, Duration::from_secs(2));
        assert_eq!(config.brokers_max, 5);
        assert!(config.insecure);
        let text = layers.to_toml().unwrap();
        assert!(text.contains("# flag: Address to listen on"), "{text}");
        assert!(text.contains("# a.toml: Time without a heartbeat after which a broker"), "{text}");
    }

    #[test]
    fn what_is_printed_reads_back_the_same() {
        let text = "http_listen = \"127.0.0.1:80\"\nexpiry = \"1.5s\"\npeers = \"1=a:1, 2=b:2\"";
        let layers = load_toml(text).unwrap();
        let again = load_toml(&layers.to_toml().unwrap()).unwrap();
        assert_eq!(again.resolve().unwrap(), layers.resolve().unwrap());
    }

    #[test]
    fn a_duration_without_a_unit_warns_until_it_is_overridden() {
        let mut layers = load_toml("expiry = 15\nbrokers_max = 5").unwrap();
        assert_eq!(layers.resolve().unwrap().expiry, Duration::from_secs(15));
        let doubts: Vec<_> = layers.ambiguity_warnings().collect();
        assert!(doubts.len() == 1 && doubts[0].contains("15 seconds"), "{doubts:?}");
        layers.load_toml("b.toml".as_ref(), "expiry = \"15s\"").unwrap();
        assert_eq!(layers.ambiguity_warnings().count(), 0);
    }

    #[test]
    fn errors_name_the_source_and_the_cause() {
        let error_for = |text: &str| {
            load_toml(text).and_then(|layers| layers.resolve()).unwrap_err().to_string()
        };
        assert_eq!(
            error_for("conections_max = 3"),
            "a.toml: there is no setting \"conections_max\": did you mean \"connections_max\"?"
        );
        assert_eq!(error_for("zzz = 3"), "a.toml: there is no setting \"zzz\"");
        assert!(
            error_for("expiry = \"3 parsecs\"")
                .contains("not a unit of time: use ms, s, m, h or d")
        );
        assert!(error_for("expiry = \"0 s\"").contains("more than 0"));
        assert!(error_for("frame_bytes_max = \"9999999 MiB\"").contains("4095 MiB"));
        let portless = error_for("listen = \"127.0.0.1\"");
        assert!(portless.contains("listen: \"127.0.0.1\" "), "{portless}");
        assert!(portless.contains("as in 127.0.0.1:9876"), "{portless}");
        assert!(error_for("listen = [1]").contains("array"));
        assert!(error_for("peers = \"a:1\"").contains("as in 1=10.0.0.1:9876"));
        assert!(error_for("peers = \"1=a\"").contains("host:port"));
        assert!(error_for("peers = \"1=a:1,1=b:1\"").contains("twice"));
        assert!(error_for("controller = 1\ndata_dir = \"\"").contains("needs a directory"));
        let silence = |ms| format!("controller = 1\nreplica_silence = \"{ms} ms\"");
        assert!(error_for(&silence(399)).contains("at least 400 ms"));
        load_toml(&silence(400)).unwrap().resolve().unwrap();
        assert!(error_for("listen").contains("not valid TOML"));
    }
}
