//! Settings that belong to a replica set, not to one of its brokers. Plain data: it crosses threads.
//!
//! They are a record of the log, so every replica that may become the master has them. The runtime
//! knows what their names and texts mean.

use ringmq_schema::checksum::crc32;
use std::collections::BTreeMap;

/// Settings that `ringmq config set` changed, by name, each as a settings file has it.
pub type SettingOverrides = BTreeMap<String, String>;

/// In a request and in a record, this precedes the name of a setting for the whole cluster.
pub const CLUSTER_PREFIX: &str = "cluster.";

/// A value that `ringmq config set --cluster` has given to a setting. The greatest one wins.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterSetting {
    /// Orders the commands.
    pub stamp: u64,
    /// As a settings file has it. `None`: the command has removed it.
    pub value: Option<String>,
}

/// The settings that all brokers of a replica set share.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaSetSettings {
    /// The version, which rises with each record. 0: no log has them, and the overrides are those
    /// of one directory.
    pub version: u64,
    /// All overrides. They replace those before.
    pub overrides: SettingOverrides,
    /// By name: what this replica set knows of the cluster's settings. Masters exchange them with their
    /// definitions. They rank below the overrides.
    pub cluster: BTreeMap<String, ClusterSetting>,
    /// By replica number: the configuration of each master that had a slave which retains less.
    /// Later masters retain at least as much.
    pub retention_by_master: BTreeMap<u32, RetentionLimits>,
}

impl ReplicaSetSettings {
    /// The cluster's value of a setting, if it has one.
    pub fn cluster_value(&self, name: &str) -> Option<&str> {
        self.cluster.get(name)?.value.as_deref()
    }

    /// Applies one entry of a [`SettingOverridesRequest`]. `stamp` returns a stamp above its argument.
    pub fn change(&mut self, name: String, value: Option<String>, stamp: impl FnOnce(u64) -> u64) {
        match (name.strip_prefix(CLUSTER_PREFIX), value) {
            (Some(name), value) => {
                let setting = self.cluster.entry(name.to_owned()).or_default();
                *setting = ClusterSetting { stamp: stamp(setting.stamp), value };
            }
            (None, Some(value)) => _ = self.overrides.insert(name, value),
            (None, None) => _ = self.overrides.remove(&name),
        }
    }

    /// Tells whether two replicas have the same overrides.
    pub fn overrides_checksum(&self) -> u32 {
        let lines = self.overrides.iter().map(|(key, value)| format!("{key}={value}\n"));
        crc32(lines.collect::<String>().as_bytes())
    }
}

/// The retention time of a broker on which nobody has set one, as RocketMQ's `fileReservedTime`.
pub const RETENTION_DEFAULT_MS: u64 = 72 * 3_600_000;

/// The broker settings that delete messages: time in ms, bytes, and the time for tombstones in ms. A
/// higher number always retains more, and `u64::MAX` is unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetentionLimits(pub [u64; 3]);

impl RetentionLimits {
    /// The lower of each setting.
    pub(crate) fn min_each(self, other: RetentionLimits) -> RetentionLimits {
        RetentionLimits(std::array::from_fn(|at| self.0[at].min(other.0[at])))
    }
}

/// A change of overrides that the runtime has validated. It is for the home shard of a master.
#[derive(Debug)]
pub struct SettingOverridesRequest {
    /// Where the request came from.
    pub connection: u64,
    /// Correlation id of the request.
    pub correlation: u64,
    /// Each name with its new value; `None` removes the override. A name may have the [`CLUSTER_PREFIX`].
    pub overrides: Vec<(String, Option<String>)>,
    /// Only check that the change can be made.
    pub dry_run: bool,
    /// The complete frame to send when the in-sync replicas have the change; empty: none.
    pub success_frame: Vec<u8>,
}
