//! A user as [entries](ringmq_schema::entries), so that changes of different fields and ACL rules merge.
//!
//! Invariants:
//! - a creation or deletion replaces all older entries, and no other change revives a deleted user;
//! - a removed ACL rule or access key keeps an entry with an empty value;
//! - a merge never fails on a limit. Beyond [`RULES_MAX`], allow rules are dropped first, so the
//!   user gains no right by it;
//! - a definition always has its entries. A record or frame without them has a *whole user*, which counts
//!   as if its last change had created it.

use crate::edit::UserEdit;
use crate::rule::{AclRule, ActionSet};
use crate::scram::ScramKeys;
use crate::signing::{ACCESS_KEYS_MAX, AccessKey};
use crate::user::{RULES_MAX, User, read_resource_pattern};
use ringmq_schema::access as wire;
use ringmq_schema::entries::{EntryScope, FieldEntries, FieldEntry, ROOT_KEY};
use ringmq_schema::field_ids::user as field;
use ringmq_schema::flatbuffers::FlatBufferBuilder;
use ringmq_schema::frame;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Values of the root entry. With equal stamps, the greater one applies.
const CREATED: u8 = 0;
const DELETED: u8 = 1;

/// The mergeable state of one user name: the user or its deletion, with per-field entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserDefinition {
    /// Stamp of the last change. Gateways keep the user with the highest.
    pub change_stamp: u64,
    /// `None`: the user was deleted.
    pub user: Option<Arc<User>>,
    /// The per-field entries.
    pub entries: FieldEntries,
}

impl UserDefinition {
    /// The definition of a user that is created or deleted as a whole.
    pub fn created_or_deleted(user: Option<Arc<User>>, changed: u64) -> UserDefinition {
        UserDefinition::from_stored(user, changed, FieldEntries::default())
    }

    /// The definition in a server's own record.
    pub fn from_stored(
        user: Option<Arc<User>>,
        changed: u64,
        mut entries: FieldEntries,
    ) -> UserDefinition {
        if entries.is_empty() {
            entries = implied_entries(user.as_deref(), changed);
        }
        UserDefinition { change_stamp: changed, user, entries }
    }

    /// The entries for a record or a frame: none for a whole user.
    pub fn stored_entries(&self) -> FieldEntries {
        let is_whole = self.entries == implied_entries(self.user.as_deref(), self.change_stamp);
        if is_whole { FieldEntries::default() } else { self.entries.clone() }
    }

    /// A definition from another server. `None`: this release does not understand its entries.
    pub fn from_peer(
        name: &str,
        user: Option<Arc<User>>,
        changed: u64,
        entries: FieldEntries,
    ) -> Option<UserDefinition> {
        if entries.is_empty() {
            return Some(UserDefinition::created_or_deleted(user, changed));
        }
        UserDefinition::from_entries(name, changed, entries)
    }

    /// The stamp of the change that set the password.
    pub fn password_stamp(&self) -> u64 {
        effective_entry(&self.entries, &[field::PASSWORD])
            .map_or(self.change_stamp, |entry| entry.stamp)
    }

    /// The definition after a request with this stamp. `None`: there is no valid user to edit.
    pub fn with_edit(&self, edit: &UserEdit, stamp: u64) -> Option<UserDefinition> {
        let current = self.user.as_deref()?;
        let mut written = Vec::new();
        for ((key, value), (_, old)) in scalar_fields(&edit.user).zip(scalar_fields(current)) {
            if value != old || edit.explicit_fields.has(key) {
                written.push(strong_entry(vec![key], value, stamp));
            }
        }
        let named_rules: BTreeSet<_> = edit.added_or_removed_rules.iter().map(rule_key).collect();
        let mut removed = named_rules.clone();
        for (list, old) in list_fields(&edit.user).into_iter().zip(list_fields(current)) {
            removed.extend(old.into_iter().map(|(key, _)| key));
            // An item keeps its position while that keeps the list in order.
            let mut next_position = 0;
            for (key, content) in list {
                removed.remove(&key);
                let old = effective_entry(&self.entries, &key).and_then(|it| split_item(&it.value));
                let kept =
                    old.filter(|(position, old)| *position >= next_position && **old == content);
                let position = kept.map_or(next_position.max(stamp), |(position, _)| position);
                next_position = position.saturating_add(1);
                if kept.is_none() || edit.explicit_fields.has(key[0]) || named_rules.contains(&key)
                {
                    written.push(strong_entry(key, encode_item(position, &content), stamp));
                }
            }
        }
        written.extend(removed.into_iter().map(|key| strong_entry(key, Vec::new(), stamp)));
        let entries = self.entries.merged(&written.into_iter().collect());
        UserDefinition::from_entries(
            &current.name,
            stamp.max(self.change_stamp.saturating_add(1)),
            entries,
        )
    }

    /// Merges another server's definition. `None`: the entries define no valid user.
    pub fn merged(&self, name: &str, theirs: &UserDefinition) -> Option<UserDefinition> {
        let entries = self.entries.merged(&theirs.entries);
        let changed = self.change_stamp.max(theirs.change_stamp);
        let has_all =
            |side: &&UserDefinition| side.change_stamp == changed && side.entries == entries;
        let newest = [self, theirs].into_iter().find(has_all).cloned();
        newest.or_else(|| UserDefinition::from_entries(name, changed, entries))
    }

    fn from_entries(name: &str, changed: u64, entries: FieldEntries) -> Option<UserDefinition> {
        let user = match effective_entry(&entries, ROOT_KEY)?.value[..] {
            [CREATED] => Some(Arc::new(derive_user(name, &entries)?)),
            [DELETED] => None,
            _ => return None,
        };
        Some(UserDefinition { change_stamp: changed.max(entries.max_stamp()), user, entries })
    }
}

