//! Storage used by users with quotas on each shard, as last measured (`users/limits.rs`). It is not
//! in the log.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Stored bytes and delayed messages of one user's topics on one shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct QuotaUsage {
    pub(crate) bytes: u64,
    pub(crate) delayed: u64,
}

/// The usage of all users with a limit on stored bytes or delayed messages.
#[derive(Debug, Default)]
pub(crate) struct QuotaUsageTable {
    /// Usage by user and shard.
    pub(crate) by_user: BTreeMap<Arc<str>, BTreeMap<u16, QuotaUsage>>,
    pub(crate) scan_started_us: u64,
    /// The user after which the scan continues.
    pub(crate) last_user: Option<Arc<str>>,
}

impl QuotaUsageTable {
    /// Stores the usage that a shard has measured.
    pub(crate) fn update(&mut self, user: Arc<str>, shard: u16, usage: QuotaUsage) {
        self.by_user.entry(user).or_default().insert(shard, usage);
    }
}
