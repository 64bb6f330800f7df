//! The definition of a topic or group: its settings, and the [entries](ringmq_schema::entries) from which they
//! are derived.
//!
//! Invariants:
//! - an alter writes strong entries, only for the fields that it names. A create writes weak ones;
//! - of several values of a field, the safest applies, and otherwise the newest;
//! - a create that names no retention leaves an earlier one alone, and its default counts against a later one;
//! - a definition always has its entries. Records and frames leave them out where the origin and the settings
//!   imply them, as after a create: that is a *whole object*;
//! - formats before 8 store altered objects whole too. These do not say which fields were named, so they
//!   shorten no retention, and do not turn synchronous flush off.

use crate::config::ShardConfig;
use crate::peer::DefinitionOrigin;
use ringmq_schema::entries::{DEFAULT_STAMP, EntryScope, FieldEntries, FieldEntry};
use ringmq_schema::field_ids::FieldSet;

/// Settings that merge per field.
pub(crate) trait MergeableSettings: Clone {
    /// The fields of which a wrong value can lose messages.
    const DATA_LOSS_FIELDS: &[u8] = &[];
    /// Those of them that a create names only by another value than the default.
    const RETENTION_FIELDS: &[u8] = &[];

    /// The fields that merge, with their encoded values.
    fn encoded_fields(&self) -> Vec<(u8, Vec<u8>)>;

    /// Sets a field. `None`: it is unknown, or the value is invalid.
    fn set(&mut self, field: u8, value: &[u8]) -> Option<()>;

    /// Whether a create has this value if it does not name the field.
    fn is_default(field: u8, value: &[u8]) -> bool;

    /// How safe the value of a critical field is. 0 for other fields.
    fn safety_rank(_field: u8, _value: &[u8], _config: &ShardConfig) -> u64 {
        0
    }
}

/// The settings of a topic or group, with the entries that they are derived from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TopicOrGroupDefinition<S> {
    pub(crate) origin: DefinitionOrigin,
    pub(crate) settings: S,
    pub(crate) entries: FieldEntries,
}

/// What a request does to a definition.
#[derive(Debug)]
pub(crate) struct DefinitionUpdate<S> {
    /// The settings on this broker afterwards.
    pub(crate) settings: S,
    /// The fields that the request names.
    pub(crate) fields: FieldSet,
    pub(crate) scope: EntryScope,
    pub(crate) stamp: u64,
}

impl<S: MergeableSettings> TopicOrGroupDefinition<S> {
    /// The definition in a record or a frame.
    pub(crate) fn from_stored(
        origin: DefinitionOrigin,
        settings: S,
        entries: FieldEntries,
    ) -> TopicOrGroupDefinition<S> {
        let mut definition = TopicOrGroupDefinition { origin, settings, entries };
        if definition.entries.is_empty() {
            definition.entries = definition.implied_entries();
        }
        definition
    }

    /// Validates a definition from another broker. `None`: this release does not understand one of
    /// the entries.
    pub(crate) fn from_peer(
        origin: DefinitionOrigin,
        settings: S,
        entries: FieldEntries,
    ) -> Option<TopicOrGroupDefinition<S>> {
        let mut scratch = settings.clone();
        for entry in entries.iter() {
            let [field] = entry.key[..] else { return None };
            scratch.set(field, &entry.value)?;
        }
        Some(TopicOrGroupDefinition::from_stored(origin, settings, entries))
    }

    /// The entries for a record. Every shard keeps the record, and most objects are never altered.
    pub(crate) fn stored_entries(&self) -> FieldEntries {
        if self.is_whole_object() { FieldEntries::default() } else { self.entries.clone() }
    }

    pub(crate) fn with_update(
        &self,
        update: DefinitionUpdate<S>,
        config: &ShardConfig,
    ) -> TopicOrGroupDefinition<S> {
        let DefinitionUpdate { settings, fields, scope, stamp } = update;
        let named = settings.encoded_fields().into_iter().filter(|(field, _)| fields.has(*field));
        let named = named.map(|(field, value)| strong_entry(field, value, scope, stamp));
        let entries = self.entries.merged(&named.collect());
        let mut origin = self.origin;
        if scope == EntryScope::Cluster && entries != self.entries {
            origin.changed_stamp = stamp.max(origin.changed_stamp.saturating_add(1));
        }
        TopicOrGroupDefinition { origin, settings, entries }.derive_settings(config)
    }

    /// The definition after a create for all brokers, of an object that was on some only.
    pub(crate) fn to_cluster_wide(
        &self,
        stamp: u64,
        config: &ShardConfig,
    ) -> TopicOrGroupDefinition<S> {
        let mut next = self.clone();
        next.origin.is_cluster_wide = true;
        next.origin.changed_stamp = stamp.max(self.origin.changed_stamp);
        // The settings for this broker stay in effect.
        let renew =
            |entry: FieldEntry| match entry.scope == EntryScope::Broker && entry.supersedes_older {
                true => FieldEntry { stamp: entry.stamp.max(next.origin.changed_stamp), ..entry },
                false => entry,
            };
        let entries = self.entries.merged(&self.creation_entries(stamp));
        next.entries = entries.iter().cloned().map(renew).collect();
        next.derive_settings(config)
    }

