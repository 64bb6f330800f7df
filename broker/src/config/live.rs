//! Settings that can change while the broker runs, and the file that keeps the changes.
//!
//! ```text
//! DIR/config-set.toml    a settings file with everything that `ringmq config set` changed
//! ```
//!
//! Invariants:
//! - a change counts only when a restart finds it: in the file, or in the log of a replica set;
//! - once a replica set has settings in its log, they replace those of each directory. The file is
//!   then a copy, for a replica that has only a part of the log;
//! - flags and variables of the environment win over the file. So a setting that has one cannot be
//!   changed here: the next start would take the change back.

use super::overrides::{InForce, LIVE, Own};
use super::{BrokerConfig, KEYS, Layers, Source};
use crate::directory::replace_file;
use ringmq_core::ShardConfig;
use ringmq_core::settings::SharedSettings;
use ringmq_service::settings::{ConfigError, Key, nearest};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Name of the file in the data directory.
pub const CHANGES: &str = "config-set.toml";
/// Takes a change back.
const DEFAULT: &str = "default";
/// Begins the line of the file that has the settings of the replica set, as their record has them.
const SHARED: &str = "# replica set: ";

/// A setting in force, as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Shown {
    pub(crate) key: &'static str,
    pub(crate) value: String,
    pub(crate) source: String,
    pub(crate) before: Option<String>,
}

/// A change that was validated.
#[derive(Debug)]
pub(crate) struct Plan {
    /// Each setting as it will be.
    pub(crate) shown: Vec<Shown>,
    /// Each name with its new value; `None` removes the override.
    pub(crate) overrides: Vec<(String, Option<String>)>,
    before: Arc<InForce>,
    after: InForce,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Live {
    own: Own,
    changes: AtomicU64,
    /// Executors read it, so it is never locked for long.
    in_force: Mutex<Arc<InForce>>,
    /// Locked while the file is written.
    writing: Mutex<()>,
}

impl Live {
    /// Takes over the changes in the data directory. `below` has the source of each setting.
    pub(crate) fn open(config: &mut BrokerConfig, below: Layers) -> Result<Live, ConfigError> {
        let file = config.data_dir.join(CHANGES);
        let mut layers = below.clone();
        if file.exists() {
            layers.later_file(&file)?;
        }
        let (from_file, mut local) = (Source::File(file.clone()), SharedSettings::default());
        for key in KEYS.iter().filter(|key| layers.source(key.name) == from_file) {
            let value = layers.text_of(key.name).unwrap_or_default().to_owned();
            (key.set)(config, &value).map_err(|reason| {
                let (at, value) = (from_file.clone(), value.clone());
                ConfigError::Value { at, key: key.name, value, reason }
            })?;
            local.overrides.insert(key.name.to_owned(), value);
        }
        config.check()?;
        let settings = read_shared(&file).unwrap_or_else(|| local.clone());
        let mut own = Own::new(config, &local, below, file);
        let in_force = own.apply((config, &local), Arc::new(settings));
        config.clone_from(&in_force.config);
        own.connections_most = config.max_connections;
        Ok(Live::new(own, in_force))
    }

    fn new(own: Own, in_force: InForce) -> Live {
        let in_force = Mutex::new(Arc::new(in_force));
        Live { own, changes: AtomicU64::new(0), in_force, writing: Mutex::new(()) }
    }

    /// For a broker that starts with these settings, which follow from those before and from the
    /// machine.
    pub(crate) fn start(&self, config: &BrokerConfig, connections_most: usize) -> Live {
        let in_force = InForce { config: Arc::new(config.clone()), ..InForce::clone(&self.now()) };
        Live::new(Own { connections_most, ..self.own.clone() }, in_force)
    }

    fn now(&self) -> Arc<InForce> {
        Arc::clone(&lock(&self.in_force))
    }

    /// Grows with each change.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Returns the settings in force.
    pub(crate) fn config(&self) -> Arc<BrokerConfig> {
        Arc::clone(&self.now().config)
    }

    /// Whether the overrides are those of a replica set, and so change only through its log.
    pub(crate) fn is_shared(&self) -> bool {
        self.now().settings.number > 0
    }

    /// Adds what a shard compares with other replicas.
    pub(crate) fn complete(&self, shard: &mut ShardConfig) {
        shard.replication.retention = self.own.retention;
        shard.replication.settings = Arc::clone(&self.now().settings);
    }

