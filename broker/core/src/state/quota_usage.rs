//! Storage used by users with quotas on each shard, as last measured (`users/limits.rs`). It is not
//! in the log.

use crate::peer::UserUsageOnShard;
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
    /// This shard's usage as the other shards know it. A user that is missing has none.
    reported_by_user: BTreeMap<Arc<str>, StorageQuotaUsage>,
    pub(crate) scan_started_us: u64,
    /// The registry's version and the end of the log when the last scan began. `None`: a user was
    /// charged since.
    pub(crate) scanned_state: Option<(u64, u64)>,
    /// The user after which the scan continues.
    pub(crate) last_scanned_user: Option<Arc<str>>,
}

impl QuotaUsageTable {
    /// Stores the usage that a shard has measured.
    pub(crate) fn update(&mut self, user: Arc<str>, shard: u16, usage: StorageQuotaUsage) {
        self.by_user_and_shard.entry(user).or_default().insert(shard, usage);
    }

    /// Stores the changes that another shard reports.
    pub(crate) fn apply_report(&mut self, shard: u16, changes: &[UserUsageOnShard]) {
        for &UserUsageOnShard { ref user, stored_bytes, delayed_messages } in changes {
            let usage = StorageQuotaUsage { stored_bytes, delayed_messages };
            if usage != StorageQuotaUsage::default() {
                self.update(Arc::clone(user), shard, usage);
            } else if let Some(shards) = self.by_user_and_shard.get_mut(user) {
                shards.remove(&shard);
            }
        }
    }

    /// Returns the report of a user's usage on this shard, unless the other shards know it.
    pub(crate) fn report_if_changed(
        &mut self,
        user: &Arc<str>,
        usage: StorageQuotaUsage,
    ) -> Option<UserUsageOnShard> {
        let known = match usage == StorageQuotaUsage::default() {
            true => self.reported_by_user.remove(user),
            false => self.reported_by_user.insert(Arc::clone(user), usage),
        };
        let StorageQuotaUsage { stored_bytes, delayed_messages } = usage;
        (known.unwrap_or_default() != usage).then(|| UserUsageOnShard {
            user: Arc::clone(user),
            stored_bytes,
            delayed_messages,
        })
    }

    /// Forgets this shard's usage of users without a quota, and returns the reports of that. What
    /// other shards have reported stays: they may know of a new quota first, and do not repeat it.
    pub(crate) fn forget_users_without_quota(
        &mut self,
        shard: u16,
        has_quota: impl Fn(&str) -> bool,
    ) -> Vec<UserUsageOnShard> {
        self.by_user_and_shard.retain(|user, shards| {
            if !has_quota(user) {
                shards.remove(&shard);
            }
            !shards.is_empty()
        });
        let gone = self.reported_by_user.extract_if(.., |user, _| !has_quota(user));
        gone.map(|(user, _)| UserUsageOnShard { user, stored_bytes: 0, delayed_messages: 0 })
            .collect()
    }
}
