//! The definition of a topic or group: its settings, and the [entries](ringmq_schema::entries) from which they
//! are derived.
//!
//! Invariants:
//! - an alter writes strong entries, only for the fields that it names. A create writes weak ones;
//! - of several values of a field, the safest applies, and otherwise the newest;
//! - a create that names no retention leaves an earlier one alone, and its default counts against a later one;
//! - a definition without entries is a *whole object*, whose origin and settings imply them. That is what a
//!   create makes, what older formats store, and what older brokers send;
//! - `origin.changed` rises whenever the cluster's settings change, because older brokers compare nothing else.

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
    /// The fields that the request has.
    pub(crate) fields: FieldSet,
    /// The sender does not say which fields its user named.
    pub(crate) is_whole_object_update: bool,
    pub(crate) scope: EntryScope,
    pub(crate) stamp: u64,
}

impl<S: MergeableSettings> TopicOrGroupDefinition<S> {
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
        Some(TopicOrGroupDefinition { origin, settings, entries })
    }

    /// The definition's entries, stored or implied.
    pub(crate) fn all_entries(&self) -> FieldEntries {
        if self.entries.is_empty() { self.implied_entries() } else { self.entries.clone() }
    }

    pub(crate) fn with_update(
        &self,
        update: DefinitionUpdate<S>,
        config: &ShardConfig,
    ) -> TopicOrGroupDefinition<S> {
        let DefinitionUpdate { settings, fields, is_whole_object_update: is_whole, scope, stamp } =
            update;
        let before = self.all_entries();
        let present = self.settings.encoded_fields();
        let given = settings.encoded_fields().into_iter().filter(|(field, _)| fields.has(*field));
        let (named, unchanged): (Vec<_>, Vec<_>) =
            given.partition(|value| !is_whole || !present.contains(value));
        let named =
            named.into_iter().map(|(field, value)| strong_entry(field, value, scope, stamp));
        let entries = before
            .merged(&named.chain(self.infer_entries(unchanged, scope, stamp, config)).collect());
        let mut origin = self.origin;
        if scope == EntryScope::Cluster && entries != before {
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
        next.entries = self.all_entries().merged(&self.creation_entries(stamp));
        next.restamp_broker_overrides();
        next.derive_settings(config)
    }

    /// Makes the entries for this broker as new as the last change for all brokers.
    fn restamp_broker_overrides(&mut self) {
        let renew =
            |entry: FieldEntry| match entry.scope == EntryScope::Broker && entry.supersedes_older {
                true => FieldEntry { stamp: entry.stamp.max(self.origin.changed_stamp), ..entry },
                false => entry,
            };
        self.entries = self.entries.iter().cloned().map(renew).collect();
    }

    /// Merges the definition of another broker. Merging the same one again changes nothing.
    pub(crate) fn merged(
        &self,
        theirs: &TopicOrGroupDefinition<S>,
        config: &ShardConfig,
    ) -> TopicOrGroupDefinition<S> {
        let incoming = self.incoming_entries(theirs, config);
        let fields = self.settings.encoded_fields();
        let merges = |entry: &&FieldEntry| fields.iter().any(|(field, _)| entry.key == [*field]);
        let entries: FieldEntries =
            self.all_entries().iter().chain(incoming.iter()).filter(merges).cloned().collect();
        let is_taken = !incoming.is_empty() || self.is_older_than(theirs);
        let changed =
            self.origin.changed_stamp.max(if is_taken { theirs.origin.changed_stamp } else { 0 });
        let is_outdated = |side: &TopicOrGroupDefinition<S>| {
            side.origin.changed_stamp == changed && side.cluster_settings_differ(&entries, config)
        };
        let is_changed = is_outdated(self) || is_taken && is_outdated(theirs);
        let origin = DefinitionOrigin {
            created_stamp: self.origin.created_stamp.max(theirs.origin.created_stamp),
            changed_stamp: changed.saturating_add(is_changed.into()),
            is_cluster_wide: self.origin.is_cluster_wide || theirs.origin.is_cluster_wide,
            is_declared: self.origin.is_declared || theirs.origin.is_declared,
            ..self.origin
        };
        let settings = self.settings.clone();
        let mut merged =
            TopicOrGroupDefinition { origin, settings, entries }.derive_settings(config);
        let was_whole =
            self.entries.is_empty() && (theirs.entries.is_empty() || origin == self.origin);
        if was_whole && merged.entries == merged.implied_entries() {
            merged.entries = FieldEntries::default();
        }
        merged
    }

    /// Sets each field that has an entry.
    pub(crate) fn derive_settings(mut self, config: &ShardConfig) -> TopicOrGroupDefinition<S> {
        self.origin.has_local_settings &= self.entries.is_empty();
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

    fn implied_entries(&self) -> FieldEntries {
        let DefinitionOrigin {
            created_stamp: life,
            changed_stamp: changed,
            has_local_settings: own,
            ..
        } = self.origin;
        if changed == 0 {
            return FieldEntries::default();
        }
        if changed == life && !own {
            return self.creation_entries(changed);
        }
        let scope = if own { EntryScope::Broker } else { EntryScope::Cluster };
        let values = self.settings.encoded_fields().into_iter();
        values.map(|(field, value)| strong_entry(field, value, scope, changed)).collect()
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
        let (life, others) = (self.origin.created_stamp, other.all_entries().cluster_scoped());
        let is_contested = |own: &&FieldEntry| {
            own.stamp == DEFAULT_STAMP
                && S::RETENTION_FIELDS.iter().any(|field| own.key == [*field])
                && others
                    .iter()
                    .any(|it| it.key == own.key && it.value != own.value && it.stamp >= life)
        };
        let own = self.all_entries();
        own.iter().filter(is_contested).map(|it| FieldEntry { stamp: life, ..it.clone() }).collect()
    }

    /// Whether an older broker would replace this definition by the other.
    fn is_older_than(&self, theirs: &TopicOrGroupDefinition<S>) -> bool {
        !theirs.origin.has_local_settings && theirs.origin.changed_stamp > self.origin.changed_stamp
    }

    /// The entries that the definition of another broker contributes.
    fn incoming_entries(
        &self,
        theirs: &TopicOrGroupDefinition<S>,
        config: &ShardConfig,
    ) -> FieldEntries {
        let DefinitionOrigin { created_stamp: life, changed_stamp: changed, .. } = theirs.origin;
        let is_exact = !theirs.entries.is_empty() || changed == life;
        // Two brokers got the same last command, and have forgotten their entries. One may have missed another.
        let is_tie = self.entries.is_empty()
            && !self.origin.has_local_settings
            && changed == self.origin.changed_stamp;
        let mut incoming = Vec::new();
        if is_exact || is_tie {
            incoming.extend(theirs.all_entries().cluster_scoped().iter().cloned());
            incoming.extend(self.default_retention_against(theirs));
            incoming.extend(theirs.default_retention_against(self));
        } else if self.is_older_than(theirs) {
            incoming = self.infer_entries(
                theirs.settings.encoded_fields(),
                EntryScope::Cluster,
                changed,
                config,
            );
        }
        // A second creation must shorten no retention, even if one side has no entries that say so.
        let is_unstamped = self.origin.created_stamp == 0 && self.origin.changed_stamp == 0;
        if life > self.origin.created_stamp
            && self.is_older_than(theirs)
            && (!is_exact || is_unstamped)
        {
            let values = self.settings.encoded_fields().into_iter();
            let critical = values.filter(|(field, _)| S::DATA_LOSS_FIELDS.contains(field));
            incoming.extend(
                critical
                    .map(|(field, value)| weak_entry(field, value, EntryScope::Cluster, changed)),
            );
        }
        incoming.into_iter().collect()
    }

    /// The entries for the values of a whole object: strong ones where they differ from what this broker knows.
    /// An unchanged critical value gets a weak one, as the user may have named it while this broker is stale.
    fn infer_entries(
        &self,
        values: Vec<(u8, Vec<u8>)>,
        scope: EntryScope,
        stamp: u64,
        config: &ShardConfig,
    ) -> Vec<FieldEntry> {
        let entries = self.all_entries();
        let present = self.settings.encoded_fields();
        let mut inferred = Vec::new();
        for (field, value) in values {
            let applies_here = present.iter().any(|it| it.0 == field && it.1 == value);
            let is_known =
                effective_value::<S>(&entries, field, scope, config).is_some_and(|it| *it == value);
            if S::DATA_LOSS_FIELDS.contains(&field) && (applies_here || is_known) {
                inferred.push(weak_entry(field, value, scope, stamp));
            } else if !is_known {
                inferred.push(strong_entry(field, value, scope, stamp));
            }
        }
        inferred
    }

    /// Whether these entries give the cluster other settings than this definition does.
    fn cluster_settings_differ(&self, entries: &FieldEntries, config: &ShardConfig) -> bool {
        let own = self.all_entries();
        self.settings.encoded_fields().iter().any(|(field, value)| {
            let before = effective_value::<S>(&own, *field, EntryScope::Cluster, config);
            // A broker's own settings say nothing about those of the cluster.
            let before = before.or((!self.origin.has_local_settings).then_some(&value[..]));
            let after = effective_value::<S>(entries, *field, EntryScope::Cluster, config);
            before.zip(after).is_some_and(|(before, after)| before != after)
        })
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