    /// Returns every setting with its source.
    pub(crate) fn show(&self) -> Vec<Shown> {
        let in_force = self.now();
        let show = |key: &Key<BrokerConfig>| Shown {
            key: key.name,
            value: without_secret(key.name, (key.show)(&in_force.config)),
            source: self.own.source(&in_force, key.name),
            before: None,
        };
        KEYS.iter().map(show).collect()
    }

    /// Validates a change of all of these settings. `is_shared`: it is for the replica set.
    pub(crate) fn plan(&self, wanted: &[(&str, &str)], is_shared: bool) -> Result<Plan, String> {
        let before = self.now();
        let mut next = SharedSettings::clone(&before.settings);
        next.number = next.number.saturating_add(u64::from(is_shared));
        let mut config = BrokerConfig::clone(&before.config);
        let (mut keys, mut overrides) = (Vec::new(), Vec::new());
        for (name, value) in wanted {
            let key = changeable(name)?;
            // An override that came from another replica can be removed whatever is set here.
            if *value != DEFAULT || !next.overrides.contains_key(key.name) {
                self.own.check_unpinned(key.name)?;
            }
            if *value == DEFAULT {
                next.overrides.remove(key.name);
            } else {
                // Here a wrong value deletes messages at once.
                if let Some(doubt) = (key.doubt)(value) {
                    return Err(format!("{}: {doubt}", key.name));
                }
                (key.set)(&mut config, value).map_err(|why| format!("{}: {why}", key.name))?;
                next.overrides.insert(key.name.to_owned(), (key.show)(&config));
            }
            overrides.push((key.name.to_owned(), next.overrides.get(key.name).cloned()));
            keys.push(key);
        }
        config.check().map_err(|error| error.to_string())?;
        if config.max_connections > self.own.connections_most {
            return Err(format!(
                "max_connections: at most {} until the next start, because of the limit of open files",
                self.own.connections_most
            ));
        }
        let after = self.own.apply((&before.config, &before.settings), Arc::new(next));
        let shown = keys.iter().map(|key| Shown {
            key: key.name,
            value: (key.show)(&after.config),
            source: self.own.source(&after, key.name),
            before: Some((key.show)(&before.config)),
        });
        Ok(Plan { shown: shown.collect(), overrides, before, after })
    }

    /// Whether the overrides are as planned.
    pub(crate) fn has(&self, plan: &Plan) -> bool {
        let (now, planned) = (self.now(), &plan.after.settings.overrides);
        plan.overrides.iter().all(|(key, _)| now.settings.overrides.get(key) == planned.get(key))
    }

    /// Changes all of these settings in this directory, or none if one is refused. With `dry_run` it
    /// only returns what would change.
    pub(crate) fn change(
        &self,
        wanted: &[(&str, &str)],
        dry_run: bool,
    ) -> Result<Vec<Shown>, String> {
        let _writing = lock(&self.writing);
        let plan = self.plan(wanted, false)?;
        if dry_run {
            return Ok(plan.shown);
        }
        if plan.before.settings.number == 0 {
            write(&self.own.file, &plan.after).map_err(|error| format!("{error:#}"))?;
            let mut in_force = lock(&self.in_force);
            if Arc::ptr_eq(&in_force, &plan.before) {
                self.replace(&mut in_force, plan.after);
                return Ok(plan.shown);
            }
        }
        // The settings of the replica set came meanwhile, and will replace the file.
        match self.has(&plan) {
            true => Ok(plan.shown),
            false => Err("the replica set has just changed its settings: try again".to_owned()),
        }
    }

    /// Puts the settings of the replica set in force, without waiting for the disk. Returns whether
    /// they are new; then [`Live::store`] is to follow.
    pub(crate) fn adopt(&self, settings: Arc<SharedSettings>) -> bool {
        self.adopt_if(settings, |known, new| known != new)
    }

    /// The same for settings from a log, which may be older than those that are known.
    pub(crate) fn adopt_newer(&self, settings: Arc<SharedSettings>) -> bool {
        self.adopt_if(settings, |known, new| known != new && known.number <= new.number)
    }

    fn adopt_if(
        &self,
        settings: Arc<SharedSettings>,
        is_new: fn(&SharedSettings, &SharedSettings) -> bool,
    ) -> bool {
        let mut in_force = lock(&self.in_force);
        let is_new = is_new(&in_force.settings, &settings);
        if is_new {
            let next = self.own.apply((&in_force.config, &in_force.settings), settings);
            self.replace(&mut in_force, next);
        }
        is_new
    }

