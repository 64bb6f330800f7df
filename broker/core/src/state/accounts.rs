//! Users, and the names of those that were deleted.
//!
//! Invariants:
//! - a deletion is remembered like any other change, so that no other broker brings the user back;
//! - there are at most [`ACCOUNTS_MAX`] names: the oldest deletions are forgotten first.

use crate::peer::{DefinitionOrigin, RegistryChange, RegistryOp};
use ringmq_access::{PermissionCache, User, UserDefinition};
use ringmq_schema::entries::FieldEntries;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Maximum number of users, deleted ones included.
pub(crate) const ACCOUNTS_MAX: usize = 10_000;

/// The registry entry of a user, or the tombstone of a deleted one.
#[derive(Debug)]
pub(crate) struct UserAccount {
    /// Version of its last change.
    pub(crate) version: u64,
    pub(crate) origin: DefinitionOrigin,
    /// `None`: the user was deleted.
    pub(crate) user: Option<Arc<User>>,
    entries: FieldEntries,
    /// Cached authorization decisions. Every change of the user resets them.
    acl_cache: PermissionCache,
}

impl UserAccount {
    pub(crate) fn definition(&self) -> UserDefinition {
        UserDefinition::from_stored(
            self.user.clone(),
            self.origin.changed_stamp,
            self.entries.clone(),
        )
    }

    /// The user and its cached authorization decisions, unless it was deleted.
    pub(crate) fn user(&self) -> Option<(&User, &PermissionCache)> {
        Some((self.user.as_deref()?, &self.acl_cache))
    }
}

/// All users and tombstones of deleted users, by name.
#[derive(Debug, Default)]
pub(crate) struct UserAccounts {
    by_name: BTreeMap<String, UserAccount>,
    /// Names of users by their access keys.
    names_by_access_key: BTreeMap<String, String>,
    /// Users with a limit on stored bytes or delayed messages.
    users_with_storage_quota: BTreeSet<Arc<str>>,
    /// A user has lost a permission that pending requests may depend on.
    was_permission_revoked: bool,
}

impl UserAccounts {
    /// Whether a user has lost a permission since the last call.
    pub(crate) fn take_permission_revoked(&mut self) -> bool {
        std::mem::take(&mut self.was_permission_revoked)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&UserAccount> {
        self.by_name.get(name)
    }

    /// Whether the user has a limit on stored bytes or delayed messages.
    pub(crate) fn has_storage_quota(&self, name: &str) -> bool {
        self.users_with_storage_quota.contains(name)
    }

    /// The next user after `name` with a limit on stored bytes or delayed messages.
    pub(crate) fn next_user_with_quota(&self, name: Option<&str>) -> Option<Arc<str>> {
        let after = (name.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.users_with_storage_quota.range::<str, _>(after).next().cloned()
    }

    /// The user with this access key.
    pub(crate) fn by_access_key(&self, key: &str) -> Option<&Arc<User>> {
        self.get(self.names_by_access_key.get(key)?)?.user.as_ref()
    }

    /// Users that exist, by name.
    pub(crate) fn users(&self) -> impl Iterator<Item = &Arc<User>> {
        self.by_name.values().filter_map(|account| account.user.as_ref())
    }

    /// Applies a change, unless a newer one is known.
    pub(crate) fn apply_if_newer(
        &mut self,
        change: &RegistryChange,
        name: &str,
        user: &Option<Arc<User>>,
    ) {
        if self.by_name.get(name).is_some_and(|account| account.version > change.version) {
            return;
        }
        if let Some(earlier) = self.by_name.get(name).and_then(|account| account.user.as_ref()) {
            self.was_permission_revoked |=
                user.as_ref().is_none_or(|user| user.may_have_lost_rights(earlier));
        }
        let RegistryChange { version, origin, .. } = *change;
        let acl_cache = PermissionCache::new(user.as_ref().map_or(&[], |user| &user.rules));
        self.users_with_storage_quota.remove(name);
        if user
            .as_ref()
            .is_some_and(|user| user.limits.stored_bytes > 0 || user.limits.delayed_messages > 0)
        {
            self.users_with_storage_quota.insert(name.into());
        }
        self.names_by_access_key.retain(|_, owner| owner != name);
        for key in user.iter().flat_map(|user| &user.access_keys) {
            self.names_by_access_key.insert(key.name.clone(), name.to_owned());
        }
        let entries = change.entries.clone();
        let account = UserAccount { version, origin, user: user.clone(), entries, acl_cache };
        self.by_name.insert(name.to_owned(), account);
        if self.by_name.len() > ACCOUNTS_MAX {
            let deleted = self.by_name.iter().filter(|(_, account)| account.user.is_none());
            let oldest = deleted.min_by_key(|(_, account)| account.version);
            if let Some(name) = oldest.map(|(name, _)| name.clone()) {
                self.by_name.remove(&name);
            }
        }
    }

    /// Names and versions of all changes after a version.
    pub(crate) fn names_changed_since(&self, version: u64) -> impl Iterator<Item = (u64, &str)> {
        let all = self.by_name.iter().map(|(name, account)| (account.version, name.as_str()));
        all.filter(move |(changed, _)| *changed > version)
    }

    /// The current state of a user, as a registry change.
    pub(crate) fn last_change(&self, name: &str) -> Option<RegistryChange> {
        let UserAccount { version, origin, user, entries, .. } = self.by_name.get(name)?;
        let version = *version;
        let origin = *origin;
        let user = user.clone();
        Some(RegistryChange {
            version,
            origin,
            entries: entries.clone(),
            change: RegistryOp::User { name: name.to_owned(), user },
        })
    }

    /// Everything that changed after a version, in order, as changes.
    pub(crate) fn changes_since(&self, version: u64) -> impl Iterator<Item = RegistryChange> {
        let mut changed: Vec<_> = self.names_changed_since(version).collect();
        changed.sort_unstable();
        changed.into_iter().filter_map(|(_, name)| self.last_change(name))
    }

    /// The accounts that sort after `name`, as registry changes.
    pub(crate) fn changes_after_name<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = RegistryChange> + 'a {
        let after = (Bound::Excluded(name.to_owned()), Bound::Unbounded);
        self.by_name.range(after).filter_map(|(name, _)| self.last_change(name))
    }
}
