//! Tombstones of deleted topics and groups. Other brokers learn of them, so that none brings them
//! back.
//!
//! Invariants:
//! - a tombstone is for one incarnation (`created_stamp`) of a name: a topic or group created later under
//!   the same name is another incarnation and stays;
//! - a *range tombstone* also covers all earlier incarnations, which offline brokers may have
//!   created on their own;
//! - each tombstone has the unique version of the change that it stands for;
//! - of several deletions of one incarnation, the latest applies. The first tombstone stays too,
//!   because peers must read it before any successor;
//! - there are at most [`TOMBSTONES_MAX`] tombstones: the oldest are dropped first.

use crate::peer::{DefinitionOrigin, RegistryChange, RegistryOp};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of deletions that are remembered.
const TOMBSTONES_MAX: usize = 100_000;

/// Number of low bits of a stamp that distinguish changes within one ms. The upper bits are ms
/// since the Unix epoch.
pub(crate) const STAMP_BITS: u32 = 16;
/// Low bits of a deletion's stamp that mean "skip the trash". They are in the stamp because every
/// release stores and relays it.
const NO_TRASH_MASK: u64 = (1 << STAMP_BITS) - 1;

/// Low bits of an incarnation that mark a range tombstone.
const RANGE_MASK: u64 = (1 << STAMP_BITS) - 1;

/// The incarnation for a range tombstone: the last one before the millisecond of a command's stamp.
pub(crate) fn last_incarnation_before(command_stamp: u64) -> u64 {
    (command_stamp & !RANGE_MASK).saturating_sub(1)
}

/// Whether a tombstone deletes an incarnation. For a range tombstone, the client's and the broker's
/// clocks must agree on that.
pub(crate) fn tombstone_covers(tombstone: DefinitionOrigin, incarnation: u64) -> bool {
    incarnation == tombstone.created_stamp
        || tombstone.created_stamp & RANGE_MASK == RANGE_MASK
            && incarnation < tombstone.created_stamp.min(tombstone.changed_stamp)
}

/// The stamp of a deletion. It uses the wall clock, as the store times of messages do.
pub(crate) fn deletion_stamp(wall_ms: i64, no_trash: bool) -> u64 {
    u64::try_from(wall_ms).unwrap_or(0) << STAMP_BITS | if no_trash { NO_TRASH_MASK } else { 1 }
}

pub(crate) fn skips_trash(stamp: u64) -> bool {
    stamp & NO_TRASH_MASK == NO_TRASH_MASK
}

/// The time of a stamp, ms since epoch.
pub(crate) fn stamp_ms(stamp: u64) -> i64 {
    (stamp >> STAMP_BITS) as i64
}

#[derive(Debug, Clone)]
struct Tombstone {
    is_group: bool,
    name: String,
    origin: DefinitionOrigin,
}

/// The tombstones of deleted topics and groups.
#[derive(Debug, Default)]
pub(crate) struct Tombstones {
    by_version: BTreeMap<u64, Tombstone>,
    /// Versions of the first and the latest tombstone of each incarnation.
    versions_by_incarnation: BTreeMap<(bool, String, u64), (u64, u64)>,
    /// Names to which the shards are applying a peer's tombstone. They are not in the log.
    pub(crate) names_being_deleted: BTreeSet<String>,
}

impl Tombstones {
    /// Remembers the deletion that the change with this version made.
    pub(crate) fn add(
        &mut self,
        version: u64,
        is_group: bool,
        name: &str,
        origin: DefinitionOrigin,
    ) {
        let incarnation = (is_group, name.to_owned(), origin.created_stamp);
        let (first, latest) =
            self.versions_by_incarnation.entry(incarnation).or_insert((version, version));
        // A snapshot may bring the first tombstone after a record has brought a later one.
        let replaced = match self.by_version.get(latest) {
            None => None,
            Some(_) if version < *first => Some(std::mem::replace(first, version)),
            Some(known) if origin.changed_stamp > known.origin.changed_stamp => {
                Some(std::mem::replace(latest, version))
            }
            Some(_) => return,
        };
        if let Some(between) = replaced.filter(|it| it != first && it != latest) {
            self.by_version.remove(&between);
        }
        self.by_version.insert(version, Tombstone { is_group, name: name.to_owned(), origin });
        if self.by_version.len() > TOMBSTONES_MAX
            && let Some((first, _)) = self.by_version.first_key_value()
        {
            self.remove(*first);
        }
    }

    pub(crate) fn has_version(&self, version: u64) -> bool {
        self.by_version.contains_key(&version)
    }

