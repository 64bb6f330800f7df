//! Settings that can change while the broker runs, and the file that keeps the changes.
//!
//! ```text
//! DIR/config-set.toml    a settings file with everything that `ringmq config set` changed
//! ```
//!
//! Invariants:
//! - a change counts only when it is in the file, so a restart finds it;
//! - flags and variables of the environment win over the file. So a setting that has one cannot be
//!   changed here: the next start would take the change back.

use super::{BrokerConfig, KEYS, Layers, Source};
use crate::data_dir::sync_directory;
use anyhow::Context as _;
use ringmq_service::settings::{ConfigError, Key, nearest};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Name of the file in the data directory.
pub(crate) const CHANGES: &str = "config-set.toml";
/// Takes a change back.
const DEFAULT: &str = "default";

/// Settings whose readers see a new value: those of `ShardConfig::take_over`, of the free space,
/// and what executors read from `Executor::settings`.
pub(crate) const LIVE: &[&str] = &[
    "retention",
    "retention_bytes",
    "scrub_rate",
    "disk_free_bytes",
    "disk_free_percent",
    "max_connections",
    "max_in_flight",
    "max_in_flight_bytes",
    "max_output_bytes",
    "handshake_timeout",
    "idle_timeout",
    "frame_timeout",
    "max_request_wait",
    "max_pop_in_flight",
    "max_pop_unwanted",
    "max_open_transactions",
    "max_latest_keys",
    "keep_deleted_keys",
    "max_topics",
    "max_queues",
    "max_groups",
    "max_members",
    "create_groups",
];

/// A setting in force, as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Shown {
    pub(crate) key: &'static str,
    pub(crate) value: String,
    pub(crate) source: String,
    pub(crate) before: Option<String>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Live {
    /// All settings without those of the file.
    below: Layers,
    file: PathBuf,
    /// More connections than this would take the log its files.
    connections_most: usize,
    changes: AtomicU64,
    /// Executors read it, so it is never locked for long.
    config: Mutex<Arc<BrokerConfig>>,
    /// What the file has. Locked while it is written.
    changed: Mutex<Changed>,
}

type Changed = BTreeMap<&'static str, String>;

impl Live {
    /// Takes over the changes in the data directory. `below` has the source of each setting.
    pub(crate) fn open(config: &mut BrokerConfig, below: Layers) -> Result<Live, ConfigError> {
        let file = config.data_dir.join(CHANGES);
        let mut layers = below.clone();
        if file.exists() {
            layers.later_file(&file)?;
        }
        let (from_file, mut changed) = (Source::File(file.clone()), BTreeMap::new());
        for key in KEYS.iter().filter(|key| layers.source(key.name) == from_file) {
            let value = layers.text_of(key.name).unwrap_or_default().to_owned();
            (key.set)(config, &value).map_err(|reason| {
                let (at, value) = (from_file.clone(), value.clone());
                ConfigError::Value { at, key: key.name, value, reason }
            })?;
            changed.insert(key.name, value);
        }
        config.check()?;
        Ok(Live {
            below,
            file,
            connections_most: config.max_connections,
            changes: AtomicU64::new(0),
            config: Mutex::new(Arc::new(config.clone())),
            changed: Mutex::new(changed),
        })
    }

    /// For a broker that starts with these settings, which follow from those before and from the
    /// machine.
    pub(crate) fn start(&self, config: &BrokerConfig, connections_most: usize) -> Live {
        Live {
            below: self.below.clone(),
            file: self.file.clone(),
            connections_most,
            changes: AtomicU64::new(0),
            config: Mutex::new(Arc::new(config.clone())),
            changed: Mutex::new(lock(&self.changed).clone()),
        }
    }

    /// Grows with each change.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Returns the settings in force.
    pub(crate) fn config(&self) -> Arc<BrokerConfig> {
        Arc::clone(&lock(&self.config))
    }

    /// Returns every setting with its source.
    pub(crate) fn show(&self) -> Vec<Shown> {
        let (changed, config) = (lock(&self.changed), self.config());
        let show = |key: &Key<BrokerConfig>| Shown {
            key: key.name,
            value: without_secret(key.name, (key.show)(&config)),
            source: self.source(&changed, key.name).to_string(),
            before: None,
        };
        KEYS.iter().map(show).collect()
    }

