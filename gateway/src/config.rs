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
            // A message of the largest size, and what is sent with it.
            mqtt_packet_bytes_max: (4 << 20) + (64 << 10),
            mqtt_topic_bytes_max: 1_024,
            mqtt_topic_levels_max: 32,
            mqtt_client_id_bytes_max: 256,
            mqtt_subscriptions_max: 100,
            mqtt_receive_max: 64,
            mqtt_unacknowledged_max: 1_024,
            mqtt_waiting_max: 1_000,
            mqtt_waiting_bytes_max: 1 << 20,
            mqtt_catching_up_max: 64,
            mqtt_connect_timeout: Duration::from_secs(5),
            mqtt_send_timeout: Duration::from_secs(30),
            mqtt_checkpoint_interval: Duration::from_secs(5),
            mqtt_drain_time: Duration::from_secs(10),
            mqtt_retained_max: 1_000_000,
            mqtt_retained_bytes_max: 1 << 20,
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
    namesrv: String, "Name servers of the cluster, as in 127.0.0.1:9876; none: as for any client of this host";
    cluster_tls_ca: String, "Encrypt connections to the cluster: file with its authorities (PEM), or \"system\"; none: as for any client of this host";
    cluster_tls_cert: String, "File with the certificate that the gateway shows to the cluster (PEM)";
    cluster_tls_key: String, "File with the private key of that certificate (PEM)";
    access: Switch, "Whether only clients with an access key are served, with the rights of its user: off, on";
    cluster_key_file: String, "File with the secret by which the servers of a cluster know each other; access = on needs it";
    anonymous_user: String, "With access = on: the user for clients without an access key; none: they are refused";
    listen: SocketAddr, "Address for what clients ask name servers; port 0 picks one";
    broker_port: u16, "Port for the first broker, each further one is four above; 0 picks free ones";
    grpc_port: Option<u16>, "Port for clients with gRPC; 0 switches it off, and any picks a free one";
    mqtt_port: Option<u16>, "Port for clients with MQTT; 0 switches it off, and any picks a free one";
    amqp_port: Option<u16>, "Port for clients with AMQP 1.0 (JMS); 0 switches it off, and any picks a free one";
    mqtt_tls_port: Option<u16>, "With a tls_certificate: port for clients with MQTT that takes only TLS; 0 switches it off";
    amqp_tls_port: Option<u16>, "With a tls_certificate: port for clients with AMQP 1.0 that takes only TLS; 0 switches it off";
    http_listen: Option<SocketAddr>, "Address of metrics and health checks, or off; port 0 picks one";
    tls_certificate: String, "File with the certificate that clients with TLS see (PEM); none: the gateway makes one";
    tls_key: String, "File with the private key of the certificate (PEM)";
    advertise: Option<IpAddr>, "IP address at which clients reach the gateway; none: the one that they connected to";
    insecure: bool, "Allow other addresses than loopback, although clients need no password";
    register: bool, "Let the name servers pass RocketMQ's clients on to this gateway";
    connections_max: usize, "Most connections";
    listed_max: usize, "Most clients with MQTT and AMQP that are shown in lists of clients";
    frame_bytes_max: Bytes, "Longest frame that is accepted";
    header_bytes_max: Bytes, "Longest header of a frame";
    requests_max: usize, "Most requests of one connection at a time";
    request_bytes_max: Bytes, "Most bytes of requests of one connection at a time";
    answer_bytes_max: Bytes, "No messages are read for a client that has this much to take";
    groups_max: usize, "Most groups whose numbers are remembered";
    clients_max: usize, "Most clients that say what they consume and produce";
    transaction_groups_max: usize, "Most groups whose producers begin transactions";
    receivers_max: usize, "Most groups, topics and filters for which clients with gRPC receive";
    held_max: usize, "Most messages that push consumers with gRPC have at a time";
    locks_max: usize, "Most queues that orderly consumers have locked";
    poll_max: Duration, "Longest wait for messages";
    send_timeout: Duration, "Longest time for storing a message";
    write_timeout: Duration, "A client that takes nothing for this long is closed";
    idle_timeout: Duration, "A connection silent for this long is closed";
    client_expiry: Duration, "A client without a heartbeat for this long is gone";
    lock_time: Duration, "A queue that an orderly consumer locked is free after this time";
    consume_timeout: Duration, "A push consumer with gRPC that has a message for this long loses it";
    young_queue_messages: u64, "A new group reads a queue from its first message if it has at most this many";
    mqtt_topics: String, "Topics for names of MQTT, as in orders/#=orders;devices/+/cmd=commands;#=mqtt";
    mqtt_packet_bytes_max: Bytes, "Longest packet of an MQTT client";
    mqtt_topic_bytes_max: Bytes, "Longest name or filter of an MQTT client";
    mqtt_topic_levels_max: usize, "Most levels of one";
    mqtt_client_id_bytes_max: Bytes, "Longest id of an MQTT client";
    mqtt_subscriptions_max: usize, "Most subscriptions of an MQTT client";
    mqtt_receive_max: u16, "Most messages that an MQTT client sends before the first is acknowledged";
    mqtt_unacknowledged_max: usize, "Most messages that an MQTT client gets before it acknowledges the first";
    mqtt_waiting_max: usize, "Most messages that wait for an MQTT client; it gets the others from the log";
    mqtt_waiting_bytes_max: Bytes, "Most bytes of them, and of messages that it has not acknowledged";
    mqtt_catching_up_max: usize, "Most MQTT clients that read the log at a time because they were too slow";
    mqtt_connect_timeout: Duration, "An MQTT client must say who it is within this time";
    mqtt_send_timeout: Duration, "Longest time for storing a message of an MQTT or AMQP client";
    mqtt_session_expiry_max: Duration, "Longest time for which a session of an MQTT client outlives its connection";
    mqtt_checkpoint_interval: Duration, "How often the gateway tells the others that it lives, and where its MQTT sessions are; the same for all gateways";
    mqtt_drain_time: Duration, "A gateway that stops disconnects its MQTT clients within this time";
    mqtt_retained_max: usize, "Most topics of MQTT of which a message is kept for later subscribers";
    mqtt_retained_bytes_max: Bytes, "Longest message that is kept";
    mqtt_forget_retained: bool, "Deliver messages with the retain flag of MQTT, and keep none for later subscribers";
    amqp_frame_bytes_max: Bytes, "Longest frame of an AMQP client";
    amqp_message_bytes_max: Bytes, "Longest message of an AMQP client, with its properties";
    amqp_sessions_max: usize, "Most sessions of an AMQP connection";
    amqp_links_max: usize, "Most producers and consumers of an AMQP connection";
    amqp_receive_max: u16, "Most messages that an AMQP client sends on a link before the first is stored";
    amqp_unsettled_max: usize, "Most messages that a consumer with AMQP gets before it settles the first";
    amqp_waiting_bytes_max: Bytes, "No more messages are received for an AMQP connection that has this much to take";
    amqp_transaction_timeout: Duration, "Longest time from the first message sent in a transaction to its commit";
    amqp_connect_timeout: Duration, "An AMQP client must say who it is within this time";
    amqp_idle_timeout: Duration, "An AMQP client that says nothing for this long is gone";
}

impl Config {
    /// The cluster key, if there is one.
    pub(crate) fn cluster_key(&self) -> anyhow::Result<Option<String>> {
        let path = Some(&self.cluster_key_file).filter(|path| !path.is_empty());
        anyhow::ensure!(
            path.is_some() || !self.access,
            "access = on needs the cluster key, to act for users: `ringmq generate cluster-key FILE` makes it, and \
             cluster_key_file names it"
        );
        let key = path.map(|path| cluster_key::read(Path::new(path))).transpose();
        key.map_err(|why| anyhow::anyhow!("cluster_key_file: {why}"))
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

plain! { String u16 u64 usize bool SocketAddr }

fn parse<T: FromStr<Err: std::fmt::Display>>(text: &str) -> Result<T, String> {
    text.trim().parse().map_err(|error: T::Err| error.to_string())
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
}
