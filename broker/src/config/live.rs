//! Settings that can change while the broker runs, and the file with a copy of the changes.
//!
//! ```text
//! DIR/config-set.toml    a settings file with everything that `ringmq config set` changed
//! ```
//!
//! Invariants:
//! - a change takes effect only once it is in the log of the replica set;
//! - the settings in the log replace those of each directory, which older releases may have stored only in
//!   the file. The file is then a copy, for the next start and for a replica that has only a part of the log;
//! - flags and environment variables take precedence over the file. So a setting that has one
//!   cannot be changed here: the next start would revert the change.

use super::overrides::{ConfigWithoutOverrides, EffectiveConfig, LIVE_KEYS, RETENTION_KEYS};
use super::{BrokerConfig, KEYS, Layers, SettingSource};
use crate::directory::replace_file;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use ringmq_core::ShardConfig;
use ringmq_core::settings::{CLUSTER_PREFIX, ReplicaSetSettings};
use ringmq_service::settings::{ConfigError, SettingKey, find_key, nearest_key};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Name of the file with the overrides, in the data directory.
pub const OVERRIDES_FILE: &str = "config-set.toml";
/// The value that removes an override.
const DEFAULT: &str = "default";
/// Prefix of the line in the file that holds the replica set's settings, encoded as in their log
/// record.
const SHARED_LINE_PREFIX: &str = "# replica set: ";

/// A setting's effective value and its source, as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SettingDescription {
    pub(crate) key: &'static str,
    pub(crate) value: String,
    pub(crate) source: String,
    pub(crate) previous_value: Option<String>,
}

/// A change of settings that has been validated but not applied.
#[derive(Debug)]
pub(crate) struct ConfigChangePlan {
    /// Each requested setting as it will be after the change.
    pub(crate) descriptions: Vec<SettingDescription>,
    /// Each name with its new value; `None` removes the override.
    pub(crate) overrides: Vec<(String, Option<String>)>,
}

/// The broker's current settings, including those changed at run time.
#[derive(Debug)]
pub(crate) struct LiveConfig {
    base: ConfigWithoutOverrides,
    version: AtomicU64,
    /// Executors read it, so it is never locked for long.
    effective: Mutex<Arc<EffectiveConfig>>,
    /// Locked while the file is written.
    write_lock: Mutex<()>,
}

impl LiveConfig {
    /// Loads the overrides from the data directory and applies them to `config`. `base_layers` has
    /// the source of each setting.
    pub(crate) fn open(
        config: &mut BrokerConfig,
        base_layers: Layers,
    ) -> Result<LiveConfig, ConfigError> {
        let file = config.data_dir.join(OVERRIDES_FILE);
        let mut layers = base_layers.clone();
        if file.exists() {
            layers.load_override_file(&file)?;
        }
        let from_file = SettingSource::File(file.clone());
        let mut local = ReplicaSetSettings::default();
        for key in KEYS.iter().filter(|key| layers.source(key.name) == from_file) {
            let value = layers.raw_value(key.name).unwrap_or_default().to_owned();
            (key.set)(config, &value).map_err(|reason| {
                let at = from_file.clone();
                let value = value.clone();
                ConfigError::Value { at, key: key.name, value, reason }
            })?;
            local.overrides.insert(key.name.to_owned(), value);
        }
        config.check()?;
        let settings = read_shared_settings(&file).unwrap_or_else(|| local.clone());
        let mut base = ConfigWithoutOverrides::new(config, &local, base_layers, file);
        let effective = base.apply(config, &local, Arc::new(settings));
        config.clone_from(&effective.config);
        base.connection_limit = config.max_connections;
        Ok(LiveConfig::new(base, effective))
    }

    fn new(base: ConfigWithoutOverrides, effective: EffectiveConfig) -> LiveConfig {
        let effective = Mutex::new(Arc::new(effective));
        LiveConfig { base, version: AtomicU64::new(0), effective, write_lock: Mutex::new(()) }
    }

    /// Returns a copy for a broker that starts with `config`: the current settings, fitted to the
    /// machine.
    pub(crate) fn for_startup(&self, config: &BrokerConfig, connection_limit: usize) -> LiveConfig {
        let effective = EffectiveConfig {
            config: Arc::new(config.clone()),
            ..EffectiveConfig::clone(&self.current())
        };
        LiveConfig::new(ConfigWithoutOverrides { connection_limit, ..self.base.clone() }, effective)
    }

    fn current(&self) -> Arc<EffectiveConfig> {
        Arc::clone(&lock(&self.effective))
    }

