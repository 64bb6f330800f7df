//! Where a name server's settings come from: flag > environment > file > default.
//!
//! One list of keys says for each its name, meaning, reader and writer. Flags
//! (`--frame-bytes-max`), variables of the environment (`RINGMQ_NAMESRV_FRAME_BYTES_MAX`), files
//! (`frame_bytes_max = "1 MiB"`) and `--print-config` all follow from it.

use crate::config::{NamesrvConfig, Peers};
use crate::wire::check_address;
use ringmq_service::settings::{Config, ConfigError, Key, Layers, Source};
use std::fmt::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

macro_rules! keys {
    ($($name:ident: $read:ident, $show:ident, $help:literal;)*) => {
        /// Every setting.
        pub const KEYS: &[Key<NamesrvConfig>] = &[$(Key {
            name: stringify!($name),
            about: $help,
            set: |config, text| {
                config.$name = $read(text)?;
                Ok(())
            },
            show: |config| $show(&config.$name),
            doubt: |text| {
                let is_duration = stringify!($read) == "read_duration";
                ringmq_units::doubt(text).filter(|_| is_duration)
            },
        },)*];
    };
}

keys! {
    name: read_text, show_plain, "Name of this name server, as shown to clients";
    listen: read_address, show_plain, "Address to listen on; port 0 picks a free port";
    http_listen: read_address_or_off, show_optional, "Listen address for /metrics, /healthz and \
        /readyz; \"off\" disables the endpoints";
    insecure: read_number, show_plain, "Allow listening on a non-loopback address without TLS or \
                                        access control";
    tls_cert: read_file, show_file, "PEM file with the server certificate, followed by its CA \
                                     chain. Enables TLS on all ports";
    tls_key: read_file, show_file, "PEM file with the private key for the server certificate";
    tls_client_ca: read_file, show_file, "PEM file with the CA certificates for mutual TLS. \
                                          Clients and brokers must present a certificate signed by \
                                          one of these CAs";
    tls_client_optional: read_number, show_plain, "Also accept clients without a certificate";
    tls_ca: read_file, show_file, "PEM file with the CA certificates used to verify other name \
                                   servers, or \"system\"; if not set, the last certificate in \
                                   tls_cert";
    access: read_switch, show_switch, "Access control. \"on\": clients must authenticate, and \
                                       requests are authorized by ACLs";
    cluster_key_file: read_file, show_file, "File with the shared secret that the cluster's \
                                             servers use to authenticate each other";
    certificate_users: read_switch, show_switch, "\"on\": with access control, authenticate a \
        client as the user named in its certificate, without a password";
    certificate_servers: read_names, show_names, "Certificate names of the cluster's servers, \
        separated by \";\". A server that presents one of them is authenticated without the \
        cluster key";
    connections_max: read_number, show_plain, "Maximum number of connections";
    frame_bytes_max: read_bytes, show_bytes, "Maximum size of a request frame";
    subscriptions_max: read_number, show_plain, "Maximum number of topics whose routes one \
        connection may subscribe to";
    topics_per_query_max: read_number, show_plain, "Maximum number of topics per route query";
    brokers_max: read_number, show_plain, "Maximum number of brokers, including slaves";
    topics_per_broker_max: read_number, show_plain, "Maximum number of topics per broker";
    expiry: read_duration, show_duration, "Time without a heartbeat after which a broker is \
                                           considered offline";
    remember_brokers: read_duration, show_duration, "How long an offline broker and its topics are \
        remembered";
    handshake_timeout: read_duration, show_duration, "Time within which a new connection must send \
        its Hello request";
    frame_timeout: read_duration, show_duration, "Timeout for receiving the rest of a partially \
        received frame";
    idle_timeout: read_duration, show_duration, "Time after which an idle connection is closed";
    write_timeout: read_duration, show_duration, "Time after which a connection is closed if the \
        peer does not read any of the data sent to it";
    controller: read_number, show_plain, "Node ID of this name server in the controller quorum, \
                                          which elects masters; 0 disables the controller";
    peers: read_peers, show_peers, "All name servers in the controller quorum, such as \
                                    1=a:9876,2=b:9876,3=c:9876";
    data_dir: read_path, show_path, "Directory in which the controller's Raft log is stored";
    election_timeout: read_duration, show_duration, "Time without a heartbeat from the controller \
        leader after which a new leader is elected; increase it for slow disks";
    replica_silence: read_duration, show_duration, "Time without a heartbeat from a master after \
        which the controller starts a failover";
    return_wait: read_duration, show_duration, "Time that an election waits for offline replicas \
        before a master that stepped down continues, or before elect_by_majority applies";
    elect_by_majority: read_switch, show_switch, "After all in-sync replicas restarted, elect a \
        master when a majority of them is back instead of all; messages can be lost if two of \
        them run on restored disks";
    max_clock_skew: read_duration, show_duration, "A replica whose clock is further ahead of the \
        others is not elected while another replica is in sync";
}

