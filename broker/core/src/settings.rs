//! Settings that belong to a replica set, not to one of its brokers. Plain data: it crosses threads.
//!
//! They are a record of the log, so every replica that may become the master has them. The runtime
//! knows what their names and texts mean.

use ringmq_schema::checksum::crc32;
use std::collections::BTreeMap;

/// Settings that `ringmq config set` changed, by name, each as a settings file has it.
pub type Overrides = BTreeMap<String, String>;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SharedSettings {
    /// Rises with each record. 0: no log has them, and the overrides are those of one directory.
    pub number: u64,
    /// All overrides. They replace those before.
    pub overrides: Overrides,
    /// By replica number: the configuration of each master that had a slave which retains less.
    /// Later masters retain at least as much.
    pub masters: BTreeMap<u32, Retention>,
}

impl SharedSettings {
    /// Tells whether two replicas have the same overrides.
    pub fn checksum(&self) -> u32 {
        let lines = self.overrides.iter().map(|(key, value)| format!("{key}={value}\n"));
        crc32(lines.collect::<String>().as_bytes())
    }
}

/// The broker settings that delete messages: time in ms, bytes, and the time for tombstones in ms. A
/// higher number always retains more, and `u64::MAX` is unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention(pub [u64; 3]);

impl Retention {
    /// The lower of each setting.
    pub(crate) fn least(self, other: Retention) -> Retention {
        Retention(std::array::from_fn(|at| self.0[at].min(other.0[at])))
    }
}

/// A change of overrides that the runtime has validated. It is for the home shard of a master.
#[derive(Debug)]
pub struct SettingsChange {
    /// Where the request came from.
    pub connection: u64,
    /// Of the request.
    pub correlation: u64,
    /// Each name with its new value; `None` removes the override.
    pub overrides: Vec<(String, Option<String>)>,
    /// Only check that it can be made.
    pub dry_run: bool,
    /// The whole frame to send when the in-sync replicas have the change; empty: none.
    pub response: Vec<u8>,
}
