//! Settings: flags win over the environment, the environment over a file, and a file over the
//! defaults.

use ringmq::Tls;
use ringmq_service::cluster_key;
use ringmq_service::settings::{Config as Settings, Key};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

/// Settings of a gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Addresses of the cluster's name servers. Empty: as for any client of this host.
    pub namesrv: String,
    /// File with the authorities of the cluster's certificates, or `system`. If this and the next two are
    /// empty: as for any client of this host.
    pub cluster_tls_ca: String,
    /// File with the gateway's own certificate, if the cluster's servers ask for one.
    pub cluster_tls_cert: String,
    /// File with its private key.
    pub cluster_tls_key: String,
    /// Serve only clients that sign their requests with an access key, each with the rights of its user.
    pub access: bool,
    /// File with the secret by which the servers of the cluster know each other. With it, the gateway is
    /// one of them.
    pub cluster_key_file: String,
    /// With `access`: the user for clients that sign nothing. Empty: they are refused.
    pub anonymous_user: String,
    /// Address for what clients ask name servers. Port 0 picks one.
    pub listen: SocketAddr,
    /// Port for the first broker; each further one has a port four above. 0 picks free ones.
    pub broker_port: u16,
    /// Port for clients with gRPC: `None` switches it off, and 0 picks a free one.
    pub grpc_port: Option<u16>,
    /// Port for clients with MQTT: `None` switches it off, and 0 picks a free one.
    pub mqtt_port: Option<u16>,
    /// Port for clients with AMQP 1.0, as JMS uses it: `None` switches it off, and 0 picks a free one.
    pub amqp_port: Option<u16>,
    /// Port for clients with MQTT that takes only TLS. It is open if `mqtt_port` is, and the gateway has a
    /// `tls_certificate`.
    pub mqtt_tls_port: Option<u16>,
    /// The same for AMQP.
    pub amqp_tls_port: Option<u16>,
    /// Address of metrics and health checks. `None` switches them off, and port 0 picks one.
    pub http_listen: Option<SocketAddr>,
    /// File with the certificate that clients see, and those that vouch for it. Empty: the gateway makes
    /// a certificate for itself.
    pub tls_certificate: String,
    /// File with its private key.
    pub tls_key: String,
    /// Refuse plain text on every port.
    pub tls_required: bool,
    /// File with the CAs of which clients must show a certificate. Empty: they need none.
    pub tls_client_ca: String,
    /// Clients may also come without one.
    pub tls_client_optional: bool,
    /// The name in a client's certificate is that of its user.
    pub certificate_users: bool,
    /// Address at which clients reach the gateway. `None`: the one that they connected to.
    pub advertise: Option<IpAddr>,
    /// Listen beyond loopback, although clients need no password.
    pub insecure: bool,
    /// Register at the name servers, which then pass RocketMQ's clients on to this gateway.
    pub register: bool,
    /// Most connections.
    pub connections_max: usize,
    /// Most clients with MQTT and AMQP that operators see.
    pub listed_max: usize,
    /// Longest frame.
    pub frame_bytes_max: usize,
    /// Longest header of a frame.
    pub header_bytes_max: usize,
    /// Most requests of one connection at a time.
    pub requests_max: usize,
    /// Most bytes of requests of one connection at a time.
    pub request_bytes_max: usize,
    /// No messages are read for a client that has this many bytes to take.
    pub answer_bytes_max: usize,
    /// Most bytes of messages in one response, after decompression. One message always fits.
    pub response_bytes_max: usize,
    /// Bytes of a gRPC request that a client sends before they are read.
    pub grpc_window_bytes: usize,
    /// Most groups whose numbers are remembered.
    pub groups_max: usize,
    /// Most clients that say what they consume and produce.
    pub clients_max: usize,
    /// Most groups whose producers begin transactions.
    pub transaction_groups_max: usize,
    /// Most groups, topics and filters for which clients with gRPC receive.
    pub receivers_max: usize,
    /// Most messages that push consumers with gRPC have at a time.
    pub held_max: usize,
    /// Most queues that orderly consumers have locked.
    pub locks_max: usize,
    /// Longest wait for messages.
    pub poll_max: Duration,
    /// Longest time for storing a message.
    pub send_timeout: Duration,
    /// A client that takes nothing for this long is closed.
    pub write_timeout: Duration,
    /// A connection silent for this long is closed.
    pub idle_timeout: Duration,
    /// A client without a heartbeat for this long is gone.
    pub client_expiry: Duration,
    /// A queue that an orderly consumer locked is free after this time.
    pub lock_time: Duration,
    /// A push consumer with gRPC that has a message for this long loses it.
    pub consume_timeout: Duration,
    /// A new group reads a queue from its first message if it has at most this many and lost none.
    pub young_queue_messages: u64,
    /// Which names of MQTT belong to which topic, as in `orders/#=orders;#=mqtt`.
    pub mqtt_topics: String,
    /// Origins or hosts of the pages from which browsers may connect without a password.
    pub mqtt_origins: String,
    /// Queues of a topic that an MQTT or AMQP client creates. They are on one broker.
    pub created_queues: u32,
    /// Which MQTT messages stay in order in a topic with several queues.
    pub mqtt_order: MqttOrder,
    /// Longest packet of an MQTT client.
    pub mqtt_packet_bytes_max: usize,
    /// Longest name or filter of an MQTT client.
    pub mqtt_topic_bytes_max: usize,
    /// Most levels of one.
    pub mqtt_topic_levels_max: usize,
    /// Longest id of an MQTT client.
    pub mqtt_client_id_bytes_max: usize,
    /// Most subscriptions of an MQTT client.
    pub mqtt_subscriptions_max: usize,
    /// Most messages that an MQTT client sends before the first is acknowledged.
    pub mqtt_receive_max: u16,
    /// Most messages that an MQTT client gets before it acknowledges the first.
    pub mqtt_unacknowledged_max: usize,
    /// Most messages that wait for an MQTT client. Others are left in the log.
    pub mqtt_waiting_max: usize,
    /// Most bytes of them, and of messages that it has not acknowledged.
    pub mqtt_waiting_bytes_max: usize,
    /// Most MQTT clients that read the log at a time because they were too slow.
    pub mqtt_catching_up_max: usize,
    /// Most memory for the offsets of MQTT topics, by which sessions find what they missed.
    pub mqtt_index_bytes: usize,
    /// An MQTT client must say who it is within this time.
    pub mqtt_connect_timeout: Duration,
    /// Longest time for storing a message of an MQTT or AMQP client.
    pub mqtt_send_timeout: Duration,
    /// Longest time for which a session of an MQTT client outlives its connection.
    pub mqtt_session_expiry_max: Duration,
    /// How often the gateway tells the others that it lives, and where its sessions are.
    pub mqtt_checkpoint_interval: Duration,
    /// A gateway that stops disconnects its MQTT clients within this time.
    pub mqtt_drain_time: Duration,
    /// Most topics of MQTT of which a message is kept for later subscribers.
    pub mqtt_retained_max: usize,
    /// Longest message that is kept.
    pub mqtt_retained_bytes_max: usize,
    /// Deliver messages that are to be kept for later subscribers, and keep none.
    pub mqtt_forget_retained: bool,
    /// Longest frame of an AMQP client.
    pub amqp_frame_bytes_max: usize,
    /// Longest message of one, with its properties.
    pub amqp_message_bytes_max: usize,
    /// Most sessions of an AMQP connection.
    pub amqp_sessions_max: usize,
    /// Most links of one: producers and consumers of all its sessions.
    pub amqp_links_max: usize,
    /// Most messages that an AMQP client sends on a link before the first is stored.
    pub amqp_receive_max: u16,
    /// Most messages that a consumer with AMQP gets before it settles the first.
    pub amqp_unsettled_max: usize,
    /// No more messages are received for an AMQP connection that has this many bytes to take.
    pub amqp_waiting_bytes_max: usize,
    /// Longest time from the first message that is sent in a transaction to its commit.
    pub amqp_transaction_timeout: Duration,
    /// An AMQP client must say who it is within this time.
    pub amqp_connect_timeout: Duration,
    /// An AMQP client that says nothing for this long is gone.
    pub amqp_idle_timeout: Duration,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            namesrv: String::new(),
            cluster_tls_ca: String::new(),
            cluster_tls_cert: String::new(),
            cluster_tls_key: String::new(),
            access: false,
            cluster_key_file: String::new(),
            anonymous_user: String::new(),
            listen: ([127, 0, 0, 1], 10920).into(),
            broker_port: 10921,
            grpc_port: Some(8081),
            mqtt_port: Some(1883),
            amqp_port: Some(5672),
            mqtt_tls_port: Some(8883),
            amqp_tls_port: Some(5671),
            http_listen: None,
            tls_certificate: String::new(),
            tls_key: String::new(),
            tls_required: false,
            tls_client_ca: String::new(),
            tls_client_optional: false,
            certificate_users: false,
            advertise: None,
            insecure: false,
            register: true,
            connections_max: 10_000,
            listed_max: 1_000,
            frame_bytes_max: 16 << 20,
            header_bytes_max: 256 << 10,
            requests_max: 16_384,
            request_bytes_max: 64 << 20,
            answer_bytes_max: 32 << 20,
            response_bytes_max: 8 << 20,
            grpc_window_bytes: 64 << 10,
            groups_max: 100_000,
            clients_max: 100_000,
            transaction_groups_max: 1_000,
            receivers_max: 10_000,
            held_max: 1_000_000,
            locks_max: 1_000_000,
            poll_max: Duration::from_secs(30),
            send_timeout: Duration::from_millis(2_500),
            write_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(120),
            client_expiry: Duration::from_secs(120),
            lock_time: Duration::from_secs(60),
            consume_timeout: Duration::from_secs(3 * 3600),
            young_queue_messages: 1_000_000,
            mqtt_topics: "#=mqtt".to_owned(),
            mqtt_origins: "localhost;127.0.0.1;[::1]".to_owned(),
            created_queues: 1,
            mqtt_order: MqttOrder::Topic,
            // A message of the largest size, and what is sent with it.
            mqtt_packet_bytes_max: (4 << 20) + (64 << 10),
            mqtt_topic_bytes_max: 1_024,
            mqtt_topic_levels_max: 32,
            mqtt_client_id_bytes_max: 256,
            mqtt_subscriptions_max: 1_000,
            mqtt_receive_max: 256,
            mqtt_unacknowledged_max: 1_024,
            mqtt_waiting_max: 1_000,
            mqtt_waiting_bytes_max: 1 << 20,
            mqtt_catching_up_max: 64,
            mqtt_index_bytes: 256 << 20,
            mqtt_connect_timeout: Duration::from_secs(5),
            mqtt_send_timeout: Duration::from_secs(30),
            mqtt_checkpoint_interval: Duration::from_secs(5),
            mqtt_drain_time: Duration::from_secs(10),
            mqtt_retained_max: 1_000_000,
            mqtt_retained_bytes_max: 4 << 20,
            // As long as brokers keep messages.
            mqtt_session_expiry_max: Duration::from_secs(72 * 3600),
            mqtt_forget_retained: false,
            amqp_frame_bytes_max: 1 << 20,
            // A message of the largest size, and what is sent with it.
            amqp_message_bytes_max: (4 << 20) + (64 << 10),
            amqp_sessions_max: 256,
            amqp_links_max: 1_024,
            amqp_receive_max: 100,
            amqp_unsettled_max: 10_000,
            amqp_waiting_bytes_max: 1 << 20,
            amqp_transaction_timeout: Duration::from_secs(900),
            amqp_connect_timeout: Duration::from_secs(5),
            amqp_idle_timeout: Duration::from_secs(120),
        }
    }
}

