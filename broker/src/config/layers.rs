//! Sources of the broker's settings: defaults < TOML file < environment `RINGMQ_*` < flags.

use super::{BrokerConfig, KEYS};
use ringmq_service::exposure::{self, PortProtection};
use ringmq_service::settings::{self, ServerSettings, SettingKey};
use std::path::PathBuf;

pub use ringmq_service::settings::{ConfigError, SettingSource};

/// The broker's settings, each with its source.
pub type Layers = settings::SettingLayers<BrokerConfig>;

impl ServerSettings for BrokerConfig {
    const KEYS: &'static [SettingKey<BrokerConfig>] = KEYS;
    const ENV_PREFIX: &'static str = "RINGMQ_";
    /// The last four are those of clients, and may be set in the shell that starts a broker.
    const ENV_RESERVED: &'static [&'static str] = &[
        "RINGMQ_CONFIG",
        "RINGMQ_LOG",
        "RINGMQ_CLUSTER_NAME",
        "RINGMQ_USER",
        "RINGMQ_PASSWORD",
        "RINGMQ_PASSWORD_FILE",
    ];
    /// Clients read this variable for name servers, too.
    const ENV_ALIASES: &'static [(&'static str, &'static str)] = &[("NAMESRV_ADDR", "namesrv")];
    const SYNONYMS: &'static [(&'static str, &'static str)] =
        ringmq_service::settings::BROKER_SYNONYMS;

    fn check(&self) -> Result<(), ConfigError> {
        BrokerConfig::check(self)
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

/// The command line of the broker.
pub fn command() -> clap::Command {
    let path = clap::Arg::new("config")
        .long("config")
        .short('c')
        .value_name("FILE")
        .env("RINGMQ_CONFIG")
        .value_parser(clap::value_parser!(PathBuf))
        .help("TOML file with settings");
    clap::Command::new("ringmq-broker")
        .version(env!("CARGO_PKG_VERSION"))
        .about("RingMQ broker: stores messages and serves producers and consumers")
        .after_help(
            "Precedence of settings: flags, then the environment (RINGMQ_DATA_DIR, ...), then `ringmq config \
             set`, then the file given with --config. RINGMQ_LOG sets what is logged (default: info).",
        )
        .arg(path)
        .args(ringmq_service::program::print_and_check_config_flags())
        .args(settings::setting_flags::<BrokerConfig>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_beat_the_environment_which_beats_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("b.toml");
        std::fs::write(
            &file,
            "port = 1\nbroker = \"f\"\ncluster = \"f\"\nnamesrv = [\"a:1\", \"b:2\"]",
        )
        .unwrap();
        let mut layers = Layers::default();
        layers.load_file(&file).unwrap();
        let variables = [("RINGMQ_PORT", "2"), ("RINGMQ_BROKER", "e"), ("HOME", "x")];
        let variables = variables.map(|(k, v)| (k.to_owned(), v.to_owned()));
        layers.load_environment(variables.into_iter()).unwrap();
        let matches = command().get_matches_from(["b", "--port", "3", "--insecure"]);
        layers.load_flags(&matches).unwrap();
        let config = layers.resolve().unwrap();
        assert_eq!((config.port, config.broker.as_str(), config.cluster.as_str()), (3, "e", "f"));
        assert_eq!(config.namesrv, ["a:1", "b:2"]);
        assert!(config.insecure);
        assert_eq!(layers.source("port"), SettingSource::Flag("--port".to_owned()));
        let shown = config.describe(&layers);
        assert!(
            shown.contains("environment RINGMQ_BROKER") && shown.contains("# default"),
            "{shown}"
        );
    }

    #[test]
    fn unknown_keys_are_rejected_with_a_suggestion() {
        let mut layers = Layers::default();
        let error = layers.put("segment_byte", "1".to_owned(), SettingSource::Default).unwrap_err();
        assert!(error.to_string().contains("did you mean \"segment_bytes\""), "{error}");
        let error =
            layers.put("zzzzzz", String::new(), SettingSource::Default).unwrap_err().to_string();
        assert!(!error.contains("did you mean"), "{error}");
    }

    #[test]
    fn unrelated_environment_variables_only_cause_warnings() {
        let mut layers = Layers::default();
        let variables = [
            ("RINGMQ_SERVICE_HOST", "10.0.0.7"),
            ("RINGMQ_PORT", "tcp://10.0.0.7:10911"),
            ("RINGMQ_NAMESRV_LISTEN", "127.0.0.1:0"),
            ("RINGMQ_SEGMENT_BYTE", "1"),
            ("NAMESRV_ADDR", "a:1,b:2"),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        layers.load_environment(variables.clone().into_iter()).unwrap();
        let config = layers.resolve().unwrap();
        assert_eq!(
            (config.port, config.namesrv),
            (10911, vec!["a:1".to_owned(), "b:2".to_owned()])
        );
        let warnings = layers.warnings().join("\n");
        assert!(variables[..4].iter().all(|(name, _)| warnings.contains(name)), "{warnings}");
        assert!(warnings.contains("did you mean RINGMQ_SEGMENT_BYTES?"), "{warnings}");
        // The broker's own variable wins, in either order.
        let own = ("RINGMQ_NAMESRV".to_owned(), "c:3".to_owned());
        for both in [[own.clone(), variables[4].clone()], [variables[4].clone(), own]] {
            let mut layers = Layers::default();
            layers.load_environment(both.into_iter()).unwrap();
            assert_eq!(layers.resolve().unwrap().namesrv, ["c:3"]);
        }
    }

    #[test]
    fn ambiguous_durations_cause_warnings() {
        let mut layers = Layers::default();
        for (key, value) in
            [("frame_timeout", "72"), ("idle_timeout", "1M"), ("send_timeout", "5m")]
        {
            layers.put(key, value.to_owned(), SettingSource::Default).unwrap();
        }
        assert_eq!(layers.resolve().unwrap().frame_timeout.as_secs(), 72);
        let warnings = layers.warnings();
        assert!(["72 seconds", "minutes"].iter().all(|it| warnings.concat().contains(it)));
        assert_eq!(warnings.len(), 2);
    }

    #[test]
    fn a_bad_value_is_reported_with_its_source() {
        let mut layers = Layers::default();
        layers.put("port", "many".to_owned(), SettingSource::Flag("--port".to_owned())).unwrap();
        let error = layers.resolve().unwrap_err().to_string();
        assert!(error.contains("flag --port: port: \"many\""), "{error}");
    }
}
