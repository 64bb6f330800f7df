//! Computes a broker's effective settings from its own configuration and the settings of its
//! replica set.
//!
//! Flags and the environment win over overrides, overrides over the cluster's settings, and those over
//! the file. Settings that delete messages differ, so that a failover deletes nothing that the last
//! master kept:
//! - an override or the cluster's setting wins over a flag or variable that retains less;
//! - without an override, a broker retains at least what the replica set's earlier masters are
//!   configured to.

use super::{BrokerConfig, BrokerRole, ByteSize, KEYS, Layers, SettingSource, ms};
use ringmq_core::settings::{ReplicaSetSettings, RetentionLimits};
use ringmq_service::settings::SettingKey;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Settings that can change at run time: those of `ShardConfig::apply_live_settings`, the minimum free space,
/// and those that executors read from `Executor::settings`.
pub(crate) const LIVE_KEYS: &[&str] = &[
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

/// Names of the settings in a [`RetentionLimits`]. They can be set for the cluster.
pub(super) const RETENTION_KEYS: [&str; 3] = ["retention", "retention_bytes", "keep_deleted_keys"];

/// The source of a value that was set for the cluster. `ringmq config set` looks for this text.
const CLUSTER_SOURCE: &str = "config set, for the cluster";

/// The end of the source of a value that another master has promised.
const MASTER_SOURCE: &str = "an earlier or current master";

/// A broker's own configuration, before overrides are applied.
#[derive(Debug, Clone)]
pub(super) struct ConfigWithoutOverrides {
    /// All settings without overrides.
    pub(super) layers: Layers,
    /// The file that stores the overrides.
    pub(super) overrides_file: PathBuf,
    pub(super) retention: RetentionLimits,
    /// The configured role. Elections and promotions replace it.
    pub(super) role: BrokerRole,
    /// More connections than this would leave too few file descriptors for the log.
    pub(super) connection_limit: usize,
}

/// A broker's settings after overrides and the replica set's retention are applied.
#[derive(Debug, Clone)]
pub(super) struct EffectiveConfig {
    pub(super) config: Arc<BrokerConfig>,
    pub(super) settings: Arc<ReplicaSetSettings>,
    /// Source of each value that is not from the broker's own configuration.
    pub(super) sources: BTreeMap<&'static str, String>,
    /// Overrides that this broker does not know, or cannot use.
    pub(super) unusable_override_keys: BTreeSet<String>,
}

impl ConfigWithoutOverrides {
    /// Derives the base configuration from `config`, which already includes the overrides in
    /// `applied`.
    pub(super) fn new(
        config: &BrokerConfig,
        applied: &ReplicaSetSettings,
        layers: Layers,
        file: PathBuf,
    ) -> ConfigWithoutOverrides {
        let retention = RetentionLimits::default();
        let mut base = ConfigWithoutOverrides {
            layers,
            overrides_file: file,
            retention,
            role: config.role,
            connection_limit: usize::MAX,
        };
        let mut config = config.clone();
        for key in KEYS.iter().filter(|key| applied.overrides.contains_key(key.name)) {
            base.reset(&mut config, key);
        }
        base.retention = retention_of(&config);
        base
    }

    /// Returns the effective configuration under `settings`. `config` already includes the
    /// overrides in `applied`.
    pub(super) fn apply(
        &self,
        config: &BrokerConfig,
        applied: &ReplicaSetSettings,
        settings: Arc<ReplicaSetSettings>,
    ) -> EffectiveConfig {
        let mut config = config.clone();
        let mut sources = BTreeMap::new();
        let mut unused: BTreeSet<String> = settings.overrides.keys().cloned().collect();
        let source = match settings.version {
            0 => self.overrides_file.display().to_string(),
            _ => "config set, for the replica set".to_owned(),
        };
        set_retention(&mut config, self.retention);
        for key in KEYS.iter().filter(|key| RETENTION_KEYS.contains(&key.name)) {
            let Some(value) = settings.cluster_value(key.name) else { continue };
            let mut next = config.clone();
            if (key.set)(&mut next, value).is_ok() && self.outranks_own(key.name, &next, &config) {
                config = next;
                sources.insert(key.name, CLUSTER_SOURCE.to_owned());
            }
        }
        for key in KEYS {
            let Some(value) = settings.overrides.get(key.name) else {
                // The retention has been reset above.
                if applied.overrides.contains_key(key.name) && !RETENTION_KEYS.contains(&key.name) {
                    self.reset(&mut config, key);
                }
                continue;
            };
            let mut next = config.clone();
            let is_allowed = settings.version == 0 || LIVE_KEYS.contains(&key.name);
            if !is_allowed || (key.set)(&mut next, value).is_err() || next.check().is_err() {
                continue;
            }
            unused.remove(key.name);
            if self.outranks_own(key.name, &next, &config) {
                config = next;
                sources.insert(key.name, source.clone());
            }
        }
        let mut retention = retention_of(&config);
        for (index, key) in RETENTION_KEYS.into_iter().enumerate() {
            if settings.overrides.contains_key(key) && !unused.contains(key) {
                continue;
            }
            for (replica, promised) in &settings.retention_by_master {
                if *replica != config.broker_id && promised.0[index] > retention.0[index] {
                    retention.0[index] = promised.0[index];
                    sources.insert(key, format!("replica {replica}, {MASTER_SOURCE}"));
                }
            }
        }
        set_retention(&mut config, retention);
        if config.max_connections > self.connection_limit {
            config.max_connections = self.connection_limit;
            sources.insert("max_connections", "the limit of open files".to_owned());
        }
        if !unused.is_empty() {
            tracing::warn!(?unused, "this broker cannot use some settings of its replica set");
        }
        EffectiveConfig {
            config: Arc::new(config),
            settings,
            sources,
            unusable_override_keys: unused,
        }
    }

    /// Whether a value from `ringmq config set`, which `next` has, replaces that in `present`.
    fn outranks_own(&self, key: &str, next: &BrokerConfig, present: &BrokerConfig) -> bool {
        let mut limits = retention_of(next).0.into_iter().zip(retention_of(present).0);
        self.check_not_set_by_flag_or_env(key).is_ok() || limits.any(|(new, own)| new > own)
    }

    /// Returns a human-readable source of a setting's value.
    pub(super) fn source(&self, effective: &EffectiveConfig, key: &str) -> String {
        if key == "role" && effective.config.role != self.role {
            return "the replica set".to_owned();
        }
        effective.sources.get(key).cloned().unwrap_or_else(|| self.layers.source(key).to_string())
    }

    /// Whether somebody has set the retention time in force. What an earlier master has promised
    /// does not count: if that is the default time, that master may have kept unread messages.
    pub(super) fn is_retention_set(&self, effective: &EffectiveConfig) -> bool {
        match effective.sources.get("retention") {
            Some(source) => !source.ends_with(MASTER_SOURCE),
            None => self.layers.source("retention") != SettingSource::Default,
        }
    }

    /// Rejects a setting that a flag or the environment sets.
    pub(super) fn check_not_set_by_flag_or_env(&self, key: &str) -> Result<(), String> {
        match self.layers.source(key) {
            source @ (SettingSource::Environment(_)
            | SettingSource::Flag(_)
            | SettingSource::Application) => Err(format!(
                "{key} is set by {source}, which takes precedence at the next start: change it \
                 there, and restart the broker"
            )),
            _ => Ok(()),
        }
    }

    fn reset(&self, config: &mut BrokerConfig, key: &SettingKey<BrokerConfig>) {
        let default = (key.show)(&BrokerConfig::default());
        // This value was validated at startup.
        let _ = (key.set)(config, self.layers.raw_value(key.name).unwrap_or(&default));
    }
}

fn retention_of(config: &BrokerConfig) -> RetentionLimits {
    let limit = |value: u64| if value == 0 { u64::MAX } else { value };
    let time_ms = limit(ms(config.retention));
    let bytes = limit(config.retention_bytes.0);
    RetentionLimits([time_ms, bytes, ms(config.keep_deleted_keys)])
}

fn set_retention(
    config: &mut BrokerConfig,
    RetentionLimits([time_ms, bytes, tombstones_ms]): RetentionLimits,
) {
    let value = |limit: u64| if limit == u64::MAX { 0 } else { limit };
    config.retention = Duration::from_millis(value(time_ms));
    config.retention_bytes = ByteSize(value(bytes));
    config.keep_deleted_keys = Duration::from_millis(tombstones_ms);
}
