//! Settings: flags win over the environment, the environment over a file, and a file over the
//! defaults.

mod advertise;
mod delay_levels;
mod value;

pub use advertise::AdvertisedAddress;
pub use delay_levels::DelayLevels;
pub use value::MqttOrder;

use crate::proxies::TrustedProxies;
use advertise::IpWithOptionalPort;
use ringmq::Tls;
use ringmq_service::cluster_key;
use ringmq_service::exposure::{self, PortProtection};
use ringmq_service::settings::{self, ConfigError, OnOffFormat, SecondsFormat, SettingKey};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use value::{Port, Size, Trimmed};

/// A message of the largest size, and its headers.
const MESSAGE_BYTES: usize = (4 << 20) + (64 << 10);
/// How long brokers keep messages by default.
const RETENTION: Duration = Duration::from_secs(72 * 3600);
/// A JVM that starts on a busy host can be silent for many seconds in the middle of a handshake.
/// Artemis waits as long, and mosquitto longer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
/// With a shorter interval, gateways would take each other for dead all the time.
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_millis(100);

ringmq_service::settings! {
    /// Settings of a gateway. Each field is a key of the file, `RINGMQ_GATEWAY_NAME` in the
    /// environment, and `--name` as a flag. A port that is `None` is off, and `Some(0)` picks one.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Config;

    /// Name server addresses of the cluster, such as 127.0.0.1:9876; if not set, the client
    /// configuration of this host is used
    namesrv: String as Trimmed = String::new();
    /// PEM file with the CA certificates of the cluster, or "system". Enables TLS to the cluster;
    /// if not set, the client configuration of this host is used
    cluster_tls_ca: String as Trimmed = String::new();
    /// PEM file with the client certificate that the gateway presents to the cluster
    cluster_tls_cert: String as Trimmed = String::new();
    /// PEM file with the private key for cluster_tls_cert
    cluster_tls_key: String as Trimmed = String::new();
    /// Access control: off or on. With on, clients must authenticate, and requests are authorized
    /// by the ACLs of their user. It is always on if the cluster has access control
    access: bool as OnOffFormat = false;
    /// File with the shared secret that the cluster's servers use to authenticate each other;
    /// required with access = on
    cluster_key_file: String as Trimmed = String::new();
    /// User for clients without credentials when access = on; if not set, such clients are rejected
    anonymous_user: String as Trimmed = String::new();
    /// Maximum number of wrong passwords per second for one user from one IP address;
    /// that user is then rejected from that address for the rest of the second
    user_login_failures_max: u32 = 3;
    /// Maximum number of wrong passwords per second from one IP address; all passwords
    /// from that address are then rejected for the rest of the second
    address_login_failures_max: u32 = 100;
    /// Listen address that RocketMQ clients use as their name server; port 0 picks a free port
    listen: SocketAddr = ([127, 0, 0, 1], 10920).into();
    /// RocketMQ remoting port for the first broker; the port of each further broker is 4 higher. 0
    /// picks free ports
    broker_port: u16 = 10921;
    /// Port for gRPC clients; 0 disables it, "any" picks a free port
    grpc_port: Option<u16> as Port = Some(8081);
    /// Port for MQTT clients; 0 disables it, "any" picks a free port
    mqtt_port: Option<u16> as Port = Some(1883);
    /// Port for AMQP 1.0 (JMS) clients; 0 disables it, "any" picks a free port
    amqp_port: Option<u16> as Port = Some(5672);
    /// Port of the HTTP API, which sends and receives messages; 0 disables it, "any" picks a free port
    http_api_port: Option<u16> as Port = None;
    /// TLS-only MQTT port; needs mqtt_port and tls_certificate; 0 disables it
    mqtt_tls_port: Option<u16> as Port = Some(8883);
    /// TLS-only AMQP port, opened if amqp_port and tls_certificate are set; 0 disables it
    amqp_tls_port: Option<u16> as Port = Some(5671);
    /// Listen address for metrics and health checks, or off; port 0 picks a free port
    http_listen: Option<SocketAddr> = None;
    /// File with a token that requests for /metrics must send as `Authorization: Bearer TOKEN`. If
    /// not set, /metrics needs no authentication
    metrics_token_file: Option<PathBuf> = None;
    /// PEM file with the certificate presented to TLS clients; if not set, the gateway generates a
    /// self-signed certificate
    tls_certificate: String as Trimmed = String::new();
    /// PEM file with the private key for the server certificate
    tls_key: String as Trimmed = String::new();
    /// Reject plain text on every port, and serve metrics over HTTPS if tls_certificate is set.
    /// Name servers then do not forward RocketMQ clients to this gateway
    tls_required: bool = false;
    /// PEM file with CA certificates. Enables mutual TLS: clients must present a certificate signed
    /// by one of them; needs tls_required or tls_client_optional
    tls_client_ca: String as Trimmed = String::new();
    /// With tls_client_ca, also accept clients without a certificate
    tls_client_optional: bool = false;
    /// With on, a client without credentials is the user named in its certificate; needs
    /// tls_client_ca and access = on
    certificate_users: bool as OnOffFormat = false;
    /// IP address advertised to clients; if not set, the address that the client connected to. With
    /// IP:PORT, remoting clients are told this port instead of broker_port
    advertise: Option<AdvertisedAddress> as IpWithOptionalPort = None;
    /// Addresses or networks of the proxies whose PROXY header or X-Forwarded-For gives the client's
    /// address, separated by semicolons
    trusted_proxies: TrustedProxies = TrustedProxies::default();
    /// Allow listening on a non-loopback address without access = on, tls_required, tls_certificate
    /// and TLS to the cluster
    insecure: bool = false;
    /// Register with the name servers, so that they forward RocketMQ clients to this gateway
    register: bool = true;
    /// Register even if RINGMQ_CLUSTER_NAME selects one of several clusters that share the name
    /// servers. All their RocketMQ clients then use this cluster, so set it for only one
    register_among_clusters: bool = false;
    /// Maximum number of connections
    connections_max: usize = 10_000;
    /// Maximum number of MQTT and AMQP clients shown in client listings
    listed_max: usize = 1_000;
    /// Maximum size of a request frame, or of a batch in the HTTP API
    frame_bytes_max: usize as Size = 16 << 20;
    /// Maximum size of a remoting frame header
    header_bytes_max: usize as Size = 256 << 10;
    /// Maximum number of in-flight requests per connection
    requests_max: usize = 16_384;
    /// Maximum total size of in-flight requests per connection
    request_bytes_max: usize as Size = 64 << 20;
    /// Maximum total size of the requests of all protocols, and of HTTP responses. A user gets a
    /// quarter of it; without access control, a protocol gets half
    buffer_bytes_max: usize as Size = 128 << 20;
    /// Maximum size of unsent responses per connection; above it, no more messages are fetched for
    /// that connection
    answer_bytes_max: usize as Size = 32 << 20;
    /// Maximum size of the messages in one response to a remoting or HTTP client, uncompressed or as
    /// JSON; a single message always fits
    response_bytes_max: usize as Size = 8 << 20;
    /// HTTP/2 window of a gRPC request. Raise it for large messages over a long round trip; a
    /// connection can buffer up to 1 024 windows
    grpc_window_bytes: usize as Size = 64 << 10;
    /// Maximum number of consumer groups whose IDs are cached
    groups_max: usize = 100_000;
    /// Maximum number of RocketMQ clients registered as producers or consumers
    clients_max: usize = 100_000;
    /// Maximum number of producer groups that use transactions
    transaction_groups_max: usize = 1_000;
    /// Maximum number of consumers that the gateway runs for gRPC, POP and HTTP clients. Clients share
    /// one only if their user, IP address and subscription are equal. A user gets a quarter of them
    receivers_max: usize = 10_000;
    /// Maximum number of broker connections for the consumers of one user. A consumer counts one for
    /// each shard with queues of its topic, on the broker that has the most such shards
    user_consumer_connections_max: usize = 2_500;
    /// Maximum number of unacknowledged messages across all gRPC push consumers
    held_max: usize = 1_000_000;
    /// Maximum number of queues locked by orderly consumers
    locks_max: usize = 1_000_000;
    /// Maximum time that a long poll waits for messages
    poll_max: Duration as SecondsFormat = Duration::from_secs(30);
    /// Timeout for storing a message on a broker
    send_timeout: Duration as SecondsFormat = Duration::from_millis(2_500);
    /// Time after which a connection is closed if the client does not read any of the data sent to
    /// it
    write_timeout: Duration as SecondsFormat = Duration::from_secs(30);
    /// Time after which an idle connection is closed
    idle_timeout: Duration as SecondsFormat = Duration::from_secs(120);
    /// Time without a heartbeat after which a client is considered offline
    client_expiry: Duration as SecondsFormat = Duration::from_secs(120);
    /// Time after which an orderly consumer's queue lock expires unless it is renewed
    lock_time: Duration as SecondsFormat = Duration::from_secs(60);
    /// Maximum time that a gRPC push consumer may hold a message before it is redelivered
    consume_timeout: Duration as SecondsFormat = Duration::from_secs(3 * 3600);
    /// Maximum number of messages in a queue for a new consumer group to start at offset 0,
    /// provided that no message has expired yet
    young_queue_messages: u64 = 1_000_000;
    /// Delays of RocketMQ's delay levels, as in its setting messageDelayLevel; must be the same on all
    /// gateways
    delay_levels: DelayLevels = DelayLevels::default();
    /// Mapping of MQTT topic filters to RingMQ topics, such as
    /// orders/#=orders;devices/+/cmd=commands;#=mqtt
    mqtt_topics: String as Trimmed = "#=mqtt".to_owned();
    /// Origins or host names of the web pages that may use MQTT over WebSocket, separated by
    /// semicolons, or *; ignored if every client needs a password
    mqtt_origins: String as Trimmed = "localhost;127.0.0.1;[::1]".to_owned();
    /// Number of queues of a topic that an MQTT or AMQP client creates. They are on one broker;
    /// only with 1 do all messages stay in order
    created_queues: u32 = 1;
    /// Which MQTT messages stay in order in a topic with several queues: those of an MQTT topic
    /// (topic), or those of a client (publisher)
    mqtt_order: MqttOrder = MqttOrder::Topic;
    /// Maximum size of an MQTT packet
    mqtt_packet_bytes_max: usize as Size = MESSAGE_BYTES;
    /// Maximum length of an MQTT topic name or topic filter
    mqtt_topic_bytes_max: usize as Size = 1_024;
    /// Maximum number of levels in an MQTT topic name or topic filter
    mqtt_topic_levels_max: usize = 32;
    /// Maximum length of an MQTT client ID
    mqtt_client_id_bytes_max: usize as Size = 256;
    /// Maximum number of subscriptions per MQTT client
    mqtt_subscriptions_max: usize = 10_000;
    /// Maximum number of unacknowledged messages that an MQTT client may publish (Receive Maximum)
    mqtt_receive_max: u16 = 256;
    /// Maximum number of unacknowledged messages delivered to an MQTT client
    mqtt_unacknowledged_max: usize = 1_024;
    /// Maximum number of messages buffered per MQTT client; further messages are read from the log
    /// later
    mqtt_waiting_max: usize = 1_000;
    /// Maximum total size of buffered and unacknowledged messages per MQTT client
    mqtt_waiting_bytes_max: usize as Size = 1 << 20;
    /// Time that an MQTT subscriber may lag before its QoS 0 messages are dropped
    mqtt_lag_max: Duration as SecondsFormat = Duration::from_secs(30);
    /// Maximum number of lagging MQTT clients that catch up from the log concurrently
    mqtt_catching_up_max: usize = 64;
    /// Maximum memory for the index by which resumed MQTT sessions find the messages that they
    /// missed
    mqtt_index_bytes: usize as Size = 256 << 20;
    /// Time within which an MQTT client must send CONNECT
    mqtt_connect_timeout: Duration as SecondsFormat = HANDSHAKE_TIMEOUT;
    /// Timeout for storing a message from an MQTT or AMQP client
    mqtt_send_timeout: Duration as SecondsFormat = Duration::from_secs(30);
    /// Maximum session expiry interval of a persistent MQTT session
    mqtt_session_expiry_max: Duration as settings::DeletionTimeFormat = RETENTION;
    /// Interval at which the gateway sends heartbeats to other gateways and checkpoints its MQTT
    /// sessions; must be the same on all gateways
    mqtt_checkpoint_interval: Duration as SecondsFormat = Duration::from_secs(5);
    /// Time within which the gateway disconnects its MQTT clients during shutdown
    mqtt_drain_time: Duration as SecondsFormat = Duration::from_secs(10);
    /// Maximum number of retained MQTT messages per user
    mqtt_retained_max: usize = 1_000_000;
    /// Maximum size of a retained MQTT message
    mqtt_retained_bytes_max: usize as Size = 4 << 20;
    /// Acknowledge and drop a message of an MQTT 3.1 or 3.1.1 client that is denied or can never be
    /// stored, instead of closing the connection
    mqtt_drop_rejected: bool = false;
    /// Deliver MQTT messages that have the retain flag, but do not retain them
    mqtt_forget_retained: bool = false;
    /// Maximum size of an AMQP frame
    amqp_frame_bytes_max: usize as Size = 1 << 20;
    /// Maximum size of an AMQP message, including its properties
    amqp_message_bytes_max: usize as Size = MESSAGE_BYTES;
    /// Maximum number of sessions per AMQP connection
    amqp_sessions_max: usize = 256;
    /// Maximum number of links (producers and consumers) per AMQP connection
    amqp_links_max: usize = 1_024;
    /// Maximum number of in-flight messages that an AMQP client may send per link (link credit)
    amqp_receive_max: u16 = 100;
    /// Maximum number of unsettled messages per AMQP consumer
    amqp_unsettled_max: usize = 10_000;
    /// Maximum size of unsent data per AMQP connection; above it, no more messages are fetched for
    /// that connection
    amqp_waiting_bytes_max: usize as Size = 1 << 20;
    /// Maximum time from the first message sent in an AMQP transaction to its commit
    amqp_transaction_timeout: Duration as SecondsFormat = Duration::from_secs(900);
    /// Time within which an AMQP client must authenticate and open its connection
    amqp_connect_timeout: Duration as SecondsFormat = HANDSHAKE_TIMEOUT;
    /// Time after which an idle AMQP connection is closed
    amqp_idle_timeout: Duration as SecondsFormat = Duration::from_secs(120);
    /// Time within which an HTTP client must send the head of a request, and the longest pause in its
    /// body
    http_api_read_timeout: Duration as SecondsFormat = Duration::from_secs(10);
    /// Time after which the remaining lines of an HTTP batch fail. Keep it below the timeouts of
    /// proxies and clients, which repeat a batch without a response
    http_api_batch_timeout: Duration as SecondsFormat = Duration::from_secs(50);
}