fn implied_entries(user: Option<&User>, stamp: u64) -> FieldEntries {
    let state = if user.is_some() { CREATED } else { DELETED };
    let mut all = vec![strong_entry(ROOT_KEY.to_vec(), vec![state], stamp)];
    if let Some(user) = user {
        all.extend(scalar_fields(user).map(|(key, value)| strong_entry(vec![key], value, stamp)));
        for (position, (key, content)) in (0..).zip(list_fields(user).into_iter().flatten()) {
            all.push(strong_entry(key, encode_item(position, &content), stamp));
        }
    }
    all.into_iter().collect()
}

fn derive_user(name: &str, entries: &FieldEntries) -> Option<User> {
    let password = &effective_entry(entries, &[field::PASSWORD])?.value;
    let keys = ScramKeys::read(&frame::read_table::<wire::Keys<'_>>(password).ok()?)?;
    let mut user = User::new(name, keys);
    let mut rules = Vec::new();
    let mut access_keys = Vec::new();
    for key in entries.iter().map(|entry| &entry.key[..]).collect::<BTreeSet<_>>() {
        let value = &effective_entry(entries, key)?.value[..];
        match key {
            [] | [field::PASSWORD] => {}
            [field::RULES | field::ACCESS_KEY, ..] if value.is_empty() => {}
            [field::RULES, rule @ ..] => rules.push((split_item(value)?.0, parse_rule(rule)?)),
            [field::ACCESS_KEY, name @ ..] => {
                let (position, sealed) = split_item(value)?;
                let name = str::from_utf8(name).ok()?.to_owned();
                access_keys.push((position, AccessKey { name, encrypted_secret: sealed.to_vec() }));
            }
            [field] => {
                user.set_numeric_field(*field, u64::from_le_bytes(value.try_into().ok()?))?
            }
            _ => return None,
        }
    }
    rules.sort_by_key(|(position, rule)| (!rule.denies, *position));
    rules.truncate(RULES_MAX);
    rules.sort_by_key(|(position, _)| *position);
    user.rules = rules.into_iter().map(|(_, rule)| rule).collect();
    access_keys.sort_by_key(|(position, _)| *position);
    user.access_keys = access_keys.into_iter().take(ACCESS_KEYS_MAX).map(|(_, key)| key).collect();
    user.check().is_ok().then_some(user)
}

fn strong_entry(key: Vec<u8>, value: Vec<u8>, stamp: u64) -> FieldEntry {
    FieldEntry { key, scope: EntryScope::Cluster, value, stamp, supersedes_older: true }
}

fn effective_entry<'a>(entries: &'a FieldEntries, key: &[u8]) -> Option<&'a FieldEntry> {
    // All entries are strong, so several remain only with equal stamps.
    let is_demotion = |value: &[u8]| key == [field::ADMINISTRATOR] && value == 0_u64.to_le_bytes();
    entries.effective_entry(key, EntryScope::Cluster, is_demotion)
}

/// The user's fields other than lists, with their encoded values.
fn scalar_fields(user: &User) -> impl Iterator<Item = (u8, Vec<u8>)> {
    let mut fbb = FlatBufferBuilder::new();
    let keys = user.keys.write(&mut fbb);
    fbb.finish_minimal(keys);
    let numbers =
        user.numeric_fields().map(|(field, number)| (field, number.to_le_bytes().to_vec()));
    numbers.chain([(field::PASSWORD, fbb.finished_data().to_vec())])
}

/// The ACL rules and the access keys, each with the key of its entry and its content.
fn list_fields(user: &User) -> [Vec<(Vec<u8>, Vec<u8>)>; 2] {
    let mut seen = BTreeSet::new();
    let rules = user.rules.iter().map(rule_key).filter(|key| seen.insert(key.clone()));
    let access_key = |key: &AccessKey| {
        ([&[field::ACCESS_KEY], key.name.as_bytes()].concat(), key.encrypted_secret.clone())
    };
    [
        rules.map(|key| (key, Vec::new())).collect(),
        user.access_keys.iter().map(access_key).collect(),
    ]
}

/// The value of an item of a list: `u64 position`, then its content.
fn encode_item(position: u64, content: &[u8]) -> Vec<u8> {
    [&position.to_le_bytes(), content].concat()
}

fn split_item(value: &[u8]) -> Option<(u64, &[u8])> {
    value.split_first_chunk().map(|(position, content)| (u64::from_le_bytes(*position), content))
}

/// The entry key of an ACL rule. After the field's number: `u8 denies, u8 resource, u8 prefix, u8
/// actions`, the networks with a comma after each, a space, and the name.
fn rule_key(rule: &AclRule) -> Vec<u8> {
    let (resource, name, is_prefix) = rule.resource_pattern.wire_parts();
    let mut key =
        vec![field::RULES, rule.denies.into(), resource.0, is_prefix.into(), rule.actions.0];
    for source in &rule.sources {
        key.extend_from_slice(format!("{source},").as_bytes());
    }
    key.push(b' ');
    key.extend_from_slice(name.as_bytes());
    key
}

fn parse_rule(bytes: &[u8]) -> Option<AclRule> {
    let (&[denies, resource, is_prefix, actions], text) = bytes.split_first_chunk()?;
    let (sources, name) = str::from_utf8(text).ok()?.split_once(' ')?;
    Some(AclRule {
        denies: denies != 0,
        resource_pattern: read_resource_pattern(wire::Resource(resource), name, is_prefix != 0)
            .ok()?,
        actions: ActionSet(actions),
        sources: sources.split_terminator(',').map(|it| it.parse().ok()).collect::<Option<_>>()?,
    })
}