    fn replace(&self, in_force: &mut Arc<InForce>, next: InForce) {
        for key in KEYS.iter().filter(|key| LIVE.contains(&key.name)) {
            let (before, value) = ((key.show)(&in_force.config), (key.show)(&next.config));
            if value != before {
                let source = self.own.source(&next, key.name);
                tracing::info!(key = key.name, value, before, source, "a setting was changed");
            }
        }
        *in_force = Arc::new(next);
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// Writes what is in force into the file.
    pub(crate) fn store(&self) -> anyhow::Result<()> {
        let _writing = lock(&self.writing);
        write(&self.own.file, &self.now())
    }
}

fn changeable(name: &str) -> Result<&'static Key<BrokerConfig>, String> {
    let wanted = name.replace('-', "_");
    let Some(key) = KEYS.iter().find(|key| key.name == wanted) else {
        let near = nearest::<BrokerConfig>(&wanted).map(|near| format!(": did you mean {near}?"));
        return Err(format!("there is no setting {name:?}{}", near.unwrap_or_default()));
    };
    if !LIVE.contains(&key.name) {
        let all = LIVE.join(", ");
        return Err(format!(
            "{} takes effect only after a restart: set it with a flag, an environment variable or \
             a file. These settings can be changed at runtime: {all}",
            key.name
        ));
    }
    Ok(key)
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

/// The settings of the replica set in the file. If they cannot be read, its other lines count until
/// the log or the master brings them again.
fn read_shared(file: &Path) -> Option<SharedSettings> {
    let text = fs::read_to_string(file).ok()?;
    let digits = text.lines().find_map(|line| line.strip_prefix(SHARED))?;
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    SharedSettings::from_bytes(&bytes?)
}

/// Writes the file so that a crash leaves the old one or the new one.
fn write(file: &Path, in_force: &InForce) -> anyhow::Result<()> {
    let mut text =
        "# Made by `ringmq config set`. Flags and variables of the environment win over it.\n"
            .to_owned();
    let settings = &in_force.settings;
    for (key, value) in settings.overrides.iter().filter(|(key, _)| !in_force.unused.contains(*key))
    {
        text.push_str(&format!("{key} = {value:?}\n"));
    }
    if settings.number > 0 {
        text.push_str("# The next line decides. Change it with `ringmq config set` only.\n");
        text.push_str(SHARED);
        settings.to_bytes().iter().for_each(|byte| text.push_str(&format!("{byte:02x}")));
        text.push('\n');
    }
    replace_file(file, &text)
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

    fn shown(live: &Live, key: &str) -> (String, String) {
        let shown = live.show().into_iter().find(|shown| shown.key == key).unwrap();
        (shown.value, shown.source)
    }

    #[test]
    fn the_settings_of_a_set_replace_those_of_the_directory_and_never_retain_less() {
        let folder = tempfile::tempdir().unwrap();
        let mut below = Layers::default();
        for (key, value) in [("retention", "10s"), ("max_groups", "5")] {
            below.put(key, value.to_owned(), Source::Flag(format!("--{key}"))).unwrap();
        }
        below.put("retention_bytes", "1 MiB".to_owned(), Source::File("b.toml".into())).unwrap();
        let (_, first) = live(folder.path(), below.clone());
        first.change(&[("max_topics", "7")], false).unwrap();
        let overrides = [("retention", "30d"), ("max_groups", "9"), ("of_the_future", "1")];
        let settings = Arc::new(SharedSettings {
            number: 3,
            overrides: overrides.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            masters: [(1, ringmq_core::settings::Retention([1, u64::MAX, 1]))].into(),
        });
        assert!(first.adopt(Arc::clone(&settings)) && !first.adopt(settings));
        first.store().unwrap();
        for live in [first, live(folder.path(), below).1] {
            assert!(
                !live.adopt_newer(Arc::new(SharedSettings { number: 2, ..Default::default() }))
            );
            let config = live.config();
            assert_eq!((config.retention.as_secs(), config.retention_bytes.0), (30 * 86_400, 0));
            assert_eq!((config.max_topics, config.max_groups), (100_000, 5));
            assert!(shown(&live, "retention_bytes").1.starts_with("replica 1"));
            assert_eq!(shown(&live, "max_groups").1, "flag --max_groups");
            assert!(live.change(&[("max_topics", "7")], false).is_err(), "only through the log");
            assert_eq!(live.plan(&[("retention", "default")], true).unwrap().shown[0].value, "10s");
        }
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