    /// Returns a counter that increases with each change of settings.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns the effective settings.
    pub(crate) fn config(&self) -> Arc<BrokerConfig> {
        Arc::clone(&self.current().config)
    }

    /// Fills in the retention and the shared settings, which a shard compares with those of other
    /// replicas.
    pub(crate) fn fill_shard_config(&self, shard: &mut ShardConfig) {
        shard.is_retention_set = self.base.is_retention_set(&self.current());
        shard.replication.retention = self.base.retention;
        shard.replication.replica_set_settings = Arc::clone(&self.current().settings);
    }

    /// Returns every setting with its source.
    pub(crate) fn describe(&self) -> Vec<SettingDescription> {
        let effective = self.current();
        let show = |key: &SettingKey<BrokerConfig>| SettingDescription {
            key: key.name,
            value: redact_secret(key.name, (key.show)(&effective.config)),
            source: self.base.source(&effective, key.name),
            previous_value: None,
        };
        KEYS.iter().map(show).collect()
    }

    /// Validates a change of all of these settings.
    pub(crate) fn plan_change(
        &self,
        requested: &[(&str, &str)],
    ) -> Result<ConfigChangePlan, String> {
        let before = self.current();
        let mut next = ReplicaSetSettings::clone(&before.settings);
        next.version = next.version.saturating_add(1);
        let mut config = BrokerConfig::clone(&before.config);
        let mut keys = Vec::new();
        let mut overrides = Vec::new();
        for (name, value) in requested {
            let (name, prefix) =
                name.strip_prefix(CLUSTER_PREFIX).map_or((*name, ""), |it| (it, CLUSTER_PREFIX));
            let key = find_live_key(name)?;
            if prefix.is_empty() {
                // An override that came from another replica can be removed whatever is set here.
                if *value != DEFAULT || !next.overrides.contains_key(key.name) {
                    self.base.check_not_set_by_flag_or_env(key.name)?;
                }
            } else if !RETENTION_KEYS.contains(&key.name) {
                let all = RETENTION_KEYS.join(", ");
                return Err(format!(
                    "{} is set for each broker. These settings can be set for the cluster: {all}",
                    key.name
                ));
            }
            let mut shown = None;
            if *value != DEFAULT {
                // Here a wrong value deletes messages at once.
                if let Some(doubt) = (key.ambiguity)(value) {
                    return Err(format!("{}: {doubt}", key.name));
                }
                (key.set)(&mut config, value)
                    .map_err(|reason| format!("{}: {reason}", key.name))?;
                shown = Some((key.show)(&config));
            }
            let name = format!("{prefix}{}", key.name);
            // The shard gives the stamp.
            next.change(name.clone(), shown.clone(), |known| known);
            overrides.push((name, shown));
            keys.push(key);
        }
        config.check().map_err(|error| error.to_string())?;
        if config.max_connections > self.base.connection_limit {
            return Err(format!(
                "max_connections: at most {} until the next start, because of the limit of open files",
                self.base.connection_limit
            ));
        }
        let after = self.base.apply(&before.config, &before.settings, Arc::new(next));
        let shown = keys.iter().map(|key| SettingDescription {
            key: key.name,
            value: (key.show)(&after.config),
            source: self.base.source(&after, key.name),
            previous_value: Some((key.show)(&before.config)),
        });
        Ok(ConfigChangePlan { descriptions: shown.collect(), overrides })
    }

    /// Whether the current overrides match `plan`.
    pub(crate) fn is_applied(&self, plan: &ConfigChangePlan) -> bool {
        let now = self.current();
        plan.overrides.iter().all(|(key, value)| match key.strip_prefix(CLUSTER_PREFIX) {
            Some(key) => now.settings.cluster_value(key) == value.as_deref(),
            None => now.settings.overrides.get(key) == value.as_ref(),
        })
    }

    /// Applies the settings of the replica set without waiting for the disk. Returns whether they
    /// are new; if so, call [`LiveConfig::persist`].
    pub(crate) fn adopt_replica_set_settings(&self, settings: Arc<ReplicaSetSettings>) -> bool {
        self.adopt_if(settings, |known, new| known != new)
    }

    /// Like `adopt_replica_set_settings`, but ignores older settings, which a log may contain.
    pub(crate) fn adopt_settings_unless_older(&self, settings: Arc<ReplicaSetSettings>) -> bool {
        self.adopt_if(settings, |known, new| known != new && known.version <= new.version)
    }

    fn adopt_if(
        &self,
        settings: Arc<ReplicaSetSettings>,
        is_new: fn(&ReplicaSetSettings, &ReplicaSetSettings) -> bool,
    ) -> bool {
        let mut effective = lock(&self.effective);
        let is_new = is_new(&effective.settings, &settings);
        if is_new {
            let next = self.base.apply(&effective.config, &effective.settings, settings);
            self.replace(&mut effective, next);
        }
        is_new
    }

