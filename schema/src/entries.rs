//! Per-field entries of a topic, group or user: each has the value that an admin command gave a
//! field, and the command's stamp. Brokers and name servers merge them, and derive the settings
//! from the result.
//!
//! A merge is the union, without the entries that another one supersedes:
//! - a *strong* entry supersedes older entries of its key within its scope;
//! - a *weak* entry supersedes only older defaults, and older weak entries with the same value;
//! - a strong entry of the key [`ROOT_KEY`] supersedes older entries of all keys.
//!
//! Superseding is transitive, so the merge is commutative, associative and idempotent.

use std::fmt;
use std::sync::Arc;

/// The key of the object itself, for its creation or deletion.
pub const ROOT_KEY: &[u8] = &[];
/// The stamp of a default value. Only the entries of a deleted object have a lower one.
pub const DEFAULT_STAMP: u64 = 1;
/// Above this size a broker replaces the entries by the whole object, so that removed ACL rules do
/// not accumulate.
pub const ENTRIES_BYTES_MAX: usize = 64 << 10;

const FLAG_STRONG: u8 = 1;
const FLAG_BROKER: u8 = 2;

/// Where an entry applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryScope {
    /// On all brokers.
    Cluster,
    /// Only on the broker that stores the entry. It is never sent to other servers.
    Broker,
}

/// A stamped value of one field of a topic, group or user.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FieldEntry {
    /// The field: its number in [`crate::field_ids`], and for the item of a list its identity.
    pub key: Vec<u8>,
    /// Whether the entry applies to the cluster or to one broker.
    pub scope: EntryScope,
    /// The encoded value.
    pub value: Vec<u8>,
    /// Stamp of the admin command that set the value. Higher is newer.
    pub stamp: u64,
    /// Whether the entry supersedes all older entries of its key within its scope, whatever their
    /// values.
    pub supersedes_older: bool,
}

/// Leaves out the value, which may be a credential.
impl fmt::Debug for FieldEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let strength = if self.supersedes_older { "strong" } else { "weak" };
        write!(f, "{:?} {:?} {strength} at {}", self.key, self.scope, self.stamp)
    }
}

/// Sorted entries, of which none supersedes another. Clones share them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldEntries(Arc<[FieldEntry]>);

impl FieldEntries {
    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All entries, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = &FieldEntry> {
        self.0.iter()
    }

    /// The highest stamp, or 0.
    pub fn max_stamp(&self) -> u64 {
        self.iter().map(|entry| entry.stamp).max().unwrap_or(0)
    }

    /// Whether the command with this stamp has written one of the entries.
    pub fn has_entry_with_stamp(&self, stamp: u64) -> bool {
        stamp > DEFAULT_STAMP && self.iter().any(|entry| entry.stamp == stamp)
    }

    /// The union of both, without superseded entries.
    #[must_use]
    pub fn merged(&self, other: &FieldEntries) -> FieldEntries {
        self.iter().chain(other.iter()).cloned().collect()
    }

    /// The entries with cluster scope, which are sent to other servers.
    #[must_use]
    pub fn cluster_scoped(&self) -> FieldEntries {
        self.iter().filter(|entry| entry.scope == EntryScope::Cluster).cloned().collect()
    }

    /// The entries after a deletion with this stamp: those up to it yield to any other entry.
    #[must_use]
    pub fn demoted_by_deletion(&self, stamp: u64) -> FieldEntries {
        let demote = |entry: FieldEntry| match entry.stamp <= stamp {
            true => FieldEntry { stamp: 0, supersedes_older: false, ..entry },
            false => entry,
        };
        self.iter().cloned().map(demote).collect()
    }

    /// The entry of a key that applies in a scope: the one with the highest `safety`, and of those the
    /// newest. On its broker, a strong entry hides those of the cluster that are not newer.
    pub fn effective_entry<R: Ord>(
        &self,
        key: &[u8],
        scope: EntryScope,
        safety: impl Fn(&[u8]) -> R,
    ) -> Option<&FieldEntry> {
        let first = self.0.partition_point(|entry| *entry.key < *key);
        let visible = self.0[first..].iter().take_while(|it| it.key == key && it.scope <= scope);
        let overrides =
            visible.clone().filter(|it| it.scope == EntryScope::Broker && it.supersedes_older);
        let hidden_until = overrides.map(|it| it.stamp).max();
        visible
            .filter(|it| it.scope == EntryScope::Broker || Some(it.stamp) > hidden_until)
            .max_by_key(|it| (safety(&it.value), it.stamp))
    }