impl Config for NamesrvConfig {
    const KEYS: &'static [Key<NamesrvConfig>] = KEYS;
    const PREFIX: &'static str = "RINGMQ_NAMESRV_";
    /// Brokers and clients read these: they say where name servers are.
    const RESERVED: &'static [&'static str] = &[
        "RINGMQ_NAMESRV_URL",
        "RINGMQ_NAMESRV_POLL",
        "RINGMQ_NAMESRV_URL_TIMEOUT",
        "RINGMQ_NAMESRV_LOOKUP",
    ];
}

/// Settings in force, and where each came from.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// In force.
    pub config: NamesrvConfig,
    layers: Layers<NamesrvConfig>,
    doubts: Vec<String>,
}

impl Settings {
    /// Takes the settings of a TOML file with this text.
    pub fn file(&mut self, path: &str, text: &str) -> Result<(), ConfigError> {
        self.layers.text(Path::new(path), text)?;
        self.resolve()
    }

    /// Takes the settings of the environment.
    pub fn environment(
        &mut self,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(), ConfigError> {
        self.layers.environment(variables)?;
        self.resolve()
    }

    /// Takes the settings of the command line.
    pub fn flags(&mut self, matches: &clap::ArgMatches) -> Result<(), ConfigError> {
        self.layers.flags(matches)?;
        self.resolve()
    }

    /// Takes one flag.
    pub fn flag(&mut self, key: &Key<NamesrvConfig>, value: &str) -> Result<(), ConfigError> {
        let source = Source::Flag(format!("--{}", key.flag()));
        self.layers.put(key.name, value.to_owned(), source)?;
        self.resolve()
    }

    fn resolve(&mut self) -> Result<(), ConfigError> {
        self.config = self.layers.resolve()?;
        self.doubts = self.layers.doubts().collect();
        Ok(())
    }

    /// Variables of the environment that look like settings and are not.
    pub fn unknown_variables(&self) -> &[String] {
        self.layers.unknown_variables()
    }

    /// Warnings for values that may be meant differently from how they are read.
    pub fn doubts(&self) -> impl Iterator<Item = &String> {
        self.doubts.iter()
    }

    /// All warnings.
    pub fn warnings(&self) -> Vec<String> {
        self.layers.warnings()
    }

    /// A TOML file that says the same, with the source of each setting.
    pub fn print(&self) -> String {
        let mut text = String::new();
        for key in KEYS {
            let line = format!("{} = {}", key.name, toml_value((key.show)(&self.config)));
            let source = match self.layers.source(key.name) {
                Source::Environment(_) => "environment".to_owned(),
                Source::Flag(_) => "flag".to_owned(),
                source => source.to_string(),
            };
            // Writing to a String does not fail.
            let _ = writeln!(text, "{line:<44} # {source}: {}", key.about);
        }
        text
    }
}

/// Numbers and truth values stand without quotes.
fn toml_value(text: String) -> String {
    if text.parse::<u64>().is_ok() || text.parse::<bool>().is_ok() {
        return text;
    }
    toml::Value::String(text).to_string()
}

fn read_text(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > 255 {
        return Err("1 to 255 characters are needed".to_owned());
    }
    Ok(text.to_owned())
}

fn read_number<T: std::str::FromStr>(text: &str) -> Result<T, String>
where
    T::Err: std::fmt::Display,
{
    text.trim().parse().map_err(|error: T::Err| error.to_string())
}

/// An address and a port.
fn read_address(text: &str) -> Result<SocketAddr, String> {
    text.trim()
        .parse()
        .map_err(|_| "an IP address and a port are needed, as in 127.0.0.1:9876".to_owned())
}

fn read_address_or_off(text: &str) -> Result<Option<SocketAddr>, String> {
    if matches!(text, "" | "off") { Ok(None) } else { read_address(text).map(Some) }
}

fn read_bytes(text: &str) -> Result<u32, String> {
    let bytes = ringmq_units::bytes(text)?;
    u32::try_from(bytes).map_err(|_| "at most 4095 MiB are possible".to_owned())
}

fn read_duration(text: &str) -> Result<Duration, String> {
    let time = ringmq_units::duration(text)?;
    match (time.is_zero(), time.subsec_nanos() % 1_000_000) {
        (true, _) => Err("more than 0 is needed".to_owned()),
        (_, 0) => Ok(time),
        _ => Err("a whole number of milliseconds is needed".to_owned()),
    }
}

fn read_path(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() { Err("a directory is needed".to_owned()) } else { Ok(PathBuf::from(text)) }
}

fn read_switch(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "on" | "true" => Ok(true),
        "off" | "false" => Ok(false),
        _ => Err(format!("{text:?} is neither \"on\" nor \"off\"")),
    }
}