    /// Whether this incarnation of the name was deleted.
    pub(crate) fn is_deleted(&self, is_group: bool, name: &str, incarnation: u64) -> bool {
        self.find_covering(is_group, name, incarnation).is_some()
    }

    /// Whether this incarnation of a topic directly follows a deleted one, as it does when a topic
    /// survives a deletion.
    pub(crate) fn has_survived_deletion(&self, topic: &str, incarnation: u64) -> bool {
        self.is_deleted(false, topic, incarnation.wrapping_sub(1))
    }

    /// The first tombstone that covers this incarnation.
    pub(crate) fn find_covering(
        &self,
        is_group: bool,
        name: &str,
        incarnation: u64,
    ) -> Option<DefinitionOrigin> {
        let later =
            (is_group, name.to_owned(), incarnation)..=(is_group, name.to_owned(), u64::MAX);
        let tombstones = self
            .versions_by_incarnation
            .range(later)
            .filter_map(|(_, (_, at))| self.by_version.get(at));
        tombstones
            .map(|tombstone| tombstone.origin)
            .find(|tombstone| tombstone_covers(*tombstone, incarnation))
    }

    /// The stamp of the latest tombstone for exactly this incarnation.
    pub(crate) fn latest_deletion_stamp(
        &self,
        is_group: bool,
        name: &str,
        incarnation: u64,
    ) -> Option<u64> {
        let (_, latest) =
            self.versions_by_incarnation.get(&(is_group, name.to_owned(), incarnation))?;
        Some(self.by_version.get(latest)?.origin.changed_stamp)
    }

    /// The newest deleted incarnation of this name.
    pub(crate) fn last_deleted_incarnation(&self, is_group: bool, name: &str) -> Option<u64> {
        let of_name = (is_group, name.to_owned(), 0)..=(is_group, name.to_owned(), u64::MAX);
        self.versions_by_incarnation
            .range(of_name)
            .next_back()
            .map(|((_, _, incarnation), _)| *incarnation)
    }

    /// Forgets deletions with an older stamp than this.
    pub(crate) fn expire_before(&mut self, stamp: u64) {
        let is_old = |tombstone: &Tombstone| tombstone.origin.changed_stamp < stamp;
        let old = self.by_version.iter().filter(|(_, tombstone)| is_old(tombstone));
        for version in old.map(|(version, _)| *version).collect::<Vec<_>>() {
            self.remove(version);
        }
    }

    fn remove(&mut self, version: u64) {
        if let Some(tombstone) = self.by_version.remove(&version) {
            let incarnation = (tombstone.is_group, tombstone.name, tombstone.origin.created_stamp);
            if self
                .versions_by_incarnation
                .get(&incarnation)
                .is_some_and(|(_, latest)| *latest == version)
            {
                self.versions_by_incarnation.remove(&incarnation);
            }
        }
    }

    /// Deletions above a version, as changes, in order.
    pub(crate) fn changes_since(&self, version: u64) -> impl Iterator<Item = RegistryChange> {
        self.by_version.range(version.saturating_add(1)..).map(|(version, tombstone)| {
            RegistryChange {
                version: *version,
                origin: tombstone.origin,
                entries: Default::default(),
                change: RegistryOp::DeletedElsewhere {
                    is_group: tombstone.is_group,
                    name: tombstone.name.clone(),
                },
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tombstone_covers_one_incarnation_until_it_expires() {
        let mut tombstones = Tombstones::default();
        let origin = |incarnation, changed| DefinitionOrigin {
            created_stamp: incarnation,
            changed_stamp: changed,
            ..DefinitionOrigin::default()
        };
        tombstones.add(5, false, "t", origin(10, 20));
        tombstones.add(6, false, "t", origin(30, 40));
        tombstones.add(7, false, "t", origin(30, 50));
        tombstones.add(8, false, "t", origin(30, 60));
        tombstones.add(9, false, "t", origin(30, 55));
        assert_eq!(tombstones.latest_deletion_stamp(false, "t", 30), Some(60));
        assert!(tombstones.is_deleted(false, "t", 10) && !tombstones.is_deleted(false, "t", 11));
        assert!(!tombstones.is_deleted(true, "t", 10), "a group is no topic");
        assert_eq!(
            (
                tombstones.last_deleted_incarnation(false, "t"),
                tombstones.last_deleted_incarnation(false, "u")
            ),
            (Some(30), None)
        );
        assert!(tombstones.changes_since(0).map(|change| change.version).eq([5, 6, 8]));
        assert_eq!(tombstones.changes_since(5).count(), 2);
        tombstones.expire_before(60);
        assert!(!tombstones.is_deleted(false, "t", 10) && tombstones.is_deleted(false, "t", 30));
    }
}
