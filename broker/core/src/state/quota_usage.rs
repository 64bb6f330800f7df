//! Storage used by users with quotas on each shard, as last measured (`users/limits.rs`). It is not
//! in the log.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Stored bytes and delayed messages of one user's topics on one shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StorageQuotaUsage {
    pub(crate) stored_bytes: u64,
    pub(crate) delayed_messages: u64,
}

/// The usage of all users with a limit on stored bytes or delayed messages.
#[derive(Debug, Default)]
pub(crate) struct QuotaUsageTable {
    /// Usage by user and shard.
    pub(crate) by_user_and_shard: BTreeMap<Arc<str>, BTreeMap<u16, StorageQuotaUsage>>,
    pub(crate) scan_started_us: u64,
    /// The user after which the scan continues.
    pub(crate) last_scanned_user: Option<Arc<str>>,
}

impl QuotaUsageTable {
    /// Stores the usage that a shard has measured.
    pub(crate) fn update(&mut self, user: Arc<str>, shard: u16, usage: StorageQuotaUsage) {
        self.by_user_and_shard.entry(user).or_default().insert(shard, usage);
    }
}