fn show_switch(is_on: &bool) -> String {
    if *is_on { "on" } else { "off" }.to_owned()
}

/// Names, as in `a;b`.
fn read_names(text: &str) -> Result<Vec<String>, String> {
    let names = text.split(';').map(str::trim).filter(|name| !name.is_empty());
    Ok(names.map(str::to_owned).collect())
}

#[allow(clippy::ptr_arg)] // Settings are shown by functions of their own type.
fn show_names(names: &Vec<String>) -> String {
    names.join(";")
}

/// A file, or none.
fn read_file(text: &str) -> Result<Option<PathBuf>, String> {
    Ok((!text.is_empty()).then(|| PathBuf::from(text)))
}

fn show_file(path: &Option<PathBuf>) -> String {
    path.as_deref().map_or_else(String::new, show_path)
}

fn show_path(path: &Path) -> String {
    path.display().to_string()
}

/// Numbers and addresses, as in `1=a:9876,2=b:9876`.
fn read_peers(text: &str) -> Result<Peers, String> {
    let mut peers = Peers::default();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (number, address) = part.split_once('=').unwrap_or(("", part));
        let number = number.trim().parse().ok().filter(|number: &u64| *number > 0);
        let number = number.ok_or_else(|| {
            format!("{part:?} needs a number above 0 and an address, as in 1=10.0.0.1:9876")
        })?;
        check_address(address.trim())?;
        if peers.0.insert(number, address.trim().to_owned()).is_some() {
            return Err(format!("name server {number} is there twice"));
        }
    }
    Ok(peers)
}

fn show_peers(peers: &Peers) -> String {
    peers
        .0
        .iter()
        .map(|(number, address)| format!("{number}={address}"))
        .collect::<Vec<_>>()
        .join(",")
}

fn show_plain(value: &impl ToString) -> String {
    value.to_string()
}

fn show_optional<T: ToString>(value: &Option<T>) -> String {
    value.as_ref().map_or_else(|| "off".to_owned(), ToString::to_string)
}