    fn replace(&self, effective: &mut Arc<EffectiveConfig>, next: EffectiveConfig) {
        for key in KEYS.iter().filter(|key| LIVE_KEYS.contains(&key.name)) {
            let before = (key.show)(&effective.config);
            let value = (key.show)(&next.config);
            if value != before {
                let source = self.base.source(&next, key.name);
                tracing::info!(key = key.name, value, before, source, "a setting was changed");
            }
        }
        *effective = Arc::new(next);
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Writes the current overrides to the file.
    pub(crate) fn persist(&self) -> anyhow::Result<()> {
        let _writing = lock(&self.write_lock);
        write_overrides(&self.base.overrides_file, &self.current())
    }
}

fn find_live_key(name: &str) -> Result<&'static SettingKey<BrokerConfig>, String> {
    let requested = name.replace('-', "_");
    let Some(key) = find_key::<BrokerConfig>(&requested) else {
        let near =
            nearest_key::<BrokerConfig>(&requested).map(|near| format!(": did you mean {near}?"));
        return Err(format!("there is no setting {name:?}{}", near.unwrap_or_default()));
    };
    if key.name == "shards" {
        return Err("the number of shards is fixed when a data directory is created. Start a new \
                    broker with --shards, and move the queues there with `ringmq cluster retire`"
            .to_owned());
    }
    if !LIVE_KEYS.contains(&key.name) {
        let all = LIVE_KEYS.join(", ");
        return Err(format!(
            "{} takes effect only after a restart: set it with a flag, an environment variable or \
             a file. These settings can be changed at runtime: {all}",
            key.name
        ));
    }
    Ok(key)
}

/// Locks, ignoring poisoning: values are replaced as a whole, so a panic cannot leave them
/// inconsistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the sources for a config built by an embedding application: non-default values are
/// attributed to it.
pub(crate) fn layers_from_config(config: &BrokerConfig) -> Layers {
    let mut layers = Layers::default();
    let defaults = BrokerConfig::default();
    for key in KEYS {
        let value = (key.show)(config);
        if value != (key.show)(&defaults) {
            // Cannot fail: the key comes from `KEYS`.
            let _ = layers.put(key.name, value, SettingSource::Application);
        }
    }
    layers
}

/// Redacts passwords, secrets and tokens, which are recognised by the setting's name.
fn redact_secret(key: &str, value: String) -> String {
    let is_secret = !key.ends_with("_file")
        && ["password", "secret", "token"].iter().any(|word| key.contains(word));
    match value.split_once('?') {
        _ if is_secret && !value.is_empty() => "(hidden)".to_owned(),
        // The query of the name server URL may contain a key.
        Some((url, _)) if ringmq_addresses::is_url(url) => format!("{url}?(hidden)"),
        _ => value,
    }
}

/// Reads the replica set's settings from the file. If they are unreadable, its other lines apply
/// until the log or the master supplies them again.
fn read_shared_settings(file: &Path) -> Option<ReplicaSetSettings> {
    let text = fs::read_to_string(file).ok()?;
    let digits = text.lines().find_map(|line| line.strip_prefix(SHARED_LINE_PREFIX))?;
    ReplicaSetSettings::from_bytes(&HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?)
}