impl Config {
    /// The cluster key, if there is one.
    pub(crate) fn cluster_key(&self) -> anyhow::Result<Option<String>> {
        let path = Some(&self.cluster_key_file).filter(|path| !path.is_empty());
        anyhow::ensure!(
            path.is_some() || !self.access,
            "access = on requires the cluster key to act on behalf of users: create it with \
             `ringmq generate cluster-key FILE`, and set cluster_key_file"
        );
        let key = path.map(|path| cluster_key::read(Path::new(path))).transpose();
        key.map_err(|reason| anyhow::anyhow!("cluster_key_file: {reason}"))
    }

    /// Rejects security settings that would have no effect, and a non-loopback listener without TLS
    /// and access control.
    fn check_exposure(&self) -> Result<(), ConfigError> {
        if !self.tls_client_ca.is_empty() && !self.tls_required && !self.tls_client_optional {
            let reason = "clients without TLS would need no certificate of tls_client_ca: set \
                          tls_required, or tls_client_optional";
            return Err(invalid_setting("tls_client_ca", reason));
        }
        if self.certificate_users && (!self.access || self.tls_client_ca.is_empty()) {
            let reason = "it has no effect without tls_client_ca and access = on";
            return Err(invalid_setting("certificate_users", reason));
        }
        if !exposure::needs_protection(self.listen.ip(), self.insecure) {
            return Ok(());
        }
        let cluster_tls =
            self.cluster_tls().map_err(|error| invalid_setting("cluster_tls_ca", error))?;
        let guards = [
            (self.access, "access = on"),
            (self.tls_required, "tls_required"),
            (!self.tls_certificate.is_empty(), "tls_cert and tls_key"),
            (cluster_tls.is_some(), "cluster_tls_ca"),
        ];
        let missing: Vec<_> = guards.iter().filter(|(is_set, _)| !is_set).map(|it| it.1).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "anyone on the network could use {}, or read what clients send: set {}. Or listen on \
             127.0.0.1, or add --insecure if the network is trusted",
            self.listen,
            missing.join(", ")
        );
        Err(invalid_setting("listen", reason))
    }

    /// How connections to the cluster are encrypted, if they are.
    pub(crate) fn cluster_tls(&self) -> ringmq::Result<Option<Tls>> {
        let file = |path: &str| (!path.is_empty()).then(|| PathBuf::from(path));
        let cert = file(&self.cluster_tls_cert);
        let key = file(&self.cluster_tls_key);
        match Tls::from_files(file(&self.cluster_tls_ca), cert, key)? {
            None => Tls::from_env(),
            named => Ok(named),
        }
    }
}

