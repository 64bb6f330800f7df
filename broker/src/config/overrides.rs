//! What is in force on one broker, given its own configuration and the settings of its replica set.
//!
//! Flags and the environment win over overrides, and overrides over the file. Settings that delete
//! messages differ, so that a failover deletes nothing that the last master kept:
//! - an override wins over a flag or variable that retains less;
//! - without an override, a broker retains at least what the set's earlier masters are configured to.

use super::{BrokerConfig, Bytes, KEYS, Layers, Source, ms};
use ringmq_core::settings::{Retention, SharedSettings};
use ringmq_service::settings::Key;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Settings whose readers see a new value: those of `ShardConfig::take_over`, of the free space,
/// and what executors read from `Executor::settings`.
pub(crate) const LIVE: &[&str] = &[
    "retention",
    "retention_bytes",
    "scrub_rate",
    "move_rate",
    "max_moves",
    "move_release",
    "move_freeze",
    "move_timer_lead",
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
    "deletion_grace",
    "max_topics",
    "max_queues",
    "max_groups",
    "max_members",
    "create_groups",
    "functions",
    "confirm_functions",
    "function_share",
];

/// Names of the settings in a [`Retention`].
const RETENTION: [&str; 3] = ["retention", "retention_bytes", "keep_deleted_keys"];

/// A broker's own configuration.
#[derive(Debug, Clone)]
pub(super) struct Own {
    /// All settings without overrides.
    pub(super) below: Layers,
    /// It has the overrides.
    pub(super) file: PathBuf,
    pub(super) retention: Retention,
    /// More connections than this would take the log its files.
    pub(super) connections_most: usize,
}

/// See the module.
#[derive(Debug, Clone)]
pub(super) struct InForce {
    pub(super) config: Arc<BrokerConfig>,
    pub(super) settings: Arc<SharedSettings>,
    /// Where values come from that are not the broker's own.
    pub(super) sources: BTreeMap<&'static str, String>,
    /// Overrides that this broker does not know, or cannot use.
    pub(super) unused: BTreeSet<String>,
}

impl Own {
    /// `config` has the overrides of `applied`.
    pub(super) fn new(
        config: &BrokerConfig,
        applied: &SharedSettings,
        below: Layers,
        file: PathBuf,
    ) -> Own {
        let retention = Retention::default();
        let mut own = Own { below, file, retention, connections_most: usize::MAX };
        let mut config = config.clone();
        for key in KEYS.iter().filter(|key| applied.overrides.contains_key(key.name)) {
            own.reset(&mut config, key);
        }
        own.retention = retention_of(&config);
        own
    }

    /// Returns what is in force with `settings`. `config` has the overrides of `applied`.
    pub(super) fn apply(
        &self,
        (config, applied): (&BrokerConfig, &SharedSettings),
        settings: Arc<SharedSettings>,
    ) -> InForce {
        let (mut config, mut sources) = (config.clone(), BTreeMap::new());
        let mut unused: BTreeSet<String> = settings.overrides.keys().cloned().collect();
        let source = match settings.number {
            0 => self.file.display().to_string(),
            _ => "config set, for the replica set".to_owned(),
        };
        set_retention(&mut config, self.retention);
        for key in KEYS {
            let Some(value) = settings.overrides.get(key.name) else {
                if applied.overrides.contains_key(key.name) {
                    self.reset(&mut config, key);
                }
                continue;
            };
            let mut next = config.clone();
            let is_allowed = settings.number == 0 || LIVE.contains(&key.name);
            if !is_allowed || (key.set)(&mut next, value).is_err() || next.check().is_err() {
                continue;
            }
            unused.remove(key.name);
            let mut limits = retention_of(&next).0.into_iter().zip(retention_of(&config).0);
            if self.check_unpinned(key.name).is_ok() || limits.any(|(new, own)| new > own) {
                config = next;
                sources.insert(key.name, source.clone());
            }
        }
        let mut retention = retention_of(&config);
        for (at, key) in RETENTION.into_iter().enumerate() {
            if settings.overrides.contains_key(key) && !unused.contains(key) {
                continue;
            }
            for (replica, promised) in &settings.masters {
                if *replica != config.broker_id && promised.0[at] > retention.0[at] {
                    retention.0[at] = promised.0[at];
                    sources.insert(key, format!("replica {replica}, an earlier or current master"));
                }
            }
        }
        set_retention(&mut config, retention);
        if config.max_connections > self.connections_most {
            config.max_connections = self.connections_most;
            sources.insert("max_connections", "the limit of open files".to_owned());
        }
        if !unused.is_empty() {
            tracing::warn!(?unused, "this broker cannot use some settings of its replica set");
        }
        InForce { config: Arc::new(config), settings, sources, unused }
    }

    /// Where the value of a setting comes from, for people.
    pub(super) fn source(&self, in_force: &InForce, key: &str) -> String {
        in_force.sources.get(key).cloned().unwrap_or_else(|| self.below.source(key).to_string())
    }

    /// Refuses a setting that a flag or the environment sets.
    pub(super) fn check_unpinned(&self, key: &str) -> Result<(), String> {
        match self.below.source(key) {
            source @ (Source::Environment(_) | Source::Flag(_) | Source::Program) => Err(format!(
                "{key} is set by {source}, which takes precedence at the next start: change it \
                 there, and restart the broker"
            )),
            _ => Ok(()),
        }
    }

    fn reset(&self, config: &mut BrokerConfig, key: &Key<BrokerConfig>) {
        let default = (key.show)(&BrokerConfig::default());
        // The start has checked this value.
        let _ = (key.set)(config, self.below.text_of(key.name).unwrap_or(&default));
    }
}

fn retention_of(config: &BrokerConfig) -> Retention {
    let limit = |value: u64| if value == 0 { u64::MAX } else { value };
    let (time_ms, bytes) = (limit(ms(config.retention)), limit(config.retention_bytes.0));
    Retention([time_ms, bytes, ms(config.keep_deleted_keys)])
}

fn set_retention(config: &mut BrokerConfig, Retention([time_ms, bytes, tombstones_ms]): Retention) {
    let value = |limit: u64| if limit == u64::MAX { 0 } else { limit };
    config.retention = Duration::from_millis(value(time_ms));
    config.retention_bytes = Bytes(value(bytes));
    config.keep_deleted_keys = Duration::from_millis(tombstones_ms);
}
