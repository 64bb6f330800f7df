//! Users, and the names of those that were deleted.
//!
//! Invariants:
//! - a deletion is remembered like any other change, so that no other broker brings the user back;
//! - there are at most [`ACCOUNTS_MAX`] names: the oldest deletions are forgotten first.

use crate::peer::{Change, Origin, RegistryChange, RegistryEntries};
use ringmq_access::{Decisions, User, UserDefinition};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Most users, deleted ones included.
pub(crate) const ACCOUNTS_MAX: usize = 10_000;

/// What is known of a name.
#[derive(Debug)]
pub(crate) struct Account {
    /// Version of its last change.
    pub(crate) version: u64,
    pub(crate) origin: Origin,
    /// `None`: the user was deleted.
    pub(crate) user: Option<Arc<User>>,
    entries: RegistryEntries,
    /// What the user was found to be allowed. A change of the user begins with nothing.
    known: Decisions,
}

impl Account {
    pub(crate) fn definition(&self) -> UserDefinition {
        let entries = self.entries.all.clone();
        UserDefinition { changed: self.origin.changed, user: self.user.clone(), entries }
    }

    /// The user, if it was not deleted, and what it was found to be allowed.
    pub(crate) fn user(&self) -> Option<(&User, &Decisions)> {
        Some((self.user.as_deref()?, &self.known))
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Accounts {
    all: BTreeMap<String, Account>,
    /// Names of users by their access keys.
    keyed: BTreeMap<String, String>,
    /// Users with a limit on stored bytes or delayed messages.
    limited: BTreeSet<Arc<str>>,
    /// A user has lost a right, and requests that wait may depend on it.
    has_revoked: bool,
}

impl Accounts {
    /// Whether a user has lost a right since the last call.
    pub(crate) fn take_revoked(&mut self) -> bool {
        std::mem::take(&mut self.has_revoked)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Account> {
        self.all.get(name)
    }

    /// Whether the user has a limit on stored bytes or delayed messages.
    pub(crate) fn is_limited(&self, name: &str) -> bool {
        self.limited.contains(name)
    }

    /// The next user who has such a limit.
    pub(crate) fn limited_after(&self, name: Option<&str>) -> Option<Arc<str>> {
        let after = (name.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.limited.range::<str, _>(after).next().cloned()
    }

    /// The user with this access key.
    pub(crate) fn by_access_key(&self, key: &str) -> Option<&Arc<User>> {
        self.get(self.keyed.get(key)?)?.user.as_ref()
    }

    /// Users that exist, by name.
    pub(crate) fn users(&self) -> impl Iterator<Item = &Arc<User>> {
        self.all.values().filter_map(|account| account.user.as_ref())
    }

    /// Takes over a change, unless a newer one is known.
    pub(crate) fn put(&mut self, change: &RegistryChange, name: &str, user: &Option<Arc<User>>) {
        if self.all.get(name).is_some_and(|account| account.version > change.version) {
            return;
        }
        if let Some(earlier) = self.all.get(name).and_then(|account| account.user.as_ref()) {
            self.has_revoked |= user.as_ref().is_none_or(|user| user.has_less_than(earlier));
        }
        let RegistryChange { version, origin, .. } = *change;
        let known = Decisions::new(user.as_ref().map_or(&[], |user| &user.rules));
        self.limited.remove(name);
        if user.as_ref().is_some_and(|user| user.limits.stored_bytes > 0 || user.limits.delayed > 0)
        {
            self.limited.insert(name.into());
        }
        self.keyed.retain(|_, owner| owner != name);
        for key in user.iter().flat_map(|user| &user.access_keys) {
            self.keyed.insert(key.name.clone(), name.to_owned());
        }
        let entries = change.entries.clone();
        let account = Account { version, origin, user: user.clone(), entries, known };
        self.all.insert(name.to_owned(), account);
        if self.all.len() > ACCOUNTS_MAX {
            let deleted = self.all.iter().filter(|(_, account)| account.user.is_none());
            let oldest = deleted.min_by_key(|(_, account)| account.version);
            if let Some(name) = oldest.map(|(name, _)| name.clone()) {
                self.all.remove(&name);
            }
        }
    }

    /// Names and versions of all changes after a version.
    pub(crate) fn news(&self, version: u64) -> impl Iterator<Item = (u64, &str)> {
        let all = self.all.iter().map(|(name, account)| (account.version, name.as_str()));
        all.filter(move |(changed, _)| *changed > version)
    }

    /// What is known of a name, as a change.
    pub(crate) fn change(&self, name: &str) -> Option<RegistryChange> {
        let Account { version, origin, user, entries, .. } = self.all.get(name)?;
        let (version, origin, user) = (*version, *origin, user.clone());
        Some(RegistryChange {
            version,
            origin,
            entries: entries.clone(),
            change: Change::User { name: name.to_owned(), user },
        })
    }

    /// Everything that changed after a version, in order, as changes.
    pub(crate) fn since(&self, version: u64) -> impl Iterator<Item = RegistryChange> {
        let mut news: Vec<_> = self.news(version).collect();
        news.sort_unstable();
        news.into_iter().filter_map(|(_, name)| self.change(name))
    }

    /// Everything about names after this one, as changes.
    pub(crate) fn after<'a>(&'a self, name: &str) -> impl Iterator<Item = RegistryChange> + 'a {
        let after = (Bound::Excluded(name.to_owned()), Bound::Unbounded);
        self.all.range(after).filter_map(|(name, _)| self.change(name))
    }
}