macro_rules! keys {
    ($($name:ident: $kind:ty, $help:literal;)*) => {
        /// Every setting.
        const KEYS: &[Key<Config>] = &[$(Key {
            name: stringify!($name),
            about: $help,
            set: |config, text| {
                config.$name = <$kind as Setting>::read(text)?.into();
                Ok(())
            },
            show: |config| <$kind as Setting>::show(&config.$name),
            doubt: |text| {
                let is_duration = stringify!($kind) == "Duration";
                ringmq_units::doubt(text).filter(|_| is_duration)
            },
        },)*];
    };
}

keys! {
    namesrv: String, "Name server addresses of the cluster, such as 127.0.0.1:9876; if not set, \
                      the client configuration of this host is used";
    cluster_tls_ca: String, "PEM file with the CA certificates of the cluster, or \"system\". \
                             Enables TLS to the cluster; if not set, the client configuration of \
                             this host is used";
    cluster_tls_cert: String, "PEM file with the client certificate that the gateway presents to \
                               the cluster";
    cluster_tls_key: String, "PEM file with the private key for cluster_tls_cert";
    access: Switch, "Access control: off or on. With on, clients must authenticate, and requests \
                     are authorized by the ACLs of their user";
    cluster_key_file: String, "File with the shared secret that the cluster's servers use to \
                               authenticate each other; required with access = on";
    anonymous_user: String, "User for clients without credentials when access = on; if not set, \
                             such clients are rejected";
    listen: SocketAddr, "Listen address that RocketMQ clients use as their name server; port 0 \
                         picks a free port";
    broker_port: u16, "RocketMQ remoting port for the first broker; the port of each further \
                       broker is 4 higher. 0 picks free ports";
    grpc_port: Option<u16>, "Port for gRPC clients; 0 disables it, \"any\" picks a free port";
    mqtt_port: Option<u16>, "Port for MQTT clients; 0 disables it, \"any\" picks a free port";
    amqp_port: Option<u16>, "Port for AMQP 1.0 (JMS) clients; 0 disables it, \"any\" picks a free \
                             port";
    mqtt_tls_port: Option<u16>, "TLS-only MQTT port; needs mqtt_port and tls_certificate; \
                                 0 disables it";
    amqp_tls_port: Option<u16>, "TLS-only AMQP port, opened if amqp_port and tls_certificate are \
                                 set; 0 disables it";
    http_listen: Option<SocketAddr>, "Listen address for metrics and health checks, or off; port 0 \
                                      picks a free port";
    tls_certificate: String, "PEM file with the certificate presented to TLS clients; if not set, \
                              the gateway generates a self-signed certificate";
    tls_key: String, "PEM file with the private key for the server certificate";
    tls_required: bool, "Reject plain text on every port, and serve metrics over HTTPS if tls_certificate \
                         is set. Name servers then do not forward RocketMQ clients to this gateway";
    tls_client_ca: String, "PEM file with CA certificates. Enables mutual TLS: clients must present a \
                            certificate signed by one of them; needs tls_required or tls_client_optional";
    tls_client_optional: bool, "With tls_client_ca, also accept clients without a certificate";
    certificate_users: Switch, "With on, a client without credentials is the user named in its \
                                certificate; needs tls_client_ca and access = on";
    advertise: Option<IpAddr>, "IP address advertised to clients; if not set, the address that the \
                                client connected to";
    insecure: bool, "Allow listening on a non-loopback address without access = on, tls_required, \
                     tls_certificate and TLS to the cluster";
    register: bool, "Register with the name servers, so that they forward RocketMQ clients to this \
                     gateway";
    connections_max: usize, "Maximum number of connections";
    listed_max: usize, "Maximum number of MQTT and AMQP clients shown in client listings";
    frame_bytes_max: Bytes, "Maximum size of a request frame";
    header_bytes_max: Bytes, "Maximum size of a remoting frame header";
    requests_max: usize, "Maximum number of in-flight requests per connection";
    request_bytes_max: Bytes, "Maximum total size of in-flight requests per connection";
    answer_bytes_max: Bytes, "Maximum size of unsent responses per connection; above it, no more \
                              messages are fetched for that connection";
    response_bytes_max: Bytes, "Maximum uncompressed size of the messages in one response to a \
                                remoting client; a single message always fits";
    grpc_window_bytes: Bytes, "HTTP/2 window of a gRPC request. Raise it for large messages over a long \
                               round trip; a connection can buffer up to 1 024 windows";
    groups_max: usize, "Maximum number of consumer groups whose IDs are cached";
    clients_max: usize, "Maximum number of RocketMQ clients registered as producers or consumers";
    transaction_groups_max: usize, "Maximum number of producer groups that use transactions";
    receivers_max: usize, "Maximum number of (group, topic, filter) combinations that gRPC clients \
                           receive from";
    held_max: usize, "Maximum number of unacknowledged messages across all gRPC push consumers";
    locks_max: usize, "Maximum number of queues locked by orderly consumers";
    poll_max: Duration, "Maximum time that a long poll waits for messages";
    send_timeout: Duration, "Timeout for storing a message on a broker";
    write_timeout: Duration, "Time after which a connection is closed if the client does not read \
                              any of the data sent to it";
    idle_timeout: Duration, "Time after which an idle connection is closed";
    client_expiry: Duration, "Time without a heartbeat after which a client is considered offline";
    lock_time: Duration, "Time after which an orderly consumer's queue lock expires unless it is \
                          renewed";
    consume_timeout: Duration, "Maximum time that a gRPC push consumer may hold a message before \
                                it is redelivered";
    young_queue_messages: u64, "Maximum number of messages in a queue for a new consumer group to \
                                start at offset 0, provided that no message has expired yet";
    mqtt_topics: String, "Mapping of MQTT topic filters to RingMQ topics, such as \
                          orders/#=orders;devices/+/cmd=commands;#=mqtt";
    mqtt_origins: String, "Origins or host names of the web pages that may use MQTT over WebSocket, \
                           separated by semicolons, or *; ignored if every client needs a password";
    created_queues: u32, "Number of queues of a topic that an MQTT or AMQP client creates. They are \
                          on one broker; only with 1 do all messages stay in order";
    mqtt_order: MqttOrder, "Which MQTT messages stay in order in a topic with several queues: those \
                            of an MQTT topic (topic), or those of a client (publisher)";
    mqtt_packet_bytes_max: Bytes, "Maximum size of an MQTT packet";
    mqtt_topic_bytes_max: Bytes, "Maximum length of an MQTT topic name or topic filter";
    mqtt_topic_levels_max: usize, "Maximum number of levels in an MQTT topic name or topic filter";
    mqtt_client_id_bytes_max: Bytes, "Maximum length of an MQTT client ID";
    mqtt_subscriptions_max: usize, "Maximum number of subscriptions per MQTT client";
    mqtt_receive_max: u16, "Maximum number of unacknowledged messages that an MQTT client may \
                            publish (Receive Maximum)";
    mqtt_unacknowledged_max: usize, "Maximum number of unacknowledged messages delivered to an \
                                     MQTT client";
    mqtt_waiting_max: usize, "Maximum number of messages buffered per MQTT client; further \
                              messages are read from the log later";
    mqtt_waiting_bytes_max: Bytes, "Maximum total size of buffered and unacknowledged messages per \
                                    MQTT client";
    mqtt_catching_up_max: usize, "Maximum number of lagging MQTT clients that catch up from the \
                                  log concurrently";
    mqtt_index_bytes: Bytes, "Maximum memory for the index by which resumed MQTT sessions find the \
                              messages that they missed";
    mqtt_connect_timeout: Duration, "Time within which an MQTT client must send CONNECT";
    mqtt_send_timeout: Duration, "Timeout for storing a message from an MQTT or AMQP client";
    mqtt_session_expiry_max: Duration, "Maximum session expiry interval of a persistent MQTT \
                                        session";
    mqtt_checkpoint_interval: Duration, "Interval at which the gateway sends heartbeats to other \
                                         gateways and checkpoints its MQTT sessions; must be the \
                                         same on all gateways";
    mqtt_drain_time: Duration, "Time within which the gateway disconnects its MQTT clients during \
                                shutdown";
    mqtt_retained_max: usize, "Maximum number of MQTT topics with a retained message";
    mqtt_retained_bytes_max: Bytes, "Maximum size of a retained MQTT message";
    mqtt_forget_retained: bool, "Deliver MQTT messages that have the retain flag, but do not \
                                 retain them";
    amqp_frame_bytes_max: Bytes, "Maximum size of an AMQP frame";
    amqp_message_bytes_max: Bytes, "Maximum size of an AMQP message, including its properties";
    amqp_sessions_max: usize, "Maximum number of sessions per AMQP connection";
    amqp_links_max: usize, "Maximum number of links (producers and consumers) per AMQP connection";
    amqp_receive_max: u16, "Maximum number of in-flight messages that an AMQP client may send per \
                            link (link credit)";
    amqp_unsettled_max: usize, "Maximum number of unsettled messages per AMQP consumer";
    amqp_waiting_bytes_max: Bytes, "Maximum size of unsent data per AMQP connection; above it, no \
                                    more messages are fetched for that connection";
    amqp_transaction_timeout: Duration, "Maximum time from the first message sent in an AMQP \
                                         transaction to its commit";
    amqp_connect_timeout: Duration, "Time within which an AMQP client must authenticate and open \
                                     its connection";
    amqp_idle_timeout: Duration, "Time after which an idle AMQP connection is closed";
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
        key.map_err(|why| anyhow::anyhow!("cluster_key_file: {why}"))
    }

    /// Refuses guards that would have no effect, and to listen beyond loopback without all of them.
    pub(crate) fn check_exposure(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.tls_client_ca.is_empty() || self.tls_required || self.tls_client_optional,
            "clients without TLS would need no certificate of tls_client_ca: set tls_required, or \
             tls_client_optional"
        );
        anyhow::ensure!(
            !self.certificate_users || self.access && !self.tls_client_ca.is_empty(),
            "certificate_users has no effect without tls_client_ca and access = on"
        );
        if self.insecure || self.listen.ip().is_loopback() {
            return Ok(());
        }
        let guards = [
            (self.access, "access = on"),
            (self.tls_required, "tls_required"),
            (!self.tls_certificate.is_empty(), "tls_cert and tls_key"),
            (self.cluster_tls()?.is_some(), "cluster_tls_ca"),
        ];
        let missing: Vec<_> = guards.iter().filter(|(is_set, _)| !is_set).map(|it| it.1).collect();
        anyhow::ensure!(
            missing.is_empty(),
            "anyone on the network could use {}, or read what clients send: set {}. Or listen on \
             127.0.0.1, or add --insecure if the network is trusted",
            self.listen,
            missing.join(", ")
        );
        Ok(())
    }

    /// How connections to the cluster are encrypted, if they are.
    pub(crate) fn cluster_tls(&self) -> ringmq::Result<Option<Tls>> {
        let file = |path: &str| (!path.is_empty()).then(|| PathBuf::from(path));
        let (cert, key) = (file(&self.cluster_tls_cert), file(&self.cluster_tls_key));
        match Tls::from_files(file(&self.cluster_tls_ca), cert, key)? {
            None => Tls::from_env(),
            named => Ok(named),
        }
    }
}