impl settings::ServerSettings for Config {
    const KEYS: &'static [SettingKey<Config>] = KEYS;
    const ENV_PREFIX: &'static str = "RINGMQ_GATEWAY_";
    const SYNONYMS: &'static [(&'static str, &'static str)] = &[
        ("tls_cert", "tls_certificate"),
        ("max_connections", "connections_max"),
        ("unsent_bytes_max", "answer_bytes_max"),
        ("fetch_bytes_max", "response_bytes_max"),
        ("store_timeout", "mqtt_send_timeout"),
        ("amqp_send_timeout", "mqtt_send_timeout"),
    ];

    fn check(&self) -> Result<(), ConfigError> {
        self.check_exposure()?;
        if self.broker_port == 0 && self.advertise.is_some_and(|it| it.broker_port.is_some()) {
            let reason = "its port stands for broker_port, which must not be 0 then";
            return Err(invalid_setting("advertise", reason));
        }
        if self.mqtt_checkpoint_interval < CHECKPOINT_INTERVAL_MIN {
            return Err(invalid_setting(
                "mqtt_checkpoint_interval",
                format!("at least {CHECKPOINT_INTERVAL_MIN:?}"),
            ));
        }
        let counts = [
            ("created_queues", self.created_queues),
            ("user_login_failures_max", self.user_login_failures_max),
            ("address_login_failures_max", self.address_login_failures_max),
        ];
        match counts.into_iter().find(|(_, count)| *count == 0) {
            Some((key, _)) => Err(invalid_setting(key, "at least 1")),
            None => Ok(()),
        }
    }

    fn warning(&self) -> Option<String> {
        let tls = self.tls_required && !self.tls_certificate.is_empty();
        let access_control = self.metrics_token_file.is_some();
        let protection = PortProtection { tls, access_control };
        exposure::metrics_warning(self.http_listen, self.insecure, protection)
    }
}