/// Writes the file so that a crash leaves the old one or the new one.
fn write_overrides(file: &Path, effective: &EffectiveConfig) -> anyhow::Result<()> {
    let mut text =
        "# Made by `ringmq config set`. Flags and variables of the environment win over it.\n"
            .to_owned();
    let settings = &effective.settings;
    for (key, value) in settings
        .overrides
        .iter()
        .filter(|(key, _)| !effective.unusable_override_keys.contains(*key))
    {
        text.push_str(&format!("{key} = {value:?}\n"));
    }
    if settings.version > 0 {
        text.push_str("# The next line decides. Change it with `ringmq config set` only.\n");
        text.push_str(SHARED_LINE_PREFIX);
        HEXLOWER.encode_append(&settings.to_bytes(), &mut text);
        text.push('\n');
    }
    replace_file(file, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn live(dir: &Path, base_layers: Layers) -> (BrokerConfig, LiveConfig) {
        let mut config =
            BrokerConfig { data_dir: dir.to_owned(), ..base_layers.resolve().unwrap() };
        let live = LiveConfig::open(&mut config, base_layers).unwrap();
        (config, live)
    }

    /// Makes a change as the home shard does.
    fn change(live: &LiveConfig, requested: &[(&str, &str)]) -> Vec<SettingDescription> {
        let plan = live.plan_change(requested).unwrap();
        let mut next = ReplicaSetSettings::clone(&live.current().settings);
        next.version += 1;
        for (name, value) in plan.overrides.clone() {
            next.change(name, value, |known| known + 1);
        }
        assert!(live.adopt_replica_set_settings(Arc::new(next)) && live.is_applied(&plan));
        live.persist().unwrap();
        plan.descriptions
    }

    #[test]
    fn a_change_applies_at_once_and_after_a_restart_until_it_is_reverted() {
        let dir = tempfile::tempdir().unwrap();
        let mut base_layers = Layers::default();
        let file = SettingSource::File("b.toml".into());
        base_layers.put("retention", "48h".to_owned(), file).unwrap();
        let (_, first) = live(dir.path(), base_layers.clone());
        let requested = [("retention", "24 h"), ("max-topics", "7")];
        let shown = first.plan_change(&requested).unwrap().descriptions;
        assert_eq!((shown[0].previous_value.as_deref(), &*shown[0].value), (Some("2d"), "1d"));
        assert!(first.version() == 0 && !dir.path().join(OVERRIDES_FILE).exists(), "a dry run");
        change(&first, &requested);
        assert_eq!((first.version(), first.config().max_topics), (1, 7));
        let (config, second) = live(dir.path(), base_layers.clone());
        assert_eq!((config.retention.as_secs(), config.max_topics), (86_400, 7));
        let all = second.describe();
        let retention = all.iter().find(|shown| shown.key == "retention").unwrap();
        assert!(retention.source.starts_with("config set"), "{retention:?}");
        let shown = change(&second, &[("retention", "default")]);
        assert_eq!((&*shown[0].value, &*shown[0].source), ("2d", "b.toml"));
        assert_eq!(live(dir.path(), base_layers).0.retention.as_secs(), 2 * 86_400);
    }

    #[test]
    fn an_invalid_change_is_rejected_with_the_reason_and_nothing_changes() {
        let dir = tempfile::tempdir().unwrap();
        let mut base_layers = Layers::default();
        base_layers
            .put("max_groups", "5".to_owned(), SettingSource::Flag("--max-groups".to_owned()))
            .unwrap();
        let (_, live) = live(dir.path(), base_layers);
        for (key, value, reason) in [
            ("port", "1", "retention, retention_bytes"),
            ("shards", "4", "is fixed when a data directory is created"),
            ("max_topic", "1", "did you mean max_topics?"),
            ("max_groups", "1", "flag --max-groups"),
            ("max_topics", "many", "not a number"),
            ("idle_timeout", "24", "write 24s, or another unit, as in 24ms or 24h"),
            ("max_topics", "0", "above 0"),
            ("max_connections", "10001", "at most 10000"),
        ] {
            let error = live.plan_change(&[("retention", "1h"), (key, value)]).unwrap_err();
            assert!(error.contains(reason), "{key}: {error}");
        }
        assert_eq!((live.version(), live.config().retention.as_secs()), (0, 72 * 3600));
    }

    #[test]
    fn a_synonym_is_stored_under_the_name_that_older_releases_know() {
        let dir = tempfile::tempdir().unwrap();
        let (_, live) = live(dir.path(), Layers::default());
        change(&live, &[("connections-max", "7")]);
        assert_eq!(live.config().max_connections, 7);
        let stored = fs::read_to_string(dir.path().join(OVERRIDES_FILE)).unwrap();
        assert!(stored.contains("max_connections = "), "{stored}");
    }

    fn shown(live: &LiveConfig, key: &str) -> (String, String) {
        let shown = live.describe().into_iter().find(|shown| shown.key == key).unwrap();
        (shown.value, shown.source)
    }

    #[test]
    fn replica_set_settings_replace_local_ones_and_never_shorten_retention() {
        let dir = tempfile::tempdir().unwrap();
        let mut base_layers = Layers::default();
        for (key, value) in [("retention", "10s"), ("max_groups", "5")] {
            base_layers
                .put(key, value.to_owned(), SettingSource::Flag(format!("--{key}")))
                .unwrap();
        }
        base_layers
            .put("retention_bytes", "1 MiB".to_owned(), SettingSource::File("b.toml".into()))
            .unwrap();
        fs::write(dir.path().join(OVERRIDES_FILE), "max_topics = \"7\"\n").unwrap();
        let (config, first) = live(dir.path(), base_layers.clone());
        assert_eq!(config.max_topics, 7);
        let overrides = [("retention", "30d"), ("max_groups", "9"), ("of_the_future", "1")];
        let settings = Arc::new(ReplicaSetSettings {
            version: 3,
            overrides: overrides.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            retention_by_master: [(1, ringmq_core::settings::RetentionLimits([1, u64::MAX, 1]))]
                .into(),
            ..Default::default()
        });
        assert!(
            first.adopt_replica_set_settings(Arc::clone(&settings))
                && !first.adopt_replica_set_settings(settings)
        );
        first.persist().unwrap();
        for live in [first, live(dir.path(), base_layers).1] {
            assert!(!live.adopt_settings_unless_older(Arc::new(ReplicaSetSettings {
                version: 2,
                ..Default::default()
            })));
            let config = live.config();
            assert_eq!((config.retention.as_secs(), config.retention_bytes.0), (30 * 86_400, 0));
            assert_eq!((config.max_topics, config.max_groups), (100_000, 5));
            assert!(shown(&live, "retention_bytes").1.starts_with("replica 1"));
            assert_eq!(shown(&live, "max_groups").1, "flag --max_groups");
            assert_eq!(
                live.plan_change(&[("retention", "default")]).unwrap().descriptions[0].value,
                "10s"
            );
        }
    }

    #[test]
    fn the_retention_is_set_by_any_source_but_the_default() {
        let is_set = |live: &LiveConfig| {
            let mut shard = ShardConfig::new(0, 1, 1);
            live.fill_shard_config(&mut shard);
            shard.is_retention_set
        };
        let dir = tempfile::tempdir().unwrap();
        let (config, unset) = live(dir.path(), Layers::default());
        assert_eq!(super::super::ms(config.retention), ShardConfig::new(0, 1, 1).retention_ms);
        assert!(!is_set(&unset));
        for (value, expected) in [("72h", true), ("default", false)] {
            change(&unset, &[("retention", value)]);
            assert_eq!(is_set(&unset), expected, "{value}");
        }
        let mut layers = Layers::default();
        layers.put("retention", "72h".to_owned(), SettingSource::File("b.toml".into())).unwrap();
        assert!(is_set(&live(dir.path(), layers).1));
    }

    #[test]
    fn the_clusters_retention_ranks_between_the_file_and_an_override() {
        let dir = tempfile::tempdir().unwrap();
        let mut layers = Layers::default();
        layers.put("retention", "9d".to_owned(), SettingSource::File("b.toml".into())).unwrap();
        layers
            .put(
                "retention_bytes",
                "2 MiB".to_owned(),
                SettingSource::Flag("--retention-bytes".into()),
            )
            .unwrap();
        let (_, live) = live(dir.path(), layers);
        let change = |key: &str, value| {
            change(&live, &[(key, value)]);
            shown(&live, key.trim_start_matches(CLUSTER_PREFIX)).0
        };
        assert_eq!(change("cluster.retention", "5d"), "5d");
        assert_eq!(change("retention", "1d"), "1d");
        assert_eq!(change("cluster.retention", "6d"), "1d");
        assert_eq!(change("retention", "default"), "6d");
        assert_eq!(change("cluster.retention", "default"), "9d");
        assert_eq!(change("cluster.retention_bytes", "1 MiB"), "2 MiB", "a flag retains more");
        assert_eq!(change("cluster.retention_bytes", "3 MiB"), "3 MiB");
        let error = live.plan_change(&[("cluster.max_topics", "7")]).unwrap_err();
        assert!(error.contains("retention, retention_bytes, keep_deleted_keys"), "{error}");
        let settings = Arc::clone(&live.current().settings);
        assert_eq!(ReplicaSetSettings::from_bytes(&settings.to_bytes()).as_ref(), Some(&*settings));
    }

    #[test]
    fn every_changeable_setting_exists_and_secrets_are_hidden() {
        assert!(LIVE_KEYS.iter().all(|name| KEYS.iter().any(|key| key.name == *name)));
        let hidden = |key, value: &str| redact_secret(key, value.to_owned());
        assert_eq!(hidden("some_password", "x"), "(hidden)");
        assert_eq!(hidden("metrics_token_file", "/etc/token"), "/etc/token");
        assert_eq!(hidden("namesrv_url", "http://a/b?key=x"), "http://a/b?(hidden)");
        assert_eq!(hidden("broker", "what?"), "what?");
    }

    #[test]
    fn a_corrupt_file_is_named_in_the_error() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(OVERRIDES_FILE), "retention = ").unwrap();
        let mut config = BrokerConfig { data_dir: dir.path().into(), ..BrokerConfig::default() };
        let error = LiveConfig::open(&mut config, Layers::default()).unwrap_err().to_string();
        assert!(error.contains(OVERRIDES_FILE), "{error}");
    }
}