impl Settings for Config {
    const KEYS: &'static [Key<Config>] = KEYS;
    const PREFIX: &'static str = "RINGMQ_GATEWAY_";
    const SYNONYMS: &'static [(&'static str, &'static str)] = &[("tls_cert", "tls_certificate")];
}

/// How a value is written.
trait Setting: Sized {
    /// What the configuration has.
    type Kept;
    fn read(text: &str) -> Result<Self, String>;
    fn show(kept: &Self::Kept) -> String;
}

macro_rules! plain {
    ($($kind:ty)*) => {$(impl Setting for $kind {
        type Kept = $kind;

        fn read(text: &str) -> Result<$kind, String> {
            parse(text)
        }

        fn show(kept: &$kind) -> String {
            kept.to_string()
        }
    })*};
}

plain! { String u16 u32 u64 usize bool SocketAddr }

fn parse<T: FromStr<Err: std::fmt::Display>>(text: &str) -> Result<T, String> {
    text.trim().parse().map_err(|error: T::Err| error.to_string())
}

/// What chooses the queue of an MQTT message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MqttOrder {
    /// Its MQTT topic.
    Topic,
    /// The user and client ID of its publisher.
    Publisher,
}

impl Setting for MqttOrder {
    type Kept = MqttOrder;

    fn read(text: &str) -> Result<MqttOrder, String> {
        match text.trim() {
            "topic" => Ok(MqttOrder::Topic),
            "publisher" => Ok(MqttOrder::Publisher),
            _ => Err("expected topic or publisher".to_owned()),
        }
    }