fn invalid_setting(key: &'static str, reason: impl ToString) -> ConfigError {
    ConfigError::Rejected { key, reason: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_service::settings::{ServerSettings as _, SettingLayers, SettingSource};

    #[test]
    fn every_setting_reads_back_as_it_is_shown() {
        for key in KEYS {
            let mut config = Config::default();
            let shown = (key.show)(&config);
            (key.set)(&mut config, &shown).unwrap_or_else(|error| panic!("{}: {error}", key.name));
            assert_eq!(config, Config::default(), "{}", key.name);
        }
    }

    #[test]
    fn values_that_cannot_work_are_rejected() {
        let set = |name: &str, text: &str| {
            let key = KEYS.iter().find(|key| key.name == name).unwrap();
            (key.set)(&mut Config::default(), text).unwrap_err()
        };
        assert!(set("frame_bytes_max", "4 GiB").contains("511 MiB"));
        assert!(set("frame_bytes_max", "0 B").contains("1 byte"));
        assert!(!set("advertise", "gateway").is_empty() && !set("listen", "127.0.0.1").is_empty());
    }

    #[test]
    fn beyond_loopback_every_guard_is_needed_and_the_missing_one_is_named() {
        let guards = [
            ("access", "on"),
            ("tls_required", "true"),
            ("tls_cert", "server.pem"),
            ("cluster_tls_ca", "system"),
        ];
        for missing in 0..=guards.len() {
            let mut layers = SettingLayers::<Config>::default();
            let given = guards.iter().enumerate().filter(|(at, _)| *at != missing).map(|it| it.1);
            for (name, value) in given.chain(&[("listen", "0.0.0.0:10920")]) {
                layers.put(name, (*value).to_owned(), SettingSource::Application).unwrap();
            }
            let config = layers.parse_unvalidated().unwrap();
            match (layers.resolve(), guards.get(missing)) {
                (Err(error), Some((name, _))) => {
                    assert!(error.to_string().contains(&format!("set {name}")), "{error}")
                }
                (checked, guard) => {
                    assert!(checked.is_ok() && guard.is_none(), "{checked:?} {guard:?}")
                }
            }
            assert!(Config { insecure: true, ..config }.check().is_ok());
        }
    }

    #[test]
    fn a_setting_is_read_under_a_synonym_but_not_under_two_names() {
        let from_file = |text| {
            let mut layers = SettingLayers::<Config>::default();
            layers.load_toml(Path::new("a.toml"), text).and_then(|()| layers.resolve())
        };
        let config = from_file("store_timeout = 7").unwrap();
        assert_eq!(config.mqtt_send_timeout, Duration::from_secs(7));
        assert_eq!(
            from_file("max_connections = 100\nconnections_max = 200").unwrap_err().to_string(),
            "a.toml: connections_max and max_connections are the same setting: remove one of them"
        );
        let variables = ["RINGMQ_GATEWAY_MAX_CONNECTIONS", "RINGMQ_GATEWAY_CONNECTIONS_MAX"];
        let variables = variables.into_iter().map(|name| (name, "1"));
        assert!(SettingLayers::<Config>::default().load_environment(variables).is_err());
    }

    #[test]
    fn the_variables_of_a_kubernetes_service_are_ignored() {
        let mut layers = SettingLayers::<Config>::default();
        let variable = ("RINGMQ_GATEWAY_MQTT_PORT".to_owned(), "tcp://10.0.0.7:1883".to_owned());
        layers.load_environment([variable].into_iter()).unwrap();
        assert_eq!(layers.resolve().unwrap(), Config::default());
    }
}