    /// Changes all of these settings, or none if one is refused. With `dry_run` it only returns what
    /// would change.
    pub(crate) fn change(
        &self,
        wanted: &[(&str, &str)],
        dry_run: bool,
    ) -> Result<Vec<Shown>, String> {
        let mut changed = lock(&self.changed);
        let (mut next, present) = (changed.clone(), self.config());
        let mut config = BrokerConfig::clone(&present);
        let mut keys = Vec::new();
        for (name, value) in wanted {
            let key = self.changeable(name)?;
            let set = |config: &mut BrokerConfig, value: &str| {
                (key.set)(config, value).map_err(|reason| format!("{}: {reason}", key.name))
            };
            if *value == DEFAULT {
                next.remove(key.name);
                let default = (key.show)(&BrokerConfig::default());
                set(&mut config, self.below.text_of(key.name).unwrap_or(&default))?;
            } else {
                // Here a wrong value deletes messages at once.
                if let Some(doubt) = (key.doubt)(value) {
                    return Err(format!("{}: {doubt}", key.name));
                }
                set(&mut config, value)?;
                next.insert(key.name, (key.show)(&config));
            }
            keys.push(key);
        }
        config.check().map_err(|error| error.to_string())?;
        if config.max_connections > self.connections_most {
            return Err(format!(
                "max_connections: at most {} until the next start, because of the limit of open files",
                self.connections_most
            ));
        }
        let shown = keys.iter().map(|key| Shown {
            key: key.name,
            value: (key.show)(&config),
            source: self.source(&next, key.name).to_string(),
            before: Some((key.show)(&present)),
        });
        let shown = shown.collect();
        if !dry_run {
            write(&self.file, &next).map_err(|error| format!("{error:#}"))?;
            *changed = next;
            *lock(&self.config) = Arc::new(config);
            self.changes.fetch_add(1, Ordering::Release);
        }
        Ok(shown)
    }

    fn changeable(&self, name: &str) -> Result<&'static Key<BrokerConfig>, String> {
        let wanted = name.replace('-', "_");
        let Some(key) = KEYS.iter().find(|key| key.name == wanted) else {
            let near =
                nearest::<BrokerConfig>(&wanted).map(|near| format!(": did you mean {near}?"));
            return Err(format!("there is no setting {name:?}{}", near.unwrap_or_default()));
        };
        if !LIVE.contains(&key.name) {
            let all = LIVE.join(", ");
            return Err(format!(
                "{} takes effect only after a restart: set it with a flag, an environment variable \
                 or a file. These settings can be changed at runtime: {all}",
                key.name
            ));
        }
        match self.below.source(key.name) {
            source @ (Source::Environment(_) | Source::Flag(_) | Source::Program) => Err(format!(
                "{} is set by {source}, which takes precedence at the next start: change it there, \
                 and restart the broker",
                key.name
            )),
            _ => Ok(key),
        }
    }

    fn source(&self, changed: &Changed, key: &str) -> Source {
        match changed.contains_key(key) {
            true => Source::File(self.file.clone()),
            false => self.below.source(key),
        }
    }
}

/// What is locked is replaced as a whole, so a panic elsewhere does not damage it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The sources of settings that a program made: what differs from the defaults is its own.
pub(crate) fn of_program(config: &BrokerConfig) -> Layers {
    let (mut layers, defaults) = (Layers::default(), BrokerConfig::default());
    for key in KEYS {
        let value = (key.show)(config);
        if value != (key.show)(&defaults) {
            // The key is in the list.
            let _ = layers.put(key.name, value, Source::Program);
        }
    }
    layers
}

/// Hides what would let a reader in somewhere else. Settings of that kind have names that say so.
fn without_secret(key: &str, value: String) -> String {
    let is_secret = ["password", "secret", "token"].iter().any(|word| key.contains(word));
    match value.split_once('?') {
        _ if is_secret && !value.is_empty() => "(hidden)".to_owned(),
        // The list of name servers may need a key.
        Some((url, _)) if ringmq_addresses::is_url(url) => format!("{url}?(hidden)"),
        _ => value,
    }
}