fn show_bytes(bytes: &u32) -> String {
    match *bytes {
        bytes if bytes.is_multiple_of(1 << 20) => format!("{} MiB", bytes >> 20),
        bytes if bytes.is_multiple_of(1 << 10) => format!("{} KiB", bytes >> 10),
        bytes => format!("{bytes} B"),
    }
}

fn show_duration(duration: &Duration) -> String {
    match duration.as_millis() {
        ms if ms.is_multiple_of(1_000) => format!("{} s", ms / 1_000),
        ms => format!("{ms} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_sources() {
        let mut settings = Settings::default();
        let file = "listen = \"127.0.0.1:1\"\nexpiry = \"2 s\"\nbrokers_max = 5\ninsecure = true";
        settings.file("a.toml", file).unwrap();
        let variables = [
            ("RINGMQ_NAMESRV_LISTEN", "127.0.0.1:2"),
            ("RINGMQ_NAMESRV", "x:1"),
            ("RINGMQ_NAMESRV_SERVICE_HOST", "10.0.0.7"),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        settings.environment(variables.into_iter()).unwrap();
        assert_eq!(settings.unknown_variables(), ["RINGMQ_NAMESRV_SERVICE_HOST"]);
        settings.flag(&KEYS[1], "127.0.0.1:3").unwrap();
        assert_eq!(settings.config.listen.port(), 3);
        assert_eq!(settings.config.expiry, Duration::from_secs(2));
        assert_eq!(settings.config.brokers_max, 5);
        assert!(settings.config.insecure);
        let text = settings.print();
        assert!(text.contains("# flag: Address to listen on"), "{text}");
        assert!(text.contains("# a.toml: Time without a heartbeat after which a broker"), "{text}");
    }

    #[test]
    fn what_is_printed_reads_back_the_same() {
        let mut settings = Settings::default();
        settings.config.http_listen = Some(([127, 0, 0, 1], 80).into());
        settings.config.expiry = Duration::from_millis(1_500);
        settings.config.peers = read_peers("1=a:1, 2=b:2").unwrap();
        let mut again = Settings::default();
        again.file("x", &settings.print()).unwrap();
        assert_eq!(again.config, settings.config);
    }

    #[test]
    fn a_time_without_a_unit_is_doubted_until_another_source_says_it() {
        let mut settings = Settings::default();
        settings.file("a.toml", "expiry = 15\nbrokers_max = 5").unwrap();
        assert_eq!(settings.config.expiry, Duration::from_secs(15));
        let doubts: Vec<_> = settings.doubts().cloned().collect();
        assert!(doubts.len() == 1 && doubts[0].contains("15 seconds"), "{doubts:?}");
        settings.file("b.toml", "expiry = \"15s\"").unwrap();
        assert_eq!(settings.doubts().count(), 0);
    }

    #[test]
    fn faults_say_where_and_what() {
        let fault = |text: &str| Settings::default().file("a.toml", text).unwrap_err().to_string();
        assert_eq!(
            fault("conections_max = 3"),
            "a.toml: there is no setting \"conections_max\": did you mean \"connections_max\"?"
        );
        assert_eq!(fault("zzz = 3"), "a.toml: there is no setting \"zzz\"");
        assert!(
            fault("expiry = \"3 parsecs\"").contains("not a unit of time: use ms, s, m, h or d")
        );
        assert!(fault("expiry = \"0 s\"").contains("more than 0"));
        assert!(fault("frame_bytes_max = \"9999999 MiB\"").contains("4095 MiB"));
        let portless = fault("listen = \"127.0.0.1\"");
        assert!(portless.contains("listen = \"127.0.0.1\": "), "{portless}");
        assert!(portless.contains("as in 127.0.0.1:9876"), "{portless}");
        assert!(fault("listen = [1]").contains("array"));
        assert!(fault("peers = \"a:1\"").contains("as in 1=10.0.0.1:9876"));
        assert!(fault("peers = \"1=a\"").contains("host:port"));
        assert!(fault("peers = \"1=a:1,1=b:1\"").contains("twice"));
        assert!(fault("listen").contains("not valid TOML"));
    }
}