    fn show(kept: &MqttOrder) -> String {
        match kept {
            MqttOrder::Topic => "topic".to_owned(),
            MqttOrder::Publisher => "publisher".to_owned(),
        }
    }
}

impl Setting for Option<IpAddr> {
    type Kept = Option<IpAddr>;

    fn read(text: &str) -> Result<Option<IpAddr>, String> {
        if text.trim().is_empty() { Ok(None) } else { parse(text).map(Some) }
    }

    fn show(kept: &Option<IpAddr>) -> String {
        kept.map_or_else(String::new, |ip| ip.to_string())
    }
}

impl Setting for Option<SocketAddr> {
    type Kept = Option<SocketAddr>;

    fn read(text: &str) -> Result<Option<SocketAddr>, String> {
        if text.trim() == "off" { Ok(None) } else { parse(text).map(Some) }
    }

    fn show(kept: &Option<SocketAddr>) -> String {
        kept.map_or_else(|| "off".to_owned(), |address| address.to_string())
    }
}

impl Setting for Option<u16> {
    type Kept = Option<u16>;

    fn read(text: &str) -> Result<Option<u16>, String> {
        match text.trim() {
            "any" => Ok(Some(0)),
            port => parse(port).map(|port| Some(port).filter(|port| *port != 0)),
        }
    }