    /// Merges the definition of another broker. Merging the same one again changes nothing.
    pub(crate) fn merged(
        &self,
        theirs: &TopicOrGroupDefinition<S>,
        config: &ShardConfig,
    ) -> TopicOrGroupDefinition<S> {
        let mut incoming = Vec::from_iter(theirs.entries.cluster_scoped().iter().cloned());
        let their_change = if incoming.is_empty() { 0 } else { theirs.origin.changed_stamp };
        incoming.extend(self.default_retention_against(theirs));
        incoming.extend(theirs.default_retention_against(self));
        let fields = self.settings.encoded_fields();
        // A second creation must shorten no retention, even if one side has no entries that say so.
        // Release 0.5.0 reads strong entries into its altered whole object, and may send those next.
        let their_creation = theirs.origin.created_stamp;
        let is_unstamped = self.origin.created_stamp == 0 && self.origin.changed_stamp == 0;
        if their_creation > self.origin.created_stamp
            && their_change > self.origin.changed_stamp
            && (is_unstamped || their_change != their_creation && theirs.is_whole_object())
        {
            let critical = fields.iter().filter(|(field, _)| S::DATA_LOSS_FIELDS.contains(field));
            incoming.extend(critical.map(|(field, value)| {
                weak_entry(*field, value.clone(), EntryScope::Cluster, their_change)
            }));
        }
        let merges = |entry: &FieldEntry| fields.iter().any(|(field, _)| entry.key == [*field]);
        let entries = self.entries.iter().cloned().chain(incoming).filter(merges).collect();
        let origin = DefinitionOrigin {
            created_stamp: self.origin.created_stamp.max(their_creation),
            changed_stamp: self.origin.changed_stamp.max(their_change),
            is_cluster_wide: self.origin.is_cluster_wide || theirs.origin.is_cluster_wide,
            is_declared: self.origin.is_declared || theirs.origin.is_declared,
            ..self.origin
        };
        TopicOrGroupDefinition { origin, settings: self.settings.clone(), entries }
            .derive_settings(config)
    }

    /// Sets each field that has an entry.
    pub(crate) fn derive_settings(mut self, config: &ShardConfig) -> TopicOrGroupDefinition<S> {
        self.origin.has_local_settings = false;
        for (field, present) in self.settings.encoded_fields() {
            let here = effective_value::<S>(&self.entries, field, EntryScope::Broker, config);
            self.origin.has_local_settings |=
                here != effective_value::<S>(&self.entries, field, EntryScope::Cluster, config);
            if let Some(value) = here.filter(|value| **value != present) {
                self.settings.set(field, value);
            }
        }
        self
    }

    fn is_whole_object(&self) -> bool {
        self.entries == self.implied_entries()
    }

    fn implied_entries(&self) -> FieldEntries {
        let DefinitionOrigin { created_stamp, changed_stamp, has_local_settings, .. } = self.origin;
        if changed_stamp == 0 {
            return FieldEntries::default();
        }
        if changed_stamp == created_stamp && !has_local_settings {
            return self.creation_entries(changed_stamp);
        }
        let implied = |(field, value): (u8, Vec<u8>)| {
            if has_local_settings {
                strong_entry(field, value, EntryScope::Broker, changed_stamp)
            } else if S::DATA_LOSS_FIELDS.contains(&field) {
                weak_entry(field, value, EntryScope::Cluster, changed_stamp)
            } else {
                strong_entry(field, value, EntryScope::Cluster, changed_stamp)
            }
        };
        self.settings.encoded_fields().into_iter().map(implied).collect()
    }

    /// The entries of a create. Its user relies on the flush mode even without naming it.
    fn creation_entries(&self, stamp: u64) -> FieldEntries {
        let values = self.settings.encoded_fields().into_iter();
        values
            .map(|(field, value)| {
                let may_yield =
                    !S::DATA_LOSS_FIELDS.contains(&field) || S::RETENTION_FIELDS.contains(&field);
                let yields = may_yield && S::is_default(field, &value);
                weak_entry(
                    field,
                    value,
                    EntryScope::Cluster,
                    if yields { DEFAULT_STAMP } else { stamp },
                )
            })
            .collect()
    }

    /// The entries that keep the default retention of a create against a later create, whose user did
    /// not know the messages that rely on it.
    fn default_retention_against(&self, other: &TopicOrGroupDefinition<S>) -> Vec<FieldEntry> {
        let (life, others) = (self.origin.created_stamp, other.entries.cluster_scoped());
        let is_contested = |own: &&FieldEntry| {
            own.stamp == DEFAULT_STAMP
                && S::RETENTION_FIELDS.iter().any(|field| own.key == [*field])
                && others
                    .iter()
                    .any(|it| it.key == own.key && it.value != own.value && it.stamp >= life)
        };
        let contested = self.entries.iter().filter(is_contested);
        contested.map(|it| FieldEntry { stamp: life, ..it.clone() }).collect()
    }
}

fn effective_value<'a, S: MergeableSettings>(
    entries: &'a FieldEntries,
    field: u8,
    scope: EntryScope,
    config: &ShardConfig,
) -> Option<&'a [u8]> {
    Some(
        &entries
            .effective_entry(&[field], scope, |value| S::safety_rank(field, value, config))?
            .value,
    )
}

fn strong_entry(field: u8, value: Vec<u8>, scope: EntryScope, stamp: u64) -> FieldEntry {
    FieldEntry { key: vec![field], scope, value, stamp, supersedes_older: true }
}

fn weak_entry(field: u8, value: Vec<u8>, scope: EntryScope, stamp: u64) -> FieldEntry {
    FieldEntry { supersedes_older: false, ..strong_entry(field, value, scope, stamp) }
}