/// Writes the file so that a crash leaves the old one or the new one.
fn write(file: &Path, changed: &Changed) -> anyhow::Result<()> {
    let mut text =
        "# Made by `ringmq config set`. Flags and variables of the environment win over it.\n"
            .to_owned();
    for (key, value) in changed {
        text.push_str(&format!("{key} = {value:?}\n"));
    }
    let new = file.with_extension("toml.new");
    let write = || {
        let mut out = File::create(&new)?;
        out.write_all(text.as_bytes())?;
        out.sync_all()?;
        fs::rename(&new, file)
    };
    write().with_context(|| format!("cannot write {}", file.display()))?;
    sync_directory(file.parent().unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn live(folder: &Path, below: Layers) -> (BrokerConfig, Live) {
        let mut config = BrokerConfig { data_dir: folder.to_owned(), ..below.resolve().unwrap() };
        let live = Live::open(&mut config, below).unwrap();
        (config, live)
    }

    #[test]
    fn a_change_counts_at_once_and_after_a_restart_until_it_is_taken_back() {
        let folder = tempfile::tempdir().unwrap();
        let mut below = Layers::default();
        let file = Source::File("b.toml".into());
        below.put("retention", "48h".to_owned(), file).unwrap();
        let (_, first) = live(folder.path(), below.clone());
        let wanted = [("retention", "24 h"), ("max-topics", "7")];
        let shown = first.change(&wanted, true).unwrap();
        assert_eq!((shown[0].before.as_deref(), &*shown[0].value), (Some("2d"), "1d"));
        assert!(first.changes() == 0 && !folder.path().join(CHANGES).exists(), "a dry run");
        first.change(&wanted, false).unwrap();
        assert_eq!((first.changes(), first.config().max_topics), (1, 7));
        let (config, second) = live(folder.path(), below.clone());
        assert_eq!((config.retention.as_secs(), config.max_topics), (86_400, 7));
        let all = second.show();
        let retention = all.iter().find(|shown| shown.key == "retention").unwrap();
        assert!(retention.source.ends_with(CHANGES), "{retention:?}");
        let shown = second.change(&[("retention", "default")], false).unwrap();
        assert_eq!((&*shown[0].value, &*shown[0].source), ("2d", "b.toml"));
        assert_eq!(live(folder.path(), below).0.retention.as_secs(), 2 * 86_400);
    }

    #[test]
    fn what_cannot_change_is_refused_with_the_reason_and_nothing_changes() {
        let folder = tempfile::tempdir().unwrap();
        let mut below = Layers::default();
        below.put("max_groups", "5".to_owned(), Source::Flag("--max-groups".to_owned())).unwrap();
        let (_, live) = live(folder.path(), below);
        for (key, value, why) in [
            ("port", "1", "retention, retention_bytes"),
            ("max_topic", "1", "did you mean max_topics?"),
            ("max_groups", "1", "flag --max-groups"),
            ("max_topics", "many", "not a number"),
            ("idle_timeout", "24", "write 24s, or another unit, as in 24ms or 24h"),
            ("max_topics", "0", "above 0"),
            ("max_connections", "10001", "at most 10000"),
        ] {
            let error = live.change(&[("retention", "1h"), (key, value)], false).unwrap_err();
            assert!(error.contains(why), "{key}: {error}");
        }
        assert_eq!((live.changes(), live.config().retention.as_secs()), (0, 72 * 3600));
    }

    #[test]
    fn every_changeable_setting_exists_and_secrets_are_hidden() {
        assert!(LIVE.iter().all(|name| KEYS.iter().any(|key| key.name == *name)));
        let hidden = |key, value: &str| without_secret(key, value.to_owned());
        assert_eq!(hidden("some_password", "x"), "(hidden)");
        assert_eq!(hidden("namesrv_url", "http://a/b?key=x"), "http://a/b?(hidden)");
        assert_eq!(hidden("broker", "what?"), "what?");
    }

    #[test]
    fn a_damaged_file_is_named() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(CHANGES), "retention = ").unwrap();
        let mut config = BrokerConfig { data_dir: folder.path().into(), ..BrokerConfig::default() };
        let error = Live::open(&mut config, Layers::default()).unwrap_err().to_string();
        assert!(error.contains(CHANGES), "{error}");
    }
}