    fn show(kept: &Option<u16>) -> String {
        match kept {
            None => "0".to_owned(),
            Some(0) => "any".to_owned(),
            Some(port) => port.to_string(),
        }
    }
}

/// Whether something is on.
struct Switch(bool);

impl From<Switch> for bool {
    fn from(switch: Switch) -> bool {
        switch.0
    }
}

impl Setting for Switch {
    type Kept = bool;

    fn read(text: &str) -> Result<Switch, String> {
        match text.trim() {
            "on" => Ok(Switch(true)),
            "off" => Ok(Switch(false)),
            _ => Err("on or off is possible".to_owned()),
        }
    }

    fn show(kept: &bool) -> String {
        if *kept { "on" } else { "off" }.to_owned()
    }
}

/// A size with its unit.
struct Bytes(usize);

impl From<Bytes> for usize {
    fn from(bytes: Bytes) -> usize {
        bytes.0
    }
}

impl Setting for Bytes {
    type Kept = usize;

    fn read(text: &str) -> Result<Bytes, String> {
        // Semaphores and lengths of frames count to this.
        let fits = |bytes: &u64| (1..=u64::from(u32::MAX / 8)).contains(bytes);
        let bytes = Some(ringmq_units::bytes(text)?).filter(fits);
        bytes.map(|bytes| Bytes(bytes as usize)).ok_or("1 byte to 511 MiB are possible".to_owned())
    }

