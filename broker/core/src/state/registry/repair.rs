//! Detects by a digest that a shard has lost registry changes to corruption, and restores them from
//! another shard's full copy.

use super::MetadataRegistry;
use crate::peer::{FullRegistry, RegistryChange, RegistryOp};
use crate::state::records as state;

impl MetadataRegistry {
    /// A digest of all topics and groups (FNV-1a): shards that have the same get the same digest.
    pub(crate) fn digest(&self) -> u64 {
        let mut digest = 0xcbf2_9ce4_8422_2325_u64;
        for change in self.all_entries() {
            for byte in state::write_change(&change) {
                digest = (digest ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
            }
        }
        digest
    }

    /// A full copy of the registry, for another shard.
    pub(crate) fn full_copy(&self) -> FullRegistry {
        FullRegistry {
            version: self.version,
            last_topic_id: self.last_topic_id,
            last_group_id: self.last_group_id,
            changes: self.all_entries().chain(self.tombstones.changes_since(0)).collect(),
        }
    }

    /// The entries that all shards share, as changes in a deterministic order. Tombstones are left
    /// out, because each shard expires them at its own snapshots.
    fn all_entries(&self) -> impl Iterator<Item = RegistryChange> {
        let topics_and_groups = self.topics_after(0).chain(self.groups_after(0));
        topics_and_groups
            .chain(self.drain_and_settings_changes())
            .chain(self.accounts.changes_after_name(""))
            .chain(self.functions.changes().cloned())
            .chain(self.starts.changes_since(0))
    }

    /// The entries of a full registry copy that are missing or older here.
    pub(crate) fn missing_changes<'a>(
        &self,
        full: &'a FullRegistry,
    ) -> impl Iterator<Item = &'a RegistryChange> {
        full.changes.iter().filter(|change| {
            let local_version = match &change.change {
                RegistryOp::Topic { id, .. } => self.topics.get(id).map(|topic| topic.version),
                RegistryOp::Group { id, .. } => self.groups.get(id).map(|group| group.version),
                RegistryOp::BrokerDrained(_) => Some(self.drained.0),
                RegistryOp::GroupStart(start) => self.starts.version(start.group, &start.topic),
                RegistryOp::ReplicaSetSettings(_) => {
                    self.settings.as_ref().map(|(version, _)| *version)
                }
                RegistryOp::Function { name, .. } => {
                    self.functions.last_change(name).map(|it| it.version)
                }
                RegistryOp::User { name, .. } => {
                    self.accounts.get(name).map(|account| account.version)
                }
                RegistryOp::DeletedElsewhere { .. } => {
                    self.tombstones.has_version(change.version).then_some(change.version)
                }
                RegistryOp::TopicDeleted { .. } | RegistryOp::GroupDeleted { .. } => None,
            };
            local_version.is_none_or(|version| version < change.version)
        })
    }

    /// The earliest deletion that a full copy has a tombstone of, while its topic or group still
    /// exists here. What the copy merely lacks is not deleted: its shard may have lost it.
    pub(crate) fn first_missed_deletion(&self, full: &FullRegistry) -> Option<RegistryChange> {
        let is_kept = |is_group: bool, wanted: u32| {
            full.changes.iter().any(|change| match change.change {
                RegistryOp::Topic { id, .. } => !is_group && id == wanted,
                RegistryOp::Group { id, .. } => is_group && id == wanted,
                _ => false,
            })
        };
        full.changes.iter().find_map(|tombstone| {
            let RegistryOp::DeletedElsewhere { is_group, name } = &tombstone.change else {
                return None;
            };
            let (id, version, origin) = match is_group {
                true => self.group_named(name).map(|it| (it.id, it.version, it.origin))?,
                false => self.topic_named(name).map(|it| (it.id, it.version, it.origin))?,
            };
            let deletion = match is_group {
                true => RegistryOp::GroupDeleted { id },
                false => RegistryOp::TopicDeleted { id },
            };
            let is_missed = version < tombstone.version
                && origin.created_stamp == tombstone.origin.created_stamp
                && !is_kept(*is_group, id);
            is_missed.then(|| RegistryChange::new(tombstone.version, tombstone.origin, deletion))
        })
    }

    /// Marks that the topics and groups missing on this shard are being written to the log.
    pub(crate) fn begin_restoring(&mut self) {
        assert!(!self.has_staged(), "home sends no changes to a shard that lacks some");
        self.is_restoring = true;
    }

    /// Applies the restored topics and groups once they are durable.
    pub(crate) fn finish_restoring(&mut self, full: &FullRegistry, missing: &[RegistryChange]) {
        assert!(std::mem::take(&mut self.is_restoring), "begun before");
        self.restore_header(full.version, full.last_topic_id, full.last_group_id);
        missing.iter().for_each(|change| self.restore(change));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::{DefinitionOrigin, GroupSettings, TopicSettings};

    fn topic_change(version: u64, id: u32, name: &str) -> RegistryChange {
        let settings = TopicSettings {
            name: name.to_owned(),
            read_queues: 1,
            write_queues: 1,
            permission: 6,
            retention_ms: version,
            ..TopicSettings::default()
        };
        let origin = DefinitionOrigin::default();
        RegistryChange::new(version, origin, RegistryOp::Topic { id, settings })
    }

    fn group_change(version: u64, id: u32) -> RegistryChange {
        let name = format!("group-{id}");
        let settings = GroupSettings::default();
        let origin = DefinitionOrigin::default();
        RegistryChange::new(version, origin, RegistryOp::Group { id, name, settings })
    }

    #[test]
    fn changes_lost_to_corruption_are_detected_and_restored() {
        let origin = DefinitionOrigin::default();
        let deleted = RegistryOp::TopicDeleted { id: 2 };
        let deleted = RegistryChange::new(6, origin, deleted);
        let all = [
            topic_change(1, 1, "one"),
            group_change(2, 1),
            topic_change(3, 2, "two"),
            topic_change(4, 3, "three"),
            topic_change(5, 1, "one"),
            deleted,
        ];
        let mut home = MetadataRegistry::new(true, 0);
        let mut other = MetadataRegistry::new(false, 0);
        assert_eq!(home.digest(), other.digest());
        assert!(all.iter().all(|change| home.apply(change)));
        // The group and both new topics are lost, but not the deletion of one of them.
        assert!(other.apply(&all[0]));
        other.skip_lost_changes_to(4);
        assert!(other.apply(&all[4]));
        assert!(!other.is_deleted(2) && !other.is_deleted(3), "nobody knows");
        assert!(other.apply(&all[5]));
        assert!(other.is_deleted(2) && !other.is_deleted(3));
        assert_eq!(home.version(), other.version());
        assert_ne!(home.digest(), other.digest());
        let full = home.full_copy();
        let missing: Vec<RegistryChange> = other.missing_changes(&full).cloned().collect();
        assert_eq!(missing, [topic_change(4, 3, "three"), group_change(2, 1)]);
        other.begin_restoring();
        assert!(other.has_staged());
        other.finish_restoring(&full, &missing);
        assert!(!other.has_staged() && other.missing_changes(&full).next().is_none());
        assert_eq!(home.digest(), other.digest());
        assert_eq!(other.topic_named("three").map(|topic| topic.id), Some(3));
        assert!(other.group_named("group-1").is_some() && other.topic(2).is_none());
        assert!(other.apply(&topic_change(7, 9, "nine")), "changes continue after it");
    }
}