    /// Encodes the entries as `(u8 flags, u64 stamp, u32 bytes, key, u32 bytes, value)*`,
    /// little-endian.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for entry in self.iter() {
            let strong = if entry.supersedes_older { FLAG_STRONG } else { 0 };
            let scope = if entry.scope == EntryScope::Broker { FLAG_BROKER } else { 0 };
            out.push(strong | scope);
            out.extend_from_slice(&entry.stamp.to_le_bytes());
            for part in [&entry.key, &entry.value] {
                out.extend_from_slice(&(part.len() as u32).to_le_bytes());
                out.extend_from_slice(part);
            }
        }
        out
    }

    /// Reads what [`FieldEntries::to_bytes`] wrote. `None`: it is truncated, or has an unknown flag.
    pub fn from_bytes(mut bytes: &[u8]) -> Option<FieldEntries> {
        fn split_length_prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
            let (length, rest) = bytes.split_first_chunk()?;
            rest.split_at_checked(u32::from_le_bytes(*length) as usize)
        }
        let mut all = Vec::new();
        while let Some((flags, rest)) = bytes.split_first() {
            let (stamp, rest) = rest.split_first_chunk()?;
            let (key, rest) = split_length_prefixed(rest)?;
            let (value, rest) = split_length_prefixed(rest)?;
            if flags & !(FLAG_STRONG | FLAG_BROKER) != 0 {
                return None;
            }
            all.push(FieldEntry {
                key: key.to_vec(),
                scope: if flags & FLAG_BROKER == 0 {
                    EntryScope::Cluster
                } else {
                    EntryScope::Broker
                },
                value: value.to_vec(),
                stamp: u64::from_le_bytes(*stamp),
                supersedes_older: flags & FLAG_STRONG != 0,
            });
            bytes = rest;
        }
        Some(FieldEntries::without_superseded(all))
    }

    /// Decodes the cluster-scoped entries from an optional FlatBuffers field that another server
    /// sent.
    pub fn read(field: Option<flatbuffers::Vector<'_, u8>>) -> Option<FieldEntries> {
        Some(FieldEntries::from_bytes(field.map_or(&[], |field| field.bytes()))?.cluster_scoped())
    }

    /// Encodes the cluster-scoped entries as a FlatBuffers field. `None` if there are none.
    pub fn write<'a>(
        &self,
        fbb: &mut flatbuffers::FlatBufferBuilder<'a>,
    ) -> Option<flatbuffers::WIPOffset<flatbuffers::Vector<'a, u8>>> {
        let bytes = self.cluster_scoped().to_bytes();
        (!bytes.is_empty()).then(|| fbb.create_vector(&bytes))
    }

    fn without_superseded(mut all: Vec<FieldEntry>) -> FieldEntries {
        all.sort_unstable();
        all.dedup();
        let is_root = |it: &&FieldEntry| {
            it.key == ROOT_KEY && it.supersedes_older && it.scope == EntryScope::Cluster
        };
        let root = all.iter().filter(is_root).map(|it| it.stamp).max();
        let mut kept = Vec::with_capacity(all.len());
        for same_key in all.chunk_by(|a, b| a.key == b.key) {
            // The cluster's scope comes first, and includes the broker's.
            let mut newest = None;
            let mut newest_strong = root;
            for same_scope in same_key.chunk_by(|a, b| a.scope == b.scope) {
                for entry in same_scope {
                    newest = newest.max(Some(entry.stamp));
                    newest_strong =
                        newest_strong.max(entry.supersedes_older.then_some(entry.stamp));
                }
                for (index, entry) in same_scope.iter().enumerate() {
                    let is_old_default = entry.stamp <= DEFAULT_STAMP && Some(entry.stamp) < newest;
                    let is_repeated =
                        same_scope.get(index + 1).is_some_and(|next| next.value == entry.value);
                    let is_superseded = Some(entry.stamp) < newest_strong
                        || !entry.supersedes_older && (is_old_default || is_repeated);
                    if !is_superseded {
                        kept.push(entry.clone());
                    }
                }
            }
        }
        FieldEntries(kept.into())
    }
}

impl FromIterator<FieldEntry> for FieldEntries {
    fn from_iter<T: IntoIterator<Item = FieldEntry>>(entries: T) -> FieldEntries {
        FieldEntries::without_superseded(Vec::from_iter(entries))
    }
}