    fn show(kept: &usize) -> String {
        match *kept {
            bytes if bytes.is_multiple_of(1 << 20) => format!("{} MiB", bytes >> 20),
            bytes if bytes.is_multiple_of(1 << 10) => format!("{} KiB", bytes >> 10),
            bytes => format!("{bytes} B"),
        }
    }
}

impl Setting for Duration {
    type Kept = Duration;

    fn read(text: &str) -> Result<Duration, String> {
        ringmq_units::duration(text)
    }

    fn show(kept: &Duration) -> String {
        match kept.as_millis() {
            ms if ms.is_multiple_of(1_000) => format!("{} s", ms / 1_000),
            ms => format!("{ms} ms"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_service::settings::{Layers, Source};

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
    fn values_that_cannot_work_are_refused() {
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
            let mut layers = Layers::<Config>::default();
            let given = guards.iter().enumerate().filter(|(at, _)| *at != missing).map(|it| it.1);
            for (name, value) in given.chain(&[("listen", "0.0.0.0:10920")]) {
                layers.put(name, (*value).to_owned(), Source::Program).unwrap();
            }
            let config = layers.resolve().unwrap();
            match (config.check_exposure(), guards.get(missing)) {
                (Err(error), Some((name, _))) => {
                    assert!(error.to_string().contains(&format!("set {name}")), "{error}")
                }
                (checked, guard) => {
                    assert!(checked.is_ok() && guard.is_none(), "{checked:?} {guard:?}")
                }
            }
            assert!(Config { insecure: true, ..config }.check_exposure().is_ok());
        }
    }

    #[test]
    fn the_variables_of_a_kubernetes_service_are_no_settings() {
        let mut layers = Layers::<Config>::default();
        let variable = ("RINGMQ_GATEWAY_MQTT_PORT".to_owned(), "tcp://10.0.0.7:1883".to_owned());
        layers.environment([variable].into_iter()).unwrap();
        assert_eq!(layers.resolve().unwrap(), Config::default());
    }
}
