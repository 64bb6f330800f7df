//! The starts of groups in topics, a part of the registry. `groups/starts.rs` changes them.
//!
//! Invariants:
//! - each start is a change of its own, so its cost does not depend on the group's other topics;
//! - a start is forgotten with its group or its topic.

use crate::peer::{Change, GroupStart, Origin, RegistryChange};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The last change for each topic and group.
#[derive(Debug, Default)]
pub(crate) struct GroupStarts {
    by_version: BTreeMap<u64, Arc<GroupStart>>,
    versions: BTreeMap<String, BTreeMap<u32, u64>>,
}

impl GroupStarts {
    pub(crate) fn version(&self, group: u32, topic: &str) -> Option<u64> {
        self.versions.get(topic)?.get(&group).copied()
    }

    pub(crate) fn get(&self, group: u32, topic: &str) -> Option<&GroupStart> {
        self.by_version.get(&self.version(group, topic)?).map(Arc::as_ref)
    }

    /// `None`: the group is not known to consume the topic.
    pub(crate) fn at_ms(&self, group: u32, topic: &str) -> Option<i64> {
        self.get(group, topic)?.at_ms
    }

    pub(crate) fn of_topic(&self, topic: &str) -> impl Iterator<Item = &GroupStart> {
        let versions = self.versions.get(topic).into_iter().flat_map(BTreeMap::values);
        versions.filter_map(|version| self.by_version.get(version).map(Arc::as_ref))
    }

    /// The changes after a version, in order.
    pub(crate) fn after(&self, version: u64) -> impl Iterator<Item = RegistryChange> {
        self.by_version.range(version.saturating_add(1)..).map(|(version, start)| RegistryChange {
            entries: Default::default(),
            version: *version,
            origin: Origin::default(),
            change: Change::GroupStart(Arc::clone(start)),
        })
    }

    /// Takes over a change, unless a newer one is known.
    pub(crate) fn put(&mut self, version: u64, start: &Arc<GroupStart>) {
        if self.version(start.group, &start.topic) > Some(version) {
            return;
        }
        // A master that has lost changes to corruption gives their versions out again.
        if let Some(lost) = self.by_version.insert(version, Arc::clone(start))
            && let Some(groups) = self.versions.get_mut(&lost.topic)
        {
            groups.remove(&lost.group);
        }
        let groups = self.versions.entry(start.topic.clone()).or_default();
        if let Some(replaced) = groups.insert(start.group, version) {
            self.by_version.remove(&replaced);
        }
    }

    pub(crate) fn forget_topic(&mut self, topic: &str) {
        for version in self.versions.remove(topic).unwrap_or_default().values() {
            self.by_version.remove(version);
        }
    }

    pub(crate) fn forget_group(&mut self, group: u32) {
        self.versions.retain(|_, groups| {
            if let Some(version) = groups.remove(&group) {
                self.by_version.remove(&version);
            }
            !groups.is_empty()
        });
    }
}
